//! `millpond chaos`: breaks a local cluster under load, and checks what its clients saw.
//!
//! ```text
//! clients ─ QUIC ─▶ three child processes, which signals kill and pause
//!    │                └─ QUIC ─▶ a UDP relay in front of each, which drops the packets of a cut link
//!    └─▶ history ─▶ oracle and census ─▶ verdict
//! ```
//!
//! The load, the relays and the checkers are those of the project's own fault tests. The command never connects to a
//! broker that it has not started.

mod drill;
mod faults;
mod load_thread;
mod verdict;

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use indicatif::ProgressBar;
use millpond_drill::history::End;

use self::drill::Drill;
use self::faults::{Fault, Schedule};
use self::verdict::{RoundResult, Verdict};
use crate::commands::cluster::{Directory, LocalCluster};
use crate::failure::Failure;
use crate::global::GlobalArgs;
use crate::output::{self, Format, progress};
use crate::process::signal::Signals;
use crate::values::duration;

/// Kill, pause and partition a local cluster under load, and check that no message is lost or duplicated.
///
/// It starts three temporary brokers on loopback, needs no root, and touches no other broker. It exits with 0 if every
/// guarantee held, with 4 if one was broken, and with 1 if the run could not be completed.
#[derive(Debug, Args)]
pub struct ChaosArgs {
    /// The number of faults to inject, one after another [default: each kind once].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=ROUNDS_MAX.into()))]
    rounds: Option<u32>,
    /// Inject faults for this long instead, at most 15m.
    #[arg(short, long, value_name = "DURATION", conflicts_with = "rounds", value_parser = parse_duration)]
    duration: Option<Duration>,
    /// The kinds of faults, separated by commas [default: all].
    #[arg(long, value_name = "KINDS", value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// The seed that decides the order, targets and lengths of the faults [default: random].
    #[arg(long, value_name = "N")]
    seed: Option<u32>,
    /// Remove and duplicate acknowledged messages on purpose, to show that the verdict then fails.
    #[arg(long)]
    sabotage: bool,
}

pub async fn run(args: &ChaosArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let mut signals = Signals::listen()?;
    let directory = Directory::temporary("millpond-chaos-", None)?.for_drill();
    let mut cluster = LocalCluster::temporary(directory, CONFIG, global)?;
    let result = tokio::select! {
        result = Box::pin(judge(args, &mut cluster)) => result,
        stop = signals.requested() => Err(Failure::Stopped(stop)),
    };
    // A paused or isolated broker would hold up a graceful shutdown.
    for broker in &mut cluster.brokers {
        broker.kill().await;
    }
    result?.report(&mut cluster.directory, global.output)
}

async fn judge(args: &ChaosArgs, cluster: &mut LocalCluster) -> Result<Verdict, Failure> {
    let format = cluster.global.output;
    let seed = args.seed.unwrap_or_else(|| RandomState::new().hash_one(()) as u32);
    say(format, &format!("seed {seed}; three brokers in {}", cluster.directory.path().display()));
    let spinner = progress::spinner(format, "starting the cluster");
    let mut drill = Drill::start(cluster, seed.into()).await?;
    let mut rounds = Vec::new();
    let end = Box::pin(run_rounds(args, seed, &mut drill, &mut rounds, &spinner)).await;
    spinner.set_message("checking the history");
    Ok(Verdict::new(seed, args.options(seed, &rounds), rounds, &drill, end))
}

/// Injects the faults, and returns the final state.
async fn run_rounds(
    args: &ChaosArgs,
    seed: u32,
    drill: &mut Drill<'_>,
    rounds: &mut Vec<RoundResult>,
    spinner: &ProgressBar,
) -> Result<End, Failure> {
    let kinds = if args.faults.is_empty() { Fault::value_variants() } else { &args.faults };
    let default =
        args.duration.map_or(kinds.len().min(ROUNDS_MAX as usize), |_| ROUNDS_MAX as usize);
    let count = args.rounds.map_or(default, |rounds| rounds as usize);
    let began = Instant::now();
    for (number, round) in (1..=count).zip(Schedule::new(seed.into(), kinds)) {
        spinner.set_message(format!("round {number}: {}", round.fault));
        rounds.push(RoundResult { round, longest_wait: None });
        let longest_wait = drill.inject(round).await?;
        rounds[number - 1].longest_wait = Some(longest_wait);
        let fault = round.fault.to_string();
        let ms = longest_wait.as_millis();
        let line = format!(
            "round {number:>3}  {fault:<15} recovered; the longest wait for an ack was {ms} ms"
        );
        spinner.suspend(|| say(drill.format(), &line));
        if args.duration.is_some_and(|duration| began.elapsed() >= duration) {
            break;
        }
    }
    spinner.set_message("reading every message from every member");
    let end = drill.finish().await?;
    if args.sabotage { drill.sabotage().await } else { Ok(end) }
}

impl ChaosArgs {
    /// Returns the options that inject the same faults again.
    fn options(&self, seed: u32, rounds: &[RoundResult]) -> String {
        let mut text = format!("--seed {seed} --rounds {}", rounds.len());
        if !self.faults.is_empty() {
            let names: Vec<_> = self.faults.iter().map(Fault::to_string).collect();
            text += &format!(" --faults {}", names.join(","));
        }
        text + if self.sabotage { " --sabotage" } else { "" }
    }
}

/// Prints a progress line. The exit code is the verdict, so a failure to print must not end the run.
fn say(format: Format, text: &str) {
    if format == Format::Human {
        let _ = output::line(text);
    }
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    match duration::parse(text).map_err(|error| error.to_string())? {
        duration if duration <= DURATION_MAX => Ok(duration),
        _ => {
            Err("the duration must be at most 15m; repeat the command for a longer test".to_owned())
        }
    }
}

/// These two bound the history, which is kept in memory.
const ROUNDS_MAX: u32 = 250;
const DURATION_MAX: Duration = Duration::from_secs(15 * 60);
/// Small segments and frequent snapshots put sealing, reclaiming and snapshots in the way of the faults.
const CONFIG: &str = r#"log.segment_bytes = "4MiB"
log.snapshot_every_bytes = "2MiB"
disk.reserve_bytes = "4MiB"
memory.budget_bytes = "192MiB"
"#;
