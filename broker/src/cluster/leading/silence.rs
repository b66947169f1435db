//! Measures for how long something has shown no sign of progress.
//!
//! Only time during which the observer was running counts. After a stall of its own, the signs that it has missed may
//! still be waiting in its sockets and queues.

use std::time::Duration;

use tokio::time::Instant;

/// How often a silence must be observed.
pub const OBSERVE_INTERVAL: Duration = Duration::from_millis(25);
/// The maximum that one observation adds. A longer gap is a stall of the observer.
const STEP_MAX: Duration = Duration::from_millis(100);

/// The time since a value last changed.
pub struct Silence<T> {
    last: Option<(T, Instant)>,
    length: Duration,
}

impl<T> Default for Silence<T> {
    fn default() -> Self {
        Self { last: None, length: Duration::ZERO }
    }
}

impl<T: PartialEq> Silence<T> {
    /// Returns for how long `sign` has been the same.
    pub fn observe(&mut self, sign: T, now: Instant) -> Duration {
        self.length = match &self.last {
            Some((last, at)) if *last == sign => self.length + STEP_MAX.min(now - *at),
            _ => Duration::ZERO,
        };
        self.last = Some((sign, now));
        self.length
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silence_ends_with_a_new_sign_and_leaves_out_the_observers_stalls() {
        let mut silence = Silence::default();
        let start = Instant::now();
        let lengths = [(1, 0), (1, 30), (1, 5_000), (2, 5_010), (2, 5_060)].map(|(sign, ms)| {
            let now = start + Duration::from_millis(ms);
            silence.observe(sign, now).as_millis()
        });
        assert_eq!(lengths, [0, 30, 130, 0, 50]);
    }
}
