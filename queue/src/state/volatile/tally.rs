//! The measurements of a subscription since the broker last collected its statistics (see `view/stats.rs`).

use std::ops::Range;

use millpond_protocol::Timestamp;
use millpond_protocol::call::{Durations, Figures};

use super::counters::SubscriptionCounters;
use crate::state::subscription::lease::LeaseRun;
use crate::state::topic::Index;

#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub waiting: Durations,
    running: Durations,
    /// The subscription's counters at the last collection.
    counted: SubscriptionCounters,
}

impl Tally {
    /// Notes the first delivery of messages that were ready as soon as they were published.
    pub fn note_first_deliveries(&mut self, offsets: Range<u64>, index: &Index, now: Timestamp) {
        let mut end = offsets.end;
        let rows = index.rows.partition_point(|row| row.first < end);
        for row in index.rows.range(..rows).rev() {
            let first = row.first.max(offsets.start);
            self.waiting
                .merge(Durations::between(row.last, now, end - first));
            end = first;
            if end == offsets.start {
                break;
            }
        }
    }

    /// Notes that the attempts under these leases have ended. Only the leader knows when a session's handler started.
    pub fn note_attempts(&mut self, run: &LeaseRun, count: u64, now: Timestamp) {
        if let Some(start) = run.start() {
            self.running.merge(Durations::between(start, now, count));
        }
    }

    /// Returns the events since the last call.
    pub fn take(&mut self, counters: SubscriptionCounters) -> Figures {
        let before = std::mem::take(self);
        self.counted = counters;
        let mut figures = Figures::default();
        figures.acked = counters.acked.saturating_sub(before.counted.acked);
        figures.failed = counters.failed.saturating_sub(before.counted.failed);
        figures.dead = counters.dead.saturating_sub(before.counted.dead);
        (figures.waiting, figures.running) = (before.waiting, before.running);
        figures
    }
}
