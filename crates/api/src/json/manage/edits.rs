//! Unfinished messages, the results of edits, and jobs.

use millpond_protocol::call::{
    self, EditAction, EditResult, JobState, JobStatus, MatchCount, PendingState, Selection,
};
use millpond_protocol::control::DeadReason;
use serde::Serialize;

use crate::json::{Content, Time, Word};

/// An unfinished message.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ListedMessage<'a> {
    pub offset: u64,
    pub state: Word<PendingState>,
    /// Null if the stored message is corrupt.
    pub published_at: Option<Time>,
    /// When its delay or backoff ends, if it has one.
    pub due: Option<Time>,
    pub failures: u32,
    pub deliveries: u32,
    /// Of the last failure. Null if it has not failed.
    pub code: Option<u32>,
    /// Of the last failure, at most 256 bytes.
    pub error: &'a str,
    #[serde(flatten)]
    pub content: Content<'a>,
}

/// A page of unfinished messages.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct MessagePage<'a> {
    pub messages: Vec<ListedMessage<'a>>,
    /// Pass this as `from` to continue. Null at the end.
    pub next: Option<u64>,
}

/// The results of an edit.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Edited {
    /// False for a preview.
    pub done: bool,
    pub changed: usize,
    /// One per distinct offset, by rising offset.
    pub results: Vec<EditedMessage>,
}

/// The result of an edit for one message.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct EditedMessage {
    pub offset: u64,
    pub result: Word<EditResult>,
}

/// A bulk action and its progress.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Job<'a> {
    pub job: u64,
    pub topic: &'a str,
    /// Null for a topic's delayed messages.
    pub subscription: Option<&'a str>,
    pub action: Word<EditAction>,
    /// Present if it also cancels leased messages.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub includes_running: bool,
    pub state: Word<JobState>,
    pub selection: Conditions<'a>,
    /// For `reschedule`, the new due time.
    pub due: Option<Time>,
    pub rate_per_s: Option<u32>,
    /// The rate if it is not a whole number per second.
    pub rate_per_hour: Option<u64>,
    /// The number changed so far.
    pub changed: u64,
    /// Matches that could not be changed, such as leased messages.
    pub skipped: u64,
    /// The part of the bulk action's range that has been examined.
    #[cfg_attr(feature = "openapi", schemars(range(max = 100)))]
    pub percent: u32,
    /// Present if conditions of the filter may not mean what they appear to say, or the new due time has passed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The messages that a bulk action would change.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct JobPreview {
    /// The number that the bulk action would change.
    pub matched: u64,
    /// Matches that it could not change, such as leased messages.
    pub skipped: u64,
    /// Present for a redrive that its topic's limit may cut short: about how many dead letters fit. It caps the sum of
    /// `matched` over all parts.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    pub room: Option<u64>,
    /// Pass this as `from` to continue. Null at the end.
    pub next: Option<u64>,
    /// Present if conditions of the filter may not mean what they appear to say, or the new due time has passed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The bulk action that has started, or a preview.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(untagged)]
pub enum JobStart<'a> {
    Started(Job<'a>),
    Preview(JobPreview),
}

/// The conditions that were given.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Conditions<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Word<PendingState>"))]
    pub state: Option<Word<PendingState>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Word<DeadReason>"))]
    pub reason: Option<Word<DeadReason>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u32"))]
    pub code: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    pub error: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    pub error_contains: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    pub error_shape: Option<&'a str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub filter: Vec<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    pub search: Option<&'a str>,
}

impl<'a> From<&'a call::ListedMessage> for ListedMessage<'a> {
    fn from(message: &'a call::ListedMessage) -> Self {
        Self {
            offset: message.offset.0,
            state: Word(message.state),
            published_at: message.published_at.map(Time),
            due: message.due.map(Time),
            failures: message.failures,
            deliveries: message.deliveries,
            code: message.code,
            error: &message.error,
            content: Content::decode(&message.message),
        }
    }
}

impl Edited {
    #[must_use]
    pub fn new(messages: &[call::EditedMessage], done: bool) -> Self {
        let is_changed = |one: &&call::EditedMessage| one.result == EditResult::Changed;
        let result = |one: &call::EditedMessage| EditedMessage {
            offset: one.offset.0,
            result: Word(one.result),
        };
        Self {
            done,
            changed: messages.iter().filter(is_changed).count(),
            results: messages.iter().map(result).collect(),
        }
    }
}

impl<'a> From<&'a JobStatus> for Job<'a> {
    fn from(job: &'a JobStatus) -> Self {
        Self {
            job: job.job,
            topic: &job.topic,
            subscription: job.subscription.as_deref(),
            action: Word(job.edit.action),
            includes_running: job.edit.running,
            state: Word(job.state),
            selection: Conditions::from(&job.selection),
            due: job.edit.at.map(Time),
            rate_per_s: job.rate_per_s,
            rate_per_hour: job.rate_per_hour,
            changed: job.changed,
            skipped: job.skipped,
            percent: job.percent,
            warnings: Vec::new(),
        }
    }
}

impl From<&MatchCount> for JobPreview {
    fn from(count: &MatchCount) -> Self {
        Self {
            matched: count.matched,
            skipped: count.skipped,
            room: count.room,
            next: count.next.map(|offset| offset.0),
            warnings: Vec::new(),
        }
    }
}

impl<'a> From<&'a Selection> for Conditions<'a> {
    fn from(selection: &'a Selection) -> Self {
        Self {
            state: selection.state.map(Word),
            reason: selection.reason.map(Word),
            code: selection.code,
            error: selection.error.as_deref(),
            error_contains: selection.error_contains.as_deref(),
            error_shape: selection.error_shape.as_deref(),
            filter: selection.filter.conditions().collect(),
            search: selection.search.as_deref(),
        }
    }
}
