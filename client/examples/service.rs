//! A worker as it runs in production: it waits for its broker, keeps a schedule, and drains at SIGTERM.
//!
//! `cargo run -p millpond-client --example service` starts it.

use millpond_client::{
    Client, HandlerError, ScheduleSettings, Task, TaskJob, Tasks, is_unreachable,
};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};

#[derive(Serialize, Deserialize)]
struct Digest {
    list: String,
}

impl Task for Digest {
    const NAME: &str = "digest";
    type Output = ();
}

async fn digest(job: TaskJob<Digest>, _: ()) -> Result<(), HandlerError> {
    tracing::info!(job.args.list, "sending the digest");
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let client = Client::builder().wait_for_broker().connect_from_env().await?;

    let list = "staff".to_owned();
    let weekdays = ScheduleSettings::default().cron("0 7 * * MON-FRI");
    let tasks = Tasks::new(()).outage_if(is_unreachable).handle(digest).schedule(
        "staff-digest",
        &Digest { list },
        weekdays,
    );

    let mut sigterm = signal(SignalKind::terminate())?;
    let shutdown = async {
        tokio::select! {
            _ = sigterm.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
    };
    client.task_worker(tasks).run(shutdown).await?;
    client.close().await?;
    Ok(())
}
