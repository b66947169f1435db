//! Bulk actions, their previews, and redrives.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use millpond_protocol::call::{
    BulkActionState, BulkActionStatus, EditAction, MatchCount, PendingState, RedriveStatus,
    Selection, Value,
};
use millpond_protocol::control::{DeadReason, RedriveTarget};
use serde::Serialize;

use crate::json::{Time, Word};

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
    pub state: Word<BulkActionState>,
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
    /// The rate if it is not a whole number per hour. `rate_per_hour` is then approximate.
    pub rate_per_day: Option<u64>,
    /// The offsets that it selects. Empty if it takes any offset.
    pub offsets: Vec<u64>,
    /// Present if it selects only the jobs that have been failing for this long.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    pub failing_for_ms: Option<u64>,
    /// Present if it selects only those that died, or were published, from this time on.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Time"))]
    pub since: Option<Time>,
    /// Present if it selects only those before this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Time"))]
    pub until: Option<Time>,
    /// For a redrive: the matches known so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    pub total: Option<u64>,
    /// For a redrive: the same as `changed`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    pub done: Option<u64>,
    /// For a redrive: whether it has ended, even by cancellation.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "bool"))]
    pub finished: Option<bool>,
    /// For a redrive: whether it was stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "bool"))]
    pub cancelled: Option<bool>,
}

/// The progress of a redrive.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(transform = require_progress))]
pub struct Redrive<'a> {
    #[serde(flatten)]
    job: Job<'a>,
}

/// A redrive in a list.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(rename = "RedriveJob"))]
pub struct ListedRedrive<'a> {
    pub job: u64,
    pub total: u64,
    pub done: u64,
    pub finished: bool,
    pub cancelled: bool,
    pub topic: &'a str,
    pub subscription: &'a str,
    pub target: Word<RedriveTarget>,
    pub state: Word<BulkActionState>,
    pub rate_per_s: Option<u32>,
    /// The rate if it is not a whole number per second.
    pub rate_per_hour: Option<u64>,
    /// The rate if it is not a whole number per hour. `rate_per_hour` is then approximate.
    pub rate_per_day: Option<u64>,
}

/// The bulk action that has started, or a preview.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(untagged)]
pub enum JobStart<'a> {
    Started(Box<Job<'a>>),
    Preview(JobPreview),
}

/// The messages that a bulk action would change.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct JobPreview {
    /// The number that the bulk action would change.
    pub matched: u64,
    /// Matches that it could not change, such as leased messages.
    pub skipped: u64,
    /// Present if the action reaches the parts of follow-ups: the dead ones that a redrive would retry, or the unfinished
    /// ones that a cancel would cancel.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    pub parts: Option<u64>,
    /// Present for a redrive that its topic's limit may cut short: about how many dead letters fit. It caps the sum of
    /// `matched` over all parts.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    pub room: Option<u64>,
    /// Pass this as `from` to continue. Null at the end.
    pub next: Option<u64>,
    /// Names the messages counted so far. Pass it as `counted` to the next part of the preview, and to the bulk action.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    pub counted: Option<String>,
    /// Present if conditions of the filter may not mean what they appear to say, or the new due time has passed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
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

impl Job<'_> {
    #[must_use]
    pub fn with_warnings(mut self, warnings: Vec<String>) -> Self {
        self.warnings = warnings;
        self
    }
}

impl<'a> From<&'a BulkActionStatus> for Job<'a> {
    fn from(status: &'a BulkActionStatus) -> Self {
        let view = status.redrive_view();
        let redrive = status.edit.action.redrive_target().map(|_| &view);
        Self {
            job: status.job,
            topic: &status.topic,
            subscription: status.subscription.as_deref(),
            action: Word(status.edit.action),
            includes_running: status.edit.running,
            state: Word(status.state),
            selection: Conditions::from(&status.selection),
            due: status.edit.at.map(Time),
            rate_per_s: status.rate_per_s,
            rate_per_hour: status.rate_per_hour,
            changed: status.changed,
            skipped: status.skipped,
            percent: status.percent,
            warnings: Vec::new(),
            rate_per_day: status.rate_per_day,
            offsets: status.selection.offsets.iter().map(|at| at.0).collect(),
            failing_for_ms: status.selection.failing_for_ms,
            since: status.selection.since.map(Time),
            until: status.selection.until.map(Time),
            total: redrive.map(|view| view.total),
            done: redrive.map(|view| view.done),
            finished: redrive.map(|view| view.finished),
            cancelled: redrive.map(|view| view.cancelled),
        }
    }
}

impl<'a> From<&'a RedriveStatus> for ListedRedrive<'a> {
    fn from(job: &'a RedriveStatus) -> Self {
        Self {
            job: job.job,
            total: job.total,
            done: job.done,
            finished: job.finished,
            cancelled: job.cancelled,
            topic: &job.topic,
            subscription: &job.subscription,
            target: Word(job.target),
            state: Word(redrive_state(job)),
            rate_per_s: job.rate_per_s,
            rate_per_hour: job.rate_per_hour,
            rate_per_day: job.rate_per_day,
        }
    }
}

impl<'a> From<Job<'a>> for Redrive<'a> {
    fn from(job: Job<'a>) -> Self {
        Self { job }
    }
}

impl JobPreview {
    /// Returns the preview of the HTTP API, whose caller can pass the counted messages on.
    #[must_use]
    pub fn with_counted(count: &MatchCount, warnings: Vec<String>) -> Self {
        let counted = count.counted.as_ref().map(|counted| STANDARD.encode(counted.encode()));
        Self { counted, warnings, ..count.into() }
    }
}

impl From<&MatchCount> for JobPreview {
    fn from(count: &MatchCount) -> Self {
        Self {
            matched: count.matched,
            skipped: count.skipped,
            parts: (count.parts > 0).then_some(count.parts),
            room: count.room,
            next: count.next.map(|offset| offset.0),
            counted: None,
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

#[must_use]
pub const fn redrive_state(job: &RedriveStatus) -> BulkActionState {
    match (job.cancelled, job.finished) {
        (true, _) => BulkActionState::Cancelled,
        (false, true) => BulkActionState::Finished,
        (false, false) => BulkActionState::Running,
    }
}

/// Marks the fields that every redrive has as required.
#[cfg(feature = "openapi")]
fn require_progress(schema: &mut schemars::Schema) {
    if let Some(serde_json::Value::Array(required)) = schema.get_mut("required") {
        required.extend(["total", "done", "finished", "cancelled"].map(Into::into));
    }
}
