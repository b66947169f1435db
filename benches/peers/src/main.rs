//! Compares Millpond with other queues: the same load on real servers, on one machine, in one run.
//!
//! ```text
//! cargo run --release -p millpond-peers -- --millpond FILE [--quick] [--rounds N] [--only NAME,…] [--json FILE] [--html FILE]
//! cargo run --release -p millpond-peers -- --clusters --millpond FILE [--failovers N]
//! cargo run --release -p millpond-peers -- --sqs --millpond FILE [--fauxqs FILE]
//! ```
//!
//! Servers run one at a time, each with its own directory and port. A missing server is listed and then skipped.
//! This process generates the load, through the client crate that each server's users would choose.
//!
//! Each peer runs in two modes. In "strict" mode it syncs before it acks. In "default" mode it runs as commonly
//! deployed, except that PostgreSQL has its syncs turned off.

mod args;
mod child;
mod clusters;
#[path = "../../common/mod.rs"]
mod common;
mod gather;
#[path = "../../../tests/common/http.rs"]
mod http;
mod load;
mod measure;
mod peer;
mod report;
mod servers;
mod sqs;

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Parser;
use futures_util::future::Abortable;
use tokio::signal::unix::SignalKind;

use crate::args::Args;
use crate::report::Report;

fn main() -> ExitCode {
    run(&Args::parse()).unwrap_or_else(|error| {
        // Returning the error from `main` would print a backtrace.
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(args: &Args) -> Result<ExitCode> {
    // The servers are in their own process groups and do not receive these signals, so this process must stop them.
    let signals = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    let (runtime, stopped) = common::runtime(&signals)?;
    if args.sqs {
        let measured = runtime.block_on(Abortable::new(Box::pin(sqs::run_all(args)), stopped));
        measured.ok().context("interrupted")??;
        return Ok(ExitCode::SUCCESS);
    }
    let mut report = Report::new(args)?;
    let measuring = async {
        if args.clusters {
            return clusters::run_all(args, &mut report).await;
        }
        for round in 1..=args.rounds {
            servers::run_all(args, round, &mut report).await?;
        }
        anyhow::Ok(())
    };
    // Aborting drops the running measurement, which kills its server and removes its directory.
    let measured = runtime.block_on(Abortable::new(Box::pin(measuring), stopped));
    measured.ok().context("interrupted")??;
    report.print(args.output)?;
    if let Some(path) = &args.json {
        report.save_json(path)?;
    }
    if let Some(path) = &args.html {
        report.save_html(path)?;
    }
    Ok(if report.is_complete() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
