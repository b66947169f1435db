//! The rule of outages: an outage error costs a job no attempt until that job has been failing for `outage_max`.
//!
//! `tasks/clock.rs` defines which time counts towards that limit. This module also tracks *streaks*,
//! which are the failures of a task or a key since its last success. The leader uses them to set the
//! pace of deliveries, and may *hold* a task. More of the task's failures then count as outage errors,
//! and a part of its jobs' waits counts towards their limit.

use std::sync::Arc;

use millpond_protocol::Timestamp;

use super::lease_end::{EndedLease, LeaseEnd, ReleaseCause};
use crate::level::Level;
use crate::planted::tasks::TaskBug;
use crate::policy::mix;
use crate::queue::Queue;
use crate::record::{FailureKind, HeldJobs, OutageWaits};
use crate::state::subscription::Subscription;
use crate::state::subscription::redelivery::{Clock, OutageFailures, Retry};
use crate::state::subscription::tasks::{Scope, TaskId};

/// The shortest wait after a failure that cost no attempt, unless the job asks for less. Replaying a log depends on it.
const WAIT_MS_MIN: u64 = 1_000;

/// A nack or a timeout of a task's job.
pub(in crate::apply) struct JobFailure {
    pub task: TaskId,
    pub kind: FailureKind,
    pub code: u32,
    pub error: Arc<str>,
    /// The delay that the job has asked for.
    pub delay_ms: Option<u64>,
}

impl Queue {
    /// Updates a job's outage clock and its task's pace after a run has ended, according to how
    /// much the run shows that the job works.
    pub(super) fn note_run_for_outages(
        &mut self,
        ended: &EndedLease<'_>,
        ending: LeaseEnd,
        now: Timestamp,
    ) {
        let offset = ended.offset;
        let level = self.rule_level();
        let sub = self.subscriptions.get_mut(&ended.sub);
        let Some((task, sub)) = sub.and_then(|sub| Some((sub.task_id(offset)?, sub))) else {
            return;
        };
        let started_at = ended.run.logged_start().or(ending.started_at());
        let started_at = started_at.unwrap_or(now);
        if matches!(ending, LeaseEnd::Failure { .. }) {
            let lengths = &mut sub.dispatch.watch.failed_run_ms;
            lengths.insert(task, now.ms_since(started_at));
        }
        if level < Level::Failures {
            return;
        }
        match ending {
            // The job was not tried, so it says nothing about its task.
            LeaseEnd::Release { cause: ReleaseCause::Misfit, .. } => {
                sub.set_clock(offset, Clock::Interrupted)
            }
            // A release with a delay comes from the job itself, and shows that it works. A worker
            // that only gives a job back, as in a drain, requests no delay.
            LeaseEnd::Release { delay_ms: Some(_), .. } => {
                sub.note_recovery(offset);
                sub.lapse_streaks_of(task, offset);
            }
            _ => sub.skip_working_time(offset, started_at, now),
        }
    }

    /// Records a failure. If it costs no attempt, returns the job's wait in milliseconds and its
    /// updated summary of waived failures.
    pub(super) fn waive_outage_error(
        &mut self,
        ended: &EndedLease<'_>,
        failure: &JobFailure,
        now: Timestamp,
    ) -> Option<(u64, OutageFailures)> {
        let offset = ended.offset;
        let task = failure.task;
        let counts_held_time = self.has_level(Level::Holds);
        let sub = self.subscriptions.get_mut(&ended.sub)?;
        let scope = (task, sub.fair_key(offset));
        let outages = sub.tasks()?.outages();
        let waits = outages.waits;
        let resumed_at = outages.resumed_at(task);
        let is_outage_error = sub.holds_job(scope, offset)
            || failure.kind == FailureKind::Nack && sub.is_outage_code(task, failure.code);
        if !is_outage_error && sub.tasks_break_after().is_none() {
            return None;
        }
        let retry = sub.retries.get(offset).unwrap_or_default().into_owned();
        if is_outage_error && counts_held_time {
            let started_at = ended.run.logged_start().unwrap_or(now);
            let is_probe = sub.held_jobs(scope) > HeldJobs::None;
            sub.note_held_time(task, is_probe.then_some(started_at), now);
        }
        sub.continue_streaks(scope, &retry, is_outage_error, now);

        let clock_from = sub
            .outage_clock(task, &retry)
            .filter(|_| !TaskBug::OutageClockRestarts.is_injected())
            .unwrap_or(now);
        let failing_ms = now.ms_since(clock_from);
        if !is_outage_error || failing_ms >= sub.outage_max_ms(task) {
            return None;
        }
        let summary = OutageFailures {
            count: retry.outage().map_or(1, |it| it.count.saturating_add(1)),
            first_at: retry.unrecovered_since().unwrap_or(now),
            last_at: now,
            clock: Clock::From(clock_from),
            task_held_ms: sub.task_held_ms(task),
            code: failure.code,
            error: failure.error.clone(),
        };
        sub.index_failing(offset, summary.first_at);

        let sub = self.subscriptions.get(&ended.sub)?;
        let first_due = if TaskBug::OutageIgnoresBackoff.is_injected() {
            now
        } else {
            self.due_after_failures(now, sub, offset, &retry, 1)
        };
        let backoff_ms = (first_due.0 - now.0).div_ceil(1_000).max(WAIT_MS_MIN);
        // Base the wait on the time since the job began to fail. Its outage clock can stop or
        // restart, which would keep the wait short.
        let age_ms = if self.has_level(Level::Failures) {
            now.ms_since(summary.first_at.max(resumed_at))
        } else {
            failing_ms
        };
        let draw = mix(mix(offset) ^ now.0);
        let paced_ms = waits.map_or(0, |it| paced_wait_ms(it, age_ms, draw));
        Some((failure.delay_ms.unwrap_or(backoff_ms).max(paced_ms), summary))
    }
}

impl Subscription {
    /// Returns whether a job is failing with outage errors, and has been doing so for less than
    /// `outage_max`.
    pub(super) fn is_within_outage_max(&self, offset: u64, retry: &Retry, now: Timestamp) -> bool {
        let task = retry.outage().and_then(|_| self.task_id(offset));
        task.is_some_and(|task| {
            let from = self
                .outage_clock(task, retry)
                .or(self.tasks().map(|it| it.outages().resumed_at(task)));
            from.is_some_and(|from| now.ms_since(from) < self.outage_max_ms(task))
        })
    }

    /// Returns whether a job's task or key is held, by a streak or by the breaker of a queue with fair keys.
    fn holds_job(&self, scope: Scope, offset: u64) -> bool {
        let is_held = match self.held_jobs(scope) {
            HeldJobs::None => false,
            HeldJobs::Failing => self.retries.get(offset).is_some_and(|it| it.outage().is_some()),
            HeldJobs::All => true,
        };
        is_held
            || !self.rules.is_push()
                && (self.flow.outage.is_some() || self.key_in_outage(offset).is_some())
    }

    /// Returns which jobs of a task and key their streaks hold.
    fn held_jobs(&self, scope: Scope) -> HeldJobs {
        let streaks = self.tasks().into_iter().flat_map(|it| it.outages().streaks_of(scope));
        streaks.map(|(_, it)| it.held).max().unwrap_or_default()
    }

    /// Adds a failure to the streaks of a job's task and key. `retry` must not include that failure
    /// yet.
    fn continue_streaks(
        &mut self,
        (task, key): Scope,
        retry: &Retry,
        is_outage_error: bool,
        now: Timestamp,
    ) {
        self.dispatch.watch.has_new_failures = true;
        let break_after = self.tasks_break_after().filter(|_| !is_outage_error);
        let Some(tasks) = self.tasks_mut() else {
            return;
        };
        let counted_at = retry.history().last().map(|it| it.at);
        let failed_at = counted_at.max(retry.outage().map(|it| it.last_at));
        let mut in_queue = tasks.stored().failing;
        for scope in [(task, None)].into_iter().chain(key.map(|_| (task, key))) {
            let streak = tasks.outages_mut().continue_streak(scope, now);
            let is_only_key = scope.1.is_none() && (streak.jobs == 0 || streak.only_key == key);
            streak.only_key = key.filter(|_| is_only_key);
            let is_new = u32::from(failed_at.is_none_or(|at| at < streak.since));
            streak.jobs = streak.jobs.saturating_add(is_new);
            if is_outage_error {
                streak.errors = streak.errors.saturating_add(1);
                streak.first_errors =
                    streak.first_errors.saturating_add(retry.unrecovered_since().is_none().into());
            }
            if let Some(after) = break_after {
                // Count the failures across the queue too. If all tasks are failing, a task with
                // few jobs should not have to reach the threshold by itself.
                in_queue = in_queue.saturating_add(is_new);
                if streak.jobs.max(in_queue) >= after {
                    streak.held = HeldJobs::All;
                }
            }
        }
        tasks.stored_mut().failing = in_queue;
    }
}

fn paced_wait_ms(waits: OutageWaits, failing_ms: u64, draw: u64) -> u64 {
    let part = |ms: u64, percent: u16| ms.saturating_mul(percent.into()) / 100;
    let wait_ms = part(failing_ms, waits.age_percent).min(waits.max_ms);
    wait_ms.saturating_sub(draw % (part(wait_ms, waits.jitter_percent) + 1))
}
