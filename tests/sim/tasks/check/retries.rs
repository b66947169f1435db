//! Checks what a failure costs a job, how long the job then waits, and when it dies.

use std::ops::RangeInclusive;

use millpond_protocol::control::{DeadReason, LeaseName};
use millpond_protocol::policy::Jitter;

use super::{Checked, Checker, Fault, Promise};
use crate::tasks::event::{Error, Failure, JobNo, SendOptions, job_of};
use crate::tasks::plan::{PLAIN_TASK, TaskNo};
use crate::tasks::policy::Policy;

/// At most this much of a run counts towards `outage_max`, in microseconds.
const COUNTED_RUN_US: u64 = 600_000_000;
/// One wait counts for at most one part in this many of `outage_max`.
const WAIT_PARTS_OF_MAX: u64 = 4;

/// A job's runs since it was sent or brought back.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempts {
    pub has_started: bool,
    pub has_failed: bool,
    /// The earliest time of its next run.
    pub due: u64,
    used: u32,
    /// Its runs, apart from those whose failure was free.
    deliveries: u32,
    /// The start of its last run.
    started_at: u64,
    /// When it began to fail in an outage, plus the time since then that does not count.
    failing_since: Option<u64>,
    /// The most that its waits since then can count, because its task's probes failed meanwhile.
    held_us: u64,
    /// When a resume restarted that clock.
    resumed_at: Option<u64>,
    /// The reason for which its last failure must make it a dead letter.
    pub doom: Option<DeadReason>,
}

impl Checker {
    pub(super) fn start_attempt(&mut self, no: JobNo, attempt: u32) -> Checked {
        let job = &mut self.jobs[no].attempts;
        require!(
            Attempts,
            attempt == job.used + 1,
            "job {no} started attempt {attempt} after {job:?}"
        );
        require!(Backoff, self.now >= job.due, "job {no} started {} µs early", job.due - self.now);
        job.has_started = true;
        job.deliveries += 1;
        job.started_at = self.now;
        Ok(())
    }

    /// Takes the time for which a job that starts has been due off its clock.
    pub(super) fn skip_untried_time(&mut self, no: JobNo, due: Option<u64>) {
        if let Some(due) = due {
            // Excuse: held wait.
            let held_us = self.tasks[self.jobs[no].options.task].probed_at.saturating_sub(due);
            let held_us = held_us.min(self.outage_max_us(no) / WAIT_PARTS_OF_MAX);
            let job = &mut self.jobs[no].attempts;
            job.held_us += held_us;
            let untried_us = self.now.saturating_sub(due);
            let is_night = job.failing_since.is_some() && untried_us >= 1_000_000;
            self.counts.nights_in_outage += u64::from(is_night);
            job.skip(untried_us);
        }
    }

    /// Likewise for the rest of a long run, which has just ended.
    pub(super) fn skip_working_time(&mut self, no: JobNo) {
        let job = &mut self.jobs[no].attempts;
        job.skip(self.now.saturating_sub(job.started_at + COUNTED_RUN_US));
    }

    pub(super) fn failed(&mut self, lease: LeaseName, failure: Failure) -> Checked {
        let no = job_of(lease);
        let run = self.runs.remove(&lease);
        let options = self.jobs[no].options;
        let used = self.jobs[no].attempts.used;
        let is_free = failure.attempts_used == used;
        let is_own = run.as_ref().is_some_and(|run| {
            failure.error != Error::Timeout || (run.until <= self.now && !run.spans_restart)
        });
        require!(
            Attempts,
            is_free || (is_own && failure.attempts_used == used + 1),
            "job {no} had used {used} attempts before {failure:?} of {run:?}"
        );
        require!(
            Fair,
            options.task != PLAIN_TASK || !failure.is_task_held,
            "a task without outage errors is held"
        );
        if failure.is_task_held || self.rules.is_fair() {
            self.tasks[options.task].probed_at = self.now;
        }
        self.skip_working_time(no);
        self.check_cost(no, failure)?;

        let wait_us = self.least_wait_us(no, failure);
        let attempts = self.attempts_of(options);
        let job = &mut self.jobs[no].attempts;
        job.used = failure.attempts_used;
        job.due = self.now + wait_us;
        job.has_failed = true;
        job.deliveries -= u32::from(is_free);
        job.doom = match failure.error {
            Error::Rejected => Some(DeadReason::Rejected),
            _ => (!is_free && job.used >= attempts).then_some(DeadReason::MaxAttempts),
        };
        Ok(())
    }

    /// Checks that a failure is free exactly if the rule for outages says so.
    fn check_cost(&mut self, no: JobNo, failure: Failure) -> Checked {
        let max_us = self.outage_max_us(no);
        let SendOptions { task, key, .. } = self.jobs[no].options;
        let failed_keys = &mut self.tasks[task].failed_keys;
        let job = &mut self.jobs[no].attempts;
        let is_free = failure.attempts_used == job.used;
        if failure.error != Error::Outage {
            if !is_free {
                return Ok(());
            }
            // Excuse: held task.
            require!(
                Attempts,
                failure.is_task_held || (self.rules.is_fair() && failed_keys.contains(&key)),
                "job {no} used no attempt for {failure:?}"
            );
        }
        failed_keys.insert(key);
        let (shortest, longest) = job.fail_in_outage(self.now).into_inner();
        require!(
            OutageIsFree,
            is_free || longest >= max_us,
            "job {no} used an attempt after failing for {longest} of {max_us} µs"
        );
        require!(
            OutageEnds,
            !is_free || shortest <= max_us,
            "job {no} used no attempt after failing for {shortest} of {max_us} µs"
        );
        self.counts.outage_errors_free += u64::from(is_free);
        self.counts.outage_errors_charged += u64::from(!is_free);
        Ok(())
    }

    pub(super) fn restart_clocks(&mut self, task: TaskNo) {
        for job in self.jobs.iter_mut().filter(|job| job.options.task == task) {
            let job = &mut job.attempts;
            job.resumed_at = job.failing_since.take().or(job.resumed_at).map(|_| self.now);
        }
    }

    pub(super) fn check_death(&mut self, no: JobNo, reason: DeadReason) -> Checked {
        let is_doomed = self.jobs[no].attempts.doom.take() == Some(reason);
        let is_of_parts = !is_doomed && reason == DeadReason::Rejected && self.die_of_parts(no);
        let job = &self.jobs[no];
        let is_due = is_doomed
            || is_of_parts
            || (reason == DeadReason::MaxDeliveries
                && job.attempts.deliveries >= self.config.max_deliveries);
        require!(Attempts, is_due, "job {no} died of {reason:?} too soon: {job:?}");
        self.counts.deaths += 1;
        Ok(())
    }

    pub(super) fn check_deaths_are_prompt(&self) -> Checked {
        for (no, job) in self.jobs.iter().enumerate() {
            require!(
                Attempts,
                job.attempts.doom.is_none(),
                "job {no} outlived its last attempt: {job:?}"
            );
        }
        Ok(())
    }

    pub(super) fn attempts_of(&self, options: SendOptions) -> u32 {
        let of_task = self.tasks[options.task].policy.map(|policy| policy.attempts);
        options.attempts.or(of_task).unwrap_or(self.config.max_attempts)
    }

    fn least_wait_us(&self, no: JobNo, failure: Failure) -> u64 {
        if let Some(delay_ms) = failure.delay_ms {
            return delay_ms * 1_000;
        }
        let job = &self.jobs[no];
        let (first_ms, longest_ms) = self.policy_of(no).backoff_ms;
        let is_free = failure.attempts_used == job.attempts.used;
        let wait_ms = match job.options.backoff_ms {
            Some(own_ms) => own_ms,
            None if is_free => first_ms,
            None => longest_ms.min(first_ms << job.attempts.used),
        };
        // Excuse: jitter.
        match self.config.jitter {
            Jitter::None => wait_ms * 1_000,
            Jitter::Equal => wait_ms * 1_000 / 2,
            Jitter::Full => 0,
        }
    }

    fn outage_max_us(&self, no: JobNo) -> u64 {
        let max_ms = self.policy_of(no).outage_max_ms.or(self.rules.breaker_max_ms);
        max_ms.expect("every queue states its breaker_max") * 1_000
    }

    fn policy_of(&self, no: JobNo) -> Policy {
        let task = &self.tasks[self.jobs[no].options.task];
        task.policy.expect("a worker states its tasks before it takes a job")
    }
}

impl Attempts {
    /// Makes the job's time in an outage count from its next outage error. Returns whether its clock was running.
    pub fn stop_clock(&mut self) -> bool {
        self.resumed_at = None;
        self.failing_since.take().is_some()
    }

    fn skip(&mut self, us: u64) {
        if let Some(since) = &mut self.failing_since {
            *since += us;
            self.resumed_at = self.resumed_at.map(|at| at + us);
        }
    }

    /// Notes an outage error, and returns for how long the job has been failing.
    fn fail_in_outage(&mut self, now: u64) -> RangeInclusive<u64> {
        if self.failing_since.is_none() {
            self.held_us = 0;
        }
        let since = *self.failing_since.get_or_insert(now);
        // Excuse: resumed clock.
        now - since..=now - self.resumed_at.unwrap_or(since) + self.held_us
    }
}
