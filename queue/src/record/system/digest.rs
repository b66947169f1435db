//! The record at which all members of a cluster hash the same slice of their state. See `snapshot/digest.rs`.

use millpond_protocol::{ProducerKey, SubscriptionId, TopicId};
use serde::{Deserialize, Serialize};

/// Names a slice of the state.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestRecord {
    pub from: DigestPosition,
    /// The slice ends with the item that uses this up. A short row costs 1.
    pub cost_max: u32,
}

/// A position in the order in which the state is hashed. It stays valid whatever happens to the state.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DigestPosition {
    pub(crate) owner: DigestOwner,
    pub(crate) item: DigestItem,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DigestOwner {
    Queue,
    Topic(TopicId),
    Subscription(SubscriptionId),
    Producer(ProducerKey),
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DigestItem {
    /// The snapshot chunk with this id.
    Chunk(u64),
    /// The row of a topic's index that begins at this offset.
    IndexRow(u64),
    /// The number of one of the owner's tables, and a packed key.
    Row(u8, u128),
}

impl DigestPosition {
    /// The position before the whole state.
    pub const START: Self = Self { owner: DigestOwner::Queue, item: DigestItem::FIRST };
}

impl DigestItem {
    pub const FIRST: Self = Self::Chunk(0);
}
