//! Logs the results of startup as plain structured fields.

use std::time::Duration;

use millpond_wal::RecoveryReport;

use crate::config::{Config, MemoryConfig};
use crate::security::tls;
use crate::shard::Recovered;

/// Operators filter logs by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "millpond_broker::startup_log";

/// Logs a summary of recovery, followed by one line for each problem that it found.
pub(crate) fn recovery(recovered: &Recovered, took: Duration) {
    let report = &recovered.report;
    tracing::info!(
        target: LOG_TARGET,
        records = recovered.replayed_records,
        bytes = recovered.replayed_bytes,
        took_ms = took.as_millis() as u64,
        new_store = report.fresh,
        epoch = report.epoch,
        snapshot_index = report.snapshot.map(|index| index.0),
        scanned_segments = report.scanned,
        "recovered"
    );
    findings(report);
    if recovered.damaged {
        tracing::error!(
            target: LOG_TARGET,
            "the log is corrupt after its last snapshot: nothing can be written; stop the broker, then run `millpond log verify DIR` on the data directory"
        );
    }
}

/// Logs the generated CA's certificate, which is public, if clients come from other machines. A hosting platform may offer
/// no other way to read it.
pub(crate) fn authority(config: &Config) {
    if config.tls.cert.is_none()
        && !config.tls.names.is_empty()
        && let Ok(pem) = std::fs::read_to_string(tls::ca_path(&config.data))
    {
        let certificate = Vec::from_iter(pem.lines()).join(" ");
        tracing::info!(target: LOG_TARGET, certificate, "the CA for clients' MILLPOND_CA_PEM");
    }
}

/// Logs the memory budget, and warns if it does not fit under the cgroup's limit.
pub(crate) fn memory(config: &MemoryConfig) {
    tracing::info!(
        target: LOG_TARGET,
        budget_bytes = config.budget_bytes,
        cgroup_limit_bytes = MemoryConfig::cgroup_limit_bytes(),
        "memory budget"
    );
    if let Some(warning) = config.cgroup_warning() {
        tracing::warn!(target: LOG_TARGET, "{warning}");
    }
}

fn findings(report: &RecoveryReport) {
    for tail in &report.torn {
        tracing::info!(
            target: LOG_TARGET,
            segment = %tail.segment,
            index = tail.index.0,
            position = tail.position,
            bytes = tail.bytes,
            defect = tail.defect.map(tracing::field::display),
            saved_as = tail.saved_as,
            "removed an unacknowledged write from the end of a segment"
        );
    }
    if let Some(tail) = &report.torn_manifest {
        tracing::info!(
            target: LOG_TARGET,
            position = tail.position,
            bytes = tail.bytes,
            saved_as = tail.saved_as,
            "removed an incomplete record from the end of the manifest"
        );
    }
    for snapshot in &report.snapshots_lost {
        tracing::warn!(target: LOG_TARGET, snapshot, "a snapshot cannot be read");
    }
    for lost in &report.lost {
        tracing::warn!(target: LOG_TARGET, segment = %lost.segment, entries = %lost.range, defect = %lost.defect, "a segment cannot be used");
    }
    for damaged in &report.damaged {
        tracing::warn!(target: LOG_TARGET, segment = %damaged.segment, entries = %damaged.range, "a segment has corrupt entries");
    }
}
