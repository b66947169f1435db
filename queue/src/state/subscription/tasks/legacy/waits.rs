//! How long a task's breaker makes probes wait, and jobs whose failures cost no attempt.

use millpond_protocol::Timestamp;

use super::{
    Breaker, BreakerRules, CROWD, EXCUSED_WAIT_MS, FAILING_TO_HOLD, FailedAttempt, MEMORY_MS,
    SLOW_RUNNING, SURVIVED_MAX,
};
use crate::policy::mix;
use crate::state::subscription::flow::PROBE_MS_MAX;

// Replaying a log depends on these values.
/// While the dependency is flaky, a task's retries come about this many times as often as its successes, or up to twice that.
const RETRIES_PER_SUCCESS: u64 = 4;
/// Outside an outage, they are also spread over one part in this many of the time without a success.
const CROWD_WAIT_PARTS: u64 = 16;
/// The number of successes over which their rate is measured, unless they take longer than this.
const RATE_SUCCESSES: u32 = 16;
const RATE_MS: u64 = 2_000;
/// Replaces `SLOW_RUNNING` for excused jobs that fail quickly while no untried job starts. An outage may have failed them all.
const IDLE_RUNNING: u64 = 16;
/// In an outage that may be a false alarm, the wait between probes is one part in this many of the
/// outage's age, within the bound of `SEARCH_SPEEDUP_MAX`.
const SEARCH_WAIT_PARTS: u64 = 64;
const SEARCH_SPEEDUP_MAX: u64 = 8;

impl Breaker {
    /// Returns the wait of a job that has been failing since `since`.
    pub(super) fn excused_wait_ms(
        &self,
        offset: u64,
        since: Timestamp,
        attempt: FailedAttempt,
        rules: BreakerRules,
        now: Timestamp,
    ) -> u64 {
        let FailedAttempt { started_at, retrying, .. } = attempt;
        if self.survived.get(now) > 0 {
            // Jobs that a limiter has refused together must return neither together, nor much faster than it admits them.
            let spread_ms = 2 * self.mean_spread_ms(retrying, now);
            let slow_ms = self.slow_wait_ms(since, attempt, rules, now);
            return EXCUSED_WAIT_MS + slow_ms + jitter_ms(offset, spread_ms, now);
        }
        // Slow jobs take long to convict one, and no outage spaces its attempts meanwhile.
        let growing_ms = match self.outage {
            None => now.ms_since(since).min(PROBE_MS_MAX),
            Some(_) => 0,
        };
        // Bad jobs that hang must not fill the workers' slots.
        let is_probably_bad = since < self.success_started_at
            || started_at < self.success_started_at
            || self.false_alarms.get(now) > 0;
        let running = if self.lacks_untried(rules, now) && !attempt.is_slow(rules, now) {
            IDLE_RUNNING
        } else {
            SLOW_RUNNING
        };
        let spaced_ms = if is_probably_bad && retrying >= CROWD {
            attempt.spacing_ms(retrying, running, now)
        } else {
            0
        };
        growing_ms.max(spaced_ms).clamp(EXCUSED_WAIT_MS, MEMORY_MS)
    }

    /// Returns the wait that keeps hanging jobs from filling the workers' slots while a conviction needs many strikes.
    fn slow_wait_ms(
        &self,
        since: Timestamp,
        attempt: FailedAttempt,
        rules: BreakerRules,
        now: Timestamp,
    ) -> u64 {
        let are_few = attempt.failing < u64::from(FAILING_TO_HOLD);
        if are_few || self.outage.is_some() || !attempt.is_slow(rules, now) {
            return 0;
        }
        // A healthy job needs time for its retries before the flakiness is forgotten, and one strike convicts it.
        let spare_ms = self.survived.until.ms_since(now.plus_ms(MEMORY_MS / 2));
        // A job that has only begun to fail may have met a server that hangs.
        let longest_ms = spare_ms.min(now.ms_since(since) / 2);
        longest_ms.min(attempt.spacing_ms(attempt.failing, SLOW_RUNNING, now))
    }

    /// Returns the mean time that a flaky dependency adds to the wait of a free retry.
    fn mean_spread_ms(&self, retrying: u64, now: Timestamp) -> u64 {
        let paced_ms = retrying.saturating_mul(self.success_gap_us) / RETRIES_PER_SUCCESS / 1_000;
        // Bad jobs and outages make successes rare too. Only a limiter needs the full wait, and it fails jobs many times.
        let survived = self.survived.get(now).max(SURVIVED_MAX / 2);
        let mut mean_ms =
            paced_ms.min(PROBE_MS_MAX) * u64::from(survived) / u64::from(SURVIVED_MAX);
        if self.outage.is_none() {
            mean_ms = mean_ms.max(self.streak_ms(now) / CROWD_WAIT_PARTS);
        }
        mean_ms.clamp(EXCUSED_WAIT_MS / 4, PROBE_MS_MAX)
    }

    /// Returns the wait between the probes that search a backlog for a healthy job.
    pub(super) fn search_wait_ms(&self, rules: BreakerRules, now: Timestamp) -> u64 {
        if self.survived.get(now) == 0 && self.false_alarms.get(now) == 0 {
            return rules.probe_ms;
        }
        let least_ms = rules.probe_ms.div_ceil(SEARCH_SPEEDUP_MAX);
        (self.streak_ms(now) / SEARCH_WAIT_PARTS).clamp(least_ms, rules.probe_ms)
    }

    /// A pause says nothing about the dependency's rate, so one measurement can only raise the gap so far.
    pub(super) fn measure_success(&mut self, now: Timestamp) {
        self.measuring.1 += 1;
        let (since, count) = self.measuring;
        if count >= RATE_SUCCESSES || now.ms_since(since) >= RATE_MS {
            let gap_us = now.0.saturating_sub(since.0) / u64::from(count);
            self.success_gap_us = gap_us.min(self.success_gap_us.saturating_mul(4).max(10_000));
            self.measuring = (now, 0);
        }
    }
}

/// Returns a number below `end_ms` that differs between jobs, and between the failures of one.
pub(super) fn jitter_ms(offset: u64, end_ms: u64, now: Timestamp) -> u64 {
    mix(mix(offset) ^ now.0) % end_ms
}
