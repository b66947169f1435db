//! A job's clock, which says how much of its `outage_max` it has used. All of this is replayed.
//!
//! The clock starts at a job's first outage error. From `Level::Failures` on, it runs only while there is evidence that
//! the job still fails: not while the job is due and untried, not late in a long run, and not after a sign of work.
//!
//! From `Level::Holds` on, the failed probes of a held task are such evidence for the jobs that wait behind them. It is
//! weaker than a failure of the job's own, so one wait counts for only a part of `outage_max`.

use millpond_protocol::Timestamp;

use super::task::HeldTime;
use super::{BreakerRules, TaskId};
use crate::level::Level;
use crate::planted::tasks::TaskBug;
use crate::state::subscription::Subscription;
use crate::state::subscription::lease::LeaseRun;
use crate::state::subscription::redelivery::{Clock, Retry};

/// A run that has lasted this long is taken to work, and not to hang. Replaying a log depends on this value.
pub const WORKING_RUN_MS: u64 = 600_000;
/// One wait counts for at most one part in this many of `outage_max`. Replaying a log depends on this value.
const WAIT_PARTS_OF_MAX: u64 = 4;
/// How much later than `breaker_probe` the next probe may start, because no job is due sooner. Any further gap means that
/// nothing was probing. Replaying a log depends on this value.
const PROBE_LATE_MS: u64 = 60_000;

impl Subscription {
    /// Takes the time since a job was due off its clock, except while its task's probes failed. It has just been leased.
    pub(in crate::state) fn skip_untried_time(
        &mut self,
        offset: u64,
        due: Timestamp,
        now: Timestamp,
    ) {
        if !TaskBug::UntriedTimeCounts.is_injected() {
            let counted_ms = self.held_wait_ms(offset, due).unwrap_or(0);
            self.skip_time_since(offset, due.plus_ms(counted_ms), now);
        }
    }

    /// Notes an outage error of a task. If it is that of a probe which began at `probed_at`, the time since the task's
    /// previous one is held time, as far as probes were running.
    pub fn note_held_time(&mut self, id: TaskId, probed_at: Option<Timestamp>, now: Timestamp) {
        let gap_ms = BreakerRules::of(&self.rules).probe_ms + PROBE_LATE_MS;
        let covered_ms = probed_at.map_or(0, |at| gap_ms + now.ms_since(at).min(WORKING_RUN_MS));
        if let Some(tasks) = self.tasks_mut() {
            let held = &mut tasks.row_mut(id).held;
            let total_ms =
                held.map_or(0, |it| it.total_ms + now.ms_since(it.counted_to).min(covered_ms));
            *held = Some(HeldTime { total_ms, counted_to: now });
        }
    }

    /// Returns for how long a task has been held in all while its probes failed.
    pub fn task_held_ms(&self, id: TaskId) -> u64 {
        let held = self.tasks().and_then(|tasks| tasks.row(id).held);
        held.map_or(0, |it| it.total_ms)
    }

    /// Takes the rest of a long run off its job's clock. The run has just ended.
    pub fn skip_working_time(&mut self, offset: u64, started_at: Timestamp, now: Timestamp) {
        self.skip_time_since(offset, started_at.plus_ms(WORKING_RUN_MS), now);
    }

    /// Notes that a job has saved a changed value, in a run that began at `started_at`.
    ///
    /// Early in a run that may be a mere counter, so the job keeps its age in case it fails again.
    pub fn note_changed_value(&mut self, offset: u64, started_at: Timestamp, now: Timestamp) {
        if now.ms_since(started_at) < WORKING_RUN_MS {
            self.set_clock(offset, Clock::Interrupted)
        } else {
            self.note_recovery(offset)
        }
    }

    /// Notes that a running job works. If it was failing, that ends its task's streaks as a success does.
    pub fn note_recovery(&mut self, offset: u64) {
        if !self.may_still_fail(offset) || TaskBug::RecoveryKeepsClock.is_injected() {
            return;
        }
        self.set_clock(offset, Clock::Recovered);
        if let Some((id, tasks)) = self.task_id(offset).zip(self.tasks_mut()) {
            tasks.row_mut(id).streak = None;
            self.end_streaks_of(id, offset);
        }
    }

    /// Sets the clock of a running job, if it has had an outage error from which it has not recovered.
    pub fn set_clock(&mut self, offset: u64, clock: Clock) {
        let is_new = |it: Clock| it != clock && it != Clock::Recovered;
        let retry = self.retries.get(offset);
        let summary = retry.and_then(|it| it.outage().filter(|it| is_new(it.clock)).cloned());
        if let Some(mut summary) = summary
            && let Some(mut retry) = self.retries.take(offset)
        {
            summary.clock = clock;
            retry.set_outage(Box::new(summary));
            self.retries.put(offset, retry, u32::MAX);
            if !matches!(clock, Clock::From(_))
                && let Some((id, tasks)) = self.task_id(offset).zip(self.tasks_mut())
            {
                tasks.forget_failing(id, offset);
            }
        }
    }

    /// Returns whether a job has had an outage error from which it has not recovered.
    pub fn may_still_fail(&self, offset: u64) -> bool {
        let retry = self.retries.get(offset);
        retry.is_some_and(|it| it.unrecovered_since().is_some())
    }

    /// Returns the time from which a job's clock counts, unless that has stopped or its task has been resumed since.
    pub fn outage_clock(&self, task: TaskId, retry: &Retry) -> Option<Timestamp> {
        let Clock::From(from) = retry.outage()?.clock else {
            return None;
        };
        (from > self.tasks()?.outages().resumed_at(task)
            || TaskBug::ResumeKeepsClocks.is_injected())
        .then_some(from)
    }

    /// Returns since when a job has been failing, unless it has shown since its last outage error that it works.
    pub fn failing_since(&self, offset: u64, level: Level, now: Timestamp) -> Option<Timestamp> {
        let since = self.retries.get(offset)?.failing_since()?;
        let is_working = |run: &LeaseRun| level >= Level::Failures && run.is_working(now);
        (!self.leases.get(offset).is_some_and(is_working)).then_some(since)
    }

    /// Returns the number of a task's jobs that have been failing since `before` or longer, and since when the first has.
    pub fn failing_jobs(
        &self,
        id: TaskId,
        before: Timestamp,
        now: Timestamp,
    ) -> Option<(u64, Timestamp)> {
        let tasks = self.tasks()?;
        let (count, _) = tasks.failing_since(id, before)?;
        let is_counted = |offset: &u64| {
            tasks.failing.get(*offset).is_some_and(|at| *at <= before.0)
                && self.task_id(*offset) == Some(id)
        };
        let working = self.leases.iter().filter(|run| run.is_working(now));
        let working = Vec::from_iter(working.flat_map(|it| it.first..it.end).filter(is_counted));
        let mut by_age = tasks.failing_by_age(id, before);
        let (since, _) = by_age.find(|(_, offset)| working.binary_search(offset).is_err())?;
        Some((count.saturating_sub(working.len() as u64), since))
    }

    /// Returns how much of a failing job's wait since `due` counts.
    fn held_wait_ms(&self, offset: u64, due: Timestamp) -> Option<u64> {
        let retry = self.retries.get(offset)?;
        let summary = retry.outage()?;
        let task = self.task_id(offset)?;
        let since_error_ms = self.task_held_ms(task).saturating_sub(summary.task_held_ms);
        // The task may have been held before the job was due, and that time is on the clock already.
        let since_due_ms = since_error_ms.saturating_sub(due.ms_since(summary.last_at));
        Some(since_due_ms.min(self.outage_max_ms(task) / WAIT_PARTS_OF_MAX))
    }

    fn skip_time_since(&mut self, offset: u64, since: Timestamp, now: Timestamp) {
        let skipped = self.retries.get(offset).and_then(|retry| {
            let us = now.0.saturating_sub(since.max(retry.outage()?.last_at).0);
            let from = self.outage_clock(self.task_id(offset)?, &retry)?;
            Some(Timestamp(from.0.saturating_add(us)).min(now))
        });
        if let Some(from) = skipped {
            self.set_clock(offset, Clock::From(from));
        }
    }
}

impl LeaseRun {
    fn is_working(&self, now: Timestamp) -> bool {
        let started_at = self.logged_start();
        started_at.is_some_and(|at| now.ms_since(at) >= WORKING_RUN_MS)
    }
}
