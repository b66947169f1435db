//! One key range of a table: its changes in memory, above the [`Stack`] of its pages.

use std::borrow::Cow;
use std::collections::btree_map::Entry;
use std::marker::PhantomData;

use super::TableId;
use super::change::{Change, Changes, Holder, Redo, Undo, heap_bytes};
use super::codec::Row;
use super::cursors::Cursors;
use super::rows::{Merge, value_at};
use super::stack::{FlushPlan, PAGE_BYTES_MAX, Stack};
use super::store::Store;
use super::work::Cost;
use crate::planted::{self, Bug};

/// While the changes far exceed their budget, a partition is flushed as soon as it has this many.
const URGENT_FLUSH_CHANGES: usize = 8;
/// A partition whose rows may be large is flushed as soon as its changes take this much memory.
const LARGE_CHANGES_BYTES: usize = 8 * PAGE_BYTES_MAX;
/// After this many changes to consecutive keys, the following rows are expected to change too.
const RUN_ROWS: usize = 16;

#[derive(Debug)]
pub struct Partition<V, H> {
    pub changes: Changes<H>,
    /// Set once it has changed while a snapshot holds it.
    undo: Option<Box<Undo<H>>>,
    pub stack: Stack,
    row: PhantomData<V>,
}

impl<V, H> Default for Partition<V, H> {
    fn default() -> Self {
        Self { changes: Changes::new(), undo: None, stack: Stack::default(), row: PhantomData }
    }
}

impl<V: Row, H: Holder<V>> Partition<V, H> {
    /// Returns the highest key of any row or deletion.
    pub fn last(&self) -> u128 {
        let changed = self.changes.last_key_value().map_or(0, |(key, _)| *key);
        changed.max(self.stack.last().unwrap_or(0))
    }

    /// Returns whether `key` should start a new partition. The rows that a snapshot must see may reach past it.
    pub fn is_full_before(&self, key: u128, store: &Store) -> bool {
        self.stack.len >= store.scaled(V::PARTITION_ROWS) as u64
            && self.undo.is_none()
            && self.stack.last() < Some(key)
            && self.changes.last_key_value().is_none_or(|(last, _)| *last < key)
    }

    pub fn get(&self, key: u128, store: &Store) -> Option<Cow<'_, V>> {
        store.count(Cost::Search);
        match self.changes.get(&key) {
            Some(change) => change.value.as_ref().map(H::row).map(Cow::Borrowed),
            None => stored(&self.stack, key, store).map(Cow::Owned),
        }
    }

    pub fn contains(&self, key: u128, store: &Store) -> bool {
        store.count(Cost::Search);
        match self.changes.get(&key) {
            Some(change) => change.value.is_some(),
            None => is_stored::<V>(&self.stack, key, store),
        }
    }

    /// Returns the rows and deletions from `low` on. Those after `high` may be incomplete.
    pub fn merge<'a>(&'a self, (low, high): (u128, u128), store: &'a Store) -> Merge<'a, V, H> {
        store.count(Cost::Search);
        if V::HAS_DIGEST_KEYS {
            // The sweep that follows a restart reads every page, and so rebuilds the filters before lookups need them.
            self.stack.rebuild_blooms(store);
        }
        let is_decided = low == high && self.changes.contains_key(&low);
        let cursors = if is_decided || self.stack.page_count() == 0 {
            Cursors::default()
        } else {
            self.stack.seek(low, high, store)
        };
        Merge::new(self.changes.range(low..=high), cursors, store)
    }

    /// Sets a row, or removes it if `value` is `None`. The pages are searched unless `was_present` is known.
    #[inline]
    pub fn put(&mut self, key: u128, value: Option<H>, was_present: Option<bool>, store: &Store) {
        self.prepare_change(key, store);
        let is_present = value.is_some();
        let mut added = heap_bytes::<V, H>(value.as_ref());
        let mut freed = 0;
        let was_present = match self.changes.entry(key) {
            Entry::Occupied(mut entry) => {
                let old = std::mem::replace(&mut entry.get_mut().value, value);
                freed = heap_bytes::<V, H>(old.as_ref());
                if !is_present && !entry.get().hides_row {
                    entry.remove();
                    freed += Change::<H>::BYTES;
                }
                old.is_some()
            }
            Entry::Vacant(entry) => {
                let hides_row =
                    was_present.unwrap_or_else(|| is_stored::<V>(&self.stack, key, store));
                entry.insert(Change { value, hides_row });
                added += Change::<H>::BYTES;
                hides_row
            }
        };
        self.stack.len = self.stack.len + u64::from(is_present) - u64::from(was_present);
        self.stack.charge(added, freed, store);
    }

    /// Returns a row, or inserts `value` if there is none.
    #[inline]
    pub fn get_or_insert(&mut self, key: u128, value: H, store: &Store) -> Option<V> {
        self.prepare_change(key, store);
        let mut added = heap_bytes::<V, H>(Some(&value));
        match self.changes.entry(key) {
            Entry::Occupied(entry) => match &mut entry.into_mut().value {
                Some(found) => return Some(H::row(found).clone()),
                deleted => *deleted = Some(value),
            },
            Entry::Vacant(entry) => {
                if let Some(found) = stored(&self.stack, key, store) {
                    return Some(found);
                }
                entry.insert(Change { value: Some(value), hides_row: false });
                added += Change::<H>::BYTES;
            }
        }
        self.stack.len += 1;
        self.stack.charge(added, 0, store);
        None
    }

    pub fn edit<T>(
        &mut self,
        key: u128,
        edit: impl FnOnce(&mut V) -> T,
        store: &Store,
    ) -> Option<T> {
        self.prepare_change(key, store);
        let (value, before) = match self.changes.entry(key) {
            Entry::Occupied(entry) => {
                let value = entry.into_mut().value.as_mut()?;
                let before = Change::<H>::BYTES + heap_bytes::<V, H>(Some(value));
                (value, before)
            }
            Entry::Vacant(entry) => {
                let change = entry.insert(Change {
                    value: Some(H::hold(stored(&self.stack, key, store)?)),
                    hides_row: true,
                });
                (change.value.as_mut()?, 0)
            }
        };
        let result = edit(H::row_mut(value));
        let after = Change::<H>::BYTES + heap_bytes::<V, H>(Some(value));
        self.stack.charge(after, before, store);
        Some(result)
    }

    /// Removes a row. If the caller has just read its value, `known` saves reading it from the pages again.
    pub fn remove(&mut self, key: u128, known: Option<V>, store: &Store) -> Option<H> {
        self.prepare_change(key, store);
        let value = match self.changes.entry(key) {
            Entry::Occupied(mut entry) => {
                let value = entry.get_mut().value.take()?;
                let mut freed = heap_bytes::<V, H>(Some(&value));
                if !entry.get().hides_row {
                    entry.remove();
                    freed += Change::<H>::BYTES;
                }
                self.stack.charge(0, freed, store);
                value
            }
            Entry::Vacant(entry) => {
                let value = H::hold(known.or_else(|| stored(&self.stack, key, store))?);
                entry.insert(Change { value: None, hides_row: true });
                self.stack.charge(Change::<H>::BYTES, 0, store);
                value
            }
        };
        self.stack.len -= 1;
        Some(value)
    }

    /// Counts the operation, and saves the key's entry if the snapshot in progress must see it as it is now.
    #[inline]
    fn prepare_change(&mut self, key: u128, store: &Store) {
        store.count(Cost::Search);
        if store.is_held(self.stack.ticket) && !planted::is(Bug::SnapshotMoves) {
            self.save_entry(key, store);
        }
    }

    #[cold]
    fn save_entry(&mut self, key: u128, store: &Store) {
        store.count(Cost::Search);
        let len = self.stack.len;
        let undo = self.undo.get_or_insert_with(|| Box::new(Undo::new(len)));
        if let Some(saved) = undo.save(key, &self.changes) {
            let value = saved.as_ref().and_then(|change| change.value.as_ref());
            let bytes = Change::<H>::BYTES + heap_bytes::<V, H>(value);
            self.stack.charge(bytes, 0, store);
        }
    }

    /// Puts the partition back as the snapshot in progress must see it, for a flush. Returns the later changes.
    pub fn rewind(&mut self) -> Vec<Redo<H>> {
        self.undo.take().map_or_else(Vec::new, |undo| {
            self.stack.len = undo.len;
            undo.apply(&mut self.changes)
        })
    }

    /// Queues the partition for a flush after a change. Returns true if it has so many changes that it cannot wait.
    #[inline]
    pub fn note_change(&mut self, table: TableId, start: u128, store: &Store) -> bool {
        if self.stack.ticket.is_none() {
            self.stack.queue(table, start, store);
        }
        let changes = self.changes.len();
        changes >= 2 * store.scaled(V::PARTITION_ROWS)
            || changes >= URGENT_FLUSH_CHANGES && store.is_swamped()
            || V::MAY_BE_LARGE && self.stack.charged >= LARGE_CHANGES_BYTES
    }

    /// Returns whether `key` is unchanged and follows a run of changes to consecutive keys. To keep this cheap, only
    /// multiples of the run length qualify. If it is true, the partition has changes and is already queued for a flush.
    #[inline]
    pub fn continues_run(&self, key: u128, store: &Store) -> bool {
        let run = store.scaled(RUN_ROWS);
        self.stack.page_count() > 0
            && key >= run as u128
            && (key as usize).is_multiple_of(run)
            && !self.changes.contains_key(&key)
            && self.changes.range(key - run as u128..=key - 1).count() == run
    }

    /// Decodes all stored rows into changes, and frees the pages, unless a snapshot holds the partition.
    pub fn load(&mut self, store: &Store) {
        if self.stack.page_count() == 0 || store.is_held(self.stack.ticket) {
            return;
        }
        let mut rows = Vec::with_capacity(self.stack.len as usize);
        let mut bytes = 0;
        let mut add = |key: u128, value: H| {
            bytes += Change::<H>::BYTES + heap_bytes::<V, H>(Some(&value));
            rows.push((key, Change { value: Some(value), hides_row: false }));
        };
        let mut merge = self.merge((0, u128::MAX), store);
        while let Some(key) = merge.advance() {
            // The borrowed rows are the changes, which are moved below.
            if let Some(Cow::Owned(value)) = merge.value() {
                add(key, H::hold(value));
            }
        }
        for (key, change) in std::mem::take(&mut self.changes) {
            if let Some(value) = change.value {
                add(key, value);
            }
        }
        self.changes = rows.into_iter().collect();
        self.stack.free_pages(bytes, store);
    }

    /// Returns whether a page may hold a row that has been changed or removed since.
    pub fn may_hide_rows(&self) -> bool {
        self.stack.page_count() + usize::from(!self.changes.is_empty()) > 1
    }

    /// Writes the changes as a page, merged with all others if `merges_all`. Returns the resulting partitions with their
    /// starts, and the number of rows written.
    pub fn flush(
        self,
        table: TableId,
        start: u128,
        merges_all: bool,
        store: &Store,
    ) -> (Vec<(u128, Stack)>, usize) {
        let plan = FlushPlan {
            table,
            start,
            changes: self.changes.len(),
            merges_all,
            partition_rows: V::PARTITION_ROWS,
            has_digest_keys: V::HAS_DIGEST_KEYS,
            may_be_large: V::MAY_BE_LARGE,
        };
        self.stack.flush(&plan, store, &|cursors, output| {
            let changes = self.changes.range(0..=u128::MAX);
            let mut merge = Merge::<V, H>::new(changes, cursors, store);
            while let Some(key) = merge.advance() {
                output.push(key, merge.encoded());
            }
        })
    }
}

fn is_stored<V: Row>(stack: &Stack, key: u128, store: &Store) -> bool {
    stack.find(key, V::HAS_DIGEST_KEYS, store).is_some_and(|cursor| !cursor.is_deletion())
}

fn stored<V: Row>(stack: &Stack, key: u128, store: &Store) -> Option<V> {
    value_at(&stack.find(key, V::HAS_DIGEST_KEYS, store)?, &mut Vec::new(), store)
}
