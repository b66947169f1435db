//! Measures how often healthy messages fail by chance, as they do if one of several servers is dead.
//!
//! A message that succeeds after a failure proves that failures are not all the messages' fault. For a while after that,
//! a failure is only as much evidence against its message as it is improbable.

use std::time::Duration;

use tokio::time::Instant;

/// The proof holds for this many successes, and for this long.
const SUCCESSES: u32 = 256;
const TIME: Duration = Duration::from_secs(600);
/// The accepted probability that a healthy message is taken for a bad one.
const ERROR: f64 = 1e-7;

#[derive(Default)]
pub(super) struct Flakiness {
    /// A bit for each of the latest retries of messages that have since succeeded, which is set for a failure.
    retries: u64,
    count: u32,
    /// The time of the last proof, and the successes for which it still holds.
    proof: Option<(Instant, u32)>,
}

impl Flakiness {
    pub fn accepted(&mut self) {
        self.proof = self
            .proof
            .and_then(|(at, left)| Some((at, left.checked_sub(1)?)));
    }

    /// Notes the success of a message that had failed this many times.
    pub fn recovered(&mut self, failures: u32, now: Instant) {
        if !self.is_flaky(now) {
            (self.retries, self.count) = (0, 0);
        }
        for nth in (0..failures.min(u64::BITS)).rev() {
            self.retries = self.retries << 1 | u64::from(nth > 0);
            self.count = u64::BITS.min(self.count + 1);
        }
        self.proof = Some((now, SUCCESSES));
    }

    /// Returns the blame for one failure, of which 1 convicts a message, or `None` unless healthy messages fail.
    ///
    /// The message has been failing `since` then. Time alone does not end its proof, because it also passes in an outage.
    pub fn blame(&self, since: Instant) -> Option<f64> {
        // The added retries keep the estimate near a half until there are enough real ones.
        let share = f64::from(self.retries.count_ones() + 4) / f64::from(self.count + 8);
        self.is_flaky(since).then(|| share.ln() / ERROR.ln())
    }

    pub fn is_flaky(&self, now: Instant) -> bool {
        self.proof.is_some_and(|(at, _)| now < at + TIME)
    }
}
