//! The report of a run. `--output json` prints it, and `--compare` reads it again, also if an earlier release wrote it.

use std::time::Duration;

use millpond_client::{BrokerFigures, Client};
use millpond_drill::bench::format::grouped;
use millpond_drill::bench::latency::{Latencies, Percentiles};
use serde::{Deserialize, Serialize};

use super::workloads::{Bench, ByteLimit, Measurement};
use crate::failure::Failure;
use crate::output::{self, Column};
use crate::values::size;

/// The settings and results of a run. Reports before 0.7.0 lack the optional fields.
#[derive(Serialize, Deserialize)]
pub struct Report {
    /// The version and commit of this command.
    pub version: Option<String>,
    pub optimized: bool,
    pub storage: Option<Storage>,
    pub broker: Option<Target>,
    /// The time for each workload, over all its repeats.
    pub duration_ms: Option<u64>,
    pub size: usize,
    pub in_flight: usize,
    pub rate: u32,
    pub clients: usize,
    pub concurrency: usize,
    /// The names of the settings above that no workload of this run has.
    #[serde(default)]
    pub unused_settings: Vec<String>,
    pub results: Vec<Summary>,
}

/// The broker or cluster that was measured.
#[derive(Serialize, Deserialize)]
pub struct Target {
    pub version: String,
    /// Unknown if the broker does not report it, or if the token may not check the broker's health.
    pub build: Option<String>,
    /// The leader comes first. Unknown if the token may not check the broker's health.
    pub members: Option<Vec<Member>>,
}

#[derive(Serialize, Deserialize)]
pub struct Member {
    address: Option<String>,
    version: String,
    sync_us: Option<u64>,
    leader_round_trip_us: Option<u64>,
}

/// Where the broker keeps its data, which decides what an ack proves.
#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Storage {
    Disk,
    Memory,
    /// The token may not check the broker's health.
    Unknown,
}

/// All repeats of one workload, taken together.
#[derive(Serialize, Deserialize)]
pub struct Summary {
    pub workload: String,
    messages: u64,
    warm_up_messages: u64,
    seconds: f64,
    pub messages_per_second: f64,
    mb_per_second: f64,
    pub latency: Option<Percentiles>,
    mostly_queueing: bool,
    /// The limit that ended at least one repeat.
    pub cut_short_by: Option<ByteLimit>,
    #[serde(default)]
    pub repeats: Vec<Repeat>,
}

#[derive(Serialize, Deserialize)]
pub struct Repeat {
    messages: u64,
    seconds: f64,
    messages_per_second: f64,
    latency: Option<Percentiles>,
}

/// A figure whose range is shown, and which is compared with an earlier run's.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Figure {
    MessagesPerSecond,
    P50Us,
    P99Us,
}

/// The lowest and the highest value of a figure among the repeats.
#[derive(Copy, Clone, Debug)]
pub struct Range {
    pub min: f64,
    pub max: f64,
}

impl Report {
    pub fn print(&self) -> Result<(), Failure> {
        let figures =
            ["MESSAGES", "MSG/S", "MB/S", "P50", "P90", "P99", "P99.9", "MAX"].map(Column::Right);
        let columns: Vec<_> = [Column::Left("WORKLOAD")].into_iter().chain(figures).collect();
        output::table(&columns, self.results.iter().map(Summary::row), "no results")?;
        let ranges: Vec<_> = self.results.iter().filter_map(Summary::range_row).collect();
        if !ranges.is_empty() {
            let figures = ["REPEATS", "MSG/S", "P50", "P99"].map(Column::Right);
            let columns: Vec<_> = [Column::Left("RANGE")].into_iter().chain(figures).collect();
            output::line("")?;
            output::table(&columns, ranges, "")?;
        }
        output::line(format!(
            "\nPayloads of {}, latencies in milliseconds.{}",
            size::format(self.size as u64),
            self.storage.map_or("", Storage::remark)
        ))?;
        if let Some(broker) = &self.broker {
            output::line(broker.sentence())?;
        }
        let queueing = self.results.iter().filter(|one| one.mostly_queueing);
        let queueing: Vec<_> = queueing.map(|one| one.workload.as_str()).collect();
        if !queueing.is_empty() {
            output::line(format!(
                "The latencies of {} are mostly queueing. The part `latency` shows the delay under a light load.",
                queueing.join(" and ")
            ))?;
        }
        Ok(())
    }
}

impl Target {
    /// Asks the broker about itself. The token decides how much it reveals.
    pub async fn inspect(client: &Client, version: String) -> (Self, Storage) {
        let Ok(health) = client.check_health().await else {
            return (Self { version, build: None, members: None }, Storage::Unknown);
        };
        let storage = if health.findings.iter().any(|one| one.code == "data_in_memory") {
            Storage::Memory
        } else {
            Storage::Disk
        };
        let build = health.brokers.first().and_then(|own| own.build.clone());
        let member = |figures: BrokerFigures| Member {
            address: figures.address,
            version: figures.version,
            sync_us: figures.sync_us,
            leader_round_trip_us: figures.round_trip_us,
        };
        let members = Some(health.brokers.into_iter().map(member).collect());
        (Self { version, build, members }, storage)
    }

    fn sentence(&self) -> String {
        let build = self.build.as_ref().map_or_else(String::new, |build| format!(" ({build})"));
        let members = match self.members.as_ref().map(Vec::len) {
            None => "; its build and members need the scope `read:*`".to_owned(),
            Some(1) => ", alone".to_owned(),
            Some(count) => format!(", in a cluster of {count}"),
        };
        format!("The broker runs {}{build}{members}.", self.version)
    }
}

impl Storage {
    const fn remark(self) -> &'static str {
        match self {
            Self::Disk => " Every ack follows a disk sync.",
            Self::Memory => " The broker's data is in memory, so no ack has waited for a disk.",
            Self::Unknown => "",
        }
    }
}

impl Summary {
    /// Returns a summary for each workload, in the order of their first measurements.
    pub fn of_each(bench: &Bench, measurements: &[Measurement]) -> Vec<Self> {
        let mut summaries: Vec<Self> = Vec::new();
        for first in measurements {
            if summaries.iter().all(|done| done.workload != first.workload.name()) {
                let same = measurements.iter().filter(|one| one.workload == first.workload);
                summaries.push(Self::of(bench, &same.collect::<Vec<_>>()));
            }
        }
        summaries
    }

    /// Returns a figure over all repeats.
    pub fn value(&self, figure: Figure) -> Option<f64> {
        figure.select(self.messages_per_second, self.latency)
    }

    /// Returns `None` unless at least two repeats have the figure.
    pub fn range(&self, figure: Figure) -> Option<Range> {
        let value = |one: &Repeat| figure.select(one.messages_per_second, one.latency);
        let mut values: Vec<_> = self.repeats.iter().filter_map(value).collect();
        values.sort_by(f64::total_cmp);
        match values[..] {
            [min, .., max] => Some(Range { min, max }),
            _ => None,
        }
    }

    /// Returns a warning if a limit on bytes has ended the workload early.
    pub fn cut_short_warning(&self) -> Option<String> {
        let (limit, remedy) = match self.cut_short_by? {
            ByteLimit::MaxBytes => ("--max-bytes", "raise it"),
            ByteLimit::DiskFree => ("a tenth of the broker's free disk space", "free some"),
        };
        Some(format!(
            "{} was cut short by {limit}, after {:.2} s; {remedy} to measure for longer",
            self.workload, self.seconds
        ))
    }

    /// Combines the repeats of one workload. There must be at least one.
    fn of(bench: &Bench, repeats: &[&Measurement]) -> Self {
        let workload = repeats[0].workload;
        let messages: u64 = repeats.iter().map(|one| one.messages).sum();
        let seconds = repeats.iter().map(|one| one.elapsed).sum::<Duration>().as_secs_f64();
        let messages_per_second = messages as f64 / seconds;
        let mut latencies = Latencies::default();
        for one in repeats {
            latencies.add(&one.latencies);
        }
        let is_cut_short =
            repeats.iter().any(|one| one.warm_up_messages + one.messages >= bench.messages_max);
        let repeat = |one: &&Measurement| Repeat {
            messages: one.messages,
            seconds: one.elapsed.as_secs_f64(),
            messages_per_second: one.per_second(),
            latency: one.latencies.percentiles(),
        };
        Self {
            workload: workload.name().to_owned(),
            messages,
            warm_up_messages: repeats.iter().map(|one| one.warm_up_messages).sum(),
            seconds,
            messages_per_second,
            mb_per_second: messages_per_second * bench.size as f64 / 1e6,
            latency: latencies.percentiles(),
            mostly_queueing: bench.is_mostly_queueing(workload),
            cut_short_by: is_cut_short.then_some(bench.byte_limit),
            repeats: repeats.iter().map(repeat).collect(),
        }
    }

    fn row(&self) -> Vec<String> {
        let mut row = vec![
            self.workload.clone(),
            grouped(self.messages),
            grouped(self.messages_per_second.round()),
            format!("{:.1}", self.mb_per_second),
        ];
        let latencies =
            self.latency.map(|at| [at.p50_us, at.p90_us, at.p99_us, at.p999_us, at.max_us]);
        row.extend(latencies.map_or_else(Default::default, |all| all.map(milliseconds)));
        row
    }

    /// Returns `None` if the workload was not repeated.
    fn range_row(&self) -> Option<Vec<String>> {
        let cell = |figure: Figure| match self.range(figure) {
            Some(Range { min, max }) => format!("{} to {}", figure.format(min), figure.format(max)),
            None => String::new(),
        };
        let mut row = vec![self.workload.clone(), self.repeats.len().to_string()];
        row.extend(Figure::ALL.map(cell));
        (self.repeats.len() > 1).then_some(row)
    }
}

impl Figure {
    pub const ALL: [Self; 3] = [Self::MessagesPerSecond, Self::P50Us, Self::P99Us];

    pub fn label(self) -> &'static str {
        match self {
            Self::MessagesPerSecond => "msg/s",
            Self::P50Us => "p50",
            Self::P99Us => "p99",
        }
    }

    /// Formats a value of this figure for a table, where latencies are in milliseconds.
    pub fn format(self, value: f64) -> String {
        match self {
            Self::MessagesPerSecond => grouped(value.round()),
            Self::P50Us | Self::P99Us => milliseconds(value),
        }
    }

    fn select(self, messages_per_second: f64, latency: Option<Percentiles>) -> Option<f64> {
        match self {
            Self::MessagesPerSecond => Some(messages_per_second),
            Self::P50Us => latency.map(|at| at.p50_us),
            Self::P99Us => latency.map(|at| at.p99_us),
        }
    }
}

fn milliseconds(us: f64) -> String {
    format!("{:.2}", us / 1e3)
}
