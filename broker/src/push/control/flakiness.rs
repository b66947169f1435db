//! Measures how often healthy messages fail by chance, as they do if one of several servers is dead.
//!
//! If a message succeeds after a failure, that proves that the endpoint is *flaky*: not every
//! failure is its message's fault. For a while after that, a failure counts against its message
//! only to the extent that it is unlikely to be chance.

use std::time::Duration;

use tokio::time::Instant;

/// After such a proof, the endpoint counts as flaky for at most this many successes, and at most
/// this long.
const SUCCESSES: u32 = 256;
const TIME: Duration = Duration::from_secs(600);
/// The accepted probability that a healthy message is taken for a bad one.
const ERROR: f64 = 1e-7;

#[derive(Default)]
pub(super) struct Flakiness {
    /// One bit for each of the latest retries of messages that have since succeeded. A set bit
    /// means that the retry failed.
    retries: u64,
    count: u32,
    /// The time of the last proof, and the successes for which it still holds.
    proof: Option<(Instant, u32)>,
}

impl Flakiness {
    pub fn accepted(&mut self) {
        self.proof = self.proof.and_then(|(at, left)| Some((at, left.checked_sub(1)?)));
    }

    /// Notes the success of a message that had failed this many times.
    pub fn recovered(&mut self, failures: u32, now: Instant) {
        if !self.is_flaky(now) {
            self.retries = 0;
            self.count = 0;
        }
        for nth in (0..failures.min(u64::BITS)).rev() {
            self.retries = self.retries << 1 | u64::from(nth > 0);
            self.count = u64::BITS.min(self.count + 1);
        }
        self.proof = Some((now, SUCCESSES));
    }

    /// Returns the blame for one failure, where a total of 1 marks a message as bad. Returns `None`
    /// if the endpoint is not flaky.
    ///
    /// `since` is the time at which the message began to fail, and flakiness is evaluated at that
    /// time. The proof must not expire for this message just because time has passed, which also
    /// happens during an outage.
    pub fn blame(&self, since: Instant) -> Option<f64> {
        // Add eight imaginary retries, half of them failed. They keep the estimate near one half
        // until there are enough real ones.
        let share = f64::from(self.retries.count_ones() + 4) / f64::from(self.count + 8);
        self.is_flaky(since).then(|| share.ln() / ERROR.ln())
    }

    pub fn is_flaky(&self, now: Instant) -> bool {
        self.proof.is_some_and(|(at, _)| now < at + TIME)
    }
}
