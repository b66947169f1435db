//! The call that says what holds the log's disk space.

use crate::call::tagged;

tagged! {
    /// Reads what holds the disk space of the responding broker's log.
    pub struct ShowLogSpace {}
}

tagged! {
    /// The reply to [`ShowLogSpace`]. The first five figures are estimates that add up to the size of the log. With the
    /// five from `result_bytes` on, they add up to the data directory.
    #[non_exhaustive]
    pub struct LogSpace {
        /// The newest part of the log, which a restart or another member may replay. It cannot be compacted yet.
        1 => recent_bytes: u64,
        /// Older messages that a subscription has not finished.
        2 => unfinished_bytes: u64,
        /// Older messages that are kept for their topic's retention or history.
        3 => retained_bytes: u64,
        /// Older dead letters, redriven messages and the errors of failed attempts.
        4 => failed_bytes: u64,
        /// Space that is no longer needed. A segment is compacted once this is half of it.
        5 => unused_bytes: u64,
        /// The bytes appended to the log since the broker started.
        6 => appended_bytes: u64,
        /// The bytes that compaction has written since the broker started.
        7 => compacted_bytes: u64,
        /// The finished messages that the caller's topics keep for their history, and their results. An estimate.
        8 => history_bytes: u64,
        /// The topics with the largest parts of that, largest first.
        9 => largest_histories: Vec<HistorySize>,
        /// Results and stack traces, which both retained snapshots have. An estimate.
        10 => result_bytes: u64,
        /// The rest of the snapshots.
        11 => snapshot_bytes: u64,
        /// Space that is preallocated for the log.
        12 => spare_bytes: u64,
        /// The disk reserve.
        13 => reserve_bytes: u64,
        /// All other files in the data directory, such as the audit log.
        14 => other_bytes: u64,
        /// The free space that a cluster member needs to receive a copy of this log; 0 on a single broker.
        15 => copy_bytes: u64,
    }
}

impl LogSpace {
    /// Returns the size of the log's segments.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        sum([
            self.recent_bytes,
            self.unfinished_bytes,
            self.retained_bytes,
            self.failed_bytes,
            self.unused_bytes,
        ])
    }

    /// Returns the size of the data directory.
    #[must_use]
    pub fn directory_bytes(&self) -> u64 {
        sum([
            self.log_bytes(),
            self.result_bytes,
            self.snapshot_bytes,
            self.spare_bytes,
            self.reserve_bytes,
            self.other_bytes,
        ])
    }
}

fn sum(parts: impl IntoIterator<Item = u64>) -> u64 {
    parts.into_iter().fold(0, u64::saturating_add)
}

tagged! {
    /// The estimated size of the finished messages that a topic keeps for its history.
    #[non_exhaustive]
    pub struct HistorySize {
        1 => topic: String,
        2 => bytes: u64,
    }
}
