//! The errors with which the shard refuses both requests and administrative commands.

use millpond_protocol::{ErrorCode, WireError};

/// The retry delay sent to producers while the disk is full, in milliseconds.
pub(super) const DISK_RETRY_MS: u32 = 1_000;

pub(super) fn disk_full() -> WireError {
    let text = "the broker's disk is full, so nothing can be stored; free space, then try again";
    WireError::new(ErrorCode::DiskLow, text).retry_after(DISK_RETRY_MS)
}

pub(super) fn read_only() -> WireError {
    let text = "the log is corrupt after its last snapshot, so nothing can be written; stop the broker, run `millpond log verify DIR` on its data directory, then `millpond log salvage DIR`";
    WireError::new(ErrorCode::ReadOnly, text)
}

pub(super) fn unknown_topic(name: &str) -> WireError {
    let text = format!("there is no topic {name:?}; create it with `millpond topic create {name}`");
    WireError::new(ErrorCode::UnknownTopic, text)
}

pub(super) fn unknown_subscription(topic: &str, name: &str) -> WireError {
    let text = format!(
        "topic {topic:?} has no subscription {name:?}; create it with `millpond subscription create {topic} {name}`"
    );
    WireError::new(ErrorCode::UnknownSubscription, text)
}
