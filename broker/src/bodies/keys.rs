//! The key index: a 16-bit fingerprint of each message's key and idempotency key, by the offset of its body.
//!
//! A search by key reads only the bodies that have the wanted fingerprint, and those that the index does not know. The
//! index learns of a message when it is appended, and when a search reads it. It is not stored, so the first search
//! after a restart reads the older bodies again.
//!
//! A body never changes and a topic's ID is never reused, so no fingerprint can become wrong. When the index is full,
//! the blocks with the oldest messages are dropped, and that also removes those whose messages are gone.
//!
//! A filter for each segment would rule out nothing for a frequent key, and a stored index would cost every publish a
//! write.

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::call::MessageQuery;
use millpond_protocol::{MessageView, Offset, Timestamp, TopicId};
use xxhash_rust::xxh3::xxh3_64;

use crate::shard::io::AppendedBatch;

/// The number of consecutive offsets in a block.
const BLOCK_MESSAGES: usize = 4_096;
/// The memory of a block apart from its lists, in two trees whose nodes may be half empty.
const BLOCK_BYTES: usize = 2 * size_of::<(BlockId, Block, Timestamp, BlockId)>();
/// The fingerprint of a missing or empty key.
const NO_KEY: u16 = 0;

/// A topic, and the number of a block in it.
type BlockId = (TopicId, u64);

pub(crate) struct KeyIndex {
    capacity: usize,
    bytes: usize,
    blocks: BTreeMap<BlockId, Block>,
    /// Every block, under the time of one of its messages.
    by_age: BTreeSet<(Timestamp, BlockId)>,
}

struct Block {
    /// A bit for each message that is known. It is freed once all are.
    known: Box<[u64]>,
    known_count: usize,
    /// The fingerprints of the keys, and of the idempotency keys. A list ends when no later message has such a key.
    fingerprints: [Vec<u16>; 2],
}

/// The fingerprints of one message.
pub(crate) struct MessageKeys {
    body: (TopicId, Offset),
    stamp: Timestamp,
    fingerprints: [u16; 2],
}

/// The fingerprints that a message must have to match a query.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Fingerprints([Option<u16>; 2]);

impl KeyIndex {
    pub fn new(capacity: usize) -> Self {
        Self { capacity, bytes: 0, blocks: BTreeMap::new(), by_age: BTreeSet::new() }
    }

    /// Adds messages, and drops the oldest blocks beyond the capacity.
    pub fn add(&mut self, messages: impl Iterator<Item = MessageKeys>) {
        let mut messages = messages.peekable();
        while let Some(first) = messages.peek() {
            let (id, _) = locate(first.body);
            let before = self.blocks.get(&id).map(Block::bytes);
            if before.is_none() {
                self.by_age.insert((first.stamp, id));
            }
            let block = self.blocks.entry(id).or_insert_with(Block::new);
            while let Some(message) = messages.next_if(|next| locate(next.body).0 == id) {
                block.set(locate(message.body).1, message.fingerprints);
            }
            self.bytes = self.bytes + block.bytes() - before.unwrap_or(0);
            while self.bytes > self.capacity
                && let Some((_, oldest)) = self.by_age.pop_first()
            {
                self.bytes -= self.blocks.remove(&oldest).map_or(0, |old| old.bytes());
            }
        }
    }

    /// Returns for each body whether its message may have the wanted keys.
    pub fn may_match(
        &self,
        bodies: impl Iterator<Item = (TopicId, Offset)>,
        wanted: Fingerprints,
    ) -> Vec<bool> {
        let mut last: Option<(BlockId, Option<&Block>)> = None;
        let may_match = |body| {
            let (id, nth) = locate(body);
            last.take_if(|(of, _)| *of != id);
            let (_, block) = last.get_or_insert_with(|| (id, self.blocks.get(&id)));
            block.is_none_or(|block| block.may_match(nth, wanted))
        };
        bodies.map(may_match).collect()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Block {
    fn new() -> Self {
        Self {
            known: vec![0; BLOCK_MESSAGES / 64].into(),
            known_count: 0,
            fingerprints: Default::default(),
        }
    }

    #[inline]
    fn set(&mut self, nth: usize, fingerprints: [u16; 2]) {
        if self.is_known(nth) {
            return;
        }
        self.known[nth / 64] |= 1 << (nth % 64);
        self.known_count += 1;
        if self.known_count == BLOCK_MESSAGES {
            self.known = Box::default();
        }
        for (list, fingerprint) in self.fingerprints.iter_mut().zip(fingerprints) {
            if fingerprint == NO_KEY {
                continue;
            }
            if nth >= list.len() {
                list.reserve_exact((nth + 1).next_power_of_two() - list.len());
                list.resize(nth + 1, NO_KEY);
            }
            list[nth] = fingerprint;
        }
    }

    fn may_match(&self, nth: usize, Fingerprints(wanted): Fingerprints) -> bool {
        let has = |(list, wanted): (&Vec<u16>, Option<u16>)| {
            wanted.is_none_or(|wanted| list.get(nth).copied().unwrap_or(NO_KEY) == wanted)
        };
        !self.is_known(nth) || self.fingerprints.iter().zip(wanted).all(has)
    }

    #[inline]
    fn is_known(&self, nth: usize) -> bool {
        let word = self.known.get(nth / 64);
        word.is_none_or(|word| word >> (nth % 64) & 1 == 1)
    }

    fn bytes(&self) -> usize {
        let fingerprints: usize = self.fingerprints.iter().map(Vec::capacity).sum();
        BLOCK_BYTES + size_of_val(&*self.known) + fingerprints * size_of::<u16>()
    }
}

impl MessageKeys {
    #[inline]
    pub fn of(body: (TopicId, Offset), stamp: Timestamp, message: &MessageView<'_>) -> Self {
        let claimed = message.idempotency_key().map(|key| key.bytes);
        let fingerprints = [message.key(), claimed.unwrap_or_default()].map(fingerprint);
        Self { body, stamp, fingerprints }
    }

    pub fn of_batch(batch: &AppendedBatch) -> impl Iterator<Item = Self> {
        let mut rest = &batch.messages[..];
        (0..u64::from(batch.count)).map_while(move |nth| {
            let (message, after) = MessageView::split(rest).ok()?;
            rest = after;
            let body = (batch.topic, Offset(batch.base.0 + nth));
            Some(Self::of(body, batch.stamp, &message))
        })
    }
}

impl Fingerprints {
    pub fn wanted_by(query: &MessageQuery) -> Self {
        Self([&query.key, &query.idempotency_key].map(|key| key.as_deref().map(fingerprint)))
    }

    /// Returns whether the query names no key, so that the index rules out no message.
    pub fn is_any(self) -> bool {
        self.0 == [None, None]
    }
}

/// Returns the block of a body, and its place there.
#[inline]
fn locate((topic, offset): (TopicId, Offset)) -> (BlockId, usize) {
    let size = BLOCK_MESSAGES as u64;
    ((topic, offset.0 / size), (offset.0 % size) as usize)
}

#[inline]
fn fingerprint(key: &[u8]) -> u16 {
    match key {
        [] => NO_KEY,
        _ => (xxh3_64(key) as u16).max(NO_KEY + 1),
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const TOPIC: TopicId = TopicId(1);

    /// Adds messages whose fingerprints are `keys` of their offset.
    fn add(index: &mut KeyIndex, offsets: Range<u64>, keys: fn(u64) -> [u16; 2]) {
        index.add(offsets.map(|offset| MessageKeys {
            body: (TOPIC, Offset(offset)),
            stamp: Timestamp(offset),
            fingerprints: keys(offset),
        }));
    }

    fn candidates(index: &KeyIndex, offsets: Range<u64>, wanted: [Option<u16>; 2]) -> Vec<u64> {
        let bodies = offsets.clone().map(|offset| (TOPIC, Offset(offset)));
        let all = offsets.zip(index.may_match(bodies, Fingerprints(wanted)));
        all.filter_map(|(at, may)| may.then_some(at)).collect()
    }

    #[test]
    fn only_known_messages_without_the_wanted_keys_are_ruled_out() {
        let mut index = KeyIndex::new(1 << 20);
        let keys = |offset| [(offset % 5_000) as u16, u16::from(offset == 5_007)];
        add(&mut index, 3_000..9_999, keys);
        add(&mut index, 2..3_001, keys);
        let found = |wanted| candidates(&index, 0..10_000, wanted);
        assert_eq!(found([Some(7), None]), [0, 1, 7, 5_007, 9_999]);
        assert_eq!(found([Some(7), Some(1)]), [0, 1, 5_007, 9_999]);
        assert_eq!(found([Some(NO_KEY), None]), [0, 1, 5_000, 9_999]);
        assert_eq!(found([None, None]).len(), 10_000);
    }

    #[test]
    fn a_key_takes_two_bytes_and_a_message_without_one_almost_nothing() {
        let count = 25 * BLOCK_MESSAGES;
        let bytes = |keys| {
            let mut index = KeyIndex::new(usize::MAX);
            add(&mut index, 0..count as u64, keys);
            index.bytes()
        };
        assert!(bytes(|_| [NO_KEY; 2]) < count / 10);
        assert!(bytes(|_| [NO_KEY, 1]) < 2 * count + count / 10);
    }

    #[test]
    fn a_full_index_keeps_the_newest_messages() {
        let capacity = 20 << 10;
        let block = BLOCK_MESSAGES as u64;
        let mut index = KeyIndex::new(capacity);
        add(&mut index, 0..5 * block, |_| [1, NO_KEY]);
        // A search reads the forgotten messages, which must not displace newer ones.
        add(&mut index, 0..block, |_| [1, NO_KEY]);
        assert!(index.bytes() <= capacity);
        let unknown = candidates(&index, 0..5 * block, [Some(2), None]);
        assert_eq!(unknown, Vec::from_iter(0..3 * block));
    }
}
