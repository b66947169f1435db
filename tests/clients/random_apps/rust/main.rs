//! Runs the random applications of the file `PLAN` with the Rust crate, until SIGTERM.
//!
//! It only does what a program says, and writes what happened to the table. The test draws the conclusions.

mod plan;
mod stateful;
mod tasks;
mod topics;
mod world;

use std::time::Duration;

use millpond_client::Client;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::plan::PLAN;
use crate::world::{Shutdown, until_ok};

#[tokio::main(worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let mut sigterm = signal(SignalKind::terminate())?;
    let (stop, stopping) = watch::channel(false);
    tokio::spawn(async move {
        sigterm.recv().await;
        stop.send_replace(true);
    });
    let shutdown = Shutdown(stopping);
    let send_timeout = Duration::from_millis(PLAN.send_timeout_ms);
    let connect = || Box::pin(Client::builder().send_timeout(send_timeout).connect_from_env());
    let Some(client) = shutdown.or(until_ok(connect)).await else {
        return Ok(());
    };
    if PLAN.apps.is_empty() {
        topics::run(&client, &shutdown).await?
    } else {
        tasks::run(&client, &shutdown).await?
    }
    if let Err(error) = client.close().await {
        eprintln!("some messages were not stored: {error}");
    }
    Ok(())
}
