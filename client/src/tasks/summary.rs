//! The state of one job, and how it is read from the reply to a lookup.

use millpond_protocol::call::{OutageFailures, PartCounts, PartOf, SavedValueSummary};
use millpond_protocol::{Offset, Timestamp};
use serde::Deserialize;

use super::ack_sends::stored_sends::is_reserved;
use super::calls::{self, ItemError};
use super::codec::{NULL, members};
use crate::error::Error;

/// Where a job stands.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum JobPhase {
    /// Its delay has not ended, or it waits for its parts.
    Delayed,
    /// It is due, and waits for a worker.
    Ready,
    /// A worker has it.
    Running,
    /// It waits for its next attempt.
    Retrying,
    /// Its handler has succeeded.
    Succeeded,
    /// It is a dead letter.
    Dead,
    /// It was cancelled.
    Cancelled,
    /// It has expired, or was purged or skipped.
    Removed,
    /// It is finished, but its history has ended.
    Forgotten,
    /// The queue has no job with this ID or key.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The state of a job when it was looked up. Returned by [`JobHandle::status`](crate::JobHandle::status).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobSummary {
    /// Where it stands.
    pub state: JobPhase,
    /// Whether it has ended, in whatever way.
    pub is_finished: bool,
    /// `None` if there is no such job. If a newer job has replaced it, the ID of that one.
    pub id: Option<String>,
    /// The failures that have cost it an attempt.
    pub failures: u32,
    /// The outage errors that have cost it none.
    pub outage_failures: Option<OutageFailures>,
    /// The start of the text of its last failure, of either kind.
    pub error: Option<String>,
    /// When its delay or backoff ends.
    pub due: Option<Timestamp>,
    /// When it ended.
    pub finished_at: Option<Timestamp>,
    /// The value that its running handler last passed to [`TaskJob::progress`](crate::TaskJob::progress).
    pub progress: Option<serde_json::Value>,
    /// The counts of its parts, if it is a [follow-up](crate::NewJob::after). They are displayed as `197 of 200, 1 dead`.
    pub parts: Option<PartCounts>,
    /// Its follow-up, if it is a part.
    pub part_of: Option<PartOf>,
    /// Its finished [steps](crate::TaskJob::step) and saved values, oldest first.
    pub saved: Vec<SavedValueSummary>,
    /// For people: why it waits, why it is forgotten or unknown, or why it is dead.
    pub reason: Option<String>,
}

/// A summary, with the fields that only a handle needs.
#[derive(Default)]
pub(super) struct Found {
    pub summary: JobSummary,
    pub offset: Option<Offset>,
    pub has_subscription: bool,
    /// The JSON text as the worker wrote it.
    pub result: Option<String>,
    pub result_error: Option<String>,
}

/// The broker's response for one job of a lookup.
pub(super) enum Answer {
    Found(Box<Found>),
    /// The key leads to the job with this ID, which is unfinished.
    Identified(String),
    Refused(Error),
}

#[derive(Deserialize)]
struct ItemJson {
    index: usize,
    message: Option<SummaryJson>,
    id: Option<String>,
    error: Option<ItemError>,
}

#[derive(Deserialize)]
struct SummaryJson {
    state: JobPhase,
    finished: bool,
    id: Option<String>,
    subscription: Option<String>,
    offset: Option<u64>,
    failures: u32,
    outage_failures: Option<OutageJson>,
    error: Option<String>,
    due: Option<jiff::Timestamp>,
    finished_at: Option<jiff::Timestamp>,
    dead_reason: Option<String>,
    reason: Option<String>,
    result_error: Option<String>,
    #[serde(default)]
    saved: Vec<SavedJson>,
    parts: Option<CountsJson>,
    part_of: Option<PartOfJson>,
}

#[derive(Deserialize)]
struct CountsJson {
    total: u64,
    succeeded: u64,
    dead: u64,
    removed: u64,
    unfinished: u64,
    deadline: jiff::Timestamp,
    partial: bool,
}

#[derive(Deserialize)]
struct PartOfJson {
    id: String,
    topic: String,
    subscription: String,
}

#[derive(Deserialize)]
struct SavedJson {
    name: String,
    step: bool,
    bytes: u32,
    at: jiff::Timestamp,
}

#[derive(Deserialize)]
struct OutageJson {
    count: u32,
    first_at: jiff::Timestamp,
    last_at: jiff::Timestamp,
    code: u32,
    error: String,
}

impl Found {
    pub fn unknown(reason: impl Into<String>) -> Self {
        let mut found = Self::default();
        found.summary.reason = Some(reason.into());
        found
    }

    fn new(given: SummaryJson, json: &str) -> Self {
        let report = |name| field(json, name).filter(|text| *text != NULL);
        let saved_texts = members(field(json, "saved").unwrap_or_default());
        Self {
            summary: JobSummary {
                state: given.state,
                is_finished: given.finished,
                id: given.id,
                failures: given.failures,
                outage_failures: given.outage_failures.map(outage_failures),
                error: given.error,
                due: given.due.map(timestamp),
                finished_at: given.finished_at.map(timestamp),
                progress: report("progress").and_then(|text| serde_json::from_str(text).ok()),
                saved: given
                    .saved
                    .into_iter()
                    .zip(saved_texts)
                    .map(saved_value)
                    .filter(|value| !is_reserved(&value.name))
                    .collect(),
                parts: given.parts.map(part_counts),
                part_of: given.part_of.map(part_of),
                reason: given.reason.or(given.dead_reason),
            },
            offset: given.offset.map(Offset),
            has_subscription: given.subscription.is_some(),
            result: report("result").map(str::to_owned),
            result_error: given.result_error,
        }
    }
}

/// Returns the answers in a reply, each with the position of its job in the request.
pub(super) fn answers(reply: &str) -> Result<Vec<(usize, Answer)>, Error> {
    let lacking = |what| Error::Protocol(format!("its reply to a lookup lacks {what}"));
    let read = |json| {
        let item: ItemJson = calls::parse(json)?;
        let answer = match (item.message.zip(field(json, "message")), item.id, item.error) {
            (Some((given, json)), ..) => Answer::Found(Box::new(Found::new(given, json))),
            (None, _, Some(error)) => Answer::Refused(error.into()),
            (None, Some(id), None) => Answer::Identified(id),
            (None, None, None) => return Err(lacking("the state of a job")),
        };
        Ok((item.index, answer))
    };
    let results = field(reply, "results").ok_or_else(|| lacking("the results"))?;
    members(results).map(read).collect()
}

/// Returns the text of a field of a JSON object. A `serde_json::Value` would round the large numbers in a result.
fn field<'a>(object: &'a str, name: &str) -> Option<&'a str> {
    let mut members = members(object);
    loop {
        let key = members.next()?;
        let value = members.next()?;
        if key.trim_matches('"') == name {
            return Some(value);
        }
    }
}

fn outage_failures(given: OutageJson) -> OutageFailures {
    let mut failures = OutageFailures::default();
    failures.first_at = timestamp(given.first_at);
    failures.last_at = timestamp(given.last_at);
    failures.count = given.count;
    failures.code = given.code;
    failures.error = given.error;
    failures
}

fn part_counts(given: CountsJson) -> PartCounts {
    let mut counts = PartCounts::default();
    counts.total = given.total;
    counts.succeeded = given.succeeded;
    counts.dead = given.dead;
    counts.removed = given.removed;
    counts.unfinished = given.unfinished;
    counts.deadline = timestamp(given.deadline);
    counts.partial = given.partial;
    counts
}

fn part_of(given: PartOfJson) -> PartOf {
    let mut follow_up = PartOf::default();
    follow_up.id = given.id;
    follow_up.topic = given.topic;
    follow_up.subscription = given.subscription;
    follow_up
}

fn saved_value((given, json): (SavedJson, &str)) -> SavedValueSummary {
    let mut saved = SavedValueSummary::default();
    saved.name = given.name;
    saved.is_step = given.step;
    saved.bytes = given.bytes;
    saved.at = timestamp(given.at);
    saved.json = field(json, "value").map(str::to_owned);
    saved
}

fn timestamp(time: jiff::Timestamp) -> Timestamp {
    Timestamp(u64::try_from(time.as_microsecond()).unwrap_or(0))
}
