//! Dead letters and their groups.

use millpond_protocol::call::{self, DeadLetterDetails, FailureCause};
use millpond_protocol::control::{DeadReason, HistoryView};
use serde::Serialize;

use crate::json::{Attempt, Content, Identity, OutageFailures, Time, Word};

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
    pub outage_failures: Option<OutageFailures<'a>>,
    #[serde(flatten)]
    pub identity: Identity<'a>,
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

impl<'a> DeadLetter<'a> {
    #[must_use]
    pub fn new(
        details: &'a DeadLetterDetails,
        id: &'a str,
        outage: Option<&'a call::OutageFailures>,
    ) -> Self {
        let DeadLetterDetails { letter, errors } = details;
        let attempt = |(nth, item): (usize, &'a HistoryView)| {
            let error = errors.get(nth).map_or("", String::as_str);
            Attempt {
                at: Time(item.at),
                duration_ms: item.duration_ms,
                consumer: &item.consumer,
                outcome: &item.outcome,
                cause: FailureCause::of(&item.outcome, error).map(Word),
                code: item.code,
                error,
            }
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
            outage_failures: outage.map(Into::into),
            identity: Identity::new(id, &letter.message),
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
