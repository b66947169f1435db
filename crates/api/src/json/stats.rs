//! The statistics of the last hour or day.

use millpond_protocol::call;
use serde::Serialize;

use super::Time;

/// Rates, backlogs and times.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Stats {
    /// Oldest first. They differ in length, and cover only the time for which the broker has been running.
    pub points: Vec<StatsPoint>,
    /// When the broker began to count, as after a restart. Its counters start there too.
    pub counted_since: Option<Time>,
}

/// The events of an interval, and the state at its end.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct StatsPoint {
    pub start: Time,
    pub end: Time,
    pub published: u64,
    pub acked: u64,
    /// Failed attempts.
    pub failed: u64,
    /// Messages that became dead letters.
    pub dead: u64,
    pub backlog: u64,
    /// The age of the oldest ready message; 0 if there is none.
    pub oldest_ready_ms: u64,
    /// The time from a publish, or from the due time of a retry, to the delivery. Null if none was measured.
    pub waiting: Option<Durations>,
    /// The time from the start of a handler, or from a take, to the ack or the failure. Null if none was measured.
    pub running: Option<Durations>,
}

/// A summary of measured durations.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Durations {
    pub count: u64,
    pub mean_ms: u64,
    /// An upper bound on the 95th percentile, normally within 26%. Null in a task's `totals`.
    pub p95_ms: Option<u64>,
    pub max_ms: u64,
}

impl From<&call::Stats> for Stats {
    fn from(stats: &call::Stats) -> Self {
        Self {
            points: stats.points.iter().map(StatsPoint::from).collect(),
            counted_since: stats.counted_since.map(Time),
        }
    }
}

impl From<&call::StatsPoint> for StatsPoint {
    fn from(point: &call::StatsPoint) -> Self {
        let figures = &point.figures;
        Self {
            start: Time(point.start),
            end: Time(point.end),
            published: figures.published,
            acked: figures.acked,
            failed: figures.failed,
            dead: figures.dead,
            backlog: figures.backlog,
            oldest_ready_ms: figures.oldest_ready_ms,
            waiting: Durations::of(figures.waiting),
            running: Durations::of(figures.running),
        }
    }
}

impl Durations {
    /// Returns the summary in whole milliseconds, rounded up, or `None` if nothing was measured.
    #[must_use]
    pub fn of(durations: call::Durations) -> Option<Self> {
        let has_p95 = durations.p95_us > 0 || durations.max_us == 0;
        Some(Self {
            count: durations.count,
            mean_ms: durations.mean_us()?.div_ceil(1_000),
            p95_ms: has_p95.then(|| durations.p95_us.div_ceil(1_000)),
            max_ms: durations.max_us.div_ceil(1_000),
        })
    }
}
