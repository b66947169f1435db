//! The summaries that say which subscriptions need attention.

use millpond_protocol::call;
use serde::Serialize;

use crate::json::tasks::counts::WaitingTask;
use crate::json::{
    Breaker, Broker, Counters, Lanes, Ledger, Session, Subscription, Taker, Time, Totals, Word,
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
    /// The problems of topics and schedules, up to 100 of each kind.
    pub topic_problems: Vec<QueueProblem<'a>>,
    pub subscriptions: Vec<SubscriptionRow<'a>>,
    /// The number of subscriptions that match `search`.
    pub matches: usize,
    /// Up to 100 deleted subscriptions that still have dead letters.
    pub deleted_with_dead: Vec<DeletedSubscription<'a>>,
}

/// A deleted subscription whose dead letters remain.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DeletedSubscription<'a> {
    pub topic: &'a str,
    pub name: &'a str,
    pub dead: u64,
}

/// How fast messages have entered and left a subscription in about the last minute.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Rates {
    /// New and returned messages, less those that a filter has excluded or a newer one has replaced.
    pub in_per_s: f64,
    /// Acks and dead letters.
    pub out_per_s: f64,
    /// Messages that have expired or were evicted, and left no dead letter.
    pub dropped_per_s: f64,
    /// How long the ready and the leased messages will last, at the pace since the consumers were furthest behind. Null
    /// if there are none, or unless the consumers have been gaining on them for 10 s.
    pub empty_in_ms: Option<u64>,
}

/// A subscription and its recent activity.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SubscriptionRow<'a> {
    #[serde(flatten)]
    pub subscription: Subscription<'a>,
    /// Why it or one of its tasks needs attention, most urgent first. A dead letter is new for an hour.
    pub problems: &'a [Problem],
    /// Those of its problems that no task accounts for.
    pub own_problems: Vec<OwnProblem<'a>>,
    pub counters: Counters,
    /// Null until the broker has collected enough after its start.
    pub rates: Option<Rates>,
    /// When the newest of its dead letters died. It may be earlier if another subscription shares the dead-letter topic.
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
    /// The 100 most urgent problems of its tasks. Empty unless the token may read or consume the topic.
    pub task_problems: Vec<ProblemOfTask<'a>>,
    /// Whether `breaker` only sums up the breakers of its tasks, each of which holds no other task's jobs.
    pub breaks_by_task: bool,
}

/// A problem of a subscription itself.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct OwnProblem<'a> {
    pub kind: Problem,
    /// A clause about the subscription, such as `has 2 dead letters`.
    pub text: &'a str,
    pub since: Option<Time>,
}

/// A problem of one of a subscription's tasks.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ProblemOfTask<'a> {
    /// Null for the jobs that name no task, and for those of any task beyond the limit on names.
    pub task: Option<&'a str>,
    pub kind: Word<call::TaskProblemKind>,
    /// A clause about the task, such as `is paused`. It may quote a worker's text.
    pub text: &'a str,
    /// The start of `text`, without any words of a worker.
    pub summary: &'a str,
    /// The worker's words with which `text` ends.
    pub quote: Option<&'a str>,
    pub since: Option<Time>,
}

/// A problem of a subscription or one of its tasks, or of a topic or one of its schedules.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct QueueProblem<'a> {
    /// One of a subscription's `problems`, `task_` and the kind of a task's problem, `sends_refused`, `schedule_refused` or
    /// `schedule_paused`.
    code: &'a str,
    topic: &'a str,
    /// Empty for a problem of a topic or a schedule.
    subscription: &'a str,
    /// Null also for jobs without a task's name, and unless the token may read or consume the topic.
    task: Option<&'a str>,
    /// Present for a problem of a schedule, if the token may read the topic.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    schedule: Option<&'a str>,
    /// A sentence that names its subject. It may quote a worker's text.
    text: &'a str,
    since: Option<Time>,
    /// The code of the problem from which this one follows, of the same task or of its subscription.
    caused_by: Option<&'a str>,
}

impl<'a> From<&'a call::QueueProblem> for QueueProblem<'a> {
    fn from(problem: &'a call::QueueProblem) -> Self {
        Self {
            code: &problem.code,
            topic: &problem.topic,
            subscription: &problem.subscription,
            task: problem.task.as_deref(),
            schedule: problem.schedule.as_deref(),
            text: &problem.text,
            since: problem.since.map(Time),
            caused_by: problem.caused_by.as_deref(),
        }
    }
}

/// A series of attempts, of which all or most have failed.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Failing {
    /// The failed attempts.
    pub attempts: u64,
    /// The attempts that have succeeded meanwhile.
    pub succeeded: u64,
    pub since: Time,
}

/// A reason for an operator to look at a subscription, from the most urgent to the least. `failing` means that all or most
/// recent attempts have failed. `late` means that a message has been ready for longer than the broker's
/// `problems.late_after_ms`. `stalled` means that deliveries are held back by something other than its own limits, and the
/// subscription names the reason. `no_handler` means that jobs wait for a worker that can run their task. A task's `outage`
/// counts as `breaker_open`, its `failing_jobs` as `failing`, its `not_finishing` as `late`, and its other problems under
/// their own names. `dropping` means that unfinished messages were dropped without a dead letter in the last minute.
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
    Dropping,
    Late,
    Stalled,
    DeadLetters,
}

impl Problem {
    /// Returns the name used in JSON and in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::BreakerOpen => "breaker_open",
            Self::Failing => "failing",
            Self::NewDeadLetters => "new_dead_letters",
            Self::NoConsumers => "no_consumers",
            Self::NoHandler => "no_handler",
            Self::Paused => "paused",
            Self::Dropping => "dropping",
            Self::Late => "late",
            Self::Stalled => "stalled",
            Self::DeadLetters => "dead_letters",
        }
    }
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
    pub ledger: Option<Ledger>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Lanes<'a>"))]
    pub lanes: Option<Lanes<'a>>,
}
