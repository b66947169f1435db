//! The call that returns the rates, backlogs and times of the last hour or day.

use crate::basics::ids::Timestamp;
use crate::wire::fields::{named, tagged};

named! {
    /// The period that statistics cover.
    pub enum StatsSpan {
        /// The last hour, in steps of about 10 seconds.
        Hour = "hour",
        /// The last day, in steps of about 5 minutes.
        Day = "day",
    }
}

tagged! {
    /// Asks for the statistics of a subscription, of a topic, or of all topics that the caller may see.
    pub struct ShowStats {
        1 => topic: Option<String>,
        /// Needs `topic`.
        2 => subscription: Option<String>,
        3 => span: StatsSpan,
    }
}

tagged! {
    /// The reply to [`ShowStats`].
    #[non_exhaustive]
    pub struct Stats {
        /// Oldest first. They cover only the time for which the broker has been running.
        1 => points: Vec<StatsPoint>,
        /// When the broker began to count, as after a restart. Its counters start there too.
        2 => counted_since: Option<Timestamp>,
    }
}

tagged! {
    /// The figures of one interval.
    #[derive(Copy)]
    #[non_exhaustive]
    pub struct StatsPoint {
        1 => start: Timestamp,
        2 => end: Timestamp,
        3 => figures: Figures,
    }
}

tagged! {
    /// The events of an interval, and the state at its end.
    #[derive(Copy)]
    #[non_exhaustive]
    pub struct Figures {
        1 => published: u64,
        2 => acked: u64,
        /// Failed attempts.
        3 => failed: u64,
        /// Messages that became dead letters.
        4 => dead: u64,
        5 => backlog: u64,
        /// The age of the oldest ready message; 0 if there is none.
        6 => oldest_ready_ms: u64,
        /// The time from a publish, or from the due time of a retry, to the delivery.
        7 => waiting: Durations,
        /// The time from the start of a handler, or from a take, to the ack or the failure.
        8 => running: Durations,
    }
}

tagged! {
    /// A summary of measured durations.
    #[derive(Copy)]
    #[non_exhaustive]
    pub struct Durations {
        1 => count: u64,
        2 => sum_us: u64,
        3 => max_us: u64,
        /// An upper bound on the 95th percentile, or 0 if that is not known.
        4 => p95_us: u64,
    }
}

impl StatsPoint {
    /// Extends the interval to the end of a later one.
    pub fn extend(&mut self, later: &Self) {
        self.end = later.end;
        self.figures.clear_state();
        self.figures.merge(&later.figures);
    }
}

impl Figures {
    /// Adds the figures of another subscription in the same interval.
    pub fn merge(&mut self, other: &Self) {
        self.published += other.published;
        self.acked += other.acked;
        self.failed += other.failed;
        self.dead += other.dead;
        self.backlog += other.backlog;
        self.oldest_ready_ms = self.oldest_ready_ms.max(other.oldest_ready_ms);
        self.waiting.merge(other.waiting);
        self.running.merge(other.running);
    }

    /// Forgets the state at the end of the interval, so that the figures of a later one can be added.
    pub fn clear_state(&mut self) {
        self.backlog = 0;
        self.oldest_ready_ms = 0;
    }
}

impl Durations {
    /// Returns the summary of `count` durations from `start` to `end`.
    #[must_use]
    pub fn between(start: Timestamp, end: Timestamp, count: u64) -> Self {
        let us = end.0.saturating_sub(start.0);
        Self {
            count,
            sum_us: us.saturating_mul(count),
            max_us: if count > 0 { us } else { 0 },
            p95_us: 0,
        }
    }

    /// Adds other durations. Two percentiles do not add up, so the result has none unless one side is empty.
    pub fn merge(&mut self, other: Self) {
        self.p95_us = match (self.count, other.count) {
            (_, 0) => self.p95_us,
            (0, _) => other.p95_us,
            _ => 0,
        };
        self.count += other.count;
        self.sum_us = self.sum_us.saturating_add(other.sum_us);
        self.max_us = self.max_us.max(other.max_us);
    }

    /// Returns the mean, or `None` if nothing was measured.
    #[must_use]
    pub fn mean_us(self) -> Option<u64> {
        self.sum_us.checked_div(self.count)
    }
}
