//! The recovery hint that opens a commit group.

use millpond_protocol::{Epoch, Offset, ProducerKey, Sequence, TopicId};
use serde::{Deserialize, Serialize};

/// The content of [`Record::Hint`](crate::record::Record::Hint).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryHint<'a> {
    pub next_topic: u32,
    pub next_subscription: u32,
    pub next_producer: u64,
    /// The topics that the group publishes to.
    #[serde(borrow)]
    pub topics: Vec<TopicHint<'a>>,
    /// The producers that publish in the group.
    #[serde(borrow)]
    pub producers: Vec<ProducerHint<'a>>,
}

/// A topic's offsets and size, as part of a [`RecoveryHint`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicHint<'a> {
    pub topic: TopicId,
    pub name: &'a str,
    pub first: Offset,
    pub next: Offset,
    /// The size of the messages from `first` on.
    pub bytes: u64,
}

/// A producer's epoch and last accepted sequence, as part of a [`RecoveryHint`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProducerHint<'a> {
    pub producer: ProducerKey,
    pub topic: TopicId,
    pub name: Option<&'a str>,
    pub epoch: Epoch,
    pub last: Sequence,
}
