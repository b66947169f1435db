//! The metrics of backups.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

use crate::status::cluster_state::Routing;

/// The activities of the continuous backup, which fail independently.
#[derive(Copy, Clone, Debug)]
pub(crate) enum BackupStep {
    Write,
    Verify,
    Prune,
}

#[derive(Debug, Default)]
pub(crate) struct BackupMetrics {
    /// Tells whether and since when this broker serves. Set only if a continuous backup is configured.
    routing: OnceLock<watch::Receiver<Routing>>,
    /// The moment up to which everything is in the store, or `None` before this process's first backup.
    stored_until: Mutex<Option<Instant>>,
    /// The error of each step, if its last attempt failed.
    errors: Mutex<[Option<String>; 3]>,
    lag: Gauge<f64, AtomicU64>,
    lag_target: Gauge<f64, AtomicU64>,
    read_bytes: Counter,
    completed: Counter,
    failures: Counter,
    pinned_bytes: Gauge,
}

impl BackupMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let lag = "Time since the moment up to which the continuous backup is complete";
        registry.register("backup_lag_seconds", lag, self.lag.clone());
        let target = "The setting backup.lag_ms, or 0 without a continuous backup";
        registry.register("backup_lag_target_seconds", target, self.lag_target.clone());
        let read = "Bytes that the continuous backup has read for uploading";
        registry.register("backup_read_bytes", read, self.read_bytes.clone());
        let completed = "Backups that the continuous backup has completed";
        registry.register("backups_completed", completed, self.completed.clone());
        let failures = "Failed attempts of the continuous backup to write, read back or prune";
        registry.register("backup_failures", failures, self.failures.clone());
        let pinned = "Bytes of deleted log files that running backups keep on the disk";
        registry.register("backup_pinned_bytes", pinned, self.pinned_bytes.clone());
    }

    /// Computes the lag for a scrape, so that it grows even if the backup's thread hangs or has not run yet.
    pub(super) fn refresh(&self) {
        let lag = self.lag_start().map(|start| start.elapsed());
        self.lag.set(lag.unwrap_or_default().as_secs_f64());
    }

    /// Returns the moment from which the lag counts, or `None` if this broker writes no backups at present.
    fn lag_start(&self) -> Option<Instant> {
        let began = self.routing.get()?.borrow().serving?.began;
        Some(self.stored_until.lock().unwrap_or(began).max(began))
    }

    /// Reports a lag from now on, whenever `routing` says that this broker serves.
    pub(crate) fn track_lag(&self, target: Duration, routing: watch::Receiver<Routing>) {
        self.routing.get_or_init(|| routing);
        self.lag_target.set(target.as_secs_f64());
    }

    pub(crate) fn set_stored_until(&self, until: Instant) {
        *self.stored_until.lock() = Some(until);
    }

    pub(crate) fn set_pinned(&self, bytes: u64) {
        self.pinned_bytes.set(bytes.try_into().unwrap_or(i64::MAX));
    }

    pub(crate) fn read(&self, bytes: u64) {
        self.read_bytes.inc_by(bytes);
    }

    pub(crate) fn completed(&self) {
        self.completed.inc();
        self.succeeded(BackupStep::Write);
    }

    pub(crate) fn succeeded(&self, step: BackupStep) {
        self.errors.lock()[step as usize] = None;
    }

    pub(crate) fn failed(&self, step: BackupStep, error: &impl ToString) {
        self.failures.inc();
        self.errors.lock()[step as usize] = Some(error.to_string());
    }

    pub(crate) fn failure(&self, step: BackupStep) -> Option<String> {
        self.errors.lock()[step as usize].clone()
    }

    /// Returns the lag and `backup.lag_ms`, or `None` if this broker writes no backups at present.
    pub(crate) fn lag_and_target(&self) -> Option<(Duration, Duration)> {
        let target = Duration::from_secs_f64(self.lag_target.get());
        Some((self.lag_start()?.elapsed(), target))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::cluster_state::Serving;

    #[test]
    fn the_lag_follows_leadership_without_the_backup_thread() {
        let start = Instant::now();
        let [elected, stored, reelected] = [1, 2, 3].map(|n| start + Duration::from_secs(n));
        let (routing, view) = watch::channel(Routing::default());
        let serve_since = |began: Option<Instant>| {
            let serving = began.map(|began| Serving {
                store_id: [0; 16],
                identity: None,
                recovery_epoch: 0,
                began,
            });
            routing.send_modify(|routing| routing.serving = serving);
        };
        let metrics = BackupMetrics::default();
        assert_eq!(metrics.lag_start(), None);
        metrics.track_lag(Duration::from_secs(1), view);
        assert_eq!(metrics.lag_start(), None);

        serve_since(Some(elected));
        assert_eq!(metrics.lag_start(), Some(elected));
        metrics.set_stored_until(stored);
        assert_eq!(metrics.lag_start(), Some(stored));
        serve_since(None);
        assert_eq!(metrics.lag_start(), None);
        serve_since(Some(reelected));
        assert_eq!(metrics.lag_start(), Some(reelected));
    }
}
