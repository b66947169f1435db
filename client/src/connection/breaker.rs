//! The circuit breaker. After enough consecutive failures, requests fail at once instead of waiting for a timeout.
//!
//! After a cooldown, an open circuit lets one probe through. A success closes the circuit, and a failure opens it again
//! for twice as long. The caller supplies the time.

use std::time::{Duration, Instant};

use crate::limits::BREAKER_COOLDOWN_MAX;

/// Counts consecutive failures and decides whether a request may proceed.
#[derive(Debug)]
pub struct Breaker {
    failures_max: u32,
    cooldown: Duration,
    failures: u32,
    open: Option<Open>,
}

#[derive(Debug)]
struct Open {
    until: Instant,
    cooldown: Duration,
    /// The time at which the probe was let through. If it never reports a result, another follows after the cooldown.
    probe: Option<Instant>,
}

impl Breaker {
    pub fn new(failures_max: u32, cooldown: Duration) -> Self {
        Self { failures_max: failures_max.max(1), cooldown, failures: 0, open: None }
    }

    /// Admits a request, or returns the time until the next one will be admitted.
    pub fn allow(&mut self, now: Instant) -> Result<(), Duration> {
        let Some(open) = &mut self.open else {
            return Ok(());
        };
        let next = open.probe.map_or(open.until, |at| at + open.cooldown);
        if now < next {
            return Err(next - now);
        }
        open.probe = Some(now);
        Ok(())
    }

    /// Records a response from the broker.
    pub fn success(&mut self) {
        self.failures = 0;
        self.open = None;
    }

    /// Records a failed connection attempt or a timeout.
    pub fn failure(&mut self, now: Instant) {
        self.failures = self.failures.saturating_add(1);
        if let Some(open) = &mut self.open {
            if open.probe.take().is_some() {
                open.cooldown = (open.cooldown * 2).min(BREAKER_COOLDOWN_MAX.max(self.cooldown));
                open.until = now + open.cooldown;
            }
        } else if self.failures >= self.failures_max {
            self.open =
                Some(Open { until: now + self.cooldown, cooldown: self.cooldown, probe: None });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn opened(now: Instant) -> Breaker {
        let mut breaker = Breaker::new(3, SECOND);
        for _ in 0..3 {
            assert_eq!(breaker.allow(now), Ok(()));
            breaker.failure(now);
        }
        breaker
    }

    #[test]
    fn it_opens_after_failures_in_a_row_only() {
        let now = Instant::now();
        let mut breaker = Breaker::new(2, SECOND);
        breaker.failure(now);
        breaker.success();
        breaker.failure(now);
        assert_eq!(breaker.allow(now), Ok(()));
        breaker.failure(now);
        assert_eq!(breaker.allow(now), Err(SECOND));
    }

    #[test]
    fn after_the_cooldown_one_probe_goes_through_and_closes_it() {
        let now = Instant::now();
        let mut breaker = opened(now);
        assert_eq!(breaker.allow(now + SECOND / 2), Err(SECOND / 2));
        assert_eq!(breaker.allow(now + SECOND), Ok(()));
        assert!(breaker.allow(now + SECOND).is_err(), "only one probe");
        breaker.success();
        assert_eq!(breaker.allow(now + SECOND), Ok(()));
    }

    #[test]
    fn a_failed_probe_doubles_the_cooldown() {
        let now = Instant::now();
        let mut breaker = opened(now);
        assert_eq!(breaker.allow(now + SECOND), Ok(()));
        breaker.failure(now + SECOND);
        assert_eq!(breaker.allow(now + SECOND), Err(2 * SECOND));
    }

    #[test]
    fn a_probe_that_never_reports_does_not_block_for_ever() {
        let now = Instant::now();
        let mut breaker = opened(now);
        assert_eq!(breaker.allow(now + SECOND), Ok(()));
        assert_eq!(breaker.allow(now + 2 * SECOND), Ok(()));
    }
}
