//! Bounded exponential backoff with jitter, for reconnects and retried requests. The caller supplies the randomness.

use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use tokio::time::Instant;

use crate::limits::{RECONNECT_FIRST, RECONNECT_MAX, REFUSED_WAIT, REFUSED_WAIT_MAX};

/// How often a warning is repeated while its cause lasts.
pub const WARNING_EVERY: Duration = Duration::from_secs(60);

/// The backoff state of one series of attempts.
#[derive(Debug, Default)]
pub struct RetryBackoff {
    attempts: u32,
}

impl RetryBackoff {
    /// Returns the next wait. Its upper bound starts at `RECONNECT_FIRST` and doubles up to `RECONNECT_MAX`. The wait
    /// is a random value between half of that bound and the bound.
    pub fn next(&mut self, random: u64) -> Duration {
        let doublings = self.attempts.min(20);
        self.attempts = self.attempts.saturating_add(1);
        let bound = RECONNECT_FIRST.saturating_mul(1 << doublings).min(RECONNECT_MAX);
        let half = bound / 2;
        let nanos = half.as_nanos().max(1) as u64;
        half + Duration::from_nanos(random % nanos)
    }

    /// Returns the number of waits so far.
    pub fn attempts(&self) -> u32 {
        self.attempts
    }
}

/// Decides which failures of an endless series of attempts are logged.
pub struct RetryLog<E> {
    due_at: Instant,
    last: Option<Discriminant<E>>,
}

impl<E> RetryLog<E> {
    /// Creates the log of a series whose failures are normal for a while, as in a failover.
    pub fn after(quiet: Duration) -> Self {
        let due_at = Instant::now() + quiet;
        let last = None;
        Self { due_at, last }
    }

    /// Returns true once a minute, and when the kind of error has changed since the last warning.
    pub fn is_due(&mut self, error: &E) -> bool {
        let kind = discriminant(error);
        let is_due = Instant::now() >= self.due_at || self.last.is_some_and(|last| last != kind);
        if is_due {
            self.due_at = Instant::now() + WARNING_EVERY;
            self.last = Some(kind);
        }
        is_due
    }

    pub fn has_warned(&self) -> bool {
        self.last.is_some()
    }
}

/// Returns the wait that the broker asked for, capped at `REFUSED_WAIT_MAX`, or `REFUSED_WAIT` if it gave none.
pub fn retry_after(ms: Option<u32>) -> Duration {
    match ms {
        Some(ms) if ms > 0 => Duration::from_millis(u64::from(ms)).min(REFUSED_WAIT_MAX),
        _ => REFUSED_WAIT,
    }
}

/// Returns random bits for jitter. If the system has no entropy there is no jitter, which is harmless.
pub fn random() -> u64 {
    getrandom::u64().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_first_wait_is_short_and_none_is_longer_than_the_bound(random in any::<[u64; 40]>()) {
            let mut backoff = RetryBackoff::default();
            prop_assert!(backoff.next(random[0]) <= Duration::from_millis(20));
            for random in random {
                prop_assert!(backoff.next(random) <= RECONNECT_MAX);
            }
            prop_assert!(backoff.next(0) >= RECONNECT_MAX / 2);
        }
    }

    #[test]
    fn a_brokers_wait_is_kept_within_bounds() {
        assert_eq!(retry_after(None), REFUSED_WAIT);
        assert_eq!(retry_after(Some(7)), Duration::from_millis(7));
        assert_eq!(retry_after(Some(u32::MAX)), REFUSED_WAIT_MAX);
    }
}
