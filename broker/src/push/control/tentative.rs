//! Slows down for failures that may or may not come from a rate limit, and undoes slowing that does not help.
//!
//! A limiter, a dead server behind a load balancer and a batch of bad messages can all respond with 502 or 503. Only the
//! limiter is helped by a slower pace, and only an experiment tells it from the others:
//!
//! 1. Failures slow the pace, as 429s do.
//! 2. Now and then, a *check* sends a few requests without any pace. A limiter refuses most of them. The first check
//!    waits until the pace may be costing successes, because before that a limiter refuses as many as it would in the check.
//! 3. If as many succeed as before, or if nothing at all succeeds at the slow pace, the slowing ends and *rests*.
//! 4. If there is a limiter, but slowing further loses successes, the pace returns to the one that gave the most.
//!
//! Apart from that, a long run of failures brakes a little, so that an outage is not flooded before the breaker opens.

use std::time::Duration;

use tokio::time::Instant;

use super::gain::Gain;
use super::pace::Pace;

/// The number of responses for which slowing is suspended after it has not helped.
const REST: u32 = 512;
/// A check needs this many successes to compare with, and is long enough to expect `CHECK_SUCCESSES`.
const BASELINE_SUCCESSES: u32 = 6;
const CHECK_SUCCESSES: f64 = 12.0;
const CHECK_REQUESTS_MIN: u32 = 24;
const CHECK_REQUESTS_MAX: u32 = 64;
/// If a check gets at least this share of the expected successes, the pace is not the cause of the
/// failures.
const CHECK_SHARE: f64 = 0.6;
/// The failures between two checks, unless the interval doubles sooner. The number doubles with each check.
const CHECK_EVERY_MIN: u32 = 12;
const CHECK_EVERY_MAX: u32 = 256;
/// The first check waits until the interval is this many times the gap between the first successes, or for this long.
const HARMLESS_GAPS: u32 = 2;
const UNCHECKED_MAX: Duration = Duration::from_secs(3);
/// A limiter lets something through at least this often, or else it is treated as an outage.
const GAP_MAX: Duration = Duration::from_secs(3);
/// Each failure in a row beyond `BRAKE_FROM` adds this to the time between two requests.
const BRAKE_STEP: Duration = Duration::from_micros(10);
const BRAKE_FROM: u32 = 16;

pub(super) struct TentativePace {
    pace: Pace,
    gain: Gain,
    /// The responses since the last check, or since the slowing began.
    succeeded: u32,
    failed: u32,
    /// The interval at that time, and the failures after which the next check is due.
    checked_interval: Duration,
    check_every: u32,
    check: Option<Check>,
    /// When the slowing began, and the mean time between its first successes.
    slowed_at: Instant,
    first_gap: Option<Duration>,
    /// The number of responses that remain before slowing may resume.
    rest: u32,
    failures_in_a_row: u32,
    /// The time of the last success, and the time between the last two.
    accepted: (Instant, Duration),
}

struct Check {
    /// The check consists of the requests that started between these two times.
    starts: (Instant, Instant),
    starts_left: u32,
    /// The check ends when either of these reaches 0.
    successes_left: u32,
    failures_left: u32,
}

impl TentativePace {
    pub fn new(now: Instant) -> Self {
        Self {
            pace: Pace::new(now),
            gain: Gain::default(),
            succeeded: 0,
            failed: 0,
            checked_interval: Duration::ZERO,
            check_every: CHECK_EVERY_MIN,
            check: None,
            slowed_at: now,
            first_gap: None,
            rest: 0,
            failures_in_a_row: 0,
            accepted: (now, GAP_MAX),
        }
    }

    pub fn start(&mut self, now: Instant) {
        self.pace.start(now);
        if let Some(check) = self.check.as_mut().filter(|it| it.starts_left > 0) {
            check.starts.1 = now;
            check.starts_left -= 1;
        }
    }

    /// Notes a response that no limiter would give.
    pub fn accepted(&mut self, started: Instant, floor: Duration, now: Instant) {
        self.accepted = (now, GAP_MAX.min(now - self.accepted.0));
        self.failures_in_a_row = 0;
        self.rest = self.rest.saturating_sub(1);
        self.pace.set_brake(Duration::ZERO);
        let Some(check) = self.check.as_mut().filter(|it| it.includes(started)) else {
            self.succeeded = self.succeeded.saturating_add(1);
            if self.succeeded == BASELINE_SUCCESSES {
                let gap = (now - self.slowed_at) / BASELINE_SUCCESSES;
                self.first_gap.get_or_insert(gap);
            }
            if let Some(better) = self.gain.accepted(self.pace.interval(), now) {
                self.pace.return_to(better / 2, floor);
            }
            return self.pace.accepted(started, floor, now);
        };
        check.successes_left -= 1;
        if check.successes_left == 0 {
            self.undo();
        }
    }

    /// Notes a failure, which slows the pace if it `is_overload`. The brake is weaker by the factor `patience`.
    pub fn failed(
        &mut self,
        started: Instant,
        is_overload: bool,
        patience: u32,
        floor: Duration,
        now: Instant,
    ) {
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
        let steps = self.failures_in_a_row.saturating_sub(BRAKE_FROM);
        self.pace.set_brake(BRAKE_STEP * steps / patience);
        self.rest = self.rest.saturating_sub(1);
        self.weigh_failure(started, is_overload, floor, now);
    }

    /// Notes a failure for which only its tenant slows down. Without these, a check would expect too many successes.
    pub fn tenant_failed(&mut self, started: Instant, floor: Duration, now: Instant) {
        self.weigh_failure(started, false, floor, now);
    }

    /// Returns the pace, unless a check suspends it.
    pub fn pace(&self) -> Option<&Pace> {
        let is_suspended = self.check.as_ref().is_some_and(|it| it.starts_left > 0);
        (!is_suspended).then_some(&self.pace)
    }

    pub fn is_slowed(&self) -> bool {
        self.pace.is_slowed()
    }

    fn weigh_failure(
        &mut self,
        started: Instant,
        is_overload: bool,
        floor: Duration,
        now: Instant,
    ) {
        if let Some(check) = self.check.as_mut().filter(|it| it.includes(started)) {
            check.failures_left -= 1;
            self.check.take_if(|check| check.failures_left == 0);
            return;
        }
        let (accepted_at, gap) = self.accepted;
        if self.is_slowed() && self.pace.is_starved(now) && now > accepted_at + gap * 2 + floor * 16
        {
            self.undo();
        } else if is_overload && self.rest == 0 {
            self.slow(floor, now);
        }
        if self.is_slowed() {
            self.count_failure(now);
        }
    }

    fn slow(&mut self, floor: Duration, now: Instant) {
        if !self.is_slowed() {
            self.succeeded = 0;
            self.failed = 0;
            self.checked_interval = floor;
            self.slowed_at = now;
            self.first_gap = None;
            self.gain = Gain::default();
        }
        self.pace.refused(floor, now);
    }

    /// Counts a failure at the slower pace, and begins a check if one is due.
    fn count_failure(&mut self, now: Instant) {
        self.gain.failed();
        self.failed = self.failed.saturating_add(1);
        let interval = self.pace.interval();
        let is_due = self.failed >= self.check_every || interval >= self.checked_interval * 2;
        let is_harmless = now < self.slowed_at + UNCHECKED_MAX
            && self.first_gap.is_some_and(|gap| interval < gap * HARMLESS_GAPS);
        if is_due && !is_harmless && self.succeeded >= BASELINE_SUCCESSES {
            let succeeded = f64::from(self.succeeded);
            let share = succeeded / (succeeded + f64::from(self.failed));
            self.check = Some(Check::new(share, now));
            self.succeeded = 0;
            self.failed = 0;
            self.checked_interval = interval;
            self.check_every = CHECK_EVERY_MAX.min(self.check_every * 2);
        }
    }

    fn undo(&mut self) {
        self.pace.reset();
        self.check = None;
        self.check_every = CHECK_EVERY_MIN;
        self.rest = REST;
    }
}

impl Check {
    /// Creates a check for a pace at which this share of the requests succeeds.
    fn new(share: f64, now: Instant) -> Self {
        let requests = (CHECK_SUCCESSES / share) as u32;
        let requests = requests.clamp(CHECK_REQUESTS_MIN, CHECK_REQUESTS_MAX);
        let successes = (f64::from(requests) * share * CHECK_SHARE) as u32;
        let successes = successes.max(BASELINE_SUCCESSES);
        Self {
            starts: (now, now),
            starts_left: requests,
            successes_left: successes,
            failures_left: requests - successes + 1,
        }
    }

    fn includes(&self, started: Instant) -> bool {
        (self.starts.0..=self.starts.1).contains(&started)
    }
}
