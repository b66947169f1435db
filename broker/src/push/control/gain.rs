//! Detects when slowing down does not help, and only reduces the number of successes.
//!
//! As long as a rate limiter refuses some requests, it admits the same number per second at any
//! pace. But if one of the servers behind it is dead, failures continue below its limit too.
//! Slowing down further then only lowers the rate of successes.

use std::time::Duration;

use tokio::time::Instant;

/// The number of successes over which their rate is measured.
const SUCCESSES: u32 = 8;
/// A measurement with fewer failures than this is ignored, because the pace then recovers by
/// itself.
const FAILURES_MIN: u32 = 3;
/// Slowing has not helped if the successes take this many times as long as before.
const LOSS_FACTOR: u32 = 2;

#[derive(Default)]
pub(super) struct Gain {
    current: Option<Measurement>,
    /// The duration of the fastest measurement, and the interval at its start.
    best: Option<(Duration, Duration)>,
}

struct Measurement {
    since: Instant,
    interval: Duration,
    succeeded: u32,
    failed: u32,
}

impl Gain {
    pub fn failed(&mut self) {
        if let Some(current) = &mut self.current {
            current.failed = current.failed.saturating_add(1);
        }
    }

    /// Notes a success at this interval. Returns an earlier interval if that gave far more successes.
    pub fn accepted(&mut self, interval: Duration, now: Instant) -> Option<Duration> {
        let current = self.current.get_or_insert(Measurement {
            since: now,
            interval,
            succeeded: 0,
            failed: 0,
        });
        current.succeeded += 1;
        let done = self.current.take_if(|it| it.succeeded > SUCCESSES)?;
        if done.failed < FAILURES_MIN {
            return None;
        }
        let this = (now - done.since, done.interval);
        let (took, earlier) = *self.best.insert(self.best.unwrap_or(this).min(this));
        let has_lost = this.0 > took * LOSS_FACTOR && interval > earlier * LOSS_FACTOR;
        // The limit itself may have fallen, so the next comparison starts afresh.
        self.best.take_if(|_| has_lost).map(|_| earlier)
    }
}
