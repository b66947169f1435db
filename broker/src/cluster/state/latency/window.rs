//! Summarizes the recent durations of one operation, whether it runs once an hour or thousands of times a second.
//!
//! The durations are grouped into periods, and a period begins only with a sample. So a burst of slow operations counts
//! no more than a single one, and idle time counts for nothing.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The length of a period.
const PERIOD: Duration = Duration::from_secs(2);
/// The number of periods that are kept.
const PERIODS: usize = 6;
/// This many fast periods in a row are no accident.
const FAST_PERIODS: usize = 3;

/// The last few periods, oldest first.
#[derive(Default)]
pub struct Window(VecDeque<Period>);

struct Period {
    began: Instant,
    sampled_at: Instant,
    /// The sum of the durations in seconds, and the sum of their squares.
    sum: f64,
    squares: f64,
}

impl Window {
    /// Adds an operation that has ended at `now`.
    pub fn record(&mut self, took: Duration, now: Instant) {
        let seconds = took.as_secs_f64();
        match self.0.back_mut().filter(|last| now - last.began < PERIOD) {
            Some(period) => {
                period.sampled_at = now;
                period.sum += seconds;
                period.squares += seconds * seconds;
            }
            None => self.0.push_back(Period {
                began: now,
                sampled_at: now,
                sum: seconds,
                squares: seconds * seconds,
            }),
        }
        if self.0.len() > PERIODS {
            self.0.pop_front();
        }
    }

    /// Returns a duration that the operation has kept needing: in the newest period, and in all others but one. Returns
    /// `None` if the samples are too few, or the last one is too old to describe the present.
    pub fn at_least(&self, now: Instant) -> Option<Duration> {
        let newest = self.0.back().filter(|it| now - it.sampled_at < PERIOD)?;
        let reached = self.longest_first().get(PERIODS - 2).copied()?;
        Some(reached.min(newest.typical()))
    }

    /// Returns a duration that the operation has kept within: in the newest period, and in all others but one.
    pub fn at_most(&self) -> Option<Duration> {
        let exceeded_once = self.longest_first().get(1).copied();
        exceeded_once.max(self.0.back().map(Period::typical))
    }

    /// Returns whether the last several periods were all faster than `limit`.
    pub fn has_stayed_below(&self, limit: Duration) -> bool {
        let fast = self.0.iter().rev().take_while(|it| it.typical() < limit);
        fast.count() >= FAST_PERIODS
    }

    fn longest_first(&self) -> Vec<Duration> {
        let mut all: Vec<_> = self.0.iter().map(Period::typical).collect();
        all.sort_unstable_by(|a, b| b.cmp(a));
        all
    }
}

impl Period {
    /// Returns the mean of the durations, each weighted by its length. That is the one which a request arriving at a
    /// random moment meets. A plain mean would hide a long stall behind the many quick operations that follow it.
    fn typical(&self) -> Duration {
        let micros = self.squares / self.sum.max(f64::MIN_POSITIVE) * 1e6;
        Duration::from_micros(micros.round() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Runs operations of these lengths with a pause before each, and returns the time at which the last one ends.
    fn run(pause_ms: u32, lengths_ms: &[u32]) -> (Window, Instant) {
        let mut window = Window::default();
        let mut now = Instant::now();
        for &ms in lengths_ms {
            now += (pause_ms + ms) * MS;
            window.record(ms * MS, now);
        }
        (window, now)
    }

    fn at_least_ms(pause_ms: u32, lengths_ms: &[u32]) -> Option<u128> {
        let (window, now) = run(pause_ms, lengths_ms);
        window.at_least(now).map(|time| time.as_millis())
    }

    #[test]
    fn a_quiet_cluster_is_slow_after_five_slow_commits_and_until_the_next_fast_one() {
        let quiet = |lengths_ms: &[u32]| at_least_ms(60_000, lengths_ms);
        assert_eq!(quiet(&[900; 4]), None);
        assert_eq!(quiet(&[1, 1, 900, 900, 900, 900]), Some(1));
        assert_eq!(quiet(&[1, 900, 900, 900, 900, 900]), Some(900));
        assert_eq!(quiet(&[900, 900, 1, 900, 900, 900]), Some(900));
        assert_eq!(quiet(&[900, 900, 900, 900, 900, 0]), Some(0));
    }

    #[test]
    fn a_hiccup_of_several_seconds_is_not_slowness() {
        for hiccup in [vec![30_000], vec![200; 30]] {
            let lengths = [vec![1; 20_000], hiccup].concat();
            assert!(at_least_ms(0, &lengths) < Some(10));
        }
    }

    #[test]
    fn repeated_stalls_are_not_hidden_by_the_quick_commits_between_them() {
        let cycle = [vec![1; 200], vec![800]].concat();
        assert!(at_least_ms(0, &cycle.repeat(15)) > Some(500));
    }

    #[test]
    fn old_samples_give_an_upper_bound_but_no_lower_one() {
        let (window, now) = run(3_000, &[900; 6]);
        assert_eq!(window.at_least(now + PERIOD), None);
        assert_eq!(window.at_most(), Some(900 * MS));
    }

    #[test]
    fn the_upper_bound_forgives_one_period_unless_it_is_the_newest() {
        let at_most = |lengths_ms: &[u32]| run(3_000, lengths_ms).0.at_most();
        assert_eq!(at_most(&[]), None);
        assert_eq!(at_most(&[1, 900, 2]), Some(2 * MS));
        assert_eq!(at_most(&[1, 2, 900]), Some(900 * MS));
        assert_eq!(at_most(&[900, 800, 1]), Some(800 * MS));
    }

    #[test]
    fn the_first_quick_commits_of_a_leader_do_not_make_it_fast() {
        let is_fast = |pause_ms| run(pause_ms, &[1; 3]).0.has_stayed_below(100 * MS);
        assert_eq!([0, 3_000].map(is_fast), [false, true]);
    }
}
