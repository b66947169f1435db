//! Tracks which snapshot chunks have changed since the last snapshot.
//!
//! A chunk id consists of a class (4 bits), an entity (28 bits) and a part (32 bits). Parts cover few enough offsets
//! that a small change gives a small delta. Part numbers wrap at 2^32, which is far more than can be live at once.
//!
//! The tables track their own chunks, which have class 0 (`table/store.rs`). Only older formats have the classes 3, 4
//! and 8 (`snapshot/legacy.rs`).

use std::collections::BTreeSet;

use millpond_protocol::{ProducerKey, SubscriptionId, TopicId};

use crate::state::offsets::saved::PARTS;
use crate::state::offsets::set::OffsetSet;
use crate::state::topic::finished::PERIODS_MAX;
use crate::table::SnapshotDelta;

#[derive(Debug, Default)]
pub struct Dirty {
    marked: BTreeSet<u64>,
    /// The chunks that earlier snapshots contain. `None` before the first snapshot.
    pub known: Option<BTreeSet<u64>>,
    /// The snapshot that has been started but is not fully serialized.
    pub pending: Option<SnapshotDelta>,
}

impl Dirty {
    pub fn mark(&mut self, id: u64) {
        if self.known.is_some() {
            self.marked.insert(id);
        }
    }

    /// Marks the parts that `first..end` touches.
    pub fn mark_span(&mut self, part: impl Fn(u64) -> u64, shift: u32, first: u64, end: u64) {
        if self.known.is_some() && first < end {
            for key in first >> shift..=(end - 1) >> shift {
                self.marked.insert(part(key << shift));
            }
        }
    }

    /// Marks the chunks that hold a subscription's offset sets for `first..end`.
    pub fn mark_sets(&mut self, subscription: SubscriptionId, first: u64, end: u64) {
        self.mark_span(|at| sets(subscription, at), SETS_SHIFT, first, end);
    }

    /// Marks the chunks that hold the members of `set` below `end`, for a set whose full chunks are stored per span.
    pub fn mark_below(&mut self, part: impl Fn(u64) -> u64, set: &OffsetSet, end: u64) {
        if self.known.is_some() {
            let firsts = set.span_keys().map(|key| key << SETS_SHIFT);
            let firsts = firsts.take_while(|first| *first < end);
            self.marked.extend(firsts.map(part));
        }
    }

    /// Marks the chunks that a discarded snapshot had written or removed, so that the next one covers them.
    pub fn mark_again(&mut self, ids: &[u64]) {
        if let Some(known) = &mut self.known {
            known.extend(ids);
            self.marked.extend(ids);
        }
    }

    pub fn take(&mut self) -> BTreeSet<u64> {
        with_full(std::mem::take(&mut self.marked))
    }
}

pub const META: u64 = 0;
pub const TOKENS: u64 = 1;
pub const LEGACY_REDRIVES: u64 = 2;
pub const BULK_ACTIONS: u64 = 3;
pub const CANCELLED: u64 = 4;
pub const RESETS: u64 = 5;
pub const EXPIRY_RESCANS: u64 = 6;
pub const DECLARED: u64 = 7;
pub const FAIR_FROM: u64 = 8;
pub const IDENTITIES: u64 = 9;
pub const STRICT_FIELDS_FROM: u64 = 10;

/// Offsets per chunk of a subscription's sets: 4,096.
pub const SETS_SHIFT: u32 = 12;
/// Offsets per chunk of a topic's index: 1,048,576.
pub const ROWS_SHIFT: u32 = 20;
/// Offsets per chunk of message sizes: 65,536.
pub const SIZES_SHIFT: u32 = 16;

macro_rules! classes {
    ($($(#[$doc:meta])* $name:ident($entity:ident) = $class:literal, $shift:expr;)*) => {
        $($(#[$doc])*
        pub fn $name(entity: $entity, at: u64) -> u64 {
            $class << 60 | u64::from(entity.0) << 32 | (at >> $shift & 0xffff_ffff)
        })*
    };
}

classes! {
    topic(TopicId) = 1, 0;
    rows(TopicId) = 2, ROWS_SHIFT;
    subscription(SubscriptionId) = 5, 0;
    sets(SubscriptionId) = 6, SETS_SHIFT;
    leases(SubscriptionId) = 7, 0;
    sessions(SubscriptionId) = 9, 0;
    /// Offsets that were reclaimed out of order.
    reclaimed(TopicId) = 11, SETS_SHIFT;
    sizes(TopicId) = 14, SIZES_SHIFT;
    sqs_queue(SubscriptionId) = 15, 0;
}

/// Returns the id of the chunk for the offset at which a topic's next SQS queue starts, the second part of class 1.
pub fn sqs_floor(id: TopicId, _: u64) -> u64 {
    topic(id, 1)
}

/// Returns the id of the chunk for a subscription's rate limit and circuit breaker, the second part of class 15.
pub fn flow(id: SubscriptionId, _: u64) -> u64 {
    sqs_queue(id, 1)
}

/// Returns the id of the chunk for the progress of a subscription's sorting and lanes, the third part of class 15.
pub fn lanes(id: SubscriptionId, _: u64) -> u64 {
    sqs_queue(id, 2)
}

/// Returns the id of the chunk for a subscription's ledger and the history of its filter, the fourth part of class 15.
pub fn ledger(id: SubscriptionId, _: u64) -> u64 {
    sqs_queue(id, 3)
}

/// Returns the id of the chunk for the messages that are spared from the filter, the fifth part of class 15.
pub fn spared(id: SubscriptionId, _: u64) -> u64 {
    sqs_queue(id, 4)
}

/// Returns the id of the chunk for the filter that a seek has added to the replaced ones.
pub fn retest(id: SubscriptionId, _: u64) -> u64 {
    sqs_queue(id, 8)
}

/// Returns the id of the chunk for a subscription's tasks, which only a queue of tasks has.
pub fn tasks(id: SubscriptionId, _: u64) -> u64 {
    sqs_queue(id, 9)
}

/// Returns the id of the chunk for the outages of a subscription's tasks.
pub fn outages(id: SubscriptionId, _: u64) -> u64 {
    sqs_queue(id, 12)
}

/// Returns the id of the chunk for a subscription's cancelled handlers.
pub fn stopping(id: SubscriptionId, _: u64) -> u64 {
    sqs_queue(id, 13)
}

/// Returns the id of the chunk for a stream subscription's last commit.
pub fn last_commit(id: SubscriptionId, _: u64) -> u64 {
    sqs_queue(id, 20)
}

/// Returns the id of the chunk for a part of a subscription's `closed`.
pub fn closed(id: SubscriptionId, part: u64) -> u64 {
    sqs_queue(id, 4 * PARTS + part % PARTS)
}

/// Returns the id of the chunk for a part of a subscription's `foreign`.
pub fn foreign(id: SubscriptionId, part: u64) -> u64 {
    sqs_queue(id, 5 * PARTS + part % PARTS)
}

/// Returns the id of the chunk for a part of a subscription's `overtaken`.
pub fn overtaken(id: SubscriptionId, part: u64) -> u64 {
    sqs_queue(id, 6 * PARTS + part % PARTS)
}

/// Returns the id of the chunk for a part of a subscription's `kept_by_hook`.
pub fn kept_by_hook(id: SubscriptionId, part: u64) -> u64 {
    sqs_queue(id, 7 * PARTS + part % PARTS)
}

/// Returns the id of the chunk for the head of a topic's ledger, the third part of class 1.
pub fn topic_ledger(id: TopicId) -> u64 {
    topic(id, 2)
}

/// Returns the id of the chunk for a part of a topic's handled messages.
pub fn handled(id: TopicId, part: u64) -> u64 {
    topic(id, 4 * PARTS + part % PARTS)
}

/// Returns the id of the chunk for the heads of a topic's periods of finished messages, the fourth part of class 1.
pub fn period_heads(id: TopicId) -> u64 {
    topic(id, 3)
}

/// The number of parts of one such period.
pub const PERIOD_PARTS: u64 = PARTS / PERIODS_MAX as u64;

/// Returns the id of the chunk for a part of the period in this place.
pub fn period(id: TopicId, place: usize, part: u64) -> u64 {
    topic(id, 5 * PARTS + place as u64 * PERIOD_PARTS + part % PERIOD_PARTS)
}

/// Returns the place that the id of a period's chunk names.
pub fn place_of_period(id: u64) -> usize {
    (id % PARTS / PERIOD_PARTS) as usize
}

/// The classes of which every subscription has exactly one chunk.
pub const OF_SUBSCRIPTION: &[fn(SubscriptionId, u64) -> u64] = &[
    subscription,
    ledger,
    spared,
    retest,
    leases,
    sessions,
    sqs_queue,
    flow,
    lanes,
    tasks,
    outages,
    stopping,
    last_commit,
];

/// Adds the chunks that record which of the given chunks are full. Each covers a span of 4,096 chunks and has the part
/// number of the first. Class 12 does this for `done` in `sets`, and class 13 for `reclaimed`.
pub fn with_full(mut chunks: BTreeSet<u64>) -> BTreeSet<u64> {
    let full = |id: &u64| {
        let class: u64 = match id >> 60 {
            6 => 12,
            11 => 13,
            _ => return None,
        };
        Some(class << 60 | (id & 0x0fff_ffff_ffff_f000))
    };
    let full: BTreeSet<u64> = chunks.iter().filter_map(full).collect();
    chunks.extend(full);
    chunks
}

/// The entity part of an id is 28 bits wide.
pub const ENTITY_MAX: u32 = (1 << 28) - 1;

pub fn entity(id: u64) -> u32 {
    (id >> 32) as u32 & ENTITY_MAX
}

pub fn producer(key: ProducerKey) -> u64 {
    10 << 60 | (key.0 & ((1 << 60) - 1))
}
