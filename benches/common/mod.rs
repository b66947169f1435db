//! Helpers shared by the `load` bench and the `peers` comparison.

use std::num::NonZeroUsize;
use std::path::Path;

use anyhow::{Context, Result};
use futures_util::future::{AbortHandle, AbortRegistration};
use serde::Serialize;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

/// The median, minimum and maximum of a value over several rounds.
#[derive(Copy, Clone, Debug, Serialize)]
pub struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Spread {
    /// Returns `None` if there are no values. The median of an even count is the mean of the middle two.
    pub fn of(values: impl Iterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        let middle = values.len() / 2;
        let upper = *values.get(middle)?;
        Some(Self {
            median: if values.len().is_multiple_of(2) {
                f64::midpoint(values[middle - 1], upper)
            } else {
                upper
            },
            min: *values.first()?,
            max: *values.last()?,
        })
    }
}

/// Builds the load generator's runtime, and a registration that any of `signals` aborts.
///
/// Aborting the run lets destructors remove its data directories. A process killed by the signal would leave gigabytes
/// behind.
pub fn runtime(signals: &[SignalKind]) -> Result<(Runtime, AbortRegistration)> {
    // The load generator and the server share the machine, so each gets half of the cores.
    let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads((cores / 2).max(1))
        .enable_all()
        .build()?;
    let (stop, stopped) = AbortHandle::new_pair();
    for &kind in signals {
        let stop = stop.clone();
        runtime.spawn(async move {
            if let Ok(mut signal) = signal(kind) {
                signal.recv().await;
                stop.abort();
            }
        });
    }
    Ok((runtime, stopped))
}

/// Returns the type of the file system that holds `dir`, by finding the longest mount point that contains it.
pub fn file_system(dir: &Path) -> Result<String> {
    let dir = std::fs::canonicalize(dir)
        .with_context(|| format!("cannot open the directory {}", dir.display()))?;
    let mounts = std::fs::read_to_string("/proc/self/mounts")?;
    let ancestors = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        let point = fields.next()?;
        let kind = fields.next()?;
        dir.starts_with(point).then_some((point.len(), kind))
    });
    let kind = ancestors.max_by_key(|&(length, _)| length);
    Ok(kind.map_or("unknown", |(_, kind)| kind).to_owned())
}
