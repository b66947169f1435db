//! The events of one task since the broker started, and in each minute of the last hour and each hour of the last day.
//! Volatile.

use std::collections::VecDeque;

use millpond_protocol::Timestamp;
use millpond_protocol::call::{Durations, Figures, StatsPoint, StatsSpan};

use crate::state::volatile::failure_rate::FailureRate;
use crate::state::volatile::histogram::Histograms;

/// The length of a period in milliseconds, and the number of periods.
const MINUTES: (u64, u32) = (60_000, 60);
const HOURS: (u64, u32) = (3_600_000, 24);

#[derive(Clone, Debug, Default)]
pub struct Activity {
    /// It has no percentiles.
    pub totals: Figures,
    pub failure_rate: FailureRate,
    /// Only the periods with events, oldest first.
    minutes: VecDeque<Period>,
    hours: VecDeque<Period>,
}

/// Each duration is a wait or a run time, and is empty if it is not known.
#[derive(Copy, Clone, Debug)]
pub enum Event {
    Delivered(Durations),
    Acked(Durations),
    Failed(Durations),
    Died,
}

/// It has fewer fields than [`Figures`], because a task keeps 84 of them.
#[derive(Copy, Clone, Debug, Default)]
struct Period {
    number: u32,
    acked: u32,
    failed: u32,
    dead: u32,
    waiting: Durations,
    running: Durations,
    histograms: Histograms,
}

impl Activity {
    pub fn note(&mut self, event: Event, now: Timestamp) {
        match event {
            Event::Acked(_) => self.failure_rate.note_successes(1, now),
            Event::Failed(_) => self.failure_rate.note_failures(1, now),
            Event::Delivered(_) | Event::Died => {}
        }
        let alone = Period::of(event);
        self.totals.merge(&alone.figures());
        for (periods, (ms, count)) in [(&mut self.minutes, MINUTES), (&mut self.hours, HOURS)] {
            let number = number_at(now, ms);
            match periods.back_mut().filter(|last| last.number == number) {
                Some(last) => last.merge(&alone),
                None => {
                    periods.retain(|old| is_among(old, count, number));
                    periods.push_back(Period { number, ..alone });
                }
            }
        }
    }

    /// Returns the sum of the last hour or day.
    pub fn recent(&self, span: StatsSpan, now: Timestamp) -> Figures {
        let mut figures = Figures::default();
        let mut histograms = Histograms::default();
        for (period, _) in self.periods(span, now) {
            figures.merge(&period.figures());
            histograms.merge(&period.histograms);
        }
        histograms.set_percentiles(&mut figures);
        figures
    }

    pub fn points(&self, span: StatsSpan, now: Timestamp) -> impl Iterator<Item = StatsPoint> {
        self.periods(span, now).map(|(period, ms)| {
            let mut point = StatsPoint::default();
            point.start = Timestamp(0).plus_ms(u64::from(period.number) * ms);
            point.end = point.start.plus_ms(ms);
            point.figures = period.figures();
            period.histograms.set_percentiles(&mut point.figures);
            point
        })
    }

    /// Returns the periods of the last hour or day, each with its length in milliseconds.
    fn periods(&self, span: StatsSpan, now: Timestamp) -> impl Iterator<Item = (&Period, u64)> {
        let (periods, (ms, count)) = match span {
            StatsSpan::Day => (&self.hours, HOURS),
            _ => (&self.minutes, MINUTES),
        };
        let is_recent = move |period: &&Period| is_among(period, count, number_at(now, ms));
        periods.iter().filter(is_recent).map(move |it| (it, ms))
    }
}

impl Period {
    fn of(event: Event) -> Self {
        let mut period = Self::default();
        match event {
            Event::Delivered(waiting) => period.waiting = waiting,
            Event::Acked(running) => (period.acked, period.running) = (1, running),
            Event::Failed(running) => (period.failed, period.running) = (1, running),
            Event::Died => period.dead = 1,
        }
        period.histograms.waiting.note(period.waiting);
        period.histograms.running.note(period.running);
        period
    }

    fn merge(&mut self, other: &Self) {
        self.acked = self.acked.saturating_add(other.acked);
        self.failed = self.failed.saturating_add(other.failed);
        self.dead = self.dead.saturating_add(other.dead);
        self.waiting.merge(other.waiting);
        self.running.merge(other.running);
        self.histograms.merge(&other.histograms);
    }

    fn figures(&self) -> Figures {
        let mut figures = Figures::default();
        figures.acked = self.acked.into();
        figures.failed = self.failed.into();
        figures.waiting = self.waiting;
        figures.running = self.running;
        figures.dead = self.dead.into();
        figures
    }
}

fn number_at(now: Timestamp, period_ms: u64) -> u32 {
    (now.ms_since(Timestamp(0)) / period_ms) as u32
}

/// Returns whether a period is among the `count` that end with the one numbered `last`.
fn is_among(period: &Period, count: u32, last: u32) -> bool {
    last.wrapping_sub(period.number) < count
}
