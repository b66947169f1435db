//! Parses the command line into a [`Plan`].

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, ValueEnum};

use crate::baselines::Baseline;
use crate::harness::child::Role;
use crate::harness::settings::{DataDir, Scale, Settings, Timing};
use crate::workloads::Workload;
use crate::workloads::series::Series;

/// Measure a Millpond broker and its baselines in one run.
#[derive(Debug, Parser)]
#[command(name = "load")]
pub struct Args {
    /// Measure for about 1 s each instead of 4 s, with smaller backlogs and fewer connections.
    #[arg(long)]
    quick: bool,
    /// Number of times to repeat every measurement.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Run only these workloads and baselines, or these series with --grow. A ratio is reported only if its baselines
    /// are listed too. `outage`, `keys`, `history` and `cost` each stand for all workloads whose names start with them.
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    only: Vec<String>,
    /// Measure how cost grows with message size, producers, topics, subscriptions and backlog, instead of running the
    /// workloads.
    #[arg(long)]
    grow: bool,
    /// Also write charts of the series to this HTML file.
    #[arg(long, value_name = "FILE", requires = "grow")]
    html: Option<PathBuf>,
    /// Also write the full results to this JSON file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Format of the report on stdout.
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// Directory for broker data and disk baselines. Defaults to a temporary directory under the target directory.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Upper bound for path MTU discovery, in bytes of UDP payload. Applies to brokers and baselines.
    #[arg(long, default_value_t = 1_452, value_parser = clap::value_parser!(u16).range(1_200..=6_400))]
    pub mtu: u16,
    /// Measure this `millpond` binary, instead of the broker that is built into the bench.
    #[arg(long, value_name = "FILE")]
    broker: Option<PathBuf>,
    /// Number of failing messages in the outage workloads. Defaults to 10 million, or 500,000 with --quick.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1_000..=1_000_000_000))]
    outage_messages: Option<u64>,
    /// Number of messages in the keys workloads. Defaults to 10 million, or 500,000 with --quick.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1_000..=1_000_000_000))]
    key_messages: Option<u64>,
    /// Run as a child server in this role instead of measuring.
    #[arg(long, value_enum, hide = true, requires = "dir")]
    pub child: Option<Role>,
    /// Ignored. Cargo passes it to every bench.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
pub enum Output {
    Table,
    Json,
}

/// The measurements of a run, their settings, and where the results go.
pub struct Plan {
    pub baselines: Vec<Baseline>,
    pub workloads: Vec<Workload>,
    /// Set by `--grow`, in which case `baselines` and `workloads` are empty.
    pub grow: Option<Grow>,
    pub settings: Settings,
    pub json: Option<PathBuf>,
    pub output: Output,
}

/// The series to measure, and the file for their charts.
pub struct Grow {
    pub series: Vec<Series>,
    pub html: Option<PathBuf>,
}

impl Args {
    /// Validates the arguments and prepares the data directory. Exits on an unknown `--only` name, as clap does for
    /// other bad arguments.
    pub fn plan(&self) -> Result<Plan> {
        let (baselines, workloads, series) = self.available();
        let known: Vec<&str> = baselines
            .iter()
            .map(|baseline| baseline.name())
            .chain(workloads.iter().map(|workload| workload.name()))
            .chain(GROUPS.into_iter().filter(|_| !self.grow))
            .chain(series.iter().map(|series| series.name()))
            .collect();
        for name in &self.only {
            if !known.contains(&name.as_str()) {
                let text =
                    format!("unknown name '{name}' for --only; choose from {}", known.join(", "));
                Self::command().error(ErrorKind::InvalidValue, text).exit();
            }
        }
        // Fail now, not after the whole run, if an output file is not writable. Append mode keeps its contents.
        for path in self.json.iter().chain(&self.html) {
            let file = std::fs::File::options().append(true).create(true).open(path);
            file.with_context(|| format!("cannot write {}", path.display()))?;
        }
        let wanted = |name: &str| {
            let selects = |only: &String| {
                only == name || (GROUPS.contains(&only.as_str()) && name.starts_with(only))
            };
            self.only.is_empty() || self.only.iter().any(selects)
        };
        let broker = self.broker.as_ref().map(|path| {
            let found = std::fs::canonicalize(path);
            found.with_context(|| format!("cannot find the broker binary {}", path.display()))
        });
        let broker = broker.transpose()?;
        let mut scale = if self.quick { Scale::QUICK } else { Scale::FULL };
        scale.outage_messages = self.outage_messages.unwrap_or(scale.outage_messages);
        scale.key_messages = self.key_messages.unwrap_or(scale.key_messages);
        let data_dir = match &self.dir {
            Some(dir) => {
                std::fs::create_dir_all(dir)
                    .with_context(|| format!("cannot create the directory {}", dir.display()))?;
                DataDir::Explicit(dir.clone())
            }
            None => DataDir::Temporary(
                tempfile::Builder::new()
                    .prefix("load-")
                    .tempdir_in(env!("CARGO_TARGET_TMPDIR"))
                    .context("cannot create a temporary directory under the target directory; choose another with --dir")?,
            ),
        };
        Ok(Plan {
            baselines: select(baselines, |baseline| wanted(baseline.name())),
            workloads: select(workloads, |workload| wanted(workload.name())),
            grow: self.grow.then(|| Grow {
                series: select(series, |series| wanted(series.name())),
                html: self.html.clone(),
            }),
            settings: Settings {
                rounds: self.rounds,
                timing: if self.quick { Timing::QUICK } else { Timing::FULL },
                quick: self.quick,
                mtu: self.mtu,
                scale,
                data_dir,
                broker,
            },
            json: self.json.clone(),
            output: self.output,
        })
    }

    /// Returns everything that this kind of run can measure.
    fn available(&self) -> (&[Baseline], &[Workload], &[Series]) {
        if self.grow { (&[], &[], &Series::ALL) } else { (&Baseline::ALL, &Workload::ALL, &[]) }
    }
}

/// The names for `--only` that select all workloads whose names start with them.
const GROUPS: [&str; 4] = ["outage", "keys", "history", "cost"];

fn select<K: Copy>(all: &[K], is_wanted: impl Fn(K) -> bool) -> Vec<K> {
    all.iter().copied().filter(|&item| is_wanted(item)).collect()
}
