//! A schedule with what is known about its jobs. It extends the released type of the same name.

use millpond_protocol::call::{self, ScheduleDetails, ScheduledJobState};
use serde::Serialize;

use crate::json::{Time, Word};

/// A schedule and its figures.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Schedule<'a> {
    #[serde(flatten)]
    pub common: crate::json::Schedule<'a>,
    /// The task that its message names in the header `millpond-task`.
    pub task: Option<&'a str>,
    /// The message at `last_offset`.
    pub last_job: Option<ScheduledJob<'a>>,
    /// Why an occurrence that came now would be dropped as an overlap.
    pub overlapping: Option<&'a str>,
}

/// A schedule's last message.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ScheduledJob<'a> {
    pub id: &'a str,
    pub offset: u64,
    /// `succeeded` means that every subscription that got it has acked it. A `forgotten` job is finished, but the broker
    /// does not know how.
    pub state: Word<ScheduledJobState>,
    /// When it ended, or else when it was published.
    pub at: Option<Time>,
    /// Its last error, or the outcome of a `removed` job.
    pub error: Option<&'a str>,
}

impl<'a> From<&'a ScheduleDetails> for Schedule<'a> {
    fn from(details: &'a ScheduleDetails) -> Self {
        Self {
            common: details.into(),
            task: details.task.as_deref(),
            last_job: details.last_job.as_ref().map(ScheduledJob::from),
            overlapping: details.overlapping.as_deref(),
        }
    }
}

impl<'a> From<&'a call::ScheduledJob> for ScheduledJob<'a> {
    fn from(job: &'a call::ScheduledJob) -> Self {
        Self {
            id: &job.id,
            offset: job.offset.0,
            state: Word(job.state),
            at: job.at.map(Time),
            error: job.error.as_deref(),
        }
    }
}
