//! Message sizes in a snapshot, and their estimation for snapshots that were written without them.
//!
//! A chunk holds the blocks of 65,536 offsets, as a postcard list of (first offset, runs).

use bytes::Bytes;
use millpond_protocol::TopicId;

use super::read::{ORPHAN, Result};
use super::{encode_list, span};
use crate::queue::Queue;
use crate::snapshot::RestoreError;
use crate::state::dirty::{self, SIZES_SHIFT};
use crate::state::topic::Topic;

/// Only a row that represents lost log entries has more offsets than this.
const ROW_MESSAGES_MAX: u64 = 1 << 16;

impl Queue {
    pub(super) fn sizes_chunk(&self, id: TopicId, part: u64) -> Option<Bytes> {
        let topic = self.topics.get(&id)?;
        let (first, end) = span(part, SIZES_SHIFT, topic.first);
        let blocks = topic.sizes.blocks(first..end);
        encode_list(blocks.map(|(_, block)| block.encode()))
    }

    pub(super) fn read_sizes(&mut self, id: TopicId, blocks: &[(u64, &[u8])]) -> Result<()> {
        let topic = self.topics.get_mut(&id).ok_or(ORPHAN)?;
        let mut blocks = blocks.iter();
        let is_valid = blocks.all(|(first, runs)| topic.sizes.restore(*first, runs));
        let stored = topic.sizes.span();
        if is_valid
            && (stored.is_empty() || topic.first <= stored.start && stored.end <= topic.next)
        {
            Ok(())
        } else {
            Err(RestoreError::Contradiction("message sizes are invalid"))
        }
    }

    /// Gives every stored message the average size of its index row, and has the next snapshot write the result.
    pub(super) fn estimate_sizes(&mut self) {
        for topic in self.topics.values_mut() {
            estimate(topic);
            for chunk in size_chunks(topic) {
                self.dirty.mark(chunk);
            }
        }
    }
}

/// Returns the ids of the chunks that hold a topic's sizes, with repeats.
pub(super) fn size_chunks(topic: &Topic) -> impl Iterator<Item = u64> {
    let blocks = topic.sizes.blocks(topic.first..topic.next);
    blocks.map(|(key, _)| dirty::sizes(topic.id, key << dirty::SETS_SHIFT))
}

fn estimate(topic: &mut Topic) {
    // Sizes in a snapshot that claims an older format cannot be trusted.
    topic.sizes.remove(0..u64::MAX);
    let rows = topic.index.rows.iter().map(|row| (row.first, row.before));
    let ends = rows.clone().skip(1).chain([(topic.next, topic.index.total)]);
    for ((first, before), (end, after)) in rows.zip(ends) {
        let end = end.min(topic.next).min(first.saturating_add(ROW_MESSAGES_MAX));
        let bytes = after - before;
        let Some(average) = bytes.checked_div(end.saturating_sub(first)) else {
            continue;
        };
        // The first messages get one byte more, so that the row's sum is exact.
        let larger_end = first + bytes % (end - first);
        let mut at = topic.reclaimed.next_absent(first.max(topic.first));
        while at < end {
            let stop = if at < larger_end { larger_end } else { end };
            let stop =
                topic.reclaimed.next_present(at).map_or(stop, |reclaimed| reclaimed.min(stop));
            topic.sizes.push(at..stop, average + u64::from(at < larger_end));
            at = topic.reclaimed.next_absent(stop);
        }
    }
}
