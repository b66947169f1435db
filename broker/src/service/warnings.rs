//! Limits the warnings of a background task whose steps keep failing.

use std::time::Duration;

use tokio::time::Instant;

/// The shortest time between two warnings about failed steps.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// Limits the warnings about failed steps.
#[derive(Default)]
pub(crate) struct Warnings {
    last: Option<Instant>,
    failures: u64,
}

impl Warnings {
    /// Counts a failure. If a warning is due, returns the number of failures since the last one.
    pub fn count(&mut self, now: Instant) -> Option<u64> {
        self.failures += 1;
        if self.last.is_some_and(|last| now < last + WARN_EVERY) {
            return None;
        }
        self.last = Some(now);
        Some(std::mem::take(&mut self.failures))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_steps_are_reported_at_once_and_then_once_a_minute() {
        let mut warnings = Warnings::default();
        let start = Instant::now();
        let reported = [0, 1, 59, 60, 61].map(|s| warnings.count(start + Duration::from_secs(s)));
        assert_eq!(reported, [Some(1), None, None, Some(3), None]);
    }
}
