//! The records of SQS queues. An SQS queue is a topic with one subscription, which the SQS API
//! creates, configures and deletes as a unit. The API keeps its own attributes in the subscription's labels.

use millpond_protocol::call::{DecodeError, UnknownTags, Value};
use millpond_protocol::rules::{SubscriptionRules, TopicRules};
use millpond_protocol::{Offset, SubscriptionId, TopicId};
use serde::{Deserialize, Serialize};

/// Changes to an SQS queue, which take effect together or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueChange {
    /// Labels to set, or with `None` to remove.
    pub labels: Vec<(String, Option<String>)>,
    /// The age at which an unfinished message is dropped, in milliseconds.
    pub max_age_ms: Option<u64>,
    /// A new dead-letter topic. `Some(None)` returns to the default one, with the highest delivery limit.
    pub dead_letter: Option<Option<DeadLetterLink>>,
    /// Whether this counts as a change of settings, which updates the time of the last change.
    pub is_setting: bool,
}

/// Sends a message to an existing topic once it has been delivered `max_deliveries` times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterLink {
    pub topic: String,
    pub max_deliveries: u32,
}

/// The rules of a new SQS queue. The log stores each set as tagged fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "[Vec<u8>; 2]", try_from = "[Vec<u8>; 2]")]
pub struct QueueRules {
    pub topic: TopicRules,
    pub subscription: SubscriptionRules,
}

impl From<QueueRules> for [Vec<u8>; 2] {
    fn from(rules: QueueRules) -> Self {
        [rules.topic.encode(), rules.subscription.encode()]
    }
}

impl TryFrom<[Vec<u8>; 2]> for QueueRules {
    type Error = DecodeError;

    fn try_from([topic, subscription]: [Vec<u8>; 2]) -> Result<Self, DecodeError> {
        Ok(Self {
            topic: Value::decode(&topic, UnknownTags::Refuse)?,
            subscription: Value::decode(&subscription, UnknownTags::Refuse)?,
        })
    }
}

/// A change of state that concerns an SQS queue. Variants are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SqsQueueRecord {
    /// Creates the subscription, and the topic if it is missing.
    Create {
        topic: String,
        subscription: String,
        change: QueueChange,
    },
    Update {
        subscription: SubscriptionId,
        change: QueueChange,
    },
    /// Deletes the subscription, and its topic if that has no other.
    Delete {
        subscription: SubscriptionId,
    },
    /// Starts moving the subscription's waiting messages to `destination`, or else back to where they failed.
    StartMove {
        subscription: SubscriptionId,
        destination: Option<TopicId>,
        rate_per_s: Option<u32>,
    },
    /// Moves the next messages of a task, and records the offset at which it continues.
    MoveStep {
        subscription: SubscriptionId,
        task: u64,
        offsets: Vec<Offset>,
        next: Offset,
    },
    CancelMove {
        subscription: SubscriptionId,
        task: u64,
    },
    /// Like `Create`. The topic's rules are updated even if it exists already.
    CreateWithRules {
        topic: String,
        subscription: String,
        change: QueueChange,
        rules: Box<QueueRules>,
    },
    /// Like `Update`, and switches on fair sharing unless the subscription has a rule that excludes it.
    ShareFairly {
        subscription: SubscriptionId,
        change: QueueChange,
    },
}
