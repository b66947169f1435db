//! The metrics of what holds the disk space, and of the writes that free it.

use millpond_protocol::call::LogSpace;

use super::Sample;

pub(crate) fn of_log_space(space: &LogSpace) -> Vec<Sample> {
    let held = |by: &'static str, bytes: u64| {
        let help = "Estimated size of the log, by what holds the space";
        Sample::gauge("log_held_bytes", help, bytes as f64).with("by", by)
    };
    let written = |by: &'static str, bytes: u64| {
        let help = "Bytes written to the log's segments";
        Sample::counter("log_written_bytes", help, bytes).with("by", by)
    };
    let used = |by: &'static str, bytes: u64| {
        let help = "Size of the data directory, by what takes the space";
        Sample::gauge("disk_used_bytes", help, bytes as f64).with("by", by)
    };
    let copy = "Free space that a cluster member needs to receive a copy of the log";
    vec![
        used("log", space.log_bytes()),
        used("results", space.result_bytes),
        used("snapshots", space.snapshot_bytes),
        used("spare", space.spare_bytes),
        used("reserve", space.reserve_bytes),
        used("other", space.other_bytes),
        Sample::gauge("disk_copy_bytes", copy, space.copy_bytes as f64),
        held("recent", space.recent_bytes),
        held("unfinished", space.unfinished_bytes),
        held("retained", space.retained_bytes),
        held("failed", space.failed_bytes),
        held("unused", space.unused_bytes),
        written("commits", space.appended_bytes),
        written("compaction", space.compacted_bytes),
    ]
}

pub(crate) fn of_erasure(lag_ms: u64, overdue_ms: u64) -> [Sample; 2] {
    let lag = "The longest time for which a removed message may have been in the log's files";
    let overdue = "The part of that time which exceeds the deadline of erasure";
    [
        Sample::gauge("erasure_lag_seconds", lag, lag_ms as f64 / 1e3),
        Sample::gauge("erasure_overdue_seconds", overdue, overdue_ms as f64 / 1e3),
    ]
}
