//! Messages as they are received, settled, read and explained.

use millpond_protocol::Offset;
use millpond_protocol::call::{self, FailedAttempt, FailureCause, MessageOutcome};
use millpond_protocol::control::{self, DeadReason, MessageState};
use serde::Serialize;

use crate::json::{Content, EarlierOutcome, Error, NoHistory, Time, Word};

/// The result of an ack-and-publish request.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct AckedAndPublished {
    pub messages: Vec<PublishedOutput>,
    /// An earlier request with this receipt took effect.
    pub resent: bool,
}

/// A message of an ack-and-publish request.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PublishedOutput {
    pub offset: u64,
    pub duplicate: bool,
}

/// A message that is delivered to a consumer.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ReceivedMessage<'a> {
    pub offset: u64,
    /// Starts at 1.
    pub attempt: u32,
    pub published_at: Time,
    #[serde(flatten)]
    pub content: Content<'a>,
}

/// The results of a list of settlements.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Settled {
    pub settled: usize,
    pub failed: usize,
    /// In the order of the request.
    pub results: Vec<SettlementResult>,
}

/// The result of one settlement.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SettlementResult {
    pub settled: bool,
    /// The message's state, if the lease had ended. `/v1/take` and `/v1/settle` also report `dead` after a success.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<Option<Word<MessageState>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Error"))]
    pub error: Option<Error>,
}

/// A message that was read without a lease.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PeekedMessage<'a> {
    pub offset: u64,
    pub published_at: Time,
    /// Present if the stored message is corrupt.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub damaged: bool,
    #[serde(flatten)]
    pub content: Content<'a>,
}

/// A page of a topic's messages.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PeekedPage<'a> {
    pub messages: Vec<PeekedMessage<'a>>,
    /// The `from` of the next page.
    pub next: u64,
    /// The page may be short or empty although this is true.
    pub more: bool,
}

/// A message that a take could get now.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ReadyMessage {
    pub offset: u64,
    /// The number of its next attempt.
    pub attempt: u32,
}

/// The state of one message in a subscription.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct MessageStatus {
    pub offset: u64,
    #[cfg_attr(feature = "openapi", schemars(with = "Word<MessageState>"))]
    pub state: Option<Word<MessageState>>,
    pub failed_at: Option<Time>,
    pub due: Option<Time>,
    pub dead_reason: Option<Word<DeadReason>>,
}

/// A message's failures, and its outcome or why it is waiting.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Explanation<'a> {
    #[cfg_attr(feature = "openapi", schemars(with = "Word<MessageState>"))]
    pub state: Option<Word<MessageState>>,
    /// The state `acked` covers every finished message that is no dead letter. These are the counts of the ledger that
    /// it can be in. Empty if that is not known.
    pub finished_as: &'a [String],
    /// How it was finished. Null if it is unfinished, or if `no_history` says why that is not known.
    pub outcome: Option<Word<MessageOutcome>>,
    pub finished_at: Option<Time>,
    /// The consumer or the token behind the outcome. Null if the broker decided it.
    pub finished_by: Option<&'a str>,
    /// The outcomes that it had before, oldest first.
    pub earlier: Vec<EarlierOutcome<'a>>,
    /// Null unless it is finished and has no outcome.
    pub no_history: Option<NoHistory<'a>>,
    pub failures: u32,
    pub max_attempts: u32,
    pub deliveries: u32,
    pub redrives: u32,
    pub due: Option<Time>,
    pub consumer: Option<&'a str>,
    pub dead_reason: Option<Word<DeadReason>>,
    /// The offset in the dead-letter topic.
    pub dead_letter: Option<u64>,
    pub history: Vec<Attempt<'a>>,
    /// Every reason why the message is waiting.
    pub reasons: Vec<WaitReason<'a>>,
}

/// A failed attempt.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Attempt<'a> {
    pub at: Time,
    pub duration_ms: u64,
    pub consumer: &'a str,
    pub outcome: &'a str,
    /// Present if the worker was lost, although `outcome` may be `processing_timeout`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Word<FailureCause>"))]
    pub cause: Option<Word<FailureCause>>,
    pub code: u32,
    /// At most 256 bytes. Empty if there is none.
    pub error: &'a str,
}

/// A reason why a message is waiting, and the command that removes it.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct WaitReason<'a> {
    pub code: &'a str,
    pub text: &'a str,
    pub command: Option<&'a str>,
}

impl<'a> From<&'a control::PeekedMessage> for PeekedMessage<'a> {
    fn from(message: &'a control::PeekedMessage) -> Self {
        let content = Content::decode(&message.message);
        Self {
            offset: message.offset.0,
            published_at: Time(message.published_at),
            damaged: content.is_corrupt(),
            content,
        }
    }
}

impl From<&call::ReadyMessage> for ReadyMessage {
    fn from(message: &call::ReadyMessage) -> Self {
        Self { offset: message.offset.0, attempt: message.attempt }
    }
}

impl MessageStatus {
    #[must_use]
    pub fn new(offset: Offset, status: &call::MessageStatus) -> Self {
        Self {
            offset: offset.0,
            state: status.state.map(Word),
            failed_at: status.failed_at.map(Time),
            due: status.due.map(Time),
            dead_reason: status.dead_reason.map(Word),
        }
    }
}

impl<'a> From<&'a call::Explanation> for Explanation<'a> {
    fn from(explanation: &'a call::Explanation) -> Self {
        Self {
            state: explanation.state.map(Word),
            finished_as: &explanation.finished_as,
            outcome: explanation.outcome.map(Word),
            finished_at: explanation.finished_at.map(Time),
            finished_by: explanation.finished_by.as_deref(),
            earlier: explanation.earlier.iter().map(EarlierOutcome::from).collect(),
            no_history: explanation.no_history.as_ref().map(NoHistory::from),
            failures: explanation.failures,
            max_attempts: explanation.max_attempts,
            deliveries: explanation.deliveries,
            redrives: explanation.redrives,
            due: explanation.due.map(Time),
            consumer: explanation.consumer.as_deref(),
            dead_reason: explanation.dead_reason.map(Word),
            dead_letter: explanation.dead_letter.map(|offset| offset.0),
            history: explanation.history.iter().map(Attempt::from).collect(),
            reasons: explanation.reasons.iter().map(WaitReason::from).collect(),
        }
    }
}

impl<'a> From<&'a FailedAttempt> for Attempt<'a> {
    fn from(attempt: &'a FailedAttempt) -> Self {
        Self {
            at: Time(attempt.at),
            duration_ms: attempt.duration_ms,
            consumer: &attempt.consumer,
            outcome: &attempt.outcome,
            cause: FailureCause::of(&attempt.outcome, &attempt.error).map(Word),
            code: attempt.code,
            error: &attempt.error,
        }
    }
}

impl<'a> From<&'a call::WaitReason> for WaitReason<'a> {
    fn from(reason: &'a call::WaitReason) -> Self {
        Self { code: &reason.code, text: &reason.text, command: reason.command.as_deref() }
    }
}
