//! Notices that most attempts of a task or a subscription keep failing, although some succeed.
//!
//! A verdict begins at more than half and ends below a third, so a share near either bound does not make it flap. Failures
//! without any success between them are a streak or an outage instead, which the first success ends.

use std::collections::VecDeque;

use millpond_protocol::Timestamp;

const MINUTE_MS: u64 = 60_000;
/// The minutes that are remembered. A verdict ends after this long without a failure.
const KEPT_MINUTES: u64 = 30;
/// The share is that of the last minutes. Earlier ones count only while those have too few attempts.
const JUDGED_MINUTES: u64 = 10;
const JUDGED_ATTEMPTS_MIN: u64 = 20;
/// A few retries are no problem.
const FAILURES_MIN: u64 = 10;
/// Nor is one bad moment: most attempts must have failed in this many minutes, which span this time.
const BAD_MINUTES_MIN: usize = 3;
const BAD_FOR_MINUTES_MIN: u64 = 5;
/// A minute that is not over needs this many failures to count as such, because its successes may be yet to come.
const EARLY_FAILURES_MIN: u64 = 3;
/// Failures in a row that span this time were a breakdown, and say nothing about the attempts after its repair.
const BREAKDOWN_MS_MIN: u64 = 3 * MINUTE_MS;

/// The recent attempts of something that mostly fails.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct MostlyFailing {
    pub failed: u64,
    pub attempts: u64,
    pub since: Timestamp,
}

#[derive(Clone, Debug, Default)]
pub struct FailureRate {
    /// Only the minutes with attempts, oldest first.
    minutes: VecDeque<Minute>,
    /// The time of the first failure since the last success, and the number of those.
    streak: Option<(Timestamp, u64)>,
    last_failure_at: Timestamp,
    /// The start of the verdict.
    since: Option<Timestamp>,
}

#[derive(Copy, Clone, Debug)]
struct Minute {
    number: u64,
    failed: u64,
    acked: u64,
}

impl FailureRate {
    pub fn note_successes(&mut self, count: u64, now: Timestamp) {
        let is_breakdown = |(start, failures)| {
            failures >= FAILURES_MIN && self.last_failure_at.ms_since(start) >= BREAKDOWN_MS_MIN
        };
        if self.streak.is_some_and(is_breakdown) && self.since.is_none() {
            self.minutes.clear();
        }
        self.streak = None;
        self.minute_at(now).acked += count;
        if self.since.is_some() {
            let (failed, attempts) = self.judged();
            self.since.take_if(|_| failed * 3 < attempts);
        }
    }

    pub fn note_failures(&mut self, count: u64, now: Timestamp) {
        if self.is_silent(now) {
            self.since = None;
            self.streak = None;
        }
        self.minute_at(now).failed += count;
        let (start, failures) = self.streak.unwrap_or((now, 0));
        if self.since.is_none() && now.ms_since(start) < MINUTE_MS {
            self.since = self.bad_since();
        }
        self.streak = Some((start, failures + count));
        self.last_failure_at = now;
    }

    /// Returns the verdict, if there is one.
    #[must_use]
    pub fn mostly_failing(&self, now: Timestamp) -> Option<MostlyFailing> {
        let since = self.since.filter(|_| !self.is_silent(now))?;
        let (failed, attempts) = self.judged();
        Some(MostlyFailing { failed, attempts, since })
    }

    /// Returns whether its last failure is too old to matter.
    #[must_use]
    pub fn is_silent(&self, now: Timestamp) -> bool {
        now.ms_since(self.last_failure_at) >= KEPT_MINUTES * MINUTE_MS
    }

    fn minute_at(&mut self, now: Timestamp) -> &mut Minute {
        let number = now.ms_since(Timestamp(0)) / MINUTE_MS;
        if self.minutes.back().is_none_or(|last| last.number < number) {
            self.minutes.retain(|old| old.number + KEPT_MINUTES > number);
            self.minutes.push_back(Minute { number, failed: 0, acked: 0 });
        }
        self.minutes.back_mut().expect("one was pushed if need be")
    }

    /// Returns the failed attempts and all attempts of the minutes that count.
    fn judged(&self) -> (u64, u64) {
        let last = self.minutes.back().map_or(0, |it| it.number);
        let mut failed = 0;
        let mut attempts = 0;
        for minute in self.minutes.iter().rev() {
            if minute.number + JUDGED_MINUTES <= last && attempts >= JUDGED_ATTEMPTS_MIN {
                break;
            }
            failed += minute.failed;
            attempts += minute.failed + minute.acked;
        }
        (failed, attempts)
    }

    /// Returns the start of the first bad minute, if the attempts justify a verdict.
    fn bad_since(&self) -> Option<Timestamp> {
        let (failed, attempts) = self.judged();
        let current = self.minutes.back()?.number;
        let is_known = |it: &Minute| it.number < current || it.failed >= EARLY_FAILURES_MIN;
        let is_bad = |it: &&Minute| it.failed > it.acked && is_known(it);
        let bad = || self.minutes.iter().filter(is_bad);
        let first = bad().next()?.number;
        let last = bad().next_back()?.number;
        let holds = failed >= FAILURES_MIN
            && failed * 2 > attempts
            && bad().count() >= BAD_MINUTES_MIN
            && first + BAD_FOR_MINUTES_MIN <= last;
        holds.then(|| Timestamp(0).plus_ms(first * MINUTE_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays phases of minutes, each with its attempts: `x` fails and `.` succeeds. Returns the minutes at whose end the
    /// verdict has changed.
    fn changes(phases: &[(u64, &str)]) -> Vec<u64> {
        let mut rate = FailureRate::default();
        let mut minute = 0;
        let mut changes = Vec::new();
        for &(minutes, attempts) in phases {
            for _ in 0..minutes {
                let now = Timestamp(0).plus_ms((1_000 + minute) * MINUTE_MS);
                for attempt in attempts.chars() {
                    match attempt {
                        'x' => rate.note_failures(1, now),
                        _ => rate.note_successes(1, now),
                    }
                }
                if rate.mostly_failing(now).is_some() != (changes.len() % 2 == 1) {
                    changes.push(minute);
                }
                minute += 1;
            }
        }
        changes
    }

    #[test]
    fn a_verdict_begins_once_and_ends_with_successes_or_silence() {
        assert_eq!(changes(&[(30, "xxx."), (30, "....")]), [5, 35]);
        assert_eq!(changes(&[(30, "xxx."), (40, "")]), [5, 59]);
        assert_eq!(changes(&[(60, "...."), (30, "xxx.")]), [66]);
    }

    #[test]
    fn a_share_around_a_half_does_not_flap() {
        let waves = [(12, "xxx.."), (12, "xx...")].repeat(5);
        assert_eq!(changes(&waves), [5]);
    }

    #[test]
    fn rare_attempts_and_batches_are_judged_too() {
        let rare = [(3, "x"), (1, ".")].repeat(10);
        assert_eq!(changes(&rare), [12]);
        let batches = [(1, "xxx.xxx.xxx."), (9, "")].repeat(6);
        assert_eq!(changes(&batches), [20]);
    }

    #[test]
    fn retries_a_bad_moment_and_a_repaired_breakdown_get_no_verdict() {
        let moment = "xxx.".repeat(100);
        for phases in [
            &[(60, "x.x...")][..],
            &[(2, moment.as_str()), (20, "x....")],
            &[(5, "...."), (20, "xxxx"), (20, ".x...")],
            &[(3, "xx."), (3, ""), (1, "xx.")],
        ] {
            assert_eq!(changes(phases), [0; 0], "{phases:?}");
        }
    }
}
