//! Groups of jobs: the counts of a follow-up, the follow-up of a part, and the listing of parts.

use millpond_protocol::call::{self, PartFilter, PartState};
use serde::Serialize;
use serde_json::Value;

use super::reports::insert_json;
use crate::json::{Named, Time, Word, named, value};

named!(PartFilter, PartState);

/// How far the parts of a follow-up have come.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PartCounts {
    // A take writes this and `PartOf` directly, so their fields are in alphabetical order.
    dead: u64,
    /// When the follow-up stops waiting.
    deadline: Time,
    /// The sum of `dead` and `removed`.
    failed: u64,
    /// The follow-up runs even if parts have failed, or are unfinished at the deadline.
    partial: bool,
    /// The parts that ended in any other way without an ack, such as by a cancel or a purge.
    removed: u64,
    succeeded: u64,
    total: u64,
    unfinished: u64,
}

/// The follow-up of a part.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PartOf<'a> {
    id: &'a str,
    subscription: &'a str,
    topic: &'a str,
}

/// One part of a group.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Part<'a> {
    /// Its place in the group, from 0.
    index: u64,
    id: &'a str,
    /// Empty, like `subscription`, if it has been deleted.
    topic: &'a str,
    subscription: &'a str,
    /// The value of the header `millpond-task`. Null if there is none, or if the message is no longer stored.
    task: Option<&'a str>,
    state: Word<PartState>,
    /// The result that came with its ack. Null if there is none, and without `results=true`.
    result: Value,
    /// Why a part that has succeeded has no result to show, although it may have had one.
    result_error: Option<&'a str>,
    /// The text of its last failure, at most 256 bytes.
    error: Option<&'a str>,
}

/// A page of the parts of a follow-up, in the order in which they were added.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PartPage<'a> {
    counts: PartCounts,
    /// It may be short or empty although more follow.
    parts: Vec<Part<'a>>,
    /// Pass this as `from` to continue. Null at the end.
    next: Option<u64>,
}

impl PartPage<'_> {
    /// Returns a page as one line of JSON, with its results as they were written.
    #[must_use]
    pub fn text(page: &call::PartPage) -> String {
        let counts = value(&PartCounts::from(&page.counts));
        let parts = Vec::from_iter(page.parts.iter().map(Part::text)).join(",");
        let next = value(&page.next);
        format!("{{\"counts\":{counts},\"next\":{next},\"parts\":[{parts}]}}")
    }
}

impl Part<'_> {
    /// Returns a part as one line of JSON, with its result as it was written.
    #[must_use]
    pub fn text(part: &call::Part) -> String {
        let fields = Part {
            index: part.index,
            id: &part.id,
            topic: &part.topic,
            subscription: &part.subscription,
            task: part.task.as_deref(),
            state: Word(part.state),
            result: Value::Null,
            result_error: part.result_error.as_deref(),
            error: part.error.as_deref(),
        };
        insert_json(value(&fields).to_string(), "result", part.result.as_deref())
    }
}

impl From<&call::PartCounts> for PartCounts {
    fn from(counts: &call::PartCounts) -> Self {
        Self {
            total: counts.total,
            succeeded: counts.succeeded,
            failed: counts.failed(),
            dead: counts.dead,
            removed: counts.removed,
            unfinished: counts.unfinished,
            deadline: Time(counts.deadline),
            partial: counts.partial,
        }
    }
}

impl<'a> From<&'a call::PartOf> for PartOf<'a> {
    fn from(follow_up: &'a call::PartOf) -> Self {
        Self { id: &follow_up.id, topic: &follow_up.topic, subscription: &follow_up.subscription }
    }
}
