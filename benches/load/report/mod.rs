//! Summarizes a run's results for output as text or JSON.

pub mod environment;
pub mod growth;
pub mod headline;
pub mod json;
pub mod table;

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

pub use crate::common::Spread;
use crate::harness::sample::Sample;
use crate::report::environment::Environment;
use crate::report::headline::Headline;
use crate::runner::{Results, Row};
use crate::workloads::Workload;

#[derive(Serialize)]
pub struct Report {
    pub environment: Environment,
    pub baselines: Vec<Line>,
    /// Each workload's value and ratios, by name.
    pub headlines: BTreeMap<&'static str, Headline>,
    pub workloads: Vec<Line>,
}

/// The results of one baseline or workload.
#[derive(Serialize)]
pub struct Line {
    pub name: &'static str,
    pub description: &'static str,
    /// `None` if every round failed.
    pub summary: Option<Summary>,
    pub headline: Option<Headline>,
    pub rounds: Vec<Round>,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Round {
    Sample(Sample),
    Failed(String),
}

/// Statistics over the successful rounds.
#[derive(Serialize)]
pub struct Summary {
    pub per_second: Spread,
    pub mb_per_second: Spread,
    pub p50_us: Option<Spread>,
    pub p99_us: Option<Spread>,
    pub p999_us: Option<Spread>,
    pub server_cpu_s_per_million: Option<Spread>,
    pub client_cpu_s_per_million: Option<Spread>,
    pub server_anon_mib: Option<Spread>,
    /// Workload-specific results.
    pub figures: BTreeMap<&'static str, Spread>,
}

impl Report {
    pub fn new(environment: Environment, measured: Results) -> Self {
        let headline = |kind: Workload| headline::headline(&measured, kind);
        let row_headlines: Vec<_> =
            measured.workloads.iter().map(|row| headline(row.kind)).collect();
        let headlines = measured
            .workloads
            .iter()
            .filter_map(|row| Some((row.kind.name(), headline(row.kind)?)))
            .collect();
        Self {
            environment,
            headlines,
            baselines: measured
                .baselines
                .into_iter()
                .map(|row| Line::new(row.kind.name(), row.kind.description(), row, None))
                .collect(),
            workloads: measured
                .workloads
                .into_iter()
                .zip(row_headlines)
                .map(|(row, headline)| {
                    Line::new(row.kind.name(), row.kind.description(), row, headline)
                })
                .collect(),
        }
    }

    /// Returns `true` if nothing failed in any round.
    pub fn is_complete(&self) -> bool {
        let mut lines = self.baselines.iter().chain(&self.workloads);
        lines.all(|line| line.rounds.iter().all(Round::succeeded))
    }
}

impl Line {
    fn new<K>(
        name: &'static str,
        description: &'static str,
        row: Row<K>,
        headline: Option<Headline>,
    ) -> Self {
        Self { name, description, summary: Summary::of(&row), headline, rounds: Round::all_of(row) }
    }
}

impl Round {
    pub fn all_of<K>(row: Row<K>) -> Vec<Self> {
        row.samples
            .into_iter()
            .map(|sample| sample.map_or_else(Self::Failed, Self::Sample))
            .collect()
    }

    pub fn succeeded(&self) -> bool {
        matches!(self, Self::Sample(_))
    }
}

impl Summary {
    /// Returns `None` if every round failed.
    pub fn of<K>(row: &Row<K>) -> Option<Self> {
        let latency = |value: fn(&crate::harness::latency::Percentiles) -> f64| {
            Spread::of(row.successes().filter_map(|s| s.latency.as_ref()).map(value))
        };
        Some(Self {
            per_second: Spread::of(row.successes().map(Sample::per_second))?,
            mb_per_second: Spread::of(row.successes().map(Sample::mb_per_second))?,
            p50_us: latency(|l| l.p50_us),
            p99_us: latency(|l| l.p99_us),
            p999_us: latency(|l| l.p999_us),
            server_cpu_s_per_million: Spread::of(
                row.successes().filter_map(Sample::server_cpu_s_per_million),
            ),
            client_cpu_s_per_million: Spread::of(
                row.successes().filter_map(Sample::client_cpu_s_per_million),
            ),
            server_anon_mib: Spread::of(row.successes().filter_map(|s| s.server_anon_mib)),
            figures: figures(row),
        })
    }
}

fn figures<K>(row: &Row<K>) -> BTreeMap<&'static str, Spread> {
    let names: BTreeSet<_> = row.successes().flat_map(|s| s.figures.keys().copied()).collect();
    let spread = |name| Spread::of(row.successes().filter_map(|s| s.figures.get(name).copied()));
    names.into_iter().filter_map(|name| Some((name, spread(name)?))).collect()
}
