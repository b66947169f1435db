//! The types of version 0.2.0 for operators' edits and for work that is done in steps.

use std::ops::Range;

use millpond_protocol::call::Selection;
use millpond_protocol::control::RedriveTarget;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId, WireError};
use serde::{Deserialize, Serialize};

use super::convert::{Convert, convert, released};
use crate::record::tagged_fields;
use crate::{Collection, CountedRedrive, EditItem, EndedLeases, Record, StartPosition, internal};

released! {
    /// An operator's change to messages or dead letters.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[expect(clippy::large_enum_variant, reason = "a released type cannot change")]
    pub enum EditRecord {
        Edit { collection: Collection, change: Change, items: Vec<EditItem> },
        StartJob(value: BulkActionPlan) => StartBulkAction,
        JobStep { job: u64, items: Vec<EditItem>, next: Offset } => BulkActionStep { bulk_action, items, next },
        CancelJob { job: u64 } => CancelBulkAction { bulk_action },
        Resent { topic: TopicId, letter: (TopicId, Offset), target: RedriveTarget },
        JobStepSkipping { job: u64, items: Vec<EditItem>, expiring: Vec<Offset>, next: Offset }
            => BulkActionStepSkipping { bulk_action, items, expiring, next },
    }
}

impl EditRecord {
    /// Returns the messages that it names.
    #[must_use]
    pub fn items(&self) -> &[EditItem] {
        match self {
            Self::Edit { items, .. }
            | Self::JobStep { items, .. }
            | Self::JobStepSkipping { items, .. } => items,
            _ => &[],
        }
    }
}

released! {
    /// An edit whose arguments are resolved.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub enum Change {
        Cancel,
        Reschedule(value: Timestamp),
        RunNow,
        DeadLetter { operator: String },
        Redrive(value: RedriveTarget),
        Purge,
        CancelRunning,
        RunAgain,
    }
}

released! {
    /// The fixed part of a bulk action.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub struct BulkActionPlan {
        pub topic: String,
        pub subscription: Option<String>,
        pub collection: Collection,
        pub change: Change,
        #[serde(with = "tagged_fields")]
        pub selection: Selection,
        pub limit: Option<u64>,
        pub rate: BulkActionRate,
    }
}

released! {
    /// The limit on a bulk action's changes.
    #[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub enum BulkActionRate {
        Unlimited,
        PerSecond(value: u32),
        PerHour(value: u64),
    }
}

impl BulkActionRate {
    /// Returns the limit per hour.
    #[must_use]
    pub fn per_hour(self) -> Option<u64> {
        match self {
            Self::Unlimited => None,
            Self::PerSecond(rate) => Some(u64::from(rate) * 3_600),
            Self::PerHour(rate) => Some(rate),
        }
    }
}

released! {
    /// The work that a running bulk action has next.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct NextStep {
        pub search: Search,
        pub offsets_max: usize,
        pub rate_per_hour: Option<u64>,
    }
}

released! {
    /// A search through a range of a collection.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Search {
        pub collection: Collection,
        pub selection: Selection,
        pub change: Option<Change>,
        pub offsets: Range<u64>,
    }
}

impl Search {
    /// Checks that every condition can apply to the collection.
    pub fn check(&self) -> Result<(), WireError> {
        internal::Search::check(&convert(self))
    }
}

released! {
    /// A part of work that is too much for one round.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub enum BulkRecord {
        Begin(value: BulkOperation),
        Step { id: Timestamp, low: Offset, high: Offset },
        EndDelays { topic: TopicId },
        Trim { topic: TopicId },
        RestoreExpirations { topic: TopicId },
        EndLeases(value: Box<EndedLeases>),
        Redrive(value: Box<CountedRedrive>),
    }
}

released! {
    /// An operation that may have to visit every message of a topic.
    #[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub enum BulkOperation {
        Seek(first: SubscriptionId, second: StartPosition),
        Purge(value: TopicId),
        DeleteTopic(value: TopicId),
        DeleteSubscription(value: SubscriptionId),
        DeleteSqsQueue(value: SubscriptionId),
    }
}

impl BulkOperation {
    /// Returns the operation that a record carries out at once, if it is one.
    #[must_use]
    pub fn of(record: &Record<'_>) -> Option<Self> {
        internal::BulkOperation::of(&convert(record))?.convert()
    }
}
