//! Spaces the starts of requests, and searches for the shortest interval that the endpoint accepts.
//!
//! A rate limiter refuses at once, so even one request at a time is too much for it. Like Cloud Tasks, this slows the rate
//! until the refusals stop:
//!
//! 1. Each refusal lengthens the interval by a step.
//! 2. Successes halve it, back to one step above the *mark*, which is where the refusals began. A pause of the endpoint
//!    therefore costs one step, however many refusals it had.
//! 3. From there, successes shorten it slowly at first, so that most time is spent just below the endpoint's limit.
//!
//! The `floor` is the interval of requests that are not paced at all. Pacing starts there, and ends below it.

use std::time::Duration;

use tokio::time::Instant;

const STEP: f64 = 1.08;
/// The nth success in a row shortens the interval by n² times this share, up to the maximum.
const PROBE: f64 = 0.000_05;
const PROBE_MAX: f64 = 0.02;
const INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The longest time for which `Retry-After` stops all requests.
const HOLD_MAX: Duration = Duration::from_secs(60);
/// A refusal with `Retry-After` is expensive, so the next probe waits this many times as long as the hold.
const HOLDS_PER_PROBE: u32 = 20;
/// Timers are late by a millisecond or more. An interval below this one makes up for that.
const TIMER_SLACK: Duration = Duration::from_millis(4);
/// A limiter refuses most requests that come this many times too fast.
const TRIAL_FACTOR: u32 = 4;

pub(super) struct Pace {
    interval: Duration,
    mark: Duration,
    /// The minimum time between two starts, whatever the interval.
    brake: Duration,
    /// The interval at the latest of several successes in a row. The next refusal clears it.
    proven: Option<Duration>,
    /// The successes in a row of requests that started after `changed_at`.
    streak: u32,
    changed_at: Instant,
    /// The shortest recent interval, and the successes minus the refusals since then.
    trial: (Duration, i64),
    last_start: Instant,
    accepted_at: Instant,
    held_until: Instant,
    probe_from: Instant,
}

impl Pace {
    pub fn new(now: Instant) -> Self {
        Self {
            interval: Duration::ZERO,
            mark: Duration::ZERO,
            brake: Duration::ZERO,
            proven: None,
            streak: 0,
            changed_at: now,
            trial: (Duration::ZERO, 0),
            last_start: now,
            accepted_at: now,
            held_until: now,
            probe_from: now,
        }
    }

    pub fn start(&mut self, now: Instant) {
        let lateness = now.saturating_duration_since(self.turn(0));
        self.last_start = now - lateness.min(TIMER_SLACK.saturating_sub(self.spacing()));
    }

    pub fn accepted(&mut self, started: Instant, floor: Duration, now: Instant) {
        self.accepted_at = now;
        self.trial.1 += 1;
        if !self.is_slowed() || started < self.changed_at {
            return;
        }
        self.streak = self.streak.saturating_add(1);
        // A limiter accepts single requests at any pace.
        if self.streak < 2 {
            return;
        }
        self.proven = Some(self.interval);
        let resumed = floor.max(self.mark.mul_f64(STEP));
        if self.interval > resumed {
            self.streak = 0;
            self.changed_at = now;
            self.shorten(resumed.max(self.interval / 2), floor);
        } else if now >= self.probe_from {
            let share = PROBE_MAX.min(PROBE * f64::from(self.streak).powi(2));
            self.shorten(self.interval.mul_f64(1.0 - share), floor);
        }
    }

    pub fn refused(&mut self, floor: Duration, now: Instant) {
        self.lengthen(STEP, floor, now);
    }

    /// Stops all starts for the time that the endpoint has asked for.
    pub fn hold(&mut self, wait: Duration, now: Instant) {
        let wait = wait.min(HOLD_MAX);
        self.held_until = self.held_until.max(now + wait);
        self.probe_from = self.probe_from.max(now + wait * HOLDS_PER_PROBE);
    }

    /// Slows down after a refusal with `Retry-After`. Each such hold allows only one adjustment, so
    /// the interval is doubled.
    pub fn refused_with_hold(&mut self, started: Instant, floor: Duration, now: Instant) {
        if started >= self.changed_at {
            self.lengthen(2.0, floor, now);
        }
    }

    /// Takes a step back towards the mark.
    pub fn relax(&mut self, floor: Duration) {
        if self.interval > self.mark {
            self.shorten(self.mark.max(self.interval.div_f64(STEP)), floor);
        }
    }

    /// Searches again from a shorter interval.
    pub fn return_to(&mut self, interval: Duration, floor: Duration) {
        self.interval = floor.max(interval);
        self.mark = interval;
        self.proven = None;
        self.trial = (self.interval, 0);
    }

    pub fn reset(&mut self) {
        self.interval = Duration::ZERO;
    }

    pub fn set_brake(&mut self, brake: Duration) {
        self.brake = brake.min(INTERVAL_MAX);
    }

    pub fn interval(&self) -> Duration {
        self.interval
    }

    pub fn is_slowed(&self) -> bool {
        !self.interval.is_zero()
    }

    /// Returns whether nothing has succeeded for several intervals.
    pub fn is_starved(&self, now: Instant) -> bool {
        now > self.accepted_at + Duration::from_secs(1) + self.interval * TRIAL_FACTOR
    }

    /// Returns when a request may start if `earlier` requests are ahead of it.
    pub fn turn(&self, earlier: u32) -> Instant {
        self.held_until.max(self.last_start + self.spacing()) + self.spacing() * earlier
    }

    pub fn starts_until(&self, now: Instant, end: Instant) -> usize {
        match end.checked_duration_since(self.turn(0).max(now)) {
            None => 0,
            Some(_) if self.spacing().is_zero() => usize::MAX,
            Some(time) => time.div_duration_f64(self.spacing()) as usize + 1,
        }
    }

    fn spacing(&self) -> Duration {
        self.interval.max(self.brake)
    }

    fn lengthen(&mut self, factor: f64, floor: Duration, now: Instant) {
        if !self.is_slowed() {
            self.interval = floor;
            self.mark = Duration::ZERO;
            self.proven = None;
            self.trial = (floor, 0);
        }
        // The limit lies between the interval that was last accepted and this one.
        if let Some(proven) = self.proven.take() {
            let product = proven.as_secs_f64() * self.interval.as_secs_f64();
            self.mark = Duration::from_secs_f64(product.sqrt());
        }
        self.interval = INTERVAL_MAX.min(self.interval.mul_f64(factor));
        self.streak = 0;
        self.changed_at = now;
        self.trial.1 -= 1;
        // If most requests succeeded while the pace slowed down this far, but refusals continue,
        // then the pace is not their cause.
        let (from, balance) = self.trial;
        if self.interval >= from * TRIAL_FACTOR {
            if balance > 0 {
                self.return_to(from / 2, floor);
            }
            self.trial = (self.interval, 0);
        }
    }

    fn shorten(&mut self, interval: Duration, floor: Duration) {
        self.interval = if interval < floor { Duration::ZERO } else { interval };
        if self.interval < self.trial.0 {
            self.trial = (self.interval, 0);
        }
    }
}
