//! Hashes the replicated state a slice at a time, so that the members of a cluster can compare it.
//!
//! The state is a sequence of *items*: for each owner, its snapshot chunks and then its rows. Rows are hashed in their own
//! encoding and never as pages, whose bytes depend on when they were flushed.
//!
//! Invariant: a slice's hash and its end depend only on the record and on what [`Queue::chunks`] returns. So only items
//! that exist count towards the cost, and nothing here may use `Queue::work`. Members of different releases compare their
//! hashes, so neither the hash nor the costs may change within a feature level.

use std::collections::BTreeSet;
use std::hash::Hasher;
use std::ops::ControlFlow;

use millpond_protocol::{ProducerKey, SubscriptionId, TopicId};
use siphasher::sip::SipHasher13;

use super::{QUEUE_CHUNKS, subscription_chunks, topic_chunks};
use crate::queue::Queue;
use crate::record::{DigestItem, DigestOwner, DigestPosition, DigestRecord};
use crate::state::dirty;
use crate::state::topic::Topic;
use crate::table::AnyTable;

/// An item costs 1, and 1 more for each of this many bytes.
const BYTES_PER_COST: usize = 64;
/// The further cost of a chunk, for finding and encoding it.
const CHUNK_COST: u64 = 7;
/// The further cost of a table that has rows, because its first pages may have to be read.
const TABLE_COST: u64 = 128;

/// The result of hashing a slice of the state.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Digest {
    pub hash: u64,
    /// The start of the next slice, or `None` if this one reaches the end of the state.
    pub next: Option<DigestPosition>,
}

/// A slice that is being hashed.
struct Slice {
    hasher: SipHasher13,
    /// The current owner, and the first of its items that belongs to the slice.
    from: DigestPosition,
    cost: u64,
    cost_max: u64,
}

/// Breaks with the first position that does not fit in the slice.
type Walk = ControlFlow<DigestPosition>;

impl Queue {
    /// Hashes a slice of the state. The result is worthless if [`Self::table_fault`] then reports a fault.
    #[must_use]
    pub fn digest(&self, record: &DigestRecord) -> Digest {
        let mut slice = Slice {
            hasher: SipHasher13::new(),
            from: record.from,
            cost: 0,
            cost_max: record.cost_max.max(1).into(),
        };
        let next = self.walk(&mut slice).break_value();
        let hash = slice.hasher.finish();
        Digest { hash, next }
    }

    fn walk(&self, slice: &mut Slice) -> Walk {
        // The first owner of each kind. `None` if the slice begins after all of that kind.
        let (topic, sub, producer) = match slice.from.owner {
            DigestOwner::Queue => (Some(TopicId(0)), Some(SubscriptionId(0)), ProducerKey(0)),
            DigestOwner::Topic(id) => (Some(id), Some(SubscriptionId(0)), ProducerKey(0)),
            DigestOwner::Subscription(id) => (None, Some(id), ProducerKey(0)),
            DigestOwner::Producer(key) => (None, None, key),
        };
        if slice.from.owner == DigestOwner::Queue {
            slice.add_chunks(self, QUEUE_CHUNKS.into_iter())?;
            slice.add_tables(self.own_tables())?;
        }
        for (id, topic) in topic.into_iter().flat_map(|id| self.topics.range(id..)) {
            slice.enter(DigestOwner::Topic(*id));
            slice.add_chunks(self, topic_chunks(topic))?;
            slice.add_index(topic)?;
            slice.add_tables(topic.tables())?;
        }
        let subs = sub.into_iter();
        for (id, sub) in subs.flat_map(|id| self.subscriptions.range(id..)) {
            slice.enter(DigestOwner::Subscription(*id));
            slice.add_chunks(self, subscription_chunks(sub))?;
            slice.add_tables(sub.tables())?;
        }
        for key in self.producers.keys_from(producer) {
            slice.enter(DigestOwner::Producer(key));
            slice.add_chunks(self, std::iter::once(dirty::producer(key)))?;
        }
        Walk::Continue(())
    }
}

impl Slice {
    fn enter(&mut self, owner: DigestOwner) {
        if owner != self.from.owner {
            let item = DigestItem::FIRST;
            self.from = DigestPosition { owner, item };
        }
    }

    fn add_chunks(&mut self, queue: &Queue, ids: impl Iterator<Item = u64>) -> Walk {
        let DigestItem::Chunk(first) = self.from.item else {
            return Walk::Continue(());
        };
        // The list also has empty chunks, and which ones depends on the time of the last snapshot.
        for &id in dirty::with_full(BTreeSet::from_iter(ids)).range(first..) {
            if let Some(bytes) = queue.chunk(id) {
                self.add(DigestItem::Chunk(id), &bytes)?;
                self.cost += CHUNK_COST;
            }
        }
        Walk::Continue(())
    }

    /// Adds the index row by row, because one of its chunks may have a million.
    fn add_index(&mut self, topic: &Topic) -> Walk {
        let rows = &topic.index.rows;
        let before = rows.partition_point(|row| DigestItem::IndexRow(row.first) < self.from.item);
        rows.range(before..).try_for_each(|row| {
            let fields = [row.timestamp.0, row.last.0, row.before].map(u64::to_le_bytes);
            self.add(DigestItem::IndexRow(row.first), fields.as_flattened())
        })
    }

    fn add_tables<'a>(&mut self, tables: impl Iterator<Item = &'a dyn AnyTable>) -> Walk {
        let mut tables = Vec::from_iter(tables);
        tables.sort_unstable_by_key(|table| table.id().1);
        for table in tables {
            let number = table.id().1;
            let first = match self.from.item {
                DigestItem::Row(current, _) if number < current => continue,
                DigestItem::Row(current, key) if number == current => key,
                _ => 0,
            };
            let mut walk = Walk::Continue(());
            let mut table_cost = TABLE_COST;
            table.visit_rows(first, &mut |key, bytes| {
                walk = self.add(DigestItem::Row(number, key), bytes);
                self.cost += std::mem::take(&mut table_cost);
                walk.is_continue()
            });
            walk?;
        }
        Walk::Continue(())
    }

    /// Hashes an item with its position and length, unless the slice is full.
    fn add(&mut self, item: DigestItem, bytes: &[u8]) -> Walk {
        let owner = self.from.owner;
        if self.cost >= self.cost_max {
            return Walk::Break(DigestPosition { owner, item });
        }
        // A position takes at most 32 bytes, and a length 10.
        let mut buffer = [0; 42];
        let head = postcard::to_slice(&(owner, item, bytes.len() as u64), &mut buffer);
        self.hasher.write(head.expect("the buffer is large enough"));
        self.hasher.write(bytes);
        self.cost += 1 + (bytes.len() / BYTES_PER_COST) as u64;
        Walk::Continue(())
    }
}
