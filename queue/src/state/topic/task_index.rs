//! The index of a topic's messages by task, from `Level::Outages` on.
//!
//! A message's task never changes, so the index knows nothing of subscriptions or states, and no settlement, seek or
//! change of rules touches it. It names candidates, and the other state says what has become of them. Invariants:
//!
//! - Outside `unindexed`, each message that the topic holds has its own label or [`Label::UNKNOWN`].
//! - `blocks_by_label` has exactly the labels of each block.
//! - A topic that has never had a job has no rows.

use std::borrow::Cow;
use std::hash::Hasher;
use std::ops::Range;

use millpond_protocol::MessageView;
use millpond_protocol::call::task_headers;
use siphasher::sip::SipHasher13;

use crate::table::codec::{Decoder, Encoder, join, split};
use crate::table::{Owner, Row, Store, Table, TableId};

/// The number of consecutive offsets in a block. Snapshots depend on this value.
pub const BLOCK_OFFSETS: u64 = if cfg!(test) { 8 } else { 512 };

/// Stands for the task of a message. It is a hash of the name, so that names need no rows and have no limit.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Label(pub u64);

impl Label {
    /// The message names no task.
    pub const NONE: Self = Self(0);
    /// Only the message's body can tell.
    pub const UNKNOWN: Self = Self(1);

    pub fn of_name(name: &[u8]) -> Self {
        let mut hasher = SipHasher13::new();
        hasher.write(name);
        Self(hasher.finish().max(Self::UNKNOWN.0 + 1))
    }

    /// Of several names, a filter tests the first and a worker runs the last, so such a message has no label of its own.
    pub fn of(message: &MessageView<'_>) -> Self {
        let mut names = task_headers(message);
        match names.next() {
            None => Self::NONE,
            Some(first) if names.all(|name| name == first) => Self::of_name(first),
            Some(_) => Self::UNKNOWN,
        }
    }

    /// Returns the labels that a job of these tasks may have, sorted.
    pub fn candidates_for(tasks: &[String]) -> Vec<Self> {
        let names = tasks.iter().map(|name| Self::of_name(name.as_bytes()));
        let mut labels = Vec::from_iter(names.chain([Self::UNKNOWN]));
        labels.sort_unstable();
        labels.dedup();
        labels
    }

    pub fn is_name(self) -> bool {
        self > Self::UNKNOWN
    }
}

#[derive(Debug)]
pub struct TaskIndex {
    pub(super) blocks: Table<u64, Block>,
    /// Keyed by label and block number.
    pub(super) blocks_by_label: Table<u128, ()>,
    /// Once the index has begun, one row: the earlier offsets that the sorter has yet to read.
    pub(super) unindexed: Table<u64, Range<u64>>,
}

#[derive(Clone, Debug, Default)]
pub struct Block {
    labels: Vec<Label>,
    /// For each offset, 0 if it has no label, or else one more than its label's place in `labels`.
    slots: Vec<u16>,
}

impl TaskIndex {
    /// Creates the owner's tables 30 to 32.
    pub fn new(owner: Owner, store: &Store) -> Self {
        Self {
            blocks: Table::new(TableId(owner, 30), store),
            blocks_by_label: Table::new(TableId(owner, 31), store),
            unindexed: Table::new(TableId(owner, 32), store),
        }
    }

    pub fn has_begun(&self) -> bool {
        !self.unindexed.is_empty()
    }

    /// Returns the offsets that it does not cover, in a topic that ends at `next`.
    pub fn unindexed(&self, next: u64) -> Range<u64> {
        self.unindexed.get(0).map_or(0..next, Cow::into_owned)
    }

    pub fn set_unindexed(&mut self, offsets: Range<u64>) {
        self.unindexed.insert(0, offsets);
    }

    /// Adds the messages that have just been appended from `base` on. The first job begins the index.
    pub fn append(&mut self, base: u64, labels: impl Iterator<Item = Label>) {
        for (offset, label) in (base..).zip(labels) {
            if label != Label::NONE && !self.has_begun() {
                self.set_unindexed(0..base);
            }
            self.insert(offset, label);
        }
    }

    /// Adds a message that has just been appended, and that refers to the body of another.
    pub fn append_reference(&mut self, offset: u64, label: Label) {
        if label.is_name() || self.has_begun() {
            self.append(offset, std::iter::once(label));
        }
    }

    /// Gives a message its label, unless it has one.
    pub fn insert(&mut self, offset: u64, label: Label) {
        if label == Label::NONE {
            return;
        }
        let number = offset / BLOCK_OFFSETS;
        let slot = (offset % BLOCK_OFFSETS) as usize;
        let is_new_label = self.blocks.edit(number, |block| block.set(slot, label));
        if is_new_label.is_none() {
            let mut block = Block::default();
            block.set(slot, label);
            self.blocks.insert_new(number, block);
        }
        if is_new_label != Some(false) {
            self.blocks_by_label.insert_new(join(label.0, number), ());
        }
    }

    /// Returns the label of a message that the topic holds.
    pub fn label(&self, offset: u64) -> Label {
        let block = self.blocks.get(offset / BLOCK_OFFSETS);
        match block.and_then(|block| block.get((offset % BLOCK_OFFSETS) as usize)) {
            Some(label) => label,
            None if self.unindexed(u64::MAX).contains(&offset) => Label::UNKNOWN,
            None => Label::NONE,
        }
    }

    /// Returns the labels that a block has so far, by their places in it.
    pub fn labels_of_block(&self, number: u64) -> Vec<Option<Label>> {
        let block = self.blocks.get(number).unwrap_or_default();
        (0..block.slots.len()).map(|slot| block.get(slot)).collect()
    }

    pub fn has_blocks(&self) -> bool {
        !self.blocks.is_empty()
    }

    pub fn first_block_in(&self, numbers: Range<u64>) -> Option<u64> {
        self.blocks.first_in(numbers)
    }

    /// Removes a block, and returns the number of its labels.
    pub fn remove_block(&mut self, number: u64) -> usize {
        let labels = self.blocks.remove(number).unwrap_or_default().labels;
        for label in &labels {
            self.blocks_by_label.delete(join(label.0, number));
        }
        labels.len()
    }

    /// Returns a cursor over the jobs of these tasks, for which every offset below `indexed_from` is a candidate.
    pub fn cursor(&self, tasks: &[String], indexed_from: u64) -> TaskCursor<'_> {
        TaskCursor {
            index: self,
            labels: Label::candidates_for(tasks),
            indexed_from,
            block: None,
            found: Vec::new(),
        }
    }

    fn first_block_with(&self, label: Label, from: u64) -> Option<u64> {
        let keys = join(label.0, from)..=join(label.0, u64::MAX);
        self.blocks_by_label.first_in(keys).map(|key| split(key).1)
    }

    fn last_block_with(&self, label: Label, last: u64) -> Option<u64> {
        let keys = join(label.0, 0)..=join(label.0, last);
        self.blocks_by_label.last_in(keys).map(|key| split(key).1)
    }

    pub fn check_invariants(&self) {
        let mut count = 0;
        for (number, block) in self.blocks.range(..) {
            let is_listed = |label: &Label| self.blocks_by_label.contains(join(label.0, number));
            assert!(block.labels.iter().all(is_listed), "labels are listed");
            count += block.labels.len() as u64;
        }
        assert_eq!(count, self.blocks_by_label.len(), "no other is listed");
    }
}

/// Finds the offsets at which a topic may have jobs of some tasks. It may also name messages that are long gone.
pub struct TaskCursor<'a> {
    index: &'a TaskIndex,
    /// Sorted.
    labels: Vec<Label>,
    pub indexed_from: u64,
    /// The block that was read last, and its candidates by rising offset.
    block: Option<u64>,
    found: Vec<(u64, Label)>,
}

impl TaskCursor<'_> {
    /// Returns the first candidate from `from` on.
    pub fn first_from(&mut self, mut from: u64) -> Option<u64> {
        if from < self.indexed_from {
            return Some(from);
        }
        loop {
            let number = from / BLOCK_OFFSETS;
            if self.block != Some(number) {
                let first = |label: &Label| self.index.first_block_with(*label, number);
                let first = self.labels.iter().filter_map(first).min()?;
                self.read(first);
            }
            let passed = self.found.partition_point(|(at, _)| *at < from);
            match self.found.get(passed) {
                Some((offset, _)) => return Some(*offset),
                None => from = (self.block? + 1).checked_mul(BLOCK_OFFSETS)?,
            }
        }
    }

    /// Returns the last candidate below `end`.
    pub fn last_below(&mut self, end: u64) -> Option<u64> {
        let unindexed = end.min(self.indexed_from).checked_sub(1);
        self.last_indexed_below(end).max(unindexed)
    }

    /// Returns whether the candidate that it has just returned is known to be a job of its tasks.
    pub fn is_certain(&self, offset: u64) -> bool {
        let place = self.found.binary_search_by_key(&offset, |(at, _)| *at);
        place.is_ok_and(|place| self.found[place].1.is_name())
    }

    fn last_indexed_below(&mut self, mut end: u64) -> Option<u64> {
        while end > self.indexed_from {
            let number = (end - 1) / BLOCK_OFFSETS;
            if self.block != Some(number) {
                let last = |label: &Label| self.index.last_block_with(*label, number);
                let last = self.labels.iter().filter_map(last).max()?;
                self.read(last);
            }
            let below = self.found.partition_point(|(at, _)| *at < end);
            match self.found[..below].last() {
                Some((offset, _)) => return Some(*offset),
                None => end = self.block?.saturating_mul(BLOCK_OFFSETS),
            }
        }
        None
    }

    fn read(&mut self, number: u64) {
        if self.block == Some(number) {
            return;
        }
        let block = self.index.blocks.get(number).unwrap_or_default();
        let is_wanted = |label| self.labels.binary_search(label).is_ok();
        let wanted = Vec::from_iter(block.labels.iter().map(is_wanted));
        let candidate = |(slot, place): (u64, &u16)| {
            let place = usize::from(*place).checked_sub(1)?;
            let offset = number.checked_mul(BLOCK_OFFSETS)? + slot;
            wanted[place].then_some((offset, block.labels[place]))
        };
        self.found = (0..).zip(&block.slots).filter_map(candidate).collect();
        self.block = Some(number);
    }
}

impl Block {
    fn get(&self, slot: usize) -> Option<Label> {
        let place = usize::from(*self.slots.get(slot)?).checked_sub(1)?;
        Some(self.labels[place])
    }

    /// Fills an empty slot, and returns whether the block has gained a label.
    fn set(&mut self, slot: usize, label: Label) -> bool {
        if self.get(slot).is_some() {
            return false;
        }
        let known = self.labels.iter().position(|other| *other == label);
        if known.is_none() {
            self.labels.push(label);
        }
        self.slots.resize(self.slots.len().max(slot + 1), 0);
        self.slots[slot] = known.map_or(self.labels.len(), |place| place + 1) as u16;
        known.is_none()
    }
}

/// The number of labels, each label, the number of slots, and each slot.
impl Row for Block {
    const PARTITION_ROWS: usize = 16;

    fn encode(&self, out: &mut Vec<u8>) {
        out.number(self.labels.len() as u64);
        self.labels.iter().for_each(|label| out.fixed(label.0));
        out.number(self.slots.len() as u64);
        self.slots.iter().for_each(|slot| out.number(*slot));
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let fits = |count: &usize| *count as u64 <= BLOCK_OFFSETS;
        let count = input.number().filter(fits)?;
        let labels = (0..count).map(|_| input.fixed().map(Label));
        let labels: Vec<_> = labels.collect::<Option<_>>()?;
        let mut slots = vec![0_u16; input.number().filter(fits)?];
        for slot in &mut slots {
            *slot = input.number().filter(|it| usize::from(*it) <= count)?;
        }
        Some(Self { labels, slots })
    }

    fn heap_bytes(&self) -> usize {
        self.labels.capacity() * size_of::<Label>() + self.slots.capacity() * size_of::<u16>()
    }
}
