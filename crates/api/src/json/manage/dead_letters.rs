//! Dead letters, their groups, and redrives.

use millpond_protocol::call::{self, DeadLetterDetails, JobState};
use millpond_protocol::control::{DeadReason, HistoryView, RedriveTarget, RedriveView};
use serde::Serialize;

use crate::json::{Attempt, Content, Time, Word};

/// A dead-lettered message and its failures.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DeadLetter<'a> {
    /// In the dead-letter topic.
    pub offset: u64,
    pub source_topic: &'a str,
    pub source_offset: u64,
    pub subscription: &'a str,
    pub attempts: u32,
    pub deliveries: u32,
    pub releases: u32,
    pub redrives: u32,
    pub reason: Word<DeadReason>,
    /// The reason given with the last nack or reject.
    pub error: &'a str,
    pub error_code: u32,
    pub consumer: &'a str,
    pub published_at: Time,
    pub first_attempt_at: Option<Time>,
    pub dead_at: Time,
    /// The last 10 failures, oldest first.
    pub history: Vec<Attempt<'a>>,
    #[serde(flatten)]
    pub content: Content<'a>,
}

/// The dead letters that have the same reason, code, and error text or shape.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DeadLetterGroup<'a> {
    #[cfg_attr(feature = "openapi", schemars(with = "Word<DeadReason>"))]
    pub reason: Option<Word<DeadReason>>,
    pub code: Option<u32>,
    /// The text of the oldest, at most 256 bytes.
    pub error: Option<&'a str>,
    /// That text with `*` for IDs, numbers and addresses. As `error_shape`, it selects the errors of this shape.
    pub shape: Option<String>,
    /// Whether the group has different texts of that shape.
    pub varies: bool,
    pub count: u64,
    /// The oldest dead letter of the group.
    pub first_offset: u64,
    pub first_dead_at: Time,
    pub last_dead_at: Time,
}

/// The groups of one part of the dead letters.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DeadLetterGroups<'a> {
    /// Largest first. After 1,000 groups, further texts are counted under a null `error`, and after 1,100 also under a
    /// null `code`.
    pub groups: Vec<DeadLetterGroup<'a>>,
    /// Pass this as `from` to continue. Null at the end.
    pub next: Option<u64>,
}

/// The edited copy of a dead letter.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Resent {
    /// The offset of the new message in the source topic.
    pub offset: u64,
}

/// The progress of a redrive.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Redrive {
    pub job: u64,
    pub total: u64,
    pub done: u64,
    pub finished: bool,
    pub cancelled: bool,
}

/// A redrive in a list.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct RedriveJob<'a> {
    #[serde(flatten)]
    pub progress: Redrive,
    pub topic: &'a str,
    pub subscription: &'a str,
    pub target: Word<RedriveTarget>,
    pub state: Word<JobState>,
    pub rate_per_s: Option<u32>,
    /// The rate if it is not a whole number per second.
    pub rate_per_hour: Option<u64>,
}

#[must_use]
pub const fn redrive_state(job: &call::RedriveJob) -> JobState {
    match (job.cancelled, job.finished) {
        (true, _) => JobState::Cancelled,
        (false, true) => JobState::Finished,
        (false, false) => JobState::Running,
    }
}

impl<'a> From<&'a DeadLetterDetails> for DeadLetter<'a> {
    fn from(DeadLetterDetails { letter, errors }: &'a DeadLetterDetails) -> Self {
        let attempt = |(nth, item): (usize, &'a HistoryView)| Attempt {
            at: Time(item.at),
            duration_ms: item.duration_ms,
            consumer: &item.consumer,
            outcome: &item.outcome,
            code: item.code,
            error: errors.get(nth).map_or("", String::as_str),
        };
        Self {
            offset: letter.offset.0,
            source_topic: &letter.source_topic,
            source_offset: letter.source_offset.0,
            subscription: &letter.subscription,
            attempts: letter.failures,
            deliveries: letter.deliveries,
            releases: letter.releases,
            redrives: letter.redrives,
            reason: Word(letter.reason),
            error: &letter.error,
            error_code: letter.error_code,
            consumer: &letter.consumer,
            published_at: Time(letter.published_at),
            first_attempt_at: letter.first_attempt_at.map(Time),
            dead_at: Time(letter.dead_at),
            history: letter.history.iter().enumerate().map(attempt).collect(),
            content: Content::decode(&letter.message),
        }
    }
}

impl<'a> From<&'a call::DeadLetterGroup> for DeadLetterGroup<'a> {
    fn from(group: &'a call::DeadLetterGroup) -> Self {
        Self {
            reason: group.reason.map(Word),
            code: group.code,
            error: group.error.as_deref(),
            shape: group.error.as_deref().map(call::error_shape),
            varies: group.shape.is_some(),
            count: group.count,
            first_offset: group.first_offset.0,
            first_dead_at: Time(group.first_dead_at),
            last_dead_at: Time(group.last_dead_at),
        }
    }
}

impl<'a> From<&'a call::DeadLetterGroups> for DeadLetterGroups<'a> {
    fn from(counted: &'a call::DeadLetterGroups) -> Self {
        Self {
            groups: counted.groups.iter().map(DeadLetterGroup::from).collect(),
            next: counted.next.map(|offset| offset.0),
        }
    }
}

impl From<&RedriveView> for Redrive {
    fn from(job: &RedriveView) -> Self {
        Self {
            job: job.job,
            total: job.total,
            done: job.done,
            finished: job.finished,
            cancelled: job.cancelled,
        }
    }
}

impl<'a> From<&'a call::RedriveJob> for RedriveJob<'a> {
    fn from(job: &'a call::RedriveJob) -> Self {
        Self {
            progress: Redrive {
                job: job.job,
                total: job.total,
                done: job.done,
                finished: job.finished,
                cancelled: job.cancelled,
            },
            topic: &job.topic,
            subscription: &job.subscription,
            target: Word(job.target),
            state: Word(redrive_state(job)),
            rate_per_s: job.rate_per_s,
            rate_per_hour: job.rate_per_hour,
        }
    }
}
