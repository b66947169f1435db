//! The measurements of a subscription since the broker last collected its statistics (see `view/system/stats.rs`).

use std::ops::Range;

use millpond_protocol::Timestamp;
use millpond_protocol::call::{Durations, Figures};

use super::counters::SubscriptionCounters;
use super::histogram::Histograms;
use crate::state::subscription::lease::LeaseRun;
use crate::state::subscription::ledger::{Cause, Ledger};
use crate::state::subscription::redelivery::Retries;
use crate::state::topic::{Index, Topic};

#[derive(Debug, Default)]
pub(crate) struct Tally {
    waiting: Durations,
    running: Durations,
    histograms: Histograms,
    /// The subscription's counters at the last collection.
    counted: SubscriptionCounters,
    /// The totals of its ledger at the last collection.
    flow: Flow,
}

/// The messages that have entered and left a subscription, by its ledger.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    /// Less those that a filter has excluded or a newer message has replaced, because they add no work. That may turn
    /// out only in a later collection, whose count is then negative.
    pub entered: i64,
    /// Acks and dead letters.
    pub finished: u64,
    /// Expired or evicted, without a dead letter.
    pub dropped: u64,
}

impl Tally {
    /// Notes the delivery of messages that have been ready since `since`.
    pub fn note_waits(&mut self, since: Timestamp, count: u64, now: Timestamp) {
        let waits = Durations::between(since, now, count);
        self.waiting.merge(waits);
        self.histograms.waiting.note(waits);
    }

    /// Notes the first delivery of messages. The wait of one with a retry entry was noted when that was leased.
    pub fn note_first_deliveries(
        &mut self,
        Range { mut start, end }: Range<u64>,
        retries: &Retries,
        topic: &Topic,
        now: Timestamp,
    ) {
        let retries = retries.offset_set();
        let ended = &topic.delays.ended;
        while start < end {
            let others = [retries, ended.offsets()].map(|set| set.next_present(start));
            let other = others.into_iter().flatten().fold(end, u64::min);
            self.note_undelayed(start..other, &topic.index, now);
            if other < end
                && !retries.contains(other)
                && let Some(due) = ended.get(other)
            {
                self.note_waits(*due, 1, now);
            }
            start = other + 1;
        }
    }

    /// Notes the first delivery of messages that were ready as soon as they were published.
    fn note_undelayed(&mut self, offsets: Range<u64>, index: &Index, now: Timestamp) {
        if offsets.is_empty() {
            return;
        }
        let mut end = offsets.end;
        let rows = index.rows.partition_point(|row| row.first < end);
        for row in index.rows.range(..rows).rev() {
            let first = row.first.max(offsets.start);
            self.note_waits(row.last, end - first, now);
            end = first;
            if end == offsets.start {
                break;
            }
        }
    }

    /// Notes that the attempts under these leases have ended. Only the leader knows when a session's handler started.
    pub fn note_attempts(&mut self, run: &LeaseRun, count: u64, now: Timestamp) {
        if let Some(start) = run.start() {
            let runs = Durations::between(start, now, count);
            self.running.merge(runs);
            self.histograms.running.note(runs);
        }
    }

    /// Returns the events since the last call.
    pub fn take(&mut self, counters: SubscriptionCounters) -> (Figures, Histograms) {
        let before = std::mem::take(self);
        self.counted = counters;
        self.flow = before.flow;
        let mut figures = Figures::default();
        figures.acked = counters.acked.saturating_sub(before.counted.acked);
        figures.failed = counters.failed.saturating_sub(before.counted.failed);
        figures.dead = counters.dead.saturating_sub(before.counted.dead);
        figures.waiting = before.waiting;
        figures.running = before.running;
        (figures, before.histograms)
    }

    /// Returns the ledger's changes since the last call, if the topic ends at `next`.
    pub fn take_flow(&mut self, ledger: &Ledger, next: u64) -> Flow {
        let sum = |one, other| ledger.finished(one).wrapping_add(ledger.finished(other));
        let needless = sum(Cause::Filtered, Cause::Replaced);
        let totals = Flow {
            entered: ledger.entered(next).wrapping_sub(needless).cast_signed(),
            finished: sum(Cause::Acked, Cause::DeadLettered),
            dropped: sum(Cause::Expired, Cause::Dropped),
        };
        let before = std::mem::replace(&mut self.flow, totals);
        Flow {
            entered: totals.entered.wrapping_sub(before.entered),
            finished: totals.finished.saturating_sub(before.finished),
            dropped: totals.dropped.saturating_sub(before.dropped),
        }
    }
}
