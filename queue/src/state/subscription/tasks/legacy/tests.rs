//! The waits and limits of a breaker whose task has a crowd of failed jobs.

use super::*;
use crate::state::subscription::flow::BREAKER_MS_DEFAULT;

const RULES: BreakerRules = BreakerRules { probe_ms: 5_000, max_ms: BREAKER_MS_DEFAULT };
const JOBS: u64 = 32;

struct Crowd {
    breaker: Breaker,
    marks: [Option<Mark>; JOBS as usize],
    last_success_at: Option<Timestamp>,
    now: Timestamp,
}

impl Crowd {
    /// Returns jobs that have each failed once, which has begun an outage.
    fn new() -> Self {
        let mut crowd = Self {
            breaker: Breaker::default(),
            marks: Default::default(),
            last_success_at: None,
            now: Timestamp(0).plus_ms(MEMORY_MS),
        };
        for offset in 0..JOBS {
            crowd.fail(offset, 1);
        }
        crowd
    }

    fn fail(&mut self, offset: u64, took_ms: u64) -> Charge {
        self.breaker.note_lease(offset, JobKind::Tried, RULES, self.now);
        let class = FailureClass::Suspicious(FailedAttempt {
            started_at: self.now,
            is_last: true,
            retrying: JOBS,
            failing: JOBS,
            last_success_at: self.last_success_at,
        });
        self.now = self.now.plus_ms(took_ms);
        let mark = &mut self.marks[offset as usize];
        self.breaker.fail(offset, mark, class, RULES, self.now)
    }

    fn succeed(&mut self, took_ms: u64) {
        let started_at = Some(self.now);
        self.now = self.now.plus_ms(took_ms);
        self.breaker.succeed(None, started_at, RULES, self.now);
        self.last_success_at = Some(self.now);
    }

    fn lease_untried(&mut self) {
        self.breaker.note_lease(JOBS, JobKind::Untried, RULES, self.now);
    }

    fn wait_after_probe_ms(&mut self, took_ms: u64) -> u64 {
        self.fail(0, took_ms);
        self.breaker.outage.unwrap().probe_at.ms_since(self.now)
    }
}

#[test]
fn a_crowd_is_probed_steadily_unless_untried_jobs_are() {
    let mut crowd = Crowd::new();
    assert_eq!(crowd.wait_after_probe_ms(1), 5_000);
    crowd.lease_untried();
    assert_eq!(crowd.wait_after_probe_ms(1), 10_000);
}

#[test]
fn a_doubtful_outage_gets_more_probes_only_while_it_is_young() {
    let mut crowd = Crowd::new();
    crowd.breaker.false_alarms.set(1, crowd.now);
    let waits = [1, 128_000, 300_000].map(|took_ms| crowd.wait_after_probe_ms(took_ms));
    assert_eq!(waits, [625, 2_000, 5_000]);
}

#[test]
fn quick_retries_are_spaced_less_while_no_untried_job_starts() {
    let mut crowd = Crowd::new();
    crowd.breaker.false_alarms.set(1, crowd.now);
    assert_eq!(crowd.fail(0, 1_000), Charge::Free { wait_ms: 2_000 });
    assert_eq!(crowd.fail(0, 30_000), Charge::Free { wait_ms: 480_000 });
    crowd.lease_untried();
    assert_eq!(crowd.fail(0, 1_000), Charge::Free { wait_ms: 16_000 });
}

#[test]
fn timeouts_limit_the_leases_only_if_successes_are_slow_too() {
    for (success_ms, ramp) in [(200, None), (28_000, Some(CROWD_RAMP))] {
        let mut crowd = Crowd::new();
        crowd.breaker.close();
        crowd.succeed(success_ms);
        for offset in 0..CROWD {
            crowd.fail(offset, 30_000);
        }
        assert_eq!(crowd.breaker.ramp(), ramp);
    }
}

#[test]
fn a_limiter_that_refuses_most_of_a_crowd_costs_no_attempt() {
    let mut crowd = Crowd::new();
    crowd.breaker.survived.set(SURVIVED_MAX, crowd.now);
    for round in 0..200 {
        crowd.succeed(1_000);
        for offset in (0..JOBS).map(|nth| (round + nth) % JOBS) {
            assert_ne!(crowd.fail(offset, 1), Charge::Attempt, "round {round}");
        }
    }
}

#[test]
fn a_job_that_has_failed_for_the_breakers_limit_gets_every_strike() {
    for (failing_ms, strikes) in [(0, 0), (RULES.max_ms, 1)] {
        let mut crowd = Crowd::new();
        crowd.succeed(failing_ms + 1);
        crowd.succeed(1_000);
        crowd.breaker.survived.set(SURVIVED_MAX, crowd.now);
        for offset in 0..JOBS {
            crowd.fail(offset, 1);
        }
        assert_eq!(crowd.marks[JOBS as usize - 1].unwrap().strikes, strikes);
    }
}

#[test]
fn probes_that_cost_attempts_back_off() {
    let mut crowd = Crowd::new();
    let waits = [RULES.max_ms, 1].map(|took_ms| crowd.wait_after_probe_ms(took_ms));
    assert_eq!(waits, [10_000, 20_000]);
}
