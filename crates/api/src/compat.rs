//! Released types that Millpond itself no longer uses, kept so that older programs still compile. They cannot grow, so
//! `json/broker/attention.rs` and `json/stats.rs` have their successors.

use millpond_protocol::call;
use serde::Serialize;

use crate::json::{
    Breaker, Broker, Counters, Lanes, Ledger, Session, Subscription, Taker, Time, Totals,
};

/// A broker's totals, what needs attention, and a page of subscriptions.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Overview<'a> {
    #[serde(flatten)]
    pub broker: Broker<'a>,
    pub totals: Totals,
    /// The 20 subscriptions with the most urgent problems.
    pub attention: Vec<SubscriptionRow<'a>>,
    pub attention_total: usize,
    pub subscriptions: Vec<SubscriptionRow<'a>>,
    /// The number of subscriptions that match `search`.
    pub matches: usize,
}

/// A subscription and its recent activity.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SubscriptionRow<'a> {
    #[serde(flatten)]
    pub subscription: Subscription<'a>,
    /// Why it needs attention, most urgent first. A dead letter is new for an hour.
    pub problems: &'a [Problem],
    pub counters: Counters,
    /// When the last message of the dead-letter topic died, if it is still there and came from here.
    pub last_dead_at: Option<Time>,
    /// Whether a consumer is connected, or an HTTP or SQS client has been at work within the last minute.
    pub consumed: bool,
    /// When an HTTP or SQS client last took messages.
    pub last_take_at: Option<Time>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Breaker<'a>"))]
    pub breaker: Option<Breaker<'a>>,
}

/// A reason for an operator to look at a subscription, from the most urgent to the least. `stalled` means that
/// deliveries are held back for another reason, which the subscription names.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Problem {
    BreakerOpen,
    NewDeadLetters,
    NoConsumers,
    Paused,
    Stalled,
    DeadLetters,
}

/// A subscription with its counters, problems and consumers.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SubscriptionActivity<'a> {
    #[serde(flatten)]
    pub row: SubscriptionRow<'a>,
    pub now: Time,
    /// The first 100 QUIC consumers.
    pub sessions: Vec<Session<'a>>,
    /// The first 100 HTTP and SQS consumers that hold messages, or have given their name within a minute.
    pub takers: Vec<Taker<'a>>,
    /// Null in a cluster at feature level 1.
    pub ledger: Option<Ledger>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Lanes<'a>"))]
    pub lanes: Option<Lanes<'a>>,
}

/// Rates, backlogs and times.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Stats {
    /// Oldest first. They differ in length, and cover only the time for which the broker has been running.
    pub points: Vec<StatsPoint>,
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
    pub max_ms: u64,
}

impl From<&call::Stats> for Stats {
    fn from(stats: &call::Stats) -> Self {
        let points = stats.points.iter().map(StatsPoint::from).collect();
        Self { points }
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
        Some(Self {
            count: durations.count,
            mean_ms: durations.mean_us()?.div_ceil(1_000),
            max_ms: durations.max_us.div_ceil(1_000),
        })
    }
}
