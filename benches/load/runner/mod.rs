//! Runs the rounds of a bench and collects the samples.
//!
//! Each round measures every selected workload, either right after its baselines or interleaved with them.

pub mod growth;
mod interleaved;

use anyhow::{Result, anyhow};

use crate::baselines::Baseline;
use crate::harness::sample::Sample;
use crate::harness::settings::Settings;
use crate::workloads::Workload;

/// One result per round for a baseline, workload or series point. Errors are already formatted.
pub struct Row<K> {
    pub kind: K,
    pub samples: Vec<Result<Sample, String>>,
}

/// The samples of a whole run.
pub struct Results {
    pub baselines: Vec<Row<Baseline>>,
    pub workloads: Vec<Row<Workload>>,
}

impl Results {
    pub fn baseline(&self, kind: Baseline) -> Option<&Row<Baseline>> {
        self.baselines.iter().find(|row| row.kind == kind)
    }

    pub fn workload(&self, kind: Workload) -> Option<&Row<Workload>> {
        self.workloads.iter().find(|row| row.kind == kind)
    }

    /// Measures one round of a workload and its baselines, skipping any that are not selected.
    async fn measure(&mut self, settings: &Settings, workload: Workload, round: u32) {
        let row = self.workloads.iter_mut().find(|row| row.kind == workload);
        // Interleaving needs the workload and all of its interleaved baselines to be selected.
        let interleaved_with = workload.interleaved_baselines().filter(|baselines| {
            row.is_some()
                && baselines
                    .iter()
                    .all(|baseline| self.baselines.iter().any(|row| row.kind == *baseline))
        });
        let is_interleaved =
            |baseline| interleaved_with.is_some_and(|baselines| baselines.contains(&baseline));
        // The remaining baselines run by themselves, right before the workload.
        for row in &mut self.baselines {
            if workload_for(row.kind) == workload && !is_interleaved(row.kind) {
                let result = row.kind.measure(settings).await;
                row.push(row.kind.name(), round, result);
            }
        }
        let Some(row) = row else { return };
        let Some(baselines) = interleaved_with else {
            return row.push(workload.name(), round, workload.measure(settings).await);
        };
        // An interleaved run succeeds or fails as a whole, so every row gets the same error.
        let result = interleaved::measure(settings, workload, baselines).await;
        for row in &mut self.baselines {
            if let Some(nth) = baselines.iter().position(|baseline| *baseline == row.kind) {
                let result = match &result {
                    Ok((samples, _)) => Ok(samples[nth].clone()),
                    Err(error) => Err(anyhow!("{error:#}")),
                };
                row.push(row.kind.name(), round, result);
            }
        }
        row.push(workload.name(), round, result.map(|(_, sample)| sample));
    }
}

/// Runs all rounds. A failed measurement is recorded, and the run continues.
pub async fn run(
    settings: &Settings,
    baselines: &[Baseline],
    workloads: &[Workload],
) -> Result<Results> {
    let mut measured = Results {
        baselines: baselines.iter().map(|&kind| Row::new(kind)).collect(),
        workloads: workloads.iter().map(|&kind| Row::new(kind)).collect(),
    };
    for round in 1..=settings.rounds {
        for workload in Workload::ALL {
            measured.measure(settings, workload, round).await;
        }
    }
    Ok(measured)
}

/// Returns the workload with which a baseline is measured. The two must be close in time, because a machine's speed can
/// drift by a third within minutes.
fn workload_for(baseline: Baseline) -> Workload {
    match baseline {
        Baseline::Quinn1k | Baseline::Synced1k | Baseline::Stored1k | Baseline::Sync64k => {
            Workload::Publish1k
        }
        Baseline::Quinn1kDeep | Baseline::Stored1kDeep => Workload::Publish1kDeep,
        Baseline::Quinn128 | Baseline::Synced128 | Baseline::Stored128 => Workload::Publish128,
        Baseline::Quinn128Deep | Baseline::Stored128Deep => Workload::Publish128Deep,
        Baseline::QuinnBulk | Baseline::Stored1kBulk | Baseline::Sync1m => Workload::BulkIn,
        Baseline::QuinnBulkOut | Baseline::ReadBulk => Workload::BulkOut,
        Baseline::QuinnBulk6400 | Baseline::ReadBulk6400 => Workload::BulkOut6400,
        Baseline::QuinnRoundTrip | Baseline::SyncedAlone | Baseline::Sync4k => Workload::AckAlone,
        Baseline::SyncedPaced => Workload::EndToEnd,
    }
}

impl<K> Row<K> {
    pub fn new(kind: K) -> Self {
        Self { kind, samples: Vec::new() }
    }

    pub fn successes(&self) -> impl Iterator<Item = &Sample> {
        self.samples.iter().filter_map(|sample| sample.as_ref().ok())
    }

    /// Stores a result, and prints a progress line to stderr.
    pub fn push(&mut self, name: &str, round: u32, result: Result<Sample>) {
        let result = result.map_err(|error| format!("{error:#}"));
        match &result {
            Ok(sample) => eprintln!(
                "round {round}: {name}: {:.0} /s, {:.1} MB/s",
                sample.per_second(),
                sample.mb_per_second()
            ),
            Err(error) => eprintln!("round {round}: {name} failed: {error}"),
        }
        self.samples.push(result);
    }
}
