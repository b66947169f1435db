//! The records of idempotency keys and unique keys.
//!
//! ```text
//! Keyed  0 as Admitted, or as Append without a producer | 28 u32 size of the key check
//!        32 messages | the key check in postcard
//! ```

use millpond_protocol::{Offset, TopicId};
use serde::{Deserialize, Serialize};

use crate::record::encoding::hot::{publish_with_trailer, split_trailer};
use crate::record::{PublishRecord, Record, RecordError, get, kind, put};

/// An admitted publish in which at least one message has an idempotency key or a unique key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyedPublish<'a> {
    pub publish: PublishRecord<'a>,
    pub check: KeyCheck,
}

/// The claims that admission found for a batch.
///
/// `apply` relies on these instead of looking for older claims itself. The record thus decides its own offsets, even
/// if it is replayed after the loss of the entries that made or ended those claims.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyCheck {
    /// The topic's next offset at admission. The claim of any later message was unknown then, and holds.
    pub next: Offset,
    /// The messages whose key was claimed, by ascending index in the batch, each with the claimant's offset.
    pub repeats: Vec<(u32, Offset)>,
}

/// A change to the claims of a topic. Variants are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClaimRecord {
    /// Removes the expired claims whose digests are in `from..=through`.
    Sweep { topic: TopicId, from: u128, through: u128 },
    /// Ends every claim.
    Clear { topic: TopicId },
}

impl KeyCheck {
    /// Returns an upper bound on the encoded size of the check for `count` messages.
    pub(crate) const fn bytes_max(count: u32) -> usize {
        16 + 12 * count as usize
    }
}

impl<'a> KeyedPublish<'a> {
    /// Appends the bytes that follow the messages to `trailer`, which must be empty. Returns those that precede them.
    pub fn frame(&self, trailer: &mut Vec<u8>) -> [u8; crate::record::PUBLISH_FIXED_BYTES] {
        put(&self.check, trailer);
        publish_with_trailer(&self.publish, trailer.len())
    }

    pub(in crate::record) fn encode(&self, out: &mut Vec<u8>) {
        let mut trailer = Vec::new();
        out.extend_from_slice(&self.frame(&mut trailer));
        out.extend_from_slice(self.publish.messages);
        out.extend_from_slice(&trailer);
    }

    pub(in crate::record) fn decode(bytes: &'a [u8]) -> Result<Record<'a>, RecordError> {
        let kind = kind::Keyed;
        let (publish, trailer) = split_trailer(bytes).ok_or(RecordError::Layout { kind })?;
        let check = get(kind, trailer)?;
        Ok(Record::Keyed(Box::new(Self { publish, check })))
    }
}
