//! Schedules.

use millpond_protocol::call::{self, MissedSlots, Overlap, ScheduleDetails, ScheduledJobState};
use serde::Serialize;

use crate::json::{Content, Time, Word};

/// A schedule and its figures.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Schedule<'a> {
    pub name: &'a str,
    pub topic: &'a str,
    pub cron: Option<&'a str>,
    pub time_zone: Option<&'a str>,
    pub every_ms: Option<u64>,
    pub missed: Word<MissedSlots>,
    pub overlap: Word<Overlap>,
    pub paused: bool,
    /// Why the due occurrence cannot be published.
    pub blocked: Option<&'a str>,
    /// The parts of the cron expression or its zone that do not do what they appear to say.
    pub warnings: Vec<String>,
    pub created_at: Time,
    /// Null in a pause.
    pub next_at: Option<Time>,
    /// Up to five occurrences from `next_at` on. Empty in a list.
    pub upcoming: Vec<Time>,
    /// The occurrence that fired last.
    pub last_slot: Option<Time>,
    pub last_offset: Option<u64>,
    pub fired: u64,
    pub dropped: DroppedSlots,
    pub message_bytes: u64,
    /// Only a GET of the schedule itself has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "ScheduledMessage<'a>"))]
    pub message: Option<ScheduledMessage<'a>>,
    /// The task that its message names in the header `millpond-task`.
    pub task: Option<&'a str>,
    /// The message at `last_offset`.
    pub last_job: Option<ScheduledJob<'a>>,
    /// Why an occurrence that came now would be dropped as an overlap.
    pub overlapping: Option<&'a str>,
}

/// The occurrences that published nothing, by cause.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DroppedSlots {
    pub missed: u64,
    pub overlap: u64,
    pub paused: u64,
}

/// The message that a schedule publishes.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ScheduledMessage<'a> {
    pub priority: Option<u32>,
    #[serde(flatten)]
    pub content: Content<'a>,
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
            name: &details.name,
            topic: &details.topic,
            cron: details.cron.as_deref(),
            time_zone: details.time_zone.as_deref(),
            every_ms: details.every_ms,
            missed: Word(details.missed),
            overlap: Word(details.overlap),
            paused: details.paused,
            blocked: details.blocked.as_deref(),
            warnings: details.warnings(),
            created_at: Time(details.created_at),
            next_at: details.next_at.map(Time),
            upcoming: details.upcoming.iter().copied().map(Time).collect(),
            last_slot: details.last_slot.map(Time),
            last_offset: details.last_offset.map(|offset| offset.0),
            fired: details.fired,
            dropped: DroppedSlots {
                missed: details.dropped_missed,
                overlap: details.dropped_overlap,
                paused: details.dropped_paused,
            },
            message_bytes: details.message_bytes,
            message: details.message.as_ref().map(ScheduledMessage::from),
            task: details.task.as_deref(),
            last_job: details.last_job.as_ref().map(ScheduledJob::from),
            overlapping: details.overlapping.as_deref(),
        }
    }
}

impl<'a> From<&'a call::ScheduledMessage> for ScheduledMessage<'a> {
    fn from(message: &'a call::ScheduledMessage) -> Self {
        let headers = message.headers.iter();
        let headers = headers.map(|(name, value)| (&name[..], &value[..]));
        Self {
            priority: message.priority,
            content: Content::new(&message.key, headers.collect(), &message.payload),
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
