//! How long the shard may sleep, and what it does when it wakes up much later than planned.

use millpond_queue::LONG_BROKER_STALL_MS;
use millpond_wal::storage::Storage;

use crate::host::clock::Clock;
use crate::shard::{CONFIRM_AFTER_US, Shard, maintain};

/// A shard that runs this many microseconds late has stalled: the disk hung, the machine was suspended, or startup was
/// slow. Leases and grace periods have enough slack for shorter delays.
pub(in crate::shard) const STALL_US: u64 = 500_000;
/// While the disk is full, stall time is reported to the queue in steps of this many microseconds. A step is long
/// enough to extend processing timeouts too, and a consumer that renews in between gains at most one step.
const DISK_FULL_STALL_US: u64 = LONG_BROKER_STALL_MS * 1_000;

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Detects whether the shard ran later than planned, and reports the stall to the queue.
    ///
    /// Stalled time must not count against consumers, whose renewals or reconnects may still be waiting in the inbox.
    /// Time spent blocked on a full disk also counts as a stall, since consumers get no responses and cannot make
    /// progress.
    ///
    /// Call this after every sleep and every commit, before handling input or dispatching.
    pub fn detect_stall(&mut self) {
        self.detect_stall_at(self.timestamper.clock().boottime_us());
    }

    fn detect_stall_at(&mut self, now_us: u64) {
        let stall_us = now_us.saturating_sub(self.expected_us);
        if self.blocked_until_us.is_some() && stall_us < DISK_FULL_STALL_US {
            return;
        }
        // A manual clock does not advance during a stall, so no grace is needed.
        if stall_us >= STALL_US && !self.timestamper.is_manual() {
            let now = self.timestamper.now();
            self.queue.grant_stall_grace(stall_us.div_ceil(1_000), now);
        }
        self.expected_us = now_us;
    }

    /// Returns how long the caller may sleep if no input arrives, in microseconds. 0 means that work is ready now.
    #[must_use]
    pub fn wait_us(&mut self) -> u64 {
        let clock_us = self.timestamper.clock().boottime_us();
        self.detect_stall_at(clock_us);
        let wait_us = self.sleep_us(clock_us);
        if self.blocked_until_us.is_none() {
            self.expected_us = clock_us.saturating_add(wait_us);
        }
        wait_us
    }

    fn sleep_us(&mut self, clock_us: u64) -> u64 {
        if self.resumes.is_pending() || (!self.counting.is_empty() && self.accepts_input()) {
            return 0;
        }
        if self.admission.read_only {
            // A read-only shard has nothing to dispatch, commit or maintain.
            return maintain::SCAN_INTERVAL_US;
        }
        if let Some(until) = self.blocked_until_us {
            return until.saturating_sub(clock_us);
        }
        if self.is_follower() {
            // A follower dispatches nothing, so the queue's timers do not concern it.
            let confirm_us = self.unconfirmed_since_us.map_or(u64::MAX, |_| CONFIRM_AFTER_US);
            return self.maintenance.wait_us(clock_us).min(confirm_us);
        }
        // An open group that overlaps waits for its turn. The end of a write wakes the caller too.
        let due_us = if self.is_commit_wanted() { 0 } else { self.group.commit_by_us };
        let commit_us = due_us.max(self.next_turn_us()).min(self.patience_end_us());
        let commit = commit_us.saturating_sub(clock_us);
        if self.more_to_dispatch || commit == 0 || !self.takes.unconfirmed.is_empty() {
            return 0;
        }
        // Sleep until the earliest of the commit deadline, the commit marker, the queue's next timer and maintenance.
        let confirm = self.confirm_at_us().map(|at| at.saturating_sub(clock_us));
        let now = self.timestamper.now();
        let due = self
            .next_wakeup(now)
            .map(|at| at.0.saturating_sub(now.0))
            // Sleeping does not advance a manual clock, so only a timer that is already due
            // matters.
            .filter(|us| *us == 0 || !self.timestamper.is_manual());
        let maintenance = self.maintenance.wait_us(clock_us);
        [confirm, due].into_iter().flatten().fold(maintenance.min(commit), u64::min)
    }
}
