//! The arrival times and sizes of redriven messages, by which they expire and count towards limits.
//!
//! Such a message keeps its offset, so the topic's index has only the time of its publish, and may have forgotten its size.
//! A message that was redriven below `Level::Accounting` has no rows here. It neither expires nor counts towards a limit.

use std::ops::Range;

use millpond_protocol::Timestamp;

use crate::state::offsets::set::OffsetSet;
use crate::state::offsets::table::OffsetTable;
use crate::state::topic::usage::Usage;
use crate::table::{Owner, Store, Table, TableId, owns_tables};

/// The time at which each unfinished, redriven message of a subscription arrived.
#[derive(Debug)]
pub struct Arrivals {
    by_offset: OffsetTable<Timestamp>,
    /// The queue for expiry. It lacks the messages that were leased when their turn came.
    by_time: Table<(Timestamp, u64), ()>,
}

owns_tables!(Arrivals: by_offset.table, by_time);

impl Arrivals {
    /// Creates the subscription's tables 22 and 23.
    pub fn new(owner: Owner, store: &Store) -> Self {
        Self {
            by_offset: OffsetTable::new(TableId(owner, 22), store),
            by_time: Table::new(TableId(owner, 23), store),
        }
    }

    pub fn insert(&mut self, offset: u64, at: Timestamp) {
        self.by_offset.insert(offset, at);
        self.by_time.insert_new((at, offset), ());
    }

    pub fn remove(&mut self, offsets: Range<u64>) {
        // Redriven messages are usually adjacent, so search only after a miss.
        let mut offset = offsets.start;
        let end = offsets.end;
        while offset < end {
            offset = match self.by_offset.remove(offset) {
                Some(at) => {
                    self.by_time.remove((at, offset));
                    offset + 1
                }
                None => self.offsets().next_present(offset + 1).unwrap_or(end),
            };
        }
    }

    pub fn clear(&mut self) {
        self.by_offset.clear();
        self.by_time.clear();
    }

    /// Takes a message out of the queue for expiry.
    pub fn dequeue(&mut self, (at, offset): (Timestamp, u64)) {
        self.by_time.remove((at, offset));
    }

    /// Puts a message back into the queue for expiry. Returns false if it is there, or was not redriven.
    pub fn requeue(&mut self, offset: u64) -> bool {
        let missing = self.get(offset).map(|at| (at, offset));
        let missing = missing.filter(|key| !self.by_time.contains(*key));
        missing.map(|key| self.by_time.insert_new(key, ())).is_some()
    }

    /// Returns the time and offset of the first message in the queue for expiry.
    pub fn oldest(&self) -> Option<(Timestamp, u64)> {
        self.by_time.first_in(..)
    }

    /// Returns the queue for expiry from this time and offset on.
    pub fn starting_at(&self, from: (Timestamp, u64)) -> impl Iterator<Item = (Timestamp, u64)> {
        self.by_time.keys(from..)
    }

    pub fn get(&self, offset: u64) -> Option<Timestamp> {
        let at = (!self.is_empty()).then(|| self.by_offset.get(offset));
        at.flatten().map(|at| *at)
    }

    pub fn offsets(&self) -> &OffsetSet {
        self.by_offset.offsets()
    }

    /// Returns the offset and the time of each message in a range.
    pub fn range(&self, offsets: Range<u64>) -> impl Iterator<Item = (u64, Timestamp)> {
        self.by_offset.range(offsets).map(|(offset, at)| (offset, *at))
    }

    /// Returns the queue for expiry, oldest first.
    pub fn in_order(&self) -> impl Iterator<Item = (Timestamp, u64)> {
        self.by_time.keys(..)
    }

    /// Rebuilds the set of offsets after a restore.
    pub fn derive(&mut self) {
        self.by_offset.derive();
    }

    pub fn is_empty(&self) -> bool {
        self.by_offset.is_empty()
    }
}

/// The messages of a topic that are unfinished below the ack floor of some subscription, with their sizes.
#[derive(Debug)]
pub struct Returned {
    pub(in crate::state) sizes: Table<u64, u32>,
    /// The keys of `sizes`. Derived.
    offsets: OffsetSet,
    /// The sum of those below the topic's first offset, which the topic's own sizes leave out. Derived.
    trimmed: Usage,
}

impl Returned {
    /// Creates the topic's table 8.
    pub fn new(owner: Owner, store: &Store) -> Self {
        Self {
            sizes: Table::new(TableId(owner, 8), store),
            offsets: OffsetSet::default(),
            trimmed: Usage::default(),
        }
    }

    /// Adds a message unless it is there. `first` is the topic's first offset, here and below.
    pub fn insert(&mut self, offset: u64, size: u64, first: u64) {
        if self.offsets.insert(offset) {
            let size = u32::try_from(size).unwrap_or(u32::MAX);
            self.sizes.insert_new(offset, size);
            self.trimmed += Usage::of((offset < first).into(), size.into());
        }
    }

    pub fn remove(&mut self, offset: u64, first: u64) {
        if self.offsets.remove(offset)
            && let Some(size) = self.sizes.remove(offset)
        {
            self.trimmed -= Usage::of((offset < first).into(), size.into());
        }
    }

    /// Notes that the topic's first offset has moved past these offsets.
    pub fn trim(&mut self, offsets: Range<u64>) {
        if !self.offsets.is_empty() {
            self.trimmed += self.sum(offsets);
        }
    }

    /// Rebuilds the derived fields after a restore.
    pub fn derive(&mut self, first: u64) {
        for offset in self.sizes.keys(..) {
            self.offsets.insert(offset);
        }
        self.trimmed = self.sum(0..first);
    }

    pub fn offsets(&self) -> &OffsetSet {
        &self.offsets
    }

    pub fn trimmed(&self) -> Usage {
        self.trimmed
    }

    pub fn size(&self, offset: u64) -> Option<u64> {
        let size = self.offsets.contains(offset).then(|| self.sizes.get(offset));
        size.flatten().map(|size| (*size).into())
    }

    /// Returns the offset and size of each message in a range.
    pub fn messages(&self, offsets: Range<u64>) -> impl Iterator<Item = (u64, u64)> {
        let rows = self.sizes.range(offsets);
        rows.map(|(offset, size)| (offset, (*size).into()))
    }

    pub fn sum(&self, offsets: Range<u64>) -> Usage {
        let sizes = self.messages(offsets);
        sizes.map(|(_, size)| Usage::of(1, size)).sum()
    }
}
