//! Finds the due retries for a dispatch pass.
//!
//! A few are delivered in (due time, offset) order. For many that would be slow: jitter scatters them, so each needs a
//! page search, a lease and a body read of its own. They are delivered in a *sweep* instead:
//!
//! 1. The sweep fixes a cut-off time, which is the time at which it begins.
//! 2. Each pass reads some more of the retries that were due by then into a set of offsets.
//! 3. Deliveries take the lowest offsets of that set, and so form runs.
//!
//! The cut-off moves only when the set has nothing left to deliver. A retry therefore waits for at most one sweep after
//! the one in which it came due, however often lower offsets fail again.

use millpond_protocol::Timestamp;

use super::{Dispatcher, ReadyRange};
use crate::limits::RETRY_SWEEP_READ_MAX;
use crate::policy::due_by;
use crate::state::subscription::redelivery::Sweep;
use crate::state::volatile::timers::Timer;

/// One pass's progress in the subscription's sweep.
pub(super) struct SweepPass {
    /// A sweep begins when this many retries are due.
    retries_min: usize,
    /// The number of retries that the pass may still read into the sweep.
    reads_left: usize,
    /// The sweep's offsets below this one have been proposed.
    from: u64,
}

impl SweepPass {
    pub(super) fn new(retries_min: usize) -> Self {
        Self { retries_min, reads_left: RETRY_SWEEP_READ_MAX, from: 0 }
    }
}

impl Dispatcher<'_> {
    /// Counts the due retries, proposed ones included. It stops at `wanted`, or at the number that begins a sweep.
    pub(super) fn count_due_retries(&self, wanted: usize) -> u64 {
        let retries = &self.sub.retries;
        let wanted = wanted.max(self.sweep.retries_min);
        let swept = retries.sweep.offsets.len().min(wanted as u64);
        let end = (due_by(self.now), u64::MAX);
        let others = retries.due().keys(self.sub.dispatch.due_from..=end);
        swept + others.take(wanted - swept as usize).count() as u64
    }

    /// Returns the offsets of up to `max` due retries that have not been proposed, in the order of delivery. `counted`
    /// is the result of `count_due_retries`.
    pub(super) fn due_retries(&mut self, max: usize, counted: u64) -> Vec<u64> {
        if due_by(self.now) < self.sub.retries.sweep.until {
            // The caller's clock went back, so some of the sweep may not be due.
            self.sub.retries.sweep = Sweep::default();
            self.sub.dispatch.reset_scan_hints();
            self.due_from = self.sub.dispatch.due_from;
        }
        let mut offsets = self.swept_retries(max);
        if offsets.is_empty() && self.should_begin_sweep(counted) {
            self.sub.retries.sweep.until = due_by(self.now);
            offsets = self.swept_retries(max);
        }
        if offsets.len() < max {
            offsets.extend(self.earliest_retries(max - offsets.len()));
        }
        offsets
    }

    /// Returns whether the last sweep has been read to its end, and many retries have come due since.
    fn should_begin_sweep(&self, counted: u64) -> bool {
        let retries = &self.sub.retries;
        let min = self.sweep.retries_min;
        let end = (due_by(self.now), u64::MAX);
        let mut due = retries.due().keys(self.due_from..=end);
        counted >= min as u64
            && self.sub.dispatch.due_from >= retries.sweep.end()
            && due.nth(min - 1).is_some()
    }

    /// Returns the lowest `max` offsets of the sweep that are available.
    fn swept_retries(&mut self, max: usize) -> Vec<u64> {
        let from = self.sub.dispatch.due_from;
        if from < self.sub.retries.sweep.end() && self.sweep.reads_left > 0 {
            let (count, next) = self.sub.retries.read_sweep(from, self.sweep.reads_left);
            self.sub.dispatch.due_from = next;
            self.due_from = self.due_from.max(next);
            self.sweep.reads_left -= count;
            self.sweep.from = 0;
        }
        let mut offsets = Vec::new();
        let mut at = self.sweep.from;
        while offsets.len() < max
            && let Some(offset) = self.sub.retries.sweep.offsets.next_present(at)
        {
            at = offset + 1;
            if self.is_retry_available(offset) {
                offsets.push(offset);
            } else if let Some(end) = self.sub.dispatch.proposed_until(offset) {
                // It stays in the sweep until it is leased, because its record may be refused.
                at = end;
            } else {
                // A record that makes it available resets `due_from`, so that it is read again.
                self.sub.retries.sweep.offsets.remove(offset);
            }
        }
        self.sweep.from = offsets.first().copied().unwrap_or(at);
        offsets
    }

    /// Returns the first `max` available retries outside the sweep, by (due time, offset).
    fn earliest_retries(&mut self, max: usize) -> impl Iterator<Item = u64> + use<> {
        debug_assert!(max > 0, "an empty result would move `due_from` past every due retry");
        let retries = &self.sub.retries;
        let end = (due_by(self.now), u64::MAX);
        let due = || retries.due().keys(self.due_from..=end);
        // Expired retries can be skipped in later passes too. Proposed ones cannot, because their record may be refused.
        let is_at_start = self.due_from == self.sub.dispatch.due_from;
        let unexpired = is_at_start.then(|| due().find(|at| !self.is_retry_expired(at.1)));
        let available = due().filter(|(_, offset)| {
            !retries.sweep.offsets.contains(*offset) && self.is_retry_available(*offset)
        });
        let available: Vec<(Timestamp, u64)> = available.take(max).collect();
        if let Some(first) = unexpired {
            self.sub.dispatch.due_from = first.unwrap_or(end);
        }
        self.due_from = available.first().copied().unwrap_or(end);
        available.into_iter().map(|(_, offset)| offset)
    }

    /// Returns whether a due retry is deliverable, and need not wait for a replay.
    pub(super) fn is_retry_available(&self, offset: u64) -> bool {
        self.is_deliverable(offset) && !self.sub.awaits_replay(offset)
    }

    /// Returns whether a ready message is sorted, and has neither been proposed nor expired.
    pub(super) fn is_deliverable(&self, offset: u64) -> bool {
        offset < self.sorted_end
            && self.sub.dispatch.proposed_until(offset).is_none()
            && !self.is_retry_expired(offset)
            && !self.sub.is_key_stopping(offset, self.now)
            && !self.is_withheld(offset)
    }

    /// Returns whether a retry has expired or the topic's limit is about to evict it. A redriven message has an age of
    /// its own.
    fn is_retry_expired(&self, offset: u64) -> bool {
        let redriven_expiry = self.sub.redriven_expiry(offset, self.topic, self.now);
        if (self.sub.ack_floor..self.first).contains(&offset) || redriven_expiry.is_some() {
            return true;
        }
        self.is_expired(offset)
            && self.sub.retries.get(offset).is_none_or(|retry| retry.redrives() == 0)
    }

    /// Returns the next delivery of a message that waits as a retry, and records how late it is.
    pub(super) fn retry_range(&mut self, offset: u64) -> Option<ReadyRange> {
        let (due, failures, delivery) =
            self.sub.retries.read_ahead_of_change(offset, |retry| {
                Some((retry.due()?, retry.failures, retry.delivery))
            })??;
        if failures > 0 {
            self.counters.redelivered(due, self.now);
        }
        Some(ReadyRange {
            first: offset,
            end: offset + 1,
            delivery: delivery.max(self.sub.delivery_base) + 1,
            attempt: failures + 1,
            fresh: false,
        })
    }

    /// Arms the timer for the next retry after it has fired. While no consumer could take one, the timer stays off, or a
    /// million jittered retries would wake the shard a million times. New credit and new takes cause a pass.
    pub(super) fn arm_retry_timer(&mut self) {
        let dispatch = &mut self.sub.dispatch;
        let is_wanted = !dispatch.sessions_with_credit.is_empty()
            || !dispatch.takers.is_empty()
            || self.sub.lanes.is_some();
        if is_wanted
            && std::mem::take(&mut dispatch.is_retry_timer_off)
            && let Some(due) = self.sub.retries.next_due(self.now)
        {
            self.timers.arm(Timer::Subscription(self.sub.id), due);
        }
    }
}
