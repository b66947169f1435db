//! Monotonic counters of events since this process started. They are volatile. Gauges are in `view/`.

use std::collections::BTreeMap;

use millpond_protocol::Timestamp;
use millpond_protocol::control::{DeadReason, LostReason};

use crate::record::FailureKind;

/// Counts since the queue was created, or since [`Queue::reset_counters`](crate::Queue::reset_counters).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Messages appended.
    pub published: u64,
    /// Duplicate messages that were not appended again.
    pub dedup_hits: u64,
    /// Messages that were not stored because their idempotency key or unique key was claimed.
    pub key_repeats: u64,
    /// Publishes refused because a newer epoch has fenced their producer.
    pub producers_fenced: u64,
    /// Publishes refused because of a sequence gap.
    pub sequence_gaps: u64,
    /// Messages leased in queue mode.
    pub delivered: u64,
    pub acked: u64,
    pub released: u64,
    /// Settlements refused because the lease was lost.
    pub settlements_late: u64,
    /// Failed attempts by kind and application error code. Once there are [`FAILURE_CODES_MAX`] pairs, new codes are
    /// counted under `u32::MAX`.
    pub failures: BTreeMap<(FailureKind, u32), u64>,
    pub dead: BTreeMap<DeadReason, u64>,
    pub leases_lost: BTreeMap<LostReason, u64>,
    pub redriven: u64,
    pub purged: u64,
    /// Messages that were in log entries accepted as lost.
    pub lost: u64,
    /// A histogram of how long after their due time redeliveries were proposed. See [`LATE_BUCKETS_MS`].
    pub redelivery_late: [u64; 9],
    /// The sum of those delays, in microseconds.
    pub redelivery_late_us: u64,
}

/// Counts of one subscription since the process started. They are not stored.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscriptionCounters {
    /// Deliveries in either mode, including redeliveries.
    pub delivered: u64,
    /// Messages acknowledged, or passed by a commit in stream mode.
    pub acked: u64,
    /// Failed attempts of every [`FailureKind`].
    pub failed: u64,
    /// Messages that became dead letters, for any reason.
    pub dead: u64,
    /// The number of times that the circuit breaker has opened.
    pub breaker_openings: u64,
    /// Messages that did not match the filter.
    pub filtered: u64,
}

/// Upper bounds of `Counters::redelivery_late`, in milliseconds; the last bucket has none.
pub const LATE_BUCKETS_MS: [u64; 8] = [1, 2, 5, 10, 20, 50, 100, 1_000];
/// Maximum number of (kind, code) pairs in [`Counters::failures`].
pub const FAILURE_CODES_MAX: usize = 1_000;

impl Counters {
    pub(crate) fn failed(&mut self, kind: FailureKind, code: u32) {
        let is_full = self.failures.len() >= FAILURE_CODES_MAX;
        let code =
            if self.failures.contains_key(&(kind, code)) || !is_full { code } else { u32::MAX };
        *self.failures.entry((kind, code)).or_default() += 1;
    }

    pub(crate) fn lost(&mut self, reason: LostReason, count: u64) {
        *self.leases_lost.entry(reason).or_default() += count;
    }

    pub(crate) fn redelivered(&mut self, due: Timestamp, now: Timestamp) {
        let late_us = now.0.saturating_sub(due.0);
        let bucket = LATE_BUCKETS_MS.iter().position(|ms| late_us <= ms * 1_000);
        self.redelivery_late[bucket.unwrap_or(LATE_BUCKETS_MS.len())] += 1;
        self.redelivery_late_us = self.redelivery_late_us.saturating_add(late_us);
    }
}
