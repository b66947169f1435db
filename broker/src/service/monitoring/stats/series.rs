//! The figures of all topics and subscriptions over one period, as a list of intervals.
//!
//! Invariants: intervals are in order and do not overlap, and together they have at most `rows_max` rows. To keep to
//! that, the shortest neighbors are merged, so a busy broker covers the whole period in fewer steps.
//!
//! In an incident, a coarse view of the whole hour is worth more than a fine view of its last minutes. Times are a
//! count, a sum, a maximum and a histogram, which add up where percentiles would not.

use std::collections::VecDeque;

use millpond_protocol::Timestamp;
use millpond_protocol::call::{Figures, StatsPoint};
use millpond_queue::{Histograms, StatsSource};

pub(super) type Row = (StatsSource, Figures, Histograms);

/// An interval may exceed the step by this much, because collections are not punctual.
const STEP_SLACK_MS: u64 = 1_000;

#[derive(Clone, Debug)]
pub(super) struct Interval {
    pub start: Timestamp,
    pub end: Timestamp,
    /// One for each source that had an event or a backlog.
    pub rows: Vec<Row>,
}

#[derive(Debug)]
pub(super) struct Series {
    period_ms: u64,
    step_ms: u64,
    rows_max: usize,
    intervals: VecDeque<Interval>,
}

impl Series {
    pub fn new(period_ms: u64, step_ms: u64, rows_max: usize) -> Self {
        Self { period_ms, step_ms, rows_max, intervals: VecDeque::new() }
    }

    /// Adds an interval that follows all others, and forgets those that have left the period.
    pub fn push(&mut self, interval: Interval) {
        let now = interval.end;
        let fits = |last: &Interval| now.ms_since(last.start) <= self.step_ms + STEP_SLACK_MS;
        match self.intervals.back_mut() {
            Some(last) if last.end == interval.start && fits(last) => last.extend(interval),
            _ => self.intervals.push_back(interval),
        }
        let is_over = |first: &Interval| now.ms_since(first.end) >= self.period_ms;
        while self.intervals.front().is_some_and(is_over) {
            self.intervals.pop_front();
        }
        while self.rows() > self.rows_max {
            self.coarsen();
        }
    }

    /// Returns the sums of the wanted sources in each interval.
    pub fn points(&self, is_wanted: impl Fn(&StatsSource) -> bool) -> Vec<StatsPoint> {
        let point = |interval: &Interval| {
            let mut point = StatsPoint::default();
            point.start = interval.start;
            point.end = interval.end;
            let mut sum = Histograms::default();
            for (_, figures, histograms) in interval.rows.iter().filter(|row| is_wanted(&row.0)) {
                point.figures.merge(figures);
                sum.merge(histograms);
            }
            sum.set_percentiles(&mut point.figures);
            point
        };
        self.intervals.iter().map(point).collect()
    }

    fn rows(&self) -> usize {
        self.intervals.iter().map(|it| it.rows.capacity()).sum()
    }

    /// Merges the two neighbors that are shortest together, if possible without a gap between them. If only one interval is left,
    /// drops its newest topics.
    fn coarsen(&mut self) {
        let all = &mut self.intervals;
        let shortest = (1..all.len()).min_by_key(|at| {
            let earlier = &all[at - 1];
            let later = &all[*at];
            (earlier.end != later.start, later.end.ms_since(earlier.start))
        });
        if let Some(at) = shortest
            && let Some(later) = all.remove(at)
        {
            all[at - 1].extend(later);
        } else if let Some(only) = all.front_mut() {
            only.rows.truncate(self.rows_max);
            only.rows.shrink_to_fit();
        }
    }
}

impl Interval {
    fn extend(&mut self, later: Self) {
        self.end = later.end;
        self.rows.iter_mut().for_each(|row| row.1.clear_state());
        self.rows.extend(later.rows);
        self.rows.sort_by_key(|row| row.0);
        self.rows.dedup_by(|(source, figures, histograms), kept| {
            let is_same = *source == kept.0;
            if is_same {
                kept.1.merge(figures);
                kept.2.merge(histograms);
            }
            is_same
        });
        self.rows.retain(|row| row.1 != Figures::default());
        self.rows.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use millpond_protocol::{SubscriptionId, TopicId};

    use super::*;

    /// Returns a series of a minute in steps of 10 s. It has collected every 2 s, and each time every subscription had
    /// one ack, and the number of the collection as its backlog.
    fn series(subscriptions: u32, collections: u64, rows_max: usize) -> Series {
        let mut series = Series::new(60_000, 10_000, rows_max);
        for number in 1..=collections {
            let mut figures = Figures::default();
            figures.acked = 1;
            figures.backlog = number;
            let row = |id| ((TopicId(1), Some(SubscriptionId(id))), figures, Histograms::default());
            series.push(Interval {
                start: Timestamp(0).plus_ms((number - 1) * 2_000),
                end: Timestamp(0).plus_ms(number * 2_000),
                rows: (0..subscriptions).map(row).collect(),
            });
            assert!(series.rows() <= rows_max);
        }
        series
    }

    /// Returns the length in seconds, the acks and the backlog of each point of the first subscription.
    fn summary(series: &Series) -> Vec<(u64, u64, u64)> {
        let points = series.points(|source| source.1 == Some(SubscriptionId(0)));
        let seconds = |point: &StatsPoint| point.end.ms_since(point.start) / 1_000;
        let points = points.iter();
        points.map(|it| (seconds(it), it.figures.acked, it.figures.backlog)).collect()
    }

    #[test]
    fn collections_fill_steps_and_old_steps_are_forgotten() {
        let short = series(2, 12, 1_000);
        assert_eq!(summary(&short), [(10, 5, 5), (10, 5, 10), (4, 2, 12)]);
        assert_eq!(short.points(|_| true)[0].figures.backlog, 10);
        let long = summary(&series(2, 100, 1_000));
        assert_eq!((long.len(), long[0]), (6, (10, 5, 75)));
    }

    #[test]
    fn too_many_rows_make_the_steps_longer_and_lose_no_event() {
        for (subscriptions, steps) in [(10, 3), (30, 1), (50, 1)] {
            let points = summary(&series(subscriptions, 30, 30));
            assert_eq!(points.len(), steps);
            assert_eq!(points.iter().map(|point| point.1).sum::<u64>(), 30);
        }
    }

    #[test]
    fn longer_steps_keep_a_gap() {
        let mut series = series(10, 15, 30);
        let mut late = series.intervals[0].clone();
        late.start = Timestamp(0).plus_ms(31_000);
        late.end = late.start.plus_ms(1_000);
        series.push(late);
        assert_eq!(summary(&series).last(), Some(&(1, 5, 5)));
    }

    #[test]
    fn steps_that_were_merged_leave_the_period_too() {
        let points = summary(&series(10, 3_000, 40));
        let seconds: u64 = points.iter().map(|point| point.0).sum();
        assert!((60..=120).contains(&seconds), "{points:?}");
    }
}
