//! Deduplication state: each producer's epoch, and the offsets of its recently accepted sequences.
//!
//! Invariants: a producer's sequences only increase; each (topic, producer ID) pair has at most one entry; `idle` lists
//! every producer once, under its last use; and `bytes` is the memory used by all producers. When the table is full,
//! the least recently used producers are evicted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use millpond_protocol::hot::{AckKind, AckRow};
use millpond_protocol::limits::DEDUP_BATCHES_MAX;
use millpond_protocol::{Epoch, MessageView, Offset, ProducerKey, Sequence, Timestamp, TopicId};
use serde::{Deserialize, Serialize};

/// Maximum number of sequence runs per producer. It exceeds the batch limit, because gaps in a batch's sequences split
/// it into several runs.
pub const RUNS_MAX: usize = 4 * DEDUP_BATCHES_MAX;
/// The bit of a run's offset that marks repeats of claimed keys. The other bits then hold the claimant's offset.
const REPEAT: u64 = 1 << 63;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Producer {
    pub topic: TopicId,
    /// `None` for an anonymous producer.
    pub name: Option<Arc<str>>,
    /// The epoch from which the producer was last resumed; 0 if it was opened afresh. Older snapshots have a random
    /// number here.
    pub resumed_from: u64,
    pub epoch: Epoch,
    pub last: Sequence,
    pub used: Timestamp,
    pub runs: VecDeque<SequenceRun>,
    /// The number of batches that `runs` covers.
    #[serde(skip)]
    pub batches: u32,
}

/// Consecutive sequences at consecutive offsets.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SequenceRun {
    pub first: u64,
    pub count: u64,
    pub offset: u64,
    /// The number of batches that end in this run.
    pub batches: u32,
}

impl Producer {
    /// Records the offsets of `count` consecutive sequences. `ends` is 1 if they end their batch, and 0 otherwise.
    pub fn remember(&mut self, first: u64, count: u64, offset: u64, ends: u32) {
        self.batches += ends;
        match self.runs.back_mut() {
            Some(run) if run.first + run.count == first && run.offset + run.count == offset => {
                run.count += count;
                run.batches += ends;
            }
            _ => self.runs.push_back(SequenceRun { first, count, offset, batches: ends }),
        }
        while let Some(run) = self.runs.front() {
            // Drop the oldest run only if more than the promised number of batches end after it, because the first of
            // those batches may begin in this run.
            let enough = (self.batches - run.batches) as usize > DEDUP_BATCHES_MAX;
            if !(enough || self.runs.len() > RUNS_MAX) {
                break;
            }
            self.batches -= run.batches;
            self.runs.pop_front();
        }
    }

    /// Records the offset of the last accepted sequence, or of the message that had claimed its key.
    pub fn remember_one(&mut self, offset: u64, is_repeat: bool, ends_batch: bool) {
        let flag = if is_repeat { REPEAT } else { 0 };
        self.remember(self.last.0, 1, offset | flag, ends_batch.into());
    }

    /// Appends the ack for a message whose sequence was accepted before, with its original offset if that is still
    /// known.
    pub fn ack_resent(&self, message: &MessageView<'_>, rows: &mut Vec<AckRow>) {
        let sequence = message.sequence();
        let at = self.runs.partition_point(|run| run.first <= sequence.0);
        let run = at.checked_sub(1).and_then(|at| self.runs.get(at));
        let Some(run) = run.filter(|run| sequence.0 < run.first + run.count) else {
            return push_ack(rows, sequence, AckKind::DuplicateUnknown, 0);
        };
        // A client that sends no key may not know the other kind.
        let has_key = || message.idempotency_key().is_some() || message.coalescing().is_some();
        let kind = if run.offset & REPEAT != 0 && has_key() {
            AckKind::Repeat
        } else {
            AckKind::Duplicate
        };
        let offset = (run.offset & !REPEAT) + (sequence.0 - run.first);
        push_ack(rows, sequence, kind, offset);
    }

    pub fn bytes(&self) -> u64 {
        let name = self.name.as_ref().map_or(0, |name| name.len());
        // `apply` evicts by this figure, so it must not depend on how a build lays the types out.
        const PRODUCER_BYTES: usize = 248;
        const RUN_BYTES: usize = 32;
        (PRODUCER_BYTES + name + self.runs.len() * RUN_BYTES) as u64
    }
}

/// Appends the ack for one message, as part of the last row if it continues that.
pub fn push_ack(rows: &mut Vec<AckRow>, sequence: Sequence, kind: AckKind, offset: u64) {
    if let Some(row) = rows.last_mut()
        && row.kind == kind
        && (kind == AckKind::DuplicateUnknown
            || row.offset.0.checked_add(row.count.into()) == Some(offset))
    {
        row.count += 1;
        row.last_sequence = sequence;
        return;
    }
    rows.push(AckRow { last_sequence: sequence, offset: Offset(offset), count: 1, kind });
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Producers {
    all: BTreeMap<ProducerKey, Producer>,
    names: BTreeMap<(TopicId, Arc<str>), ProducerKey>,
    idle: BTreeSet<(Timestamp, ProducerKey)>,
    bytes: u64,
    next_key: ProducerKey,
}

impl Producers {
    pub fn new() -> Self {
        Self {
            all: BTreeMap::new(),
            names: BTreeMap::new(),
            idle: BTreeSet::new(),
            bytes: 0,
            next_key: ProducerKey(1),
        }
    }

    /// Returns a key that no producer has had.
    pub fn issue_key(&mut self) -> ProducerKey {
        let key = self.next_key;
        self.next_key.0 += 1;
        key
    }

    /// Ensures that no new producer gets a key below `end`.
    pub fn skip_keys_below(&mut self, end: u64) {
        self.next_key = self.next_key.max(ProducerKey(end));
    }

    pub fn next_key(&self) -> ProducerKey {
        self.next_key
    }

    pub fn get(&self, key: ProducerKey) -> Option<&Producer> {
        self.all.get(&key)
    }

    pub fn by_name(&self, topic: TopicId, name: &str) -> Option<ProducerKey> {
        self.names.get(&(topic, Arc::from(name))).copied()
    }

    pub fn insert(&mut self, key: ProducerKey, producer: Producer) {
        self.bytes += producer.bytes();
        self.idle.insert((producer.used, key));
        if let Some(name) = &producer.name {
            self.names.insert((producer.topic, name.clone()), key);
        }
        self.all.insert(key, producer);
    }

    /// Modifies a producer and marks it as used at `now`.
    pub fn update(&mut self, key: ProducerKey, now: Timestamp, change: impl FnOnce(&mut Producer)) {
        let Some(producer) = self.all.get_mut(&key) else {
            return;
        };
        self.bytes -= producer.bytes();
        self.idle.remove(&(producer.used, key));
        change(producer);
        producer.used = now;
        self.idle.insert((now, key));
        self.bytes += producer.bytes();
    }

    pub fn remove(&mut self, key: ProducerKey) -> Option<Producer> {
        let producer = self.all.remove(&key)?;
        self.bytes -= producer.bytes();
        self.idle.remove(&(producer.used, key));
        if let Some(name) = &producer.name {
            self.names.remove(&(producer.topic, name.clone()));
        }
        Some(producer)
    }

    /// Returns the last use and the key of the producer that has been idle longest.
    pub fn least_recently_used(&self) -> Option<(Timestamp, ProducerKey)> {
        self.idle.first().copied()
    }

    /// Returns the producers last used before `then`, oldest first.
    pub fn idle_before(&self, then: Timestamp) -> impl Iterator<Item = ProducerKey> {
        self.idle.range(..(then, ProducerKey(0))).map(|(_, key)| *key)
    }

    pub fn of_topic(&self, topic: TopicId) -> Vec<ProducerKey> {
        let of = self.all.iter().filter(|(_, producer)| producer.topic == topic);
        of.map(|(key, _)| *key).collect()
    }

    pub fn keys_from(&self, first: ProducerKey) -> impl Iterator<Item = ProducerKey> {
        self.all.range(first..).map(|(key, _)| *key)
    }

    pub fn iter(&self) -> impl Iterator<Item = (ProducerKey, &Producer)> {
        self.all.iter().map(|(key, producer)| (*key, producer))
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn check_invariants(&self) {
        assert_eq!(self.idle.len(), self.all.len(), "every producer has a last use");
        let bytes: u64 = self.all.values().map(Producer::bytes).sum();
        assert_eq!(bytes, self.bytes, "the byte count matches the producers");
    }
}
