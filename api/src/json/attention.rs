//! The summaries that say which subscriptions need attention. They replace the types of the same names in `compat.rs`,
//! whose list of problems cannot grow.

use serde::Serialize;

use super::ledger::FullLedger;
use super::tasks::WaitingTask;
use super::{Breaker, Broker, Counters, Lanes, Session, Subscription, Taker, Time, Totals};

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
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Failing"))]
    pub failing: Option<Failing>,
    /// Up to 100 tasks that wait for a handler. Empty unless the token may read or consume the topic.
    pub waiting_tasks: Vec<WaitingTask<'a>>,
}

/// A series of failed attempts without an ack.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Failing {
    pub attempts: u64,
    pub since: Time,
}

/// A reason for an operator to look at a subscription, from the most urgent to the least. `failing` means that all
/// recent attempts have failed. `stalled` means that deliveries are held back for another reason, which the subscription
/// names. `no_handler` means that workers release jobs whose task they cannot run.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Problem {
    BreakerOpen,
    Failing,
    NewDeadLetters,
    NoConsumers,
    NoHandler,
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
    pub ledger: Option<FullLedger>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Lanes<'a>"))]
    pub lanes: Option<Lanes<'a>>,
}
