//! The facts that a topic keeps about each stored message with a coalesce key, so that `apply` needs no body.
//!
//! Empty below `Level::Tasks`. Invariant: each entry of `tails` and of `debounced` has a row.

use std::ops::{Range, RangeInclusive};

use millpond_protocol::call::task_in;
use millpond_protocol::{MessageView, Timestamp};
use serde::{Deserialize, Serialize};

use super::Topic;
use super::version::Version;
use crate::level::Level;
use crate::record::priority_of;
use crate::state::offsets::set::OffsetSet;
use crate::state::offsets::table::OffsetTable;
use crate::table::codec::{Decoder, Encoder};
use crate::table::{Owner, Row, Store, Table, TableId};

const OFFSET_BITS: u32 = 53;
const OFFSET_MAX: u64 = (1 << OFFSET_BITS) - 1;

#[derive(Debug)]
pub struct Coalesced {
    pub(super) rows: OffsetTable<Terms>,
    /// The last message of each ordering key, if it has a coalesce key.
    pub(super) tails: OffsetsByKey,
    /// The debounced messages of each coalesce key that a later success may replace. It has none that was stored below
    /// `Level::Successors`, was replaced for the whole topic, or stands for a send without a debounce.
    pub debounced: OffsetsByKey,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// The coalesce key, together with the task.
    pub key: KeyDigest,
    pub ordering_key: Option<KeyDigest>,
    /// Two messages of an ordering key have the same number only if all between them have their coalesce key.
    pub stretch: u64,
    pub priority: u8,
    /// The due time that its send has asked for, or that of the first in a series of sends for the same time.
    pub due: Timestamp,
    pub origin: Origin,
    /// The message that had the claim on the key before, apart from those that a debounce has replaced.
    pub previous: Option<u64>,
    /// The time of the last send that was dropped as its repeat, or 0. Always 0 below `Level::Failures`.
    #[serde(skip)]
    pub repeated_at: Timestamp,
    /// `None` if it was stored below `Level::Holds`, or only its coalesce key is known.
    #[serde(skip)]
    pub version: Option<Version>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    Plain,
    Debounced,
    /// Only an operator runs it: it has been trimmed, or was copied below `Level::Outages`. Only its coalesce key is known.
    Operator,
    /// It is a copy of the message that was sent at this offset. Only its coalesce key is known.
    CopyOf(u64),
}

/// The facts about a send that its dead letters and copies inherit.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    pub key: KeyDigest,
    /// The offset that the send got, which orders the jobs of a key by age.
    pub sent_as: u64,
}

/// 75 bits of a salted digest, which leaves room for an offset in the key of a table.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyDigest(u128);

/// A set of offsets for each key.
#[derive(Debug)]
pub struct OffsetsByKey {
    pub(in crate::state) table: Table<u128, ()>,
}

impl Coalesced {
    /// Creates the topic's tables 20, 21 and 23.
    pub fn new(owner: Owner, store: &Store) -> Self {
        Self {
            rows: OffsetTable::new(TableId(owner, 20), store),
            tails: OffsetsByKey::new(TableId(owner, 21), store),
            debounced: OffsetsByKey::new(TableId(owner, 23), store),
        }
    }

    /// Adds a copy of a message.
    pub fn insert_copy(&mut self, offset: u64, Lineage { key, sent_as }: Lineage) {
        self.insert_key(offset, key, Origin::CopyOf(sent_as));
    }

    /// Adds a message whose other terms are not kept.
    pub fn insert_lineage(&mut self, offset: u64, lineage: Lineage) {
        if lineage.sent_as == offset {
            self.insert_key(offset, lineage.key, Origin::Operator)
        } else {
            self.insert_copy(offset, lineage)
        }
    }

    fn insert_key(&mut self, offset: u64, key: KeyDigest, origin: Origin) {
        let terms = Terms {
            key,
            ordering_key: None,
            stretch: offset,
            priority: 0,
            due: Timestamp(0),
            origin,
            previous: None,
            repeated_at: Timestamp(0),
            version: None,
        };
        self.rows.insert(offset, terms);
    }

    pub fn set_previous(&mut self, offset: u64, previous: Option<u64>) {
        if let Some(terms) = self.get(offset).filter(|it| it.previous != previous) {
            self.rows.insert(offset, Terms { previous, ..terms });
        }
    }

    /// Notes that `new` stands for `old` in some subscription, and so must keep any time that `old` had to keep.
    pub fn note_replacement(&mut self, old: u64, new: u64) {
        if !self.debounced.table.is_empty()
            && let Some(Terms { key, .. }) = self.get(new)
            && !self.debounced.table.contains(key.with(old))
        {
            self.debounced.remove(key, new);
        }
    }

    pub fn set_due(&mut self, offset: u64, due: Timestamp) {
        self.rows.table.edit(offset, |it| it.due = due);
    }

    pub fn note_repeat(&mut self, offset: u64, now: Timestamp) {
        self.rows.table.edit(offset, |it| it.repeated_at = now);
    }

    /// Notes that a message with an unknown ordering key has been appended.
    pub fn end_all_stretches(&mut self) {
        self.tails.table.clear();
    }

    pub fn remove(&mut self, offsets: Range<u64>) {
        if self.next_in(offsets.clone()).is_none() {
            return;
        }
        let bounds = self.offsets().bounds();
        if offsets.start <= bounds.start && bounds.end <= offsets.end {
            self.end_all_stretches();
            self.debounced.table.clear();
        } else if self.has_stretches() || !self.debounced.table.is_empty() {
            for (offset, terms) in self.rows.range(offsets.clone()) {
                if terms.origin == Origin::Debounced {
                    self.debounced.remove(terms.key, offset);
                }
                if let Some(key) = terms.ordering_key {
                    self.tails.remove(key, offset);
                }
            }
        }
        self.rows.remove_range(offsets);
    }

    /// Rebuilds the derived state after a restore.
    pub fn derive(&mut self) {
        self.rows.derive();
    }

    pub fn get(&self, offset: u64) -> Option<Terms> {
        let row = self.offsets().contains(offset).then(|| self.rows.get(offset));
        row.flatten().map(|terms| *terms)
    }

    pub fn lineage(&self, offset: u64) -> Option<Lineage> {
        let Terms { key, origin, .. } = self.get(offset)?;
        let sent_as = match origin {
            Origin::CopyOf(original) => original,
            Origin::Plain | Origin::Debounced | Origin::Operator => offset,
        };
        Some(Lineage { key, sent_as })
    }

    pub fn offsets(&self) -> &OffsetSet {
        self.rows.offsets()
    }

    /// Returns the first of these messages that has a coalesce key.
    pub fn next_in(&self, offsets: Range<u64>) -> Option<u64> {
        let next = self.offsets().next_present(offsets.start);
        next.filter(|offset| *offset < offsets.end)
    }

    /// Returns the offsets of the rows in a range.
    pub fn keys(&self, offsets: Range<u64>) -> impl Iterator<Item = u64> {
        self.rows.keys(offsets)
    }

    /// Returns those of these messages that stand for a repeat which was sent at `time` or later.
    pub fn repeated_since(
        &self,
        offsets: Range<u64>,
        time: Timestamp,
    ) -> impl Iterator<Item = u64> {
        let rows = self.rows.range(offsets);
        let rows = rows.filter(move |(_, it)| it.repeated_at >= time.max(Timestamp(1)));
        rows.map(|(offset, _)| offset)
    }

    /// Returns whether a message without a coalesce key can change anything here.
    pub fn has_stretches(&self) -> bool {
        !self.tails.table.is_empty()
    }

    pub fn check_invariants(&self) {
        self.rows.check_invariants();
        for (key, offset) in self.tails.entries() {
            let terms = self.get(offset);
            assert!(
                terms.is_some_and(|it| it.ordering_key == Some(key)),
                "the last message of an ordering key has a row"
            );
        }
        for (key, offset) in self.debounced.entries() {
            let terms = self.get(offset);
            assert!(
                terms.is_some_and(|it| it.key == key && it.origin == Origin::Debounced),
                "a debounced message has a row"
            );
        }
    }
}

impl Topic {
    /// Notes an appended message. Call it for each, in order, while there are stretches.
    pub fn note_terms(
        &mut self,
        offset: u64,
        message: &MessageView<'_>,
        now: Timestamp,
        level: Level,
    ) {
        let terms = self.terms_of(offset, message, now);
        self.end_stretch(message);
        if let Some(terms) = terms {
            let version = (level >= Level::Holds).then(|| self.version_of(message));
            self.coalesced.rows.insert(offset, Terms { version, ..terms });
            if let Some(key) = terms.ordering_key {
                self.coalesced.tails.insert(key, offset);
            }
            if level >= Level::Successors && terms.origin == Origin::Debounced {
                self.coalesced.debounced.insert(terms.key, offset);
            }
        }
    }

    /// Returns whether a message was copied below `Level::Outages`, so that the age of its send is unknown.
    pub fn is_undated_copy(&self, offset: u64) -> bool {
        let terms = self.coalesced.get(offset);
        offset >= self.first && terms.is_some_and(|it| it.origin == Origin::Operator)
    }

    /// Notes an appended message that claims no coalesce key.
    pub fn end_stretch(&mut self, message: &MessageView<'_>) {
        if let Some(key) = self.ordering_key_of(message) {
            self.coalesced.tails.clear(key);
        }
    }

    /// Returns the terms that a message gets if it is appended next, at `offset`. `None` if it has no coalesce key.
    pub fn terms_of(
        &self,
        offset: u64,
        message: &MessageView<'_>,
        now: Timestamp,
    ) -> Option<Terms> {
        let coalescing = message.coalescing()?;
        let task = task_in(message).unwrap_or_default().as_bytes();
        let key = self.key_digest(&[&task.len().to_le_bytes()[..2], task, coalescing.key].concat());
        let ordering_key = self.ordering_key_of(message);
        let stretch = ordering_key.map_or(0, |ordering_key| {
            let tail = self.coalesced.tails.offsets(ordering_key, 0).next();
            let tail = tail.and_then(|offset| self.coalesced.get(offset));
            tail.filter(|it| it.key == key).map_or(offset, |it| it.stretch)
        });
        Some(Terms {
            key,
            ordering_key,
            stretch,
            priority: priority_of(message),
            due: now.plus_ms(message.full_delay_ms()),
            origin: match coalescing.debounce_max_ms {
                Some(_) => Origin::Debounced,
                None => Origin::Plain,
            },
            previous: None,
            repeated_at: Timestamp(0),
            version: None,
        })
    }

    fn ordering_key_of(&self, message: &MessageView<'_>) -> Option<KeyDigest> {
        (!message.key().is_empty()).then(|| self.key_digest(message.key()))
    }

    fn key_digest(&self, bytes: &[u8]) -> KeyDigest {
        KeyDigest(self.claims.digest(bytes) >> OFFSET_BITS)
    }
}

impl OffsetsByKey {
    pub fn new(id: TableId, store: &Store) -> Self {
        let table = Table::new(id, store);
        Self { table }
    }

    pub fn insert(&mut self, key: KeyDigest, offset: u64) {
        self.table.insert(key.with(offset), ());
    }

    pub fn remove(&mut self, key: KeyDigest, offset: u64) {
        self.table.remove(key.with(offset));
    }

    /// Removes the offsets of a key that has few.
    pub fn clear(&mut self, key: KeyDigest) {
        self.pop(key, usize::MAX);
    }

    /// Removes and returns the lowest `max` offsets of a key.
    pub fn pop(&mut self, key: KeyDigest, max: usize) -> Vec<u64> {
        let popped = self.table.pop_many(key.starting_at(0), max);
        Vec::from_iter(popped.into_iter().map(|(entry, ())| offset_of(entry)))
    }

    /// Returns the offsets of a key from `from` on, in order.
    pub fn offsets(&self, key: KeyDigest, from: u64) -> impl Iterator<Item = u64> {
        self.table.keys(key.starting_at(from)).map(offset_of)
    }

    /// Returns the offsets of a key below `end`, highest first.
    pub fn offsets_below(&self, key: KeyDigest, end: u64) -> impl Iterator<Item = u64> {
        let last_below =
            move |end: u64| self.table.last_in(key.with(0)..key.with(end)).map(offset_of);
        std::iter::successors(last_below(end), move |at| last_below(*at))
    }

    /// Returns whether a key has an offset below `end`.
    pub fn has_below(&self, key: KeyDigest, end: u64) -> bool {
        !self.table.is_empty() && self.offsets(key, 0).next().is_some_and(|first| first < end)
    }

    pub fn entries(&self) -> impl Iterator<Item = (KeyDigest, u64)> {
        let split = |entry: u128| (KeyDigest(entry >> OFFSET_BITS), offset_of(entry));
        self.table.keys(..).map(split)
    }
}

impl KeyDigest {
    pub(in crate::state) fn with(self, offset: u64) -> u128 {
        self.0 << OFFSET_BITS | u128::from(offset)
    }

    pub(in crate::state) fn starting_at(self, offset: u64) -> RangeInclusive<u128> {
        self.with(offset)..=self.with(OFFSET_MAX)
    }
}

pub(in crate::state) fn offset_of(entry: u128) -> u64 {
    entry as u64 & OFFSET_MAX
}

/// The fields in postcard, then the time of the last repeat and the version. Empty ones at the end are left out.
impl Row for Terms {
    const PARTITION_ROWS: usize = 512;

    fn encode(&self, out: &mut Vec<u8>) {
        out.value(self);
        if self.repeated_at > Timestamp(0) || self.version.is_some() {
            out.fixed(self.repeated_at.0);
        }
        if let Some(version) = &self.version {
            out.value(version);
        }
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let mut terms: Self = input.value()?;
        if !input.0.is_empty() {
            terms.repeated_at = Timestamp(input.fixed()?);
        }
        if !input.0.is_empty() {
            terms.version = Some(input.value()?);
        }
        Some(terms)
    }
}

impl Row for Lineage {
    const PARTITION_ROWS: usize = 1_024;

    fn encode(&self, out: &mut Vec<u8>) {
        out.value(self);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        input.value()
    }
}

impl Row for KeyDigest {
    const PARTITION_ROWS: usize = 1_024;

    fn encode(&self, out: &mut Vec<u8>) {
        out.value(self);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        input.value()
    }
}
