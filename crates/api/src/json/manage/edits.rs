//! Unfinished messages, and the results of edits.

use millpond_protocol::call::{self, EditResult, PendingState};
use serde::Serialize;

use crate::json::{Content, Identity, OutageFailures, Time, Word};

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
    pub outage_failures: Option<OutageFailures<'a>>,
    #[serde(flatten)]
    pub identity: Identity<'a>,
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
    /// Present if the new due time has passed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The result of an edit for one message.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct EditedMessage {
    pub offset: u64,
    pub result: Word<EditResult>,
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
            outage_failures: message.outage_failures.as_ref().map(Into::into),
            identity: Identity::new(&message.id, &message.message),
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
            warnings: Vec::new(),
        }
    }
}
