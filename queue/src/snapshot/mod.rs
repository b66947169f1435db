//! Serializes the state as chunks. A snapshot writes only the chunks that changed, and a restore reads all of them.
//!
//! A chunk's bytes depend only on the state, except for the chunks of tables, which also depend on when their rows were
//! flushed. Volatile state and derived state (name indexes, counts) are not written. Where a state type is serialized
//! directly, its fields and their order are part of the format.
//!
//! `digest` computes the digests of the state, and `legacy` reads older formats.

mod causes;
pub(crate) mod digest;
mod lanes;
mod legacy;
mod read;
mod rules;
mod sizes;
pub(crate) mod tables;
mod tokens;

use std::collections::BTreeSet;

use bytes::Bytes;
use millpond_protocol::{
    ProducerKey, SessionId, SubscriptionConfig, SubscriptionId, Timestamp, TopicConfig, TopicId,
};
use serde::{Deserialize, Serialize};

use self::causes::CausesChunk;
use self::rules::encode_with_rules;
use crate::level::Level;
use crate::planted::{self, Bug};
use crate::queue::Queue;
use crate::state::dirty::{self, ROWS_SHIFT, SETS_SHIFT};
use crate::state::offsets::set::{CHUNK, OffsetSet};
use crate::state::subscription::Subscription;
use crate::state::subscription::flow::Flow;
use crate::state::subscription::lease::LeaseRun;
use crate::state::subscription::sqs_queue::SqsQueue;
use crate::state::topic::Topic;
use crate::table::SnapshotDelta;
use crate::table::{is_descriptor, is_page};

/// The newest format that this version writes. Format 4 has no ledgers, format 3 also had no tables (see `legacy.rs`),
/// and format 2 also had no message sizes or rules.
pub const FORMAT: u32 = format_at(Level::NEWEST);

/// Returns the format that is written at a level. Every level has its own, so that a version that cannot apply its rules
/// refuses the snapshot.
const fn format_at(level: Level) -> u32 {
    match level {
        Level::First => 4,
        Level::Accounting => 5,
        Level::Causes => 6,
        Level::Tasks => 7,
        Level::Outages => 8,
        Level::Failures => 9,
        Level::Holds => 10,
        Level::Successors => 11,
    }
}

/// The first format with tables.
const FORMAT_WITH_TABLES: u32 = 4;

/// The work of one step of `continue_snapshot`, in table operations.
const STEP_WORK: usize = 512;

/// The first format with message sizes.
const FORMAT_WITH_SIZES: u32 = 3;

/// The oldest format that this version reads.
const FORMAT_MIN: u32 = 1;

/// The chunks that belong to no topic, subscription or producer.
const QUEUE_CHUNKS: [u64; 11] = [
    dirty::META,
    dirty::TOKENS,
    dirty::LEGACY_REDRIVES,
    dirty::BULK_ACTIONS,
    dirty::CANCELLED,
    dirty::RESETS,
    dirty::EXPIRY_RESCANS,
    dirty::DECLARED,
    dirty::FAIR_FROM,
    dirty::IDENTITIES,
    dirty::STRICT_FIELDS_FROM,
];

/// The reason a snapshot cannot be restored. The operator must fall back to the previous snapshot or run a newer
/// version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    #[error("the snapshot has no header; use the previous snapshot")]
    NoHeader,
    #[error(
        "the snapshot has format {0}, but this version supports up to {FORMAT}; run a newer version"
    )]
    Format(u32),
    #[error("chunk {chunk:#018x} of the snapshot is invalid; use the previous snapshot")]
    Chunk { chunk: u64 },
    #[error("the snapshot is inconsistent: {0}; use the previous snapshot")]
    Contradiction(&'static str),
}

#[derive(Serialize, Deserialize)]
struct MetaChunk {
    format: u32,
    last: Timestamp,
    recovery_epoch: u32,
    next_topic: u32,
    next_subscription: u32,
    next_producer: u64,
    next_bulk_action: u64,
}

#[derive(Serialize, Deserialize)]
struct TopicChunk {
    name: String,
    config: TopicConfig,
    created_at: Timestamp,
    first: u64,
    next: u64,
    total_bytes: u64,
    ttl_floor: u64,
    is_dead_letter: bool,
}

/// The size of the largest chunk of index rows, in which every message has its own row. No other chunk is larger.
pub const ROWS_CHUNK_BYTES_MAX: usize = (ROW_CHUNK_BYTES_MAX << ROWS_SHIFT) + VARINT_BYTES_MAX;
const ROW_CHUNK_BYTES_MAX: usize = 4 * VARINT_BYTES_MAX;
const VARINT_BYTES_MAX: usize = 10;

#[derive(Serialize, Deserialize)]
struct SubscriptionChunk {
    topic: TopicId,
    name: String,
    config: SubscriptionConfig,
    created_at: Timestamp,
    dead_topic: Option<TopicId>,
    paused: bool,
    start: u64,
    ack_floor: u64,
    cursor: u64,
    delivery_base: u32,
    delivery_top: u32,
    age_floor: u64,
    active: Option<SessionId>,
}

#[derive(Serialize, Deserialize)]
struct SetsChunk {
    key: u64,
    done: Vec<u8>,
    ready_set: Vec<u8>,
    reopened: Vec<u8>,
    parked: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct ReclaimedChunk {
    key: u64,
    reclaimed: Vec<u8>,
}

/// Records which of 4,096 chunks of `done` or `reclaimed` are full. After a message that waits for a long time, nearly
/// all are. Older snapshots store each full chunk separately.
#[derive(Serialize, Deserialize)]
struct FullChunk {
    span: u64,
    full: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct SessionChunk {
    id: SessionId,
    token: u64,
    consumer: String,
    opened_at: Timestamp,
}

impl Queue {
    /// Returns the chunks that changed since the last snapshot, or all chunks on the first call.
    pub fn snapshot(&mut self) -> SnapshotDelta {
        self.begin_snapshot();
        let delta = self.continue_snapshot(usize::MAX);
        delta.expect("a snapshot completes when there is no limit")
    }

    /// Starts a snapshot of the current state, which [`continue_snapshot`](Self::continue_snapshot) completes.
    ///
    /// # Panics
    /// Panics if the previous snapshot has not been completed.
    pub fn begin_snapshot(&mut self) {
        assert!(self.dirty.pending.is_none(), "the previous snapshot is not complete");
        for sub in self.subscriptions.values_mut() {
            if std::mem::replace(&mut sub.saved_ledger, sub.ledger) != sub.ledger {
                self.dirty.mark(dirty::ledger(sub.id, 0));
            }
            if std::mem::replace(&mut sub.saved_sorting, sub.sorting) != sub.sorting {
                self.dirty.mark(dirty::lanes(sub.id, 0));
            }
            if let Some(lanes) = &mut sub.lanes
                && let figures = lanes.figures()
                && lanes.saved.replace(figures) != Some(figures)
            {
                self.dirty.mark(dirty::lanes(sub.id, 0));
            }
            if sub.tasks_mut().is_some_and(|it| std::mem::take(&mut it.is_changed)) {
                self.dirty.mark(dirty::tasks(sub.id, 0));
                self.dirty.mark(dirty::outages(sub.id, 0));
            }
            if std::mem::take(&mut sub.stopping.is_changed) {
                self.dirty.mark(dirty::stopping(sub.id, 0));
            }
        }
        self.mark_changed_causes();
        let mut known = self.dirty.known.take();
        let mut dirty = self.dirty.take();
        if known.is_none() {
            dirty = self.all_chunks();
        }
        dirty.insert(dirty::META);
        let mut delta = SnapshotDelta::default();
        let known_now = known.get_or_insert_with(BTreeSet::new);
        // Encode every changed chunk now, except those of the tables. A chunk that has become empty is listed as
        // removed if an earlier snapshot had it.
        for id in dirty {
            if let Some(bytes) = self.chunk(id) {
                delta.dirty.push((id, bytes));
                known_now.insert(id);
            } else if known_now.remove(&id) {
                delta.removed.push(id);
            }
        }
        self.store.begin_snapshot();
        self.dirty.known = known;
        self.dirty.pending = Some(delta);
    }

    /// Continues the snapshot in progress by about `steps` times 512 operations on its tables, which are the bulk of a
    /// large state. Returns `None` if more remain, or if no snapshot is in progress.
    pub fn continue_snapshot(&mut self, steps: usize) -> Option<SnapshotDelta> {
        self.dirty.pending.as_ref()?;
        let were_tables_full = self.store.holds_deliveries();
        let work_max = steps.saturating_mul(self.store.scaled(STEP_WORK)) as u64;
        let started = self.work();
        while self.work() - started < work_max && (self.store.flush_retired() || self.flush_held())
        {
        }
        self.wake_if_tables_emptied(were_tables_full);
        if self.store.holds_partitions() {
            return None;
        }
        let mut delta = self.dirty.pending.take()?;
        self.store.finish_snapshot(&mut delta);
        delta.dirty.sort_unstable_by_key(|(id, _)| *id);
        delta.removed.sort_unstable();
        Some(delta)
    }

    /// Reports that a snapshot with these chunks was discarded, so that the next one includes them again.
    pub fn snapshot_lost(&mut self, chunks: &[u64]) {
        let were_deliveries_held = self.store.holds_deliveries();
        let mut descriptors = BTreeSet::new();
        for &id in chunks {
            if !is_page(id) && !is_descriptor(id) {
                self.dirty.mark_again(&[id]);
            } else if !self.store.repeat(id) {
                descriptors.insert(id);
            }
        }
        self.replace_descriptors(&descriptors);
        self.wake_if_tables_emptied(were_deliveries_held);
    }

    /// Returns the whole state as chunks in id order, which [`Self::restore`] accepts. Equal states give equal bytes.
    #[must_use]
    pub fn chunks(&self) -> Vec<(u64, Bytes)> {
        let mut chunks = Vec::new();
        self.tables().for_each(|table| table.export(&mut chunks));
        let ids = self.all_chunks().into_iter();
        chunks.extend(ids.filter_map(|id| Some((id, self.chunk(id)?))));
        chunks.sort_unstable_by_key(|(id, _)| *id);
        chunks
    }

    fn all_chunks(&self) -> BTreeSet<u64> {
        let mut all = BTreeSet::from(QUEUE_CHUNKS);
        for (id, topic) in self.topics.iter() {
            all.extend(topic_chunks(topic));
            let rows = topic.index.rows.iter();
            all.extend(rows.map(|row| dirty::rows(*id, row.first)));
        }
        all.extend(self.subscriptions.values().flat_map(subscription_chunks));
        all.extend(self.producers.iter().map(|(key, _)| dirty::producer(key)));
        dirty::with_full(all)
    }

    /// Encodes one chunk. Returns `None` if it is empty.
    fn chunk(&self, id: u64) -> Option<Bytes> {
        if let Some(kind) = CausesChunk::of(id) {
            return self.causes_chunk(kind, id);
        }
        let class = id >> 60;
        let entity = (id >> 32 & 0x0fff_ffff) as u32;
        let part = id & 0xffff_ffff;
        let topic = TopicId(entity);
        let sub = SubscriptionId(entity);
        match (class, id) {
            (0, dirty::META) => match self.raised_level {
                // The level follows the fixed fields only once it was raised, so older members can read them until then.
                Some(level) => encode(&(self.meta_chunk(), level)),
                None => encode(&self.meta_chunk()),
            },
            (0, dirty::TOKENS) => tokens::encode_tokens(&self.tokens),
            (0, dirty::BULK_ACTIONS) if self.has_level(Level::Causes) => {
                match self.bulk_actions.resumption_times() {
                    times if times.is_empty() => encode_list(self.bulk_actions.stored()),
                    times => encode(&(Vec::from_iter(self.bulk_actions.stored()), times)),
                }
            }
            (0, dirty::BULK_ACTIONS) => {
                encode_unless_empty(self.bulk_actions.all.is_empty(), &self.bulk_actions.all)
            }
            (0, dirty::CANCELLED) => encode_list(self.edits.cancelled_chunks()),
            (0, dirty::RESETS) => encode_unless_empty(self.resets.is_empty(), &self.resets),
            (0, dirty::EXPIRY_RESCANS) => {
                encode_unless_empty(self.expiry_rescans.is_empty(), &self.expiry_rescans)
            }
            (0, dirty::DECLARED) => encode_list(self.declarations.iter()),
            (0, dirty::FAIR_FROM) => {
                let fair_from = self.subscriptions.fair_from();
                encode_unless_empty(fair_from.0 == 0, &fair_from)
            }
            (0, dirty::STRICT_FIELDS_FROM) => {
                encode_unless_empty(self.strict_fields_from.0 == 0, &self.strict_fields_from)
            }
            (0, dirty::IDENTITIES) => encode(self.identities.head.as_ref()?),
            (0, _) => {
                encode_unless_empty(self.bulk_actions.legacy.is_empty(), &self.bulk_actions.legacy)
            }
            (1, _) if part == 1 => {
                let floor = self.topics.get(&topic)?.sqs_floor;
                encode_unless_empty(floor == 0, &floor)
            }
            (1, _) => {
                let topic = self.topics.get(&topic)?;
                Some(encode_with_rules(&topic_chunk(topic), &topic.rules))
            }
            (2, _) => self.rows_chunk(topic, part),
            _ if legacy::is_legacy(id) => None,
            (5, _) => self.subscription_chunk(sub),
            (6, _) => self.sets_chunk(sub, part),
            (7, _) => self.leases_chunk(sub),
            (9, _) => self.sessions_chunk(sub),
            (11, _) => self.reclaimed_chunk(topic, part),
            (12, _) => {
                let sub = self.subscriptions.get(&sub)?;
                full_chunk(&sub.done, part, self.topics.get(&sub.topic)?.next)
            }
            (13, _) => {
                let topic = self.topics.get(&topic)?;
                full_chunk(&topic.reclaimed, part, topic.next)
            }
            (14, _) => self.sizes_chunk(topic, part),
            (15, _) if part == 9 => lanes::encode_tasks(self.subscriptions.get(&sub)?),
            (15, _) if id == dirty::outages(sub, 0) => {
                let outages = self.subscriptions.get(&sub)?.tasks()?.outages();
                encode(Some(outages).filter(|it| **it != Default::default())?)
            }
            (15, _) if id == dirty::stopping(sub, 0) => {
                let stopping = &self.subscriptions.get(&sub)?.stopping;
                encode(
                    Some(stopping).filter(|it| !it.is_empty() && self.has_level(Level::Outages))?,
                )
            }
            (15, _) if id == dirty::last_commit(sub, 0) => {
                let offset = self.subscriptions.get(&sub)?.last_commit;
                encode_unless_empty(offset == 0, &offset)
            }
            (15, _) if part == 4 => {
                let spared = &self.subscriptions.get(&sub)?.spared;
                let keys = spared.chunk_keys();
                encode_list(keys.map(|key| (key, spared.chunk_bytes(key))))
            }
            (15, _) if part == 3 => {
                let sub = self.subscriptions.get(&sub)?;
                encode(&(sub.ledger?, &sub.filters))
            }
            (15, _) if part == 2 => lanes::encode_lanes(self.subscriptions.get(&sub)?),
            (15, _) if part == 1 => {
                let flow = &self.subscriptions.get(&sub)?.flow;
                let is_empty = *flow == Flow::default() || planted::is(Bug::FlowNotInSnapshot);
                (!is_empty).then(|| flow.encode().into())
            }
            (15, _) => {
                let sqs_queue = &self.subscriptions.get(&sub)?.sqs_queue;
                encode_unless_empty(*sqs_queue == SqsQueue::default(), sqs_queue)
            }
            _ => self.producer_chunk(ProducerKey(id & ((1 << 60) - 1))),
        }
    }

    fn meta_chunk(&self) -> MetaChunk {
        MetaChunk {
            format: format_at(self.rule_level()),
            last: self.last,
            recovery_epoch: self.recovery_epoch,
            next_topic: self.topics.next_id().0,
            next_subscription: self.subscriptions.next_id().0,
            next_producer: self.producers.next_key().0,
            next_bulk_action: self.bulk_actions.next,
        }
    }

    fn rows_chunk(&self, id: TopicId, part: u64) -> Option<Bytes> {
        let rows = &self.topics.get(&id)?.index.rows;
        let (first, end) = span(part, ROWS_SHIFT, rows.front()?.first);
        let from = rows.partition_point(|row| row.first < first);
        encode_list(rows.range(from..).take_while(|row| row.first < end))
    }

    fn subscription_chunk(&self, id: SubscriptionId) -> Option<Bytes> {
        let sub = self.subscriptions.get(&id)?;
        let fixed = SubscriptionChunk {
            topic: sub.topic,
            name: sub.name.to_string(),
            config: sub.config.clone(),
            created_at: sub.created_at,
            dead_topic: sub.dead_topic,
            paused: sub.paused,
            start: sub.start,
            ack_floor: sub.ack_floor,
            cursor: sub.cursor,
            delivery_base: sub.delivery_base,
            delivery_top: sub.delivery_top,
            age_floor: sub.age_floor,
            active: sub.active,
        };
        Some(encode_with_rules(&fixed, &sub.rules))
    }

    fn sets_chunk(&self, id: SubscriptionId, part: u64) -> Option<Bytes> {
        let sub = self.subscriptions.get(&id)?;
        let next = self.topics.get(&sub.topic).map_or(0, |topic| topic.next);
        keys_of(part, next).find_map(|key| {
            let chunk = SetsChunk {
                key,
                done: if planted::is(Bug::DoneNotInSnapshot) {
                    Vec::new()
                } else {
                    sub.done.partial_bytes(key)
                },
                ready_set: sub.ready_set.chunk_bytes(key),
                reopened: sub.reopened.chunk_bytes(key),
                parked: sub.parked.chunk_bytes(key),
            };
            let sets = [&chunk.done, &chunk.ready_set, &chunk.reopened, &chunk.parked];
            encode_unless_empty(sets.into_iter().all(Vec::is_empty), &chunk)
        })
    }

    fn reclaimed_chunk(&self, id: TopicId, part: u64) -> Option<Bytes> {
        let topic = self.topics.get(&id)?;
        keys_of(part, topic.next).find_map(|key| {
            let reclaimed = topic.reclaimed.partial_bytes(key);
            encode_unless_empty(reclaimed.is_empty(), &ReclaimedChunk { key, reclaimed })
        })
    }

    fn leases_chunk(&self, id: SubscriptionId) -> Option<Bytes> {
        let sub = self.subscriptions.get(&id)?;
        let mut runs: Vec<LeaseRun> = Vec::new();
        for run in sub.leases.iter() {
            match runs.last_mut() {
                Some(last)
                    if (last.end, last.session, last.delivery, last.term)
                        == (run.first, run.session, run.delivery, run.term) =>
                {
                    last.end = run.end;
                }
                _ => runs.push(*run),
            }
        }
        // The terms of the timed runs follow in the same order, if there are any, and then their takes.
        let mut terms: Vec<_> = runs.iter().filter_map(|run| run.term).collect();
        if planted::is(Bug::DeadlineNotInSnapshot) {
            terms.iter_mut().for_each(|term| term.deadline = term.taken_at);
        }
        let takes: Vec<_> = sub.leases.takes.iter().collect();
        match (terms.is_empty(), takes.is_empty()) {
            (true, _) => encode_unless_empty(runs.is_empty(), &runs),
            (false, true) => encode(&(runs, terms)),
            (false, false) => encode(&(runs, terms, takes)),
        }
    }

    fn sessions_chunk(&self, id: SubscriptionId) -> Option<Bytes> {
        let sub = self.subscriptions.get(&id)?;
        let sessions = sub.sessions.iter().filter_map(|id| self.sessions.get(id));
        encode_list(sessions.map(|session| SessionChunk {
            id: session.id,
            token: session.token,
            consumer: session.consumer.to_string(),
            opened_at: session.opened_at,
        }))
    }

    fn producer_chunk(&self, key: ProducerKey) -> Option<Bytes> {
        if planted::is(Bug::DedupNotInSnapshot) {
            return None;
        }
        encode(self.producers.get(key)?)
    }
}

/// Returns the ids of a topic's chunks, except those of its index and its tables. Some may be empty, or come twice.
fn topic_chunks(topic: &Topic) -> impl Iterator<Item = u64> {
    let reclaimed = topic.reclaimed.span_keys();
    [dirty::topic(topic.id, 0), dirty::sqs_floor(topic.id, 0)]
        .into_iter()
        .chain(sizes::size_chunks(topic))
        .chain(reclaimed.map(|key| dirty::reclaimed(topic.id, key << SETS_SHIFT)))
        .chain(topic.ledger_chunks())
}

/// Like [`topic_chunks`], for a subscription.
fn subscription_chunks(sub: &Subscription) -> impl Iterator<Item = u64> {
    let fixed = dirty::OF_SUBSCRIPTION.iter().map(|chunk| chunk(sub.id, 0));
    fixed.chain(sub.set_chunks()).chain(sub.closed_chunks())
}

fn topic_chunk(topic: &Topic) -> TopicChunk {
    TopicChunk {
        name: topic.name.to_string(),
        config: topic.config.clone(),
        created_at: topic.created_at,
        first: topic.first,
        next: topic.next,
        total_bytes: topic.index.total,
        ttl_floor: topic.ttl_floor,
        is_dead_letter: topic.is_dead_letter,
    }
}

/// Returns the offset-set chunk numbers that a part number can stand for. Part numbers wrap far beyond what is live at
/// once, so at most one of them has members.
fn keys_of(part: u64, next: u64) -> impl Iterator<Item = u64> {
    let near = ((next >> SETS_SHIFT) & !0xffff_ffff) | part;
    let keys = [Some(near), near.checked_sub(1 << 32)];
    keys.into_iter().flatten()
}

fn full_chunk(set: &OffsetSet, part: u64, next: u64) -> Option<Bytes> {
    keys_of(part, next).find_map(|key| {
        let span = key / CHUNK;
        let full = set.full_bytes(span);
        encode_unless_empty(full.is_empty(), &FullChunk { span, full })
    })
}

/// Returns the offset range of a part. Part numbers wrap at 2^32, so this picks the first match that is not entirely
/// below `lowest`.
fn span(part: u64, shift: u32, lowest: u64) -> (u64, u64) {
    let base = lowest >> shift;
    let mut key = (base & !0xffff_ffff) | part;
    if key < base {
        key = key.wrapping_add(1 << 32);
    }
    let first = key.checked_shl(shift).unwrap_or(u64::MAX);
    (first, first.saturating_add(1 << shift))
}

fn encode<T: Serialize>(value: &T) -> Option<Bytes> {
    let bytes = postcard::to_vec(value).expect("encoding into memory cannot fail");
    Some(Bytes::from(bytes))
}

fn encode_unless_empty<T: Serialize>(is_empty: bool, value: &T) -> Option<Bytes> {
    if is_empty { None } else { encode(value) }
}

fn encode_list<T: Serialize>(items: impl Iterator<Item = T>) -> Option<Bytes> {
    let items: Vec<T> = items.collect();
    encode_unless_empty(items.is_empty(), &items)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::topic::IndexRow;

    #[test]
    fn the_largest_index_row_matches_its_size_bound() {
        let row = IndexRow {
            first: u64::MAX,
            timestamp: Timestamp(u64::MAX),
            last: Timestamp(u64::MAX),
            before: u64::MAX,
        };
        let bytes = postcard::to_vec(&row).unwrap();
        assert_eq!(bytes.len(), ROW_CHUNK_BYTES_MAX);
    }
}
