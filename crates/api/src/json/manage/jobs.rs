//! The results of jobs and edits. They extend the released types of the same names, so that every redrive has the same fields.

use millpond_protocol::call::{JobStatus, RedriveJob};
use serde::Serialize;

use crate::json::{JobPreview, Time};

/// A bulk action and its progress.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Job<'a> {
    #[serde(flatten)]
    common: crate::json::Job<'a>,
    /// The rate if it is not a whole number per hour. `rate_per_hour` is then approximate.
    rate_per_day: Option<u64>,
    /// The offsets that it selects. Empty if it takes any offset.
    offsets: Vec<u64>,
    /// Present if it selects only the jobs that have been failing for this long.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    failing_for_ms: Option<u64>,
    /// Present if it selects only those that died, or were published, from this time on.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Time"))]
    since: Option<Time>,
    /// Present if it selects only those before this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Time"))]
    until: Option<Time>,
    /// For a redrive: the matches known so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    total: Option<u64>,
    /// For a redrive: the same as `changed`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    done: Option<u64>,
    /// For a redrive: whether it has ended, even by cancellation.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "bool"))]
    finished: Option<bool>,
    /// For a redrive: whether it was stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "bool"))]
    cancelled: Option<bool>,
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
    #[serde(flatten)]
    common: crate::json::RedriveJob<'a>,
    /// The rate if it is not a whole number per hour. `rate_per_hour` is then approximate.
    rate_per_day: Option<u64>,
}

/// The bulk action that has started, or a preview.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(untagged)]
pub enum JobStart<'a> {
    Started(Box<Job<'a>>),
    Preview(JobPreview),
}

/// The results of an edit.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Edited {
    #[serde(flatten)]
    pub results: crate::json::Edited,
    /// Present if the new due time has passed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl Job<'_> {
    #[must_use]
    pub fn with_warnings(mut self, warnings: Vec<String>) -> Self {
        self.common.warnings = warnings;
        self
    }
}

impl<'a> From<&'a JobStatus> for Job<'a> {
    fn from(status: &'a JobStatus) -> Self {
        let view = status.redrive_view();
        let redrive = status.edit.action.redrive_target().map(|_| &view);
        Self {
            common: status.into(),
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

impl<'a> From<&'a RedriveJob> for ListedRedrive<'a> {
    fn from(job: &'a RedriveJob) -> Self {
        Self { common: job.into(), rate_per_day: job.rate_per_day }
    }
}

impl<'a> From<Job<'a>> for Redrive<'a> {
    fn from(job: Job<'a>) -> Self {
        Self { job }
    }
}

/// Marks the fields that every redrive has as required.
#[cfg(feature = "openapi")]
fn require_progress(schema: &mut schemars::Schema) {
    if let Some(serde_json::Value::Array(required)) = schema.get_mut("required") {
        required.extend(["total", "done", "finished", "cancelled"].map(Into::into));
    }
}
