//! The results of changes and of their previews, with the counts of the messages that they affect.

use millpond_protocol::call::Impact;
use millpond_protocol::control::Request;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::json::value;

/// The request has taken effect.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Done {
    pub done: bool,
}

/// The object is gone.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Deleted {
    pub done: bool,
    pub existed: bool,
}

/// The object that a PUT has created or found.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(rename = "Created{T}"))]
pub struct Created<T> {
    #[serde(flatten)]
    pub object: T,
    /// False if it already existed with these settings.
    pub created: bool,
}

/// A change or its preview.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(rename = "{C}"))]
pub struct Change<C> {
    /// False for a preview.
    pub done: bool,
    /// False if a filter may yet skip some of the counted messages.
    pub exact: bool,
    #[serde(flatten)]
    pub counts: C,
    /// Present in the preview of a request that would also discard later messages. Pass it as `position` to rule that out.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    pub position: Option<u64>,
}

/// A deletion or its preview.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(rename = "{C}"))]
pub struct Deletion<C> {
    #[serde(flatten)]
    pub change: Change<C>,
    pub existed: bool,
}

/// The changed object, or a preview.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(rename = "{T}Update"))]
#[serde(untagged)]
pub enum Update<T> {
    Done(Updated<T>),
    Preview(UpdatePreview),
}

/// The changed object, with the counts of the affected messages.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(rename = "Updated{T}"))]
pub struct Updated<T> {
    #[serde(flatten)]
    object: T,
    #[serde(flatten)]
    outcome: UpdateOutcome,
}

/// The messages that an update would affect.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct UpdatePreview {
    /// Always false.
    done: bool,
    #[serde(flatten)]
    outcome: UpdateOutcome,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct UpdateOutcome {
    /// False if a filter may yet skip some of the counted messages.
    exact: bool,
    #[serde(flatten)]
    counts: UpdateCounts,
    /// Present if settings, or conditions of the filter, may not do what they appear to say.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

impl Done {
    pub const YES: Self = Self { done: true };
}

impl Deleted {
    pub const EXISTED: Self = Self { done: true, existed: true };
    pub const MISSING: Self = Self { done: true, existed: false };
}

impl<C: for<'a> From<&'a Impact>> Change<C> {
    #[must_use]
    pub fn done(impact: &Impact) -> Self {
        Self { done: true, ..Self::preview(impact) }
    }

    #[must_use]
    pub fn preview(impact: &Impact) -> Self {
        Self {
            done: false,
            exact: !impact.depends_on_filter,
            counts: impact.into(),
            position: impact.position,
        }
    }
}

impl<C> From<Change<C>> for Deletion<C> {
    fn from(change: Change<C>) -> Self {
        Self { change, existed: true }
    }
}

impl<T> Update<T> {
    /// Without an `object`, the update is a preview.
    #[must_use]
    pub fn new(object: Option<T>, impact: &Impact, mut warnings: Vec<String>) -> Self {
        if impact.blocks_publishes {
            let text = "the topic is at or over its limit, so publishes are refused until consumers catch up";
            warnings.push(text.to_owned());
        }
        let outcome =
            UpdateOutcome { exact: !impact.depends_on_filter, counts: impact.into(), warnings };
        match object {
            Some(object) => Self::Done(Updated { object, outcome }),
            None => Self::Preview(UpdatePreview { done: false, outcome }),
        }
    }
}

/// Returns the counts that apply to a purge, a deletion, a seek or an update.
#[must_use]
pub fn counts(request: &Request, impact: &Impact) -> Map<String, Value> {
    let counts = match request {
        Request::DeadPurge { .. } => value(&DeadLetterPurgeCounts::from(impact)),
        Request::SubscriptionSeek { .. } => value(&SeekCounts::from(impact)),
        Request::TopicUpdate { .. } | Request::SubscriptionUpdate { .. } => {
            value(&UpdateCounts::from(impact))
        }
        Request::SubscriptionDelete { .. } => value(&SubscriptionDeletionCounts::from(impact)),
        Request::TopicDelete { .. } => value(&TopicDeletionCounts::from(impact)),
        _ => value(&TopicPurgeCounts::from(impact)),
    };
    counts.as_object().cloned().unwrap_or_default()
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TopicPurgeCounts {
    /// Messages removed from the topic, finished or not.
    removed: u64,
    /// Unfinished messages that are discarded without a dead letter.
    dropped: u64,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TopicDeletionCounts {
    #[serde(flatten)]
    purge: TopicPurgeCounts,
    /// Dead letters that outlive the deletion.
    dead_letters_left: u64,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SubscriptionDeletionCounts {
    /// The unfinished messages of the subscription.
    dropped: u64,
    /// Those of them that stay in the topic, because they are unhandled.
    kept: u64,
    /// Dead letters that outlive the deletion.
    dead_letters_left: u64,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct UpdateCounts {
    #[serde(flatten)]
    purge: TopicPurgeCounts,
    /// Unfinished messages that become dead letters at once.
    dead_lettered: u64,
    /// Scheduled messages that will expire before they are due.
    expire_before_due: u64,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SeekCounts {
    from: Option<u64>,
    to: Option<u64>,
    /// Unfinished messages that now count as finished.
    skipped: u64,
    /// Finished messages that are delivered again.
    replayed: u64,
    /// Messages before the target that are not skipped, because they were redriven or run again.
    returned_kept: u64,
    /// Other messages before the target that a seek to a time does not skip, because they became due since or are not due yet.
    scheduled_kept: u64,
    /// Unfinished messages that become dead letters at once.
    dead_lettered: u64,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ReplayCounts {
    /// The offset at which the replay starts.
    from: Option<u64>,
    /// Finished messages that are delivered again.
    replayed: u64,
    /// Those of them that have expired, and so become dead letters at once.
    dead_lettered: u64,
    /// Those of them that have expired, and are dropped because of `drop_expired`.
    dropped: u64,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DeadLetterPurgeCounts {
    /// Dead letters that are deleted.
    purged: u64,
}

impl From<&Impact> for TopicPurgeCounts {
    fn from(impact: &Impact) -> Self {
        Self { removed: impact.removed, dropped: impact.dropped }
    }
}

impl From<&Impact> for TopicDeletionCounts {
    fn from(impact: &Impact) -> Self {
        Self { purge: impact.into(), dead_letters_left: impact.dead_letters_left }
    }
}

impl From<&Impact> for SubscriptionDeletionCounts {
    fn from(impact: &Impact) -> Self {
        Self {
            dropped: impact.dropped,
            kept: impact.kept,
            dead_letters_left: impact.dead_letters_left,
        }
    }
}

impl From<&Impact> for UpdateCounts {
    fn from(impact: &Impact) -> Self {
        Self {
            purge: impact.into(),
            dead_lettered: impact.dead_lettered,
            expire_before_due: impact.expire_before_due,
        }
    }
}

impl From<&Impact> for SeekCounts {
    fn from(impact: &Impact) -> Self {
        Self {
            from: impact.from.map(|offset| offset.0),
            to: impact.to.map(|offset| offset.0),
            skipped: impact.dropped,
            replayed: impact.replayed,
            returned_kept: impact.returned_kept,
            scheduled_kept: impact.scheduled_kept,
            dead_lettered: impact.dead_lettered,
        }
    }
}

impl From<&Impact> for ReplayCounts {
    fn from(impact: &Impact) -> Self {
        Self {
            from: impact.to.map(|offset| offset.0),
            replayed: impact.replayed,
            dead_lettered: impact.dead_lettered,
            dropped: impact.dropped,
        }
    }
}

impl From<&Impact> for DeadLetterPurgeCounts {
    fn from(impact: &Impact) -> Self {
        Self { purged: impact.removed }
    }
}

/// Returns the name of each setting in `config` and `rules` of `object` that differs from the `requested` one, with a
/// description of the difference.
#[must_use]
pub fn differences(object: &Value, requested: &Value) -> Vec<(String, String)> {
    ["config", "rules"]
        .into_iter()
        .flat_map(|group| {
            let existing = &object[group];
            let requested = requested[group].as_object();
            let requested = requested.into_iter().flatten();
            requested.map(move |(name, wanted)| (name, &existing[name], wanted))
        })
        .filter(|(_, found, wanted)| found != wanted)
        .map(|(name, found, wanted)| {
            let text = match (found, wanted) {
                (Value::Null, _) => format!("{name} is not set, but {wanted} was requested"),
                (_, Value::Null) => format!("{name} is {found}, but was not requested"),
                _ => format!("{name} is {found}, not {wanted}"),
            };
            (name.clone(), text)
        })
        .collect()
}
