//! The records of work that is too much for one round, and so is done in steps. They are written from
//! `Level::Accounting` on.

use millpond_protocol::control::{DeadFilter, RedriveTarget};
use millpond_protocol::{Offset, SessionId, SubscriptionId, Timestamp, TopicId};
use serde::{Deserialize, Serialize};

use crate::record::{Keep, LeaseRange, Record, SqsQueueRecord, StartPosition};

/// Variants are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BulkRecord {
    /// Has the effect of the operation's own record, once its last step is applied. Its timestamp identifies it.
    Begin(BulkOperation),
    /// Carries out an operation for the offsets outside `low..high`. It is the last step if that range is empty.
    Step {
        id: Timestamp,
        low: Offset,
        high: Offset,
    },
    /// Ends the earliest of a topic's delays that are over.
    EndDelays {
        topic: TopicId,
    },
    /// Continues to trim a topic's finished messages.
    Trim {
        topic: TopicId,
    },
    /// Continues to queue a topic's messages that have a TTL of their own for expiry again.
    RestoreExpirations {
        topic: TopicId,
    },
    EndLeases(Box<EndedLeases>),
    Redrive(Box<CountedRedrive>),
    /// An operation that is refused if it would discard more than its preview has counted. It needs `Level::Successors`.
    Confirmed {
        operation: BulkOperation,
        /// See [`Queue::arrival_position`](crate::Queue::arrival_position).
        position: u64,
        /// Whether it takes the place of `Begin`, and not of the operation's own record.
        has_steps: bool,
    },
}

/// Some of the leases of a session that is about to end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedLeases {
    pub session: SessionId,
    /// The client has asked to close the session, so it is not told.
    pub is_clean: bool,
    pub released: Vec<LeaseRange>,
    /// Started leases of a lost session.
    pub suspects: Vec<LeaseRange>,
}

/// Has the effect of a [`Record::Redrive`] whose dead letters were counted beforehand.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountedRedrive {
    pub topic: TopicId,
    pub source_topic: String,
    pub subscription: String,
    pub filter: DeadFilter,
    pub rate_per_s: Option<u32>,
    pub target: RedriveTarget,
    pub counts: LetterCounts,
}

/// The number of dead letters that match a filter, and of those among them that may be redriven.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LetterCounts {
    pub matching: u64,
    pub redrivable: u64,
}

impl LetterCounts {
    pub(crate) fn add(&mut self, is_redrivable: bool) {
        self.matching += 1;
        self.redrivable += u64::from(is_redrivable);
    }
}

/// An operation that may have to visit every message of a topic. Variants are only ever appended.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BulkOperation {
    Seek(SubscriptionId, StartPosition),
    Purge(TopicId),
    DeleteTopic(TopicId),
    DeleteSubscription(SubscriptionId),
    DeleteSqsQueue(SubscriptionId),
    Rewind(SubscriptionId, StartPosition, Keep),
}

impl Record<'_> {
    /// Returns the subscription, the target and the kept messages of a seek of any kind.
    #[must_use]
    pub fn as_seek(&self) -> Option<(SubscriptionId, StartPosition, Keep)> {
        BulkOperation::of(self)?.as_seek()
    }

    /// Returns the operation that a record carries out or begins, unless it is refused.
    #[must_use]
    pub fn operation(&self) -> Option<BulkOperation> {
        match self {
            Self::Bulk(BulkRecord::Begin(operation) | BulkRecord::Confirmed { operation, .. }) => {
                Some(*operation)
            }
            other => BulkOperation::of(other),
        }
    }
}

impl BulkOperation {
    /// Returns the operation that a record carries out at once, if it is one.
    #[must_use]
    pub fn of(record: &Record<'_>) -> Option<Self> {
        Some(match record {
            Record::SubscriptionSeek { subscription, to } => Self::Seek(*subscription, *to),
            Record::SubscriptionRewind { subscription, to, keep } => {
                Self::Rewind(*subscription, *to, *keep)
            }
            Record::TopicPurge { topic } => Self::Purge(*topic),
            Record::TopicDelete { topic } => Self::DeleteTopic(*topic),
            Record::SubscriptionDelete { subscription } => Self::DeleteSubscription(*subscription),
            Record::SqsQueue(record) => match **record {
                SqsQueueRecord::Delete { subscription } => Self::DeleteSqsQueue(subscription),
                _ => return None,
            },
            _ => return None,
        })
    }

    /// See [`Record::as_seek`].
    pub(crate) fn as_seek(self) -> Option<(SubscriptionId, StartPosition, Keep)> {
        match self {
            Self::Seek(subscription, to) => Some((subscription, to, Keep::Nothing)),
            Self::Rewind(subscription, to, keep) => Some((subscription, to, keep)),
            _ => None,
        }
    }

    /// Returns the record that carries out the operation at once.
    pub(crate) fn record(self) -> Record<'static> {
        match self {
            Self::Seek(subscription, to) => Record::SubscriptionSeek { subscription, to },
            Self::Rewind(subscription, to, keep) => {
                Record::SubscriptionRewind { subscription, to, keep }
            }
            Self::Purge(topic) => Record::TopicPurge { topic },
            Self::DeleteTopic(topic) => Record::TopicDelete { topic },
            Self::DeleteSubscription(subscription) => Record::SubscriptionDelete { subscription },
            Self::DeleteSqsQueue(subscription) => {
                Record::SqsQueue(Box::new(SqsQueueRecord::Delete { subscription }))
            }
        }
    }
}
