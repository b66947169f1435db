//! The history of finished messages.

use millpond_protocol::call::{self, MessageOutcome};
use serde::Serialize;

use crate::json::{Attempt, Content, Identity, OutageFailures, Time, Word};

/// How a message had finished before a redrive, a seek or an operator made it unfinished again.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct EarlierOutcome<'a> {
    pub outcome: Word<MessageOutcome>,
    pub at: Time,
    /// The consumer or the token behind it. Null if the broker decided it.
    pub by: Option<&'a str>,
    /// The failures that led up to it, oldest first.
    pub history: Vec<Attempt<'a>>,
}

/// The reason why there is no history, and the command that keeps it from now on.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct NoHistory<'a> {
    /// `no_retention`, `not_retained` or `not_recorded`.
    pub code: &'a str,
    pub text: &'a str,
    pub command: Option<&'a str>,
}

/// A finished message.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct FinishedMessage<'a> {
    pub offset: u64,
    pub outcome: Word<MessageOutcome>,
    pub finished_at: Time,
    /// The consumer or the token behind the outcome. Null if the broker decided it.
    pub finished_by: Option<&'a str>,
    pub failures: u32,
    /// Of the last failure, at most 256 bytes.
    pub error: &'a str,
    /// Null if the stored message is corrupt.
    pub published_at: Option<Time>,
    #[serde(flatten)]
    pub content: Content<'a>,
    pub outage_failures: Option<OutageFailures<'a>>,
    #[serde(flatten)]
    pub identity: Identity<'a>,
}

/// A page of finished messages, by falling offset.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct FinishedPage<'a> {
    pub messages: Vec<FinishedMessage<'a>>,
    /// Pass this as `before` to continue. Null at the end.
    pub next: Option<u64>,
    /// Null if the subscription keeps a history.
    pub no_history: Option<NoHistory<'a>>,
}

/// A part of a count of finished messages.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct FinishedCount {
    pub count: u64,
    /// The `from` that continues the count, unless it is complete.
    pub next: Option<u64>,
    /// Pass this to the following requests, so that they leave out the messages that finish from now on.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Time"))]
    pub finished_before: Option<Time>,
}

/// One step of the removal of finished messages, or its preview.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct FinishedPurged {
    /// False for a preview.
    pub done: bool,
    /// The messages that this request removes. It may be 0 although more follow.
    pub purged: u64,
    /// The `from` of the next request. Null once all messages have been examined.
    pub next: Option<u64>,
    /// Present in a preview. Pass it to the following requests, so that they leave out the messages that finish from now on.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Time"))]
    pub finished_before: Option<Time>,
}

impl<'a> From<&'a call::EarlierOutcome> for EarlierOutcome<'a> {
    fn from(earlier: &'a call::EarlierOutcome) -> Self {
        Self {
            outcome: Word(earlier.outcome),
            at: Time(earlier.at),
            by: earlier.by.as_deref(),
            history: earlier.history.iter().map(Attempt::from).collect(),
        }
    }
}

impl<'a> From<&'a call::WaitReason> for NoHistory<'a> {
    fn from(reason: &'a call::WaitReason) -> Self {
        Self { code: &reason.code, text: &reason.text, command: reason.command.as_deref() }
    }
}

impl<'a> From<&'a call::FinishedMessage> for FinishedMessage<'a> {
    fn from(message: &'a call::FinishedMessage) -> Self {
        Self {
            offset: message.offset.0,
            outcome: Word(message.outcome),
            finished_at: Time(message.finished_at),
            finished_by: message.finished_by.as_deref(),
            failures: message.failures,
            error: &message.error,
            published_at: message.published_at.map(Time),
            content: Content::decode(&message.message),
            outage_failures: message.outage_failures.as_ref().map(Into::into),
            identity: Identity::new(&message.id, &message.message),
        }
    }
}

impl<'a> From<&'a call::FinishedPage> for FinishedPage<'a> {
    fn from(page: &'a call::FinishedPage) -> Self {
        Self {
            messages: page.messages.iter().map(FinishedMessage::from).collect(),
            next: page.next.map(|offset| offset.0),
            no_history: page.no_history.as_ref().map(NoHistory::from),
        }
    }
}
