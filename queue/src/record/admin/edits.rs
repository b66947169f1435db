//! The records by which an operator changes messages and dead letters, by offset or as a bulk action.
//!
//! Variants are only ever appended. A record names at most `EDIT_OFFSETS_MAX` offsets, and `apply` checks each again.

use millpond_protocol::call::{Edit, EditAction, Selection};
use millpond_protocol::control::{DeadFilter, RedriveTarget};
use millpond_protocol::rules::rate_fields;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};
use serde::{Deserialize, Serialize};

use crate::record::{HistoryItem, LetterCounts};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EditRecord {
    Edit {
        collection: Collection,
        change: Change,
        items: Vec<EditItem>,
    },
    /// Starts a bulk action over the offsets that its collection has now.
    StartBulkAction(BulkActionPlan),
    /// Changes a bulk action's next matches, and records the offset at which it continues.
    BulkActionStep {
        bulk_action: u64,
        items: Vec<EditItem>,
        next: Offset,
    },
    /// Stops a bulk action, which may also be one that `Record::Redrive` started.
    CancelBulkAction {
        bulk_action: u64,
    },
    /// Declares that the last message of `topic` is the edited copy of a dead letter. It must directly follow the
    /// `Append` of that message in the same log entry, which makes the two atomic.
    Resent {
        topic: TopicId,
        letter: (TopicId, Offset),
        target: RedriveTarget,
    },
    /// A `BulkActionStep` that also counts the matches in `expiring` as skipped: they would expire before their new due
    /// time, have been handled, or would reach no subscription. It needs `Level::Accounting`.
    BulkActionStepSkipping {
        bulk_action: u64,
        items: Vec<EditItem>,
        expiring: Vec<Offset>,
        next: Offset,
    },
    /// A `StartBulkAction` for a redrive whose dead letters were counted beforehand. It needs `Level::Causes`.
    StartCounted(BulkActionPlan, LetterCounts),
    /// Declares that the next message of its topic is for this subscription alone, so that no other sorts it. It must
    /// directly precede the `Append` and the `Resent` of that copy in the same log entry. It needs `Level::Tasks`.
    AddressNext(SubscriptionId),
}

/// The messages that an edit or a search concerns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Collection {
    /// A topic's delayed messages that are not due yet, for all queue subscriptions.
    Delayed(TopicId),
    /// The unfinished messages of a queue subscription.
    Subscription(SubscriptionId),
    /// The dead letters of (`source_topic`, `subscription`) stored in `topic`.
    DeadLetters { topic: TopicId, source_topic: String, subscription: String },
}

/// An edit whose arguments are resolved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    Cancel,
    Reschedule(Timestamp),
    RunNow,
    DeadLetter {
        operator: String,
    },
    Redrive(RedriveTarget),
    Purge,
    /// A `Cancel` that also ends the message's lease. It needs `Level::Accounting`.
    CancelRunning,
    /// It needs `Level::Accounting`.
    RunAgain,
    /// A `DeadLetter` that also ends the message's lease. It needs `Level::Outages`.
    DeadLetterRunning {
        operator: String,
    },
}

/// One message to change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EditItem {
    pub offset: Offset,
    /// For `Change::DeadLetter`, the dead letter's history, which ends with the operator's rejection. Otherwise empty.
    pub history: Vec<HistoryItem>,
}

/// The fixed part of a bulk action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BulkActionPlan {
    /// The names under which the bulk action is listed, also after they are deleted.
    pub topic: String,
    pub subscription: Option<String>,
    pub collection: Collection,
    pub change: Change,
    #[serde(with = "tagged_fields")]
    pub selection: Selection,
    pub limit: Option<u64>,
    pub rate: BulkActionRate,
}

/// The limit on a bulk action's changes. The first two variants have the bytes of the `Option<u32>` of earlier data formats.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BulkActionRate {
    Unlimited,
    PerSecond(u32),
    /// It needs `Level::Accounting`.
    PerHour(u64),
    /// It needs `Level::Tasks`.
    PerDay(u64),
}

impl Collection {
    /// Returns the number by which a count names the owner of its offsets. One that is created again gets another.
    #[must_use]
    pub fn count_owner(&self) -> u64 {
        match self {
            Self::Delayed(topic) | Self::DeadLetters { topic, .. } => u64::from(topic.0) * 2,
            Self::Subscription(id) => u64::from(id.0) * 2 + 1,
        }
    }
}

impl BulkActionPlan {
    /// Returns the plan that changes a subscription's dead letters, which are stored in the topic `dead`.
    pub(crate) fn for_dead_letters(
        dead: TopicId,
        topic: &str,
        subscription: &str,
        filter: &DeadFilter,
        change: Change,
        rate: BulkActionRate,
    ) -> Self {
        Self {
            topic: topic.to_owned(),
            subscription: Some(subscription.to_owned()),
            collection: Collection::DeadLetters {
                topic: dead,
                source_topic: topic.to_owned(),
                subscription: subscription.to_owned(),
            },
            change,
            selection: Selection::of_dead_filter(filter),
            limit: filter.limit,
            rate,
        }
    }

    /// Returns the dead-letter topic, the source topic and the subscription of a redrive whose matches are counted at its
    /// start. Conditions on contents would make that too slow.
    pub(crate) fn counted_source(&self) -> Option<(TopicId, &str, &str)> {
        match (&self.collection, &self.change) {
            (Collection::DeadLetters { topic, source_topic, subscription }, Change::Redrive(_))
                if !self.selection.tests_content() =>
            {
                Some((*topic, source_topic, subscription))
            }
            _ => None,
        }
    }
}

impl BulkActionRate {
    /// Converts the rate of a record in which 0 means no limit.
    pub(crate) fn per_second(rate: Option<u32>) -> Self {
        rate.filter(|rate| *rate > 0).map_or(Self::Unlimited, Self::PerSecond)
    }

    /// Returns the limit per day.
    #[must_use]
    pub fn per_day(self) -> Option<u64> {
        match self {
            Self::Unlimited => None,
            Self::PerSecond(rate) => Some(u64::from(rate) * 86_400),
            Self::PerHour(rate) => Some(rate.saturating_mul(24)),
            Self::PerDay(rate) => Some(rate),
        }
    }

    /// Returns the fields `rate_per_s`, `rate_per_hour` and `rate_per_day` of a bulk action's views.
    pub(crate) fn fields(self) -> (Option<u32>, Option<u64>, Option<u64>) {
        match self {
            Self::Unlimited => (None, None, None),
            Self::PerSecond(rate) => (Some(rate), None, None),
            Self::PerHour(rate) => (None, Some(rate), None),
            Self::PerDay(rate) => (None, rate_fields(rate).0, Some(rate)),
        }
    }
}

impl EditRecord {
    /// Returns the messages that it names.
    #[must_use]
    pub fn items(&self) -> &[EditItem] {
        match self {
            Self::Edit { items, .. }
            | Self::BulkActionStep { items, .. }
            | Self::BulkActionStepSkipping { items, .. } => items,
            _ => &[],
        }
    }
}

impl Change {
    /// Returns whether it also applies to a leased message.
    pub(crate) fn ends_leases(&self) -> bool {
        matches!(self, Self::CancelRunning | Self::DeadLetterRunning { .. })
    }

    /// Returns the operator, if the change makes dead letters.
    pub(crate) fn rejecter(&self) -> Option<&str> {
        match self {
            Self::DeadLetter { operator } | Self::DeadLetterRunning { operator } => Some(operator),
            _ => None,
        }
    }

    /// Returns the change as users see it.
    pub(crate) fn edit(&self) -> Edit {
        match self {
            Self::Cancel => EditAction::Cancel.into(),
            Self::Reschedule(at) => Edit::reschedule_at(*at),
            Self::RunNow => EditAction::RunNow.into(),
            Self::DeadLetter { .. } => EditAction::DeadLetter.into(),
            Self::Redrive(target) => EditAction::redrive_to(*target).into(),
            Self::Purge => EditAction::Purge.into(),
            Self::CancelRunning => Edit::cancel_running(),
            Self::DeadLetterRunning { .. } => Edit::dead_letter_running(),
            Self::RunAgain => EditAction::RunAgain.into(),
        }
    }
}

/// Stores a structure as its tagged fields, so that it can gain more.
pub(crate) mod tagged_fields {
    use millpond_protocol::call::{UnknownTags, Value};
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(value: &impl Value, out: S) -> Result<S::Ok, S::Error> {
        value.encode().serialize(out)
    }

    pub fn deserialize<'de, D: Deserializer<'de>, T: Value>(input: D) -> Result<T, D::Error> {
        let fields = Vec::<u8>::deserialize(input)?;
        T::decode(&fields, UnknownTags::Refuse).map_err(serde::de::Error::custom)
    }
}
