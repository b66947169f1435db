//! The delayed messages that an operator has cancelled for a whole topic, or that newer ones have replaced there.

use std::collections::BTreeMap;
use std::ops::Range;

use millpond_protocol::TopicId;

use crate::state::dirty::{self, Dirty};
use crate::state::offsets::set::OffsetSet;

#[derive(Debug, Default)]
pub struct Edits {
    /// Offsets from each topic's `first` on that are finished for every queue subscription, including later ones.
    /// Unlike reclaimed messages they are still stored, because stream subscriptions read them. No set is empty.
    cancelled: BTreeMap<TopicId, OffsetSet>,
}

/// A topic, the number of a chunk of its cancelled offsets, and that chunk's bytes.
pub type CancelledChunk = (TopicId, u64, Vec<u8>);

impl Edits {
    pub fn cancel(&mut self, topic: TopicId, offset: u64, dirty: &mut Dirty) {
        self.cancelled.entry(topic).or_default().insert(offset);
        dirty.mark(dirty::CANCELLED);
    }

    /// Forgets the cancelled offsets among these, which the topic has trimmed or reclaimed.
    pub fn forget(&mut self, topic: TopicId, offsets: Range<u64>, dirty: &mut Dirty) {
        let Some(set) = self.cancelled.get_mut(&topic) else {
            return;
        };
        let lowest = set.next_present(offsets.start);
        if let Some(lowest) = lowest.filter(|lowest| *lowest < offsets.end) {
            set.remove_range(lowest..offsets.end);
            dirty.mark(dirty::CANCELLED);
        }
        if set.is_empty() {
            self.cancelled.remove(&topic);
        }
    }

    /// Restores the cancelled offsets. Returns false if a chunk is invalid.
    pub fn restore_cancelled(&mut self, chunks: Vec<CancelledChunk>) -> bool {
        chunks.into_iter().all(|(topic, key, bytes)| {
            !bytes.is_empty() && self.cancelled.entry(topic).or_default().set_chunk(key, &bytes)
        })
    }

    pub fn cancelled(&self, topic: TopicId) -> Option<&OffsetSet> {
        self.cancelled.get(&topic)
    }

    pub fn cancelled_chunks(&self) -> impl Iterator<Item = CancelledChunk> {
        self.cancelled.iter().flat_map(|(topic, set)| {
            set.chunk_keys().map(|key| (*topic, key, set.chunk_bytes(key)))
        })
    }
}
