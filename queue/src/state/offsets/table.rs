//! A table whose keys are offsets, with a set of its keys in memory.
//!
//! Invariant: `offsets` has exactly the keys of `table`. It takes at most a bit for each offset between the first and
//! the last, and lets callers combine the keys with other sets without reading a page.

use std::ops::{Deref, Range};

use crate::state::offsets::set::OffsetSet;
use crate::table::{Holder, Row, Store, Table, TableId};

#[derive(Debug)]
pub struct OffsetTable<V: Row, H: Holder<V> = V> {
    /// For snapshots. A restore must be followed by `derive`.
    pub(in crate::state) table: Table<u64, V, H>,
    offsets: OffsetSet,
}

impl<V: Row, H: Holder<V>> OffsetTable<V, H> {
    pub fn new(id: TableId, store: &Store) -> Self {
        Self { table: Table::new(id, store), offsets: OffsetSet::default() }
    }

    pub fn insert(&mut self, offset: u64, value: H) {
        if self.offsets.insert(offset) {
            self.table.insert_new(offset, value)
        } else {
            self.table.replace(offset, value)
        }
    }

    pub fn remove(&mut self, offset: u64) -> Option<H> {
        let was_present = self.offsets.remove(offset);
        was_present.then(|| self.table.remove(offset))?
    }

    /// Like `remove`, but searches no page for the row.
    pub fn delete(&mut self, offset: u64) {
        if self.offsets.remove(offset) {
            self.table.delete(offset);
        }
    }

    /// Removes the rows in a range. Only the partitions at its two ends are read.
    pub fn remove_range(&mut self, offsets: Range<u64>) {
        self.offsets.remove_range(offsets.clone());
        self.table.remove_range(offsets);
    }

    pub fn clear(&mut self) {
        self.offsets.clear();
        self.table.clear();
    }

    /// Rebuilds the set. Only partitions with gaps are read.
    pub fn derive(&mut self) {
        self.offsets.clear();
        let offsets = &mut self.offsets;
        (self.table).for_each_run(|run| _ = offsets.insert_range(run.start, run.end));
    }

    pub fn offsets(&self) -> &OffsetSet {
        &self.offsets
    }

    pub fn check_invariants(&self) {
        assert!(self.table.keys(..).eq(self.offsets.iter()), "the set has the keys of its table");
    }
}

impl<V: Row, H: Holder<V>> Deref for OffsetTable<V, H> {
    type Target = Table<u64, V, H>;

    fn deref(&self) -> &Self::Target {
        &self.table
    }
}
