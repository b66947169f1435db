//! Finds the subscriptions in which all or most attempts fail, long before their messages run out of attempts. Counts the
//! recent deaths too.
//!
//! There is at most one streak for each row of the last collection, and a rate for each subscription with a recent failure.

use std::collections::BTreeMap;

use millpond_protocol::call::Figures;
use millpond_protocol::{SubscriptionId, Timestamp};
use millpond_queue::{FailureRate, MostlyFailing, StatsSource};

/// A streak is reported once it has this many failures, and they span this time. One bad moment is no outage.
const FAILURES_MIN: u64 = 5;
const SPAN_MS_MIN: u64 = 10_000;
/// A streak ends after this long without a failure. The remaining backlog may be other, delayed messages.
const SILENCE_MS_MAX: u64 = 86_400_000;
/// How long a dead letter counts as new.
pub(super) const DEAD_NEW_MS: u64 = 3_600_000;

/// The failed attempts of a subscription since its last ack.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Streak {
    pub failures: u64,
    pub first_at: Timestamp,
    last_at: Timestamp,
}

#[derive(Default)]
pub(crate) struct Streaks {
    streaks: BTreeMap<SubscriptionId, Streak>,
    rates: BTreeMap<SubscriptionId, FailureRate>,
    /// The deaths since the last hour without any, and the time of the latest.
    deaths: BTreeMap<SubscriptionId, (u64, Timestamp)>,
}

impl Streaks {
    /// Takes in a collection of the statistics. An ack or an empty backlog ends a streak.
    pub fn update(&mut self, rows: &[(StatsSource, Figures)], now: Timestamp) {
        self.update_rates(rows, now);
        self.update_deaths(rows, now);
        let before = std::mem::take(&mut self.streaks);
        for ((_, id), figures) in rows {
            let Some(id) = id.filter(|_| figures.acked == 0 && figures.backlog > 0) else {
                continue;
            };
            let is_recent = |streak: &Streak| now.ms_since(streak.last_at) < SILENCE_MS_MAX;
            let mut streak = before.get(&id).copied();
            if figures.failed > 0 {
                streak = Some(Streak {
                    failures: streak.map_or(0, |it| it.failures) + figures.failed,
                    first_at: streak.map_or(now, |it| it.first_at),
                    last_at: now,
                });
            }
            self.streaks.extend(streak.filter(is_recent).map(|it| (id, it)));
        }
    }

    /// Returns a subscription's streak, if it is long enough to report.
    pub fn lasting(&self, id: SubscriptionId) -> Option<Streak> {
        let streak = *self.streaks.get(&id)?;
        let span_ms = streak.last_at.ms_since(streak.first_at);
        (streak.failures >= FAILURES_MIN && span_ms >= SPAN_MS_MIN).then_some(streak)
    }

    /// Returns a subscription's recent attempts, if most of them keep failing.
    pub fn mostly_failing(&self, id: SubscriptionId, now: Timestamp) -> Option<MostlyFailing> {
        self.rates.get(&id)?.mostly_failing(now)
    }

    /// Returns the number of a subscription's messages that have died since its last hour without a death.
    pub fn deaths(&self, id: SubscriptionId) -> u64 {
        self.deaths.get(&id).map_or(0, |(count, _)| *count)
    }

    fn update_deaths(&mut self, rows: &[(StatsSource, Figures)], now: Timestamp) {
        self.deaths.retain(|_, (_, at)| now.ms_since(*at) < DEAD_NEW_MS);
        for ((_, id), figures) in rows {
            if let Some(id) = id.filter(|_| figures.dead > 0) {
                self.deaths.insert(id, (self.deaths(id) + figures.dead, now));
            }
        }
    }

    fn update_rates(&mut self, rows: &[(StatsSource, Figures)], now: Timestamp) {
        self.rates.retain(|_, rate| !rate.is_silent(now));
        for ((_, id), figures) in rows {
            let Some(id) = id.filter(|id| figures.failed > 0 || self.rates.contains_key(id)) else {
                continue;
            };
            let rate = self.rates.entry(id).or_default();
            if figures.acked > 0 {
                rate.note_successes(figures.acked, now);
            }
            if figures.failed > 0 {
                rate.note_failures(figures.failed, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use millpond_protocol::TopicId;

    use super::*;

    /// Returns the reported failures after collections of (second, failures, acks, backlog).
    fn reported(collections: &[(u64, u64, u64, u64)]) -> Option<u64> {
        let mut streaks = Streaks::default();
        let id = SubscriptionId(1);
        for &(second, failed, acked, backlog) in collections {
            let mut figures = Figures::default();
            figures.failed = failed;
            figures.acked = acked;
            figures.backlog = backlog;
            let end = Timestamp(0).plus_ms(second * 1_000);
            streaks.update(&[((TopicId(1), Some(id)), figures)], end);
        }
        streaks.lasting(id).map(|streak| streak.failures)
    }

    #[test]
    fn only_repeated_failures_without_an_ack_are_reported() {
        let lasting = [(2, 4, 0, 9), (4, 0, 0, 9), (12, 1, 0, 9)];
        assert_eq!(reported(&lasting), Some(5));
        assert_eq!(reported(&[(2, 3, 0, 9), (600, 1, 0, 9)]), None);
        assert_eq!(reported(&[(2, 500, 0, 9), (600, 0, 0, 9)]), None);
        assert_eq!(reported(&[(2, 9, 0, 9), (4, 9, 1, 9), (12, 9, 0, 9)]), None);

        let followed_by = |last| reported(&[&lasting[..], &[last]].concat());
        assert_eq!(followed_by((3_600, 0, 0, 9)), Some(5));
        for ending in [(14, 0, 1, 8), (14, 0, 0, 0), (90_000, 0, 0, 9)] {
            assert_eq!(followed_by(ending), None, "{ending:?}");
        }
    }
}
