//! The state of a message in the few words that its sender needs, and the counts of a subscription in the same words.

use millpond_protocol::call::{Explanation, MessageOutcome};
use millpond_protocol::control::{DeadReason, MessageState};
use serde::Serialize;
use serde_json::Value;

use super::groups::{PartCounts, PartOf};
use super::outage::OutageFailures;
use super::reports::FullExplanation;
use super::saved_values::SavedValueSummary;
use crate::json::{Error, Named, Time, Word, named, value};

/// Where a message stands in one subscription.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct MessageSummary<'a> {
    /// `removed` covers every other outcome. A `forgotten` message is finished, but has no history that says how.
    pub state: Word<SummaryState>,
    /// False for an unknown message.
    pub finished: bool,
    /// Null, like `topic` and `offset`, if no message has the ID or the key. If it was replaced, that of the replacement.
    pub id: Option<String>,
    pub topic: Option<&'a str>,
    /// Null if the subscription does not exist yet.
    pub subscription: Option<&'a str>,
    pub offset: Option<u64>,
    pub failures: u32,
    pub outage_failures: Option<OutageFailures<'a>>,
    /// The counts of its parts. Null unless it is a follow-up.
    pub parts: Option<PartCounts>,
    /// Its follow-up. Null unless it is a part.
    pub part_of: Option<PartOf<'a>>,
    /// The text of the last failure, at most 256 bytes.
    pub error: Option<&'a str>,
    /// When its delay or backoff ends.
    pub due: Option<Time>,
    pub finished_at: Option<Time>,
    pub outcome: Option<Word<MessageOutcome>>,
    pub dead_reason: Option<Word<DeadReason>>,
    /// For people: why it waits, or why it is forgotten or unknown.
    pub reason: Option<&'a str>,
    /// The result that came with its ack. Null if there is none.
    pub result: Value,
    /// Why a message that has succeeded has no result to show, although it may have had one.
    pub result_error: Option<&'a str>,
    /// The progress that came with the latest renewal of its current lease. Null if there is none.
    pub progress: Value,
    /// The values that it has saved, oldest first.
    pub saved: Vec<SavedValueSummary<'a>>,
}

/// The result of a lookup of many messages.
#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct LookupResults<'a> {
    /// Sorted by index. Ask again for the messages that have neither a summary nor an error here.
    pub results: Vec<LookupResult<'a>>,
}

/// One message of a lookup. It has `message`, `id` or `error`.
#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct LookupResult<'a> {
    /// Its position in the request.
    pub index: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "MessageSummary<'a>"))]
    pub message: Option<MessageSummary<'a>>,
    /// The unfinished message to which its key leads. Go on with this, because the key may pass to a newer one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    pub id: Option<String>,
    /// The HTTP status that belongs to the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u16"))]
    pub status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Error"))]
    pub error: Option<Error>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum SummaryState {
    Unknown,
    Delayed,
    Ready,
    Running,
    Retrying,
    Succeeded,
    Dead,
    Cancelled,
    Removed,
    Forgotten,
}

named!(SummaryState:
    Unknown = "unknown", Delayed = "delayed", Ready = "ready", Running = "running", Retrying = "retrying",
    Succeeded = "succeeded", Dead = "dead", Cancelled = "cancelled", Removed = "removed", Forgotten = "forgotten"
);

/// The messages of a subscription by state.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Counts {
    /// Due, and not leased.
    pub ready: u64,
    pub running: u64,
    /// Published with a delay that has not ended.
    pub delayed: u64,
    /// Waiting for a retry, or for the time to which it was released or rescheduled in this subscription.
    pub retrying: u64,
    /// The dead letters that exist now.
    pub dead: u64,
    /// The acks since the subscription's ledger began.
    pub succeeded: u64,
    /// The cancellations since then.
    pub cancelled: u64,
}

impl MessageSummary<'_> {
    #[must_use]
    pub const fn unknown() -> Self {
        Self {
            state: Word(SummaryState::Unknown),
            finished: false,
            id: None,
            topic: None,
            subscription: None,
            offset: None,
            failures: 0,
            outage_failures: None,
            parts: None,
            part_of: None,
            error: None,
            due: None,
            finished_at: None,
            outcome: None,
            dead_reason: None,
            reason: Some(
                "no message has this ID or key: it has not arrived, its key is forgotten, or its topic was deleted",
            ),
            result: Value::Null,
            result_error: None,
            progress: Value::Null,
            saved: Vec::new(),
        }
    }

    /// Returns it as one line of JSON, with the result and the progress of its explanation as they were written.
    #[must_use]
    pub fn text(&self, explanation: &Explanation) -> String {
        FullExplanation::insert_reports(value(self).to_string(), explanation)
    }
}

impl LookupResult<'_> {
    /// Returns it as JSON, like [`MessageSummary::text`].
    #[must_use]
    pub fn text(&self, explanation: Option<&Explanation>) -> String {
        let text = value(self).to_string();
        match explanation {
            Some(explanation) => FullExplanation::insert_reports(text, explanation),
            None => text,
        }
    }
}

impl<'a> From<&'a Explanation> for MessageSummary<'a> {
    fn from(explanation: &'a Explanation) -> Self {
        let state = state_of(explanation);
        let reason = (explanation.reasons.first()).or(explanation.no_history.as_ref());
        let reason = match state {
            SummaryState::Unknown => Some("the message has not entered this subscription"),
            _ => reason.map(|reason| &*reason.text),
        };
        let is_waiting = matches!(state, SummaryState::Delayed | SummaryState::Retrying);
        Self {
            state: Word(state),
            finished: matches!(explanation.state, Some(MessageState::Acked | MessageState::Dead)),
            failures: explanation.failures,
            outage_failures: explanation.outage_failures.as_ref().map(Into::into),
            parts: explanation.parts.as_ref().map(Into::into),
            part_of: explanation.part_of.as_ref().map(Into::into),
            error: explanation.last_error(),
            due: explanation.due.filter(|_| is_waiting).map(Time),
            finished_at: explanation.finished_at.map(Time),
            outcome: explanation.outcome.map(Word),
            dead_reason: explanation.dead_reason.map(Word),
            reason,
            result_error: explanation.result_error.as_deref(),
            ..Self::unknown()
        }
    }
}

fn state_of(explanation: &Explanation) -> SummaryState {
    match explanation.state {
        None | Some(MessageState::Gone) => SummaryState::Unknown,
        Some(MessageState::Ready) => SummaryState::Ready,
        Some(MessageState::Leased) => SummaryState::Running,
        Some(MessageState::Scheduled) if explanation.is_retrying() => SummaryState::Retrying,
        Some(MessageState::Scheduled) => SummaryState::Delayed,
        Some(MessageState::Dead) => SummaryState::Dead,
        Some(MessageState::Acked) => match explanation.outcome {
            None => SummaryState::Forgotten,
            Some(MessageOutcome::Acked) => SummaryState::Succeeded,
            Some(MessageOutcome::Dead) => SummaryState::Dead,
            Some(MessageOutcome::Cancelled) => SummaryState::Cancelled,
            Some(_) => SummaryState::Removed,
        },
    }
}
