//! The load bench: measures a broker and its baselines in one run on one machine.
//!
//! ```text
//! cargo bench --bench load -- [--quick] [--rounds N] [--only NAME,…] [--json FILE] [--output json]
//!                             [--dir DIR] [--mtu N] [--broker FILE] [--outage-messages N] [--key-messages N]
//! cargo bench --bench load -- --grow [--html FILE] [the same options]
//! ```
//!
//! A run has several rounds. Each round measures every workload right after its baselines, or interleaved with them,
//! because a machine's speed drifts. Ratios are taken within a round, and the report gives the median and range over
//! the rounds. This process is the load generator. Each broker is a child process with its own data directory, which
//! separates their CPU time and keeps workloads independent. Every ack follows a disk sync.
//!
//! With `--grow`, a run instead repeats the same work with larger messages, or with more producers, topics,
//! subscriptions or backlog, to show how cost grows. `--html` draws the curves.
//!
//! Imports point only down this list:
//!
//! - [`report`]: summaries, ratios and output formats.
//! - [`runner`]: the order of measurements.
//! - [`workloads`]: measurements of a broker.
//! - [`baselines`]: measurements without a broker.
//! - [`harness`]: child processes, meters and the measurement loop.
//!
//! Other queue systems are measured by the `peers` crate. Remote brokers are not supported.

mod args;
mod baselines;
#[path = "../common/mod.rs"]
mod common;
mod harness;
#[path = "../../tests/common/http.rs"]
mod http;
mod report;
mod runner;
mod server;
mod workloads;

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::Parser;
use futures_util::future::Abortable;
use serde::Serialize;
use tokio::signal::unix::SignalKind;

use crate::args::{Args, Output, Plan};
use crate::harness::child::TUNABLES;
use crate::report::Report;
use crate::report::environment::Environment;
use crate::report::growth::{self, GrowthReport};

fn main() -> ExitCode {
    run(&Args::parse()).unwrap_or_else(|error| {
        // Returning the error from `main` would print a backtrace.
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(args: &Args) -> Result<ExitCode> {
    if let Some(role) = args.child {
        millpond_broker::runtime()?.block_on(server::serve(role, args))?;
        return Ok(ExitCode::SUCCESS);
    }
    reexec_with_tunables()?;
    let plan = args.plan()?;
    let environment = Environment::collect(&plan.settings)?;
    let signals = [SignalKind::interrupt(), SignalKind::terminate()];
    let (runtime, stopped) = common::runtime(&signals)?;
    // This thread is not a runtime worker, so it only does setup. Loads that run at full speed are spawned as tasks.
    let is_complete = if let Some(grow) = &plan.grow {
        let measuring = Abortable::new(runner::growth::run(&plan.settings, &grow.series), stopped);
        let measured = runtime.block_on(measuring).ok().context(INTERRUPTED)?;
        let growth = GrowthReport::new(environment, measured);
        write_report(&plan, &growth, growth::table::print)?;
        if let Some(path) = &grow.html {
            growth::page::save(&growth, path)?;
        }
        growth.is_complete()
    } else {
        let measuring =
            Abortable::new(runner::run(&plan.settings, &plan.baselines, &plan.workloads), stopped);
        let measured = runtime.block_on(measuring).ok().context(INTERRUPTED)??;
        let report = Report::new(environment, measured);
        write_report(&plan, &report, report::table::print)?;
        report.is_complete()
    };
    // The run fails only if a measurement failed, never because a result was slow.
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Re-executes this program with a tuned allocator and the open-file limit raised, unless `GLIBC_TUNABLES` is already
/// set.
///
/// Each idle client has its own socket, with a 3 MB receive buffer that it never touches. Once one such block has been
/// freed, glibc serves later ones from the heap and zeroes them on reuse. With 10,000 clients that takes 28 GB, and the
/// bench would measure a machine that is out of memory. A fixed mmap threshold keeps the buffers untouched. The sockets
/// also exceed the usual limit of 1,024 open files.
fn reexec_with_tunables() -> Result<()> {
    if std::env::var_os(TUNABLES).is_some() {
        return Ok(());
    }
    let mut command = Command::new("/bin/sh");
    command.args(["-c", RAISE_FILE_LIMIT_AND_EXEC]);
    command.arg(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1));
    command.env(TUNABLES, MALLOC_TUNABLES);
    Err(command.exec()).context("cannot re-execute the bench through /bin/sh")
}

/// Prints the report, and saves it as JSON if requested.
fn write_report<R: Serialize>(
    plan: &Plan,
    report: &R,
    print_table: fn(&R) -> Result<()>,
) -> Result<()> {
    match plan.output {
        Output::Table => print_table(report)?,
        Output::Json => report::json::print(report)?,
    }
    if let Some(path) = &plan.json {
        report::json::save(report, path)?;
    }
    Ok(())
}

const INTERRUPTED: &str =
    "interrupted; the results were discarded and the data directories removed";
/// Raises the open-file limit to its maximum, as `millpond serve` does for itself.
const RAISE_FILE_LIMIT_AND_EXEC: &str = r#"ulimit -n "$(ulimit -Hn)" 2>/dev/null; exec "$0" "$@""#;
/// Fixing the mmap threshold also stops glibc from adapting the trim threshold, so both are set. Otherwise it would
/// release all free memory beyond 128 KiB at the top of a heap, and the next batch would fault every page in again.
const MALLOC_TUNABLES: &str =
    "glibc.malloc.mmap_threshold=1048576:glibc.malloc.trim_threshold=16777216";
