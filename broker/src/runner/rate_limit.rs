//! Limits a number of messages per second, with a burst of one second's worth.
//!
//! This is a token bucket that stores one value: the time at which the bucket is empty. Every message moves that time
//! forward by `1 / rate`. A batch larger than the bucket passes when the bucket is full, and later batches wait for the
//! excess, so the average rate holds for batches of any size.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The capacity of the bucket.
const BURST: Duration = Duration::from_secs(1);

/// A rate that several tasks share.
pub(crate) struct RateLimit {
    per_s: u32,
    started: Instant,
    /// Measured from [`BURST`] before `started`, so the bucket starts full.
    empty_at: Mutex<Duration>,
}

impl RateLimit {
    pub fn new(per_s: u32, now: Instant) -> Self {
        Self { per_s: per_s.max(1), started: now, empty_at: Mutex::new(Duration::ZERO) }
    }

    pub fn per_s(&self) -> u32 {
        self.per_s
    }

    /// Charges for `messages` if they may pass now. Otherwise charges nothing, and returns how long to wait.
    pub fn try_charge(&self, messages: u32, now: Instant) -> Result<(), Duration> {
        let mut empty_at = self.empty_at.lock();
        let (wait, after) = self.plan(*empty_at, messages, now);
        if !wait.is_zero() {
            return Err(wait);
        }
        *empty_at = after;
        Ok(())
    }

    /// Charges for `messages`, and returns how long they must wait. Callers pass in the order of their calls.
    pub fn reserve(&self, messages: u32, now: Instant) -> Duration {
        let mut empty_at = self.empty_at.lock();
        let (wait, after) = self.plan(*empty_at, messages, now);
        *empty_at = after;
        wait
    }

    /// Returns how long a batch must wait, and the value of `empty_at` after it.
    fn plan(&self, empty_at: Duration, messages: u32, now: Instant) -> (Duration, Duration) {
        let elapsed = now.saturating_duration_since(self.started);
        let cost = Duration::from_secs(messages.into()) / self.per_s;
        // A bucket that has been filling for longer than `BURST` holds no more than a full one.
        let empty_at = empty_at.max(elapsed);
        let wait = (empty_at + cost.min(BURST)).saturating_sub(elapsed + BURST);
        (wait, empty_at + cost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn an_idle_limit_allows_one_second_of_messages_and_then_the_rate() {
        let started = Instant::now();
        let limit = RateLimit::new(10, started);
        let now = started + ms(60_000);
        assert_eq!(limit.try_charge(10, now), Ok(()));
        assert_eq!(limit.try_charge(1, now), Err(ms(100)));
        assert_eq!(limit.try_charge(1, now + ms(100)), Ok(()));
        assert_eq!(limit.reserve(2, now + ms(100)), ms(200));
        assert_eq!(limit.reserve(1, now + ms(100)), ms(300));
    }

    #[test]
    fn a_batch_above_the_burst_passes_and_delays_the_next() {
        let now = Instant::now();
        let limit = RateLimit::new(10, now);
        assert_eq!(limit.try_charge(50, now), Ok(()));
        assert_eq!(limit.try_charge(1, now), Err(ms(4_100)));
        assert_eq!(limit.try_charge(50, now), Err(ms(5_000)));
    }
}
