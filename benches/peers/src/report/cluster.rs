//! The results that only a run on clusters has: the two headline ratios, failover times and peak memory.

use std::fmt::Write;
use std::time::Duration;

use anyhow::Result;
use serde::Serialize;

use super::{Row, markdown_table, median, workloads};
use crate::clusters::failover::Fault;
use crate::clusters::memory::Memory;
use crate::common::Spread;
use crate::load::Workload;
use crate::peer::Durability;

#[derive(Default, Serialize)]
pub struct ClusterReport {
    ratios: Vec<Ratios>,
    failovers: Vec<Failovers>,
    memory: Option<Memory>,
    failures: Vec<String>,
}

/// Millpond's median rate for one workload, divided by those of its two main rivals.
#[derive(Serialize)]
struct Ratios {
    workload: Workload,
    /// The fastest other cluster that syncs before it acks.
    best_strict: Option<&'static str>,
    to_best_strict: Option<f64>,
    to_nats_default: Option<f64>,
}

/// The outages that one kind of fault caused.
#[derive(Serialize)]
struct Failovers {
    fault: Fault,
    summary_ms: Option<Spread>,
    rounds_ms: Vec<f64>,
}

impl ClusterReport {
    pub fn add_failover(&mut self, fault: Fault, outage: Duration) {
        let known = self.failovers.iter().position(|row| row.fault == fault);
        let index = known.unwrap_or_else(|| {
            self.failovers.push(Failovers { fault, summary_ms: None, rounds_ms: Vec::new() });
            self.failovers.len() - 1
        });
        let row = &mut self.failovers[index];
        row.rounds_ms.push(outage.as_secs_f64() * 1e3);
        row.summary_ms = Spread::of(row.rounds_ms.iter().copied());
    }

    pub fn set_memory(&mut self, memory: Memory) {
        self.memory = Some(memory);
    }

    /// Prints a failure as progress, and adds it to the report.
    pub fn add_failure(&mut self, measurement: &str, error: &anyhow::Error) {
        let failure = format!("{measurement}: failed: {error:#}");
        eprintln!("{failure}");
        self.failures.push(failure);
    }

    pub(super) fn update_ratios(&mut self, rows: &[Row]) {
        self.ratios = workloads(rows).map(|workload| Ratios::of(rows, workload)).collect();
    }

    pub fn is_empty(&self) -> bool {
        self.ratios.is_empty()
            && self.failovers.is_empty()
            && self.memory.is_none()
            && self.failures.is_empty()
    }

    pub fn is_complete(&self) -> bool {
        self.failures.is_empty()
    }

    pub(super) fn text(&self, rows: &[Row]) -> Result<String> {
        let mut tables = vec![self.ratio_cells(), generator_cells(rows), self.failover_cells()];
        tables.extend(self.memory.as_ref().map(memory_cells));
        let mut text = String::new();
        for cells in tables.into_iter().filter(|cells| cells.len() > 1) {
            writeln!(text, "{}", markdown_table(cells)?)?;
        }
        if let Some(Memory { missed_mib, catch_up_s, .. }) = &self.memory {
            writeln!(
                text,
                "The follower missed {missed_mib:.0} MiB, and caught up in {catch_up_s:.1} s."
            )?;
        }
        for failure in &self.failures {
            writeln!(text, "{failure}")?;
        }
        Ok(text)
    }

    fn ratio_cells(&self) -> Vec<Vec<String>> {
        let mut lines = vec![header(&["millpond's ratio to", "best that syncs", "nats, default"])];
        lines.extend(self.ratios.iter().map(|ratios| {
            let best = ratios.to_best_strict.zip(ratios.best_strict);
            vec![
                ratios.workload.name().to_owned(),
                or_dash(best.map(|(ratio, server)| format!("{ratio:.2} ({server})"))),
                or_dash(ratios.to_nats_default.map(|ratio| format!("{ratio:.2}"))),
            ]
        }));
        lines
    }

    fn failover_cells(&self) -> Vec<Vec<String>> {
        let mut lines = vec![header(&["millpond's failover", "rounds", "median, ms", "worst, ms"])];
        lines.extend(self.failovers.iter().map(|row| {
            vec![
                row.fault.name().to_owned(),
                row.rounds_ms.len().to_string(),
                whole(row.summary_ms.map(|spread| spread.median)),
                whole(row.summary_ms.map(|spread| spread.max)),
            ]
        }));
        lines
    }
}

impl Ratios {
    fn of(rows: &[Row], workload: Workload) -> Self {
        let peers = |durability| {
            let is_wanted =
                move |row: &&Row| (row.workload, row.durability) == (workload, durability);
            let rows = rows.iter().filter(is_wanted);
            rows.filter_map(|row| Some((row.server, row.millpond_ratio?.per_second)))
        };
        // The fastest peer gives the lowest ratio.
        let best = peers(Durability::Strict).min_by(|one, other| one.1.total_cmp(&other.1));
        let nats = peers(Durability::Default).find(|&(server, _)| server == "nats");
        Self {
            workload,
            best_strict: best.map(|(server, _)| server),
            to_best_strict: best.map(|(_, ratio)| ratio),
            to_nats_default: nats.map(|(_, ratio)| ratio),
        }
    }
}

/// Shows whether the load generator limited a result.
fn generator_cells(rows: &[Row]) -> Vec<Vec<String>> {
    let mut lines = vec![header(&["load generator, % of a core"])];
    lines[0].extend(workloads(rows).map(|workload| workload.name().to_owned()));
    for server in rows.chunk_by(|row, next| row.name() == next.name()) {
        let mut line = vec![server[0].name()];
        line.extend(server.iter().map(|row| median(row.summary.generator_cpu_percent, 1.0)));
        lines.push(line);
    }
    lines
}

fn memory_cells(memory: &Memory) -> Vec<Vec<String>> {
    let mut lines =
        vec![header(&["millpond's peak MiB", "one follower down", "during catch-up", "budget"])];
    lines.extend(memory.brokers.iter().map(|broker| {
        vec![
            broker.role.to_owned(),
            whole(broker.under_load_mib),
            whole(broker.during_catch_up_mib),
            whole(Some(broker.budget_mib)),
        ]
    }));
    lines
}

fn header(titles: &[&str]) -> Vec<String> {
    titles.iter().map(|&title| title.to_owned()).collect()
}

fn whole(number: Option<f64>) -> String {
    or_dash(number.map(|number| format!("{number:.0}")))
}

fn or_dash(cell: Option<String>) -> String {
    cell.unwrap_or_else(|| "-".to_owned())
}

pub const LEGEND: &str = "Every server is a cluster of three nodes with three replicas. Its memory is the sum of its nodes.";
