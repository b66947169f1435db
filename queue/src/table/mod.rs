//! Sorted tables whose rows live on disk. They hold all state that grows with the number of waiting messages.
//!
//! A table is divided by key range into *partitions* of a few hundred to a few thousand rows. A partition keeps its
//! latest changes in memory, above a short stack of immutable *pages*. A *flush* turns the changes into a page, and
//! merges it with the pages below that are not much larger. A row is therefore rewritten only a few times, even if
//! every change goes to a different partition.
//!
//! Pages are snapshot chunks. They get their checksums, their second copy and their log index from the snapshot, and
//! can leave memory once a snapshot that holds them is installed. The [`Store`] tracks that for all tables.
//!
//! The queue has tables of about 60 types, and generic code is compiled for each. Whatever needs no row's type is
//! therefore in `stack.rs`, `cursors.rs` or the tree of `map.rs`.
//!
//! Invariants:
//!
//! - No partition is empty, and each holds only keys from its start up to the start of the next.
//! - The rows of a table do not depend on the memory budget or on when partitions are flushed.

mod bloom;
mod change;
pub mod codec;
mod cursors;
mod delta;
mod map;
mod page;
mod partition;
mod reverse;
mod rows;
mod stack;
mod store;
#[cfg(test)]
mod tests;
mod texts;
mod work;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::ops::{Bound, Range, RangeBounds};

use bytes::Bytes;
use millpond_protocol::{SubscriptionId, TopicId};
use serde::{Deserialize, Serialize};

pub use self::change::Holder;
pub use self::codec::{Key, Row};
pub use self::delta::SnapshotDelta;
use self::map::{PartitionMap, Partitions};
use self::page::PageWriter;
use self::partition::Partition;
use self::rows::Rows;
pub use self::stack::Descriptor;
use self::stack::{PAGE_BYTES_MAX, Stack};
pub use self::store::{PageSource, Store, is_descriptor, is_page};
pub use self::texts::shared_text;

/// Identifies a table in snapshots. The number distinguishes the tables of one owner.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableId(pub Owner, pub u8);

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Owner {
    Queue,
    Topic(TopicId),
    Subscription(SubscriptionId),
}

/// Implements `tables` and `tables_mut` for a type, given the paths from `self` to its tables.
macro_rules! owns_tables {
    ($owner:ty: $($($field:ident).+),+ $(; and those of $optional:ident)?) => {
        impl $owner {
            pub(crate) fn tables(&self) -> impl Iterator<Item = &dyn $crate::table::AnyTable> {
                [$(&self.$($field).+ as &dyn $crate::table::AnyTable),+].into_iter()
                    $(.chain(self.$optional.iter().flat_map(|it| it.tables())))?
            }

            pub(crate) fn tables_mut(&mut self) -> impl Iterator<Item = &mut dyn $crate::table::AnyTable> {
                [$(&mut self.$($field).+ as &mut dyn $crate::table::AnyTable),+].into_iter()
                    $(.chain(self.$optional.iter_mut().flat_map(|it| it.tables_mut())))?
            }
        }
    };
}
pub(crate) use owns_tables;

/// A sorted map. If a page cannot be read, its rows appear to be absent and the [`Store`] records a fault.
#[derive(Debug)]
pub struct Table<K: Key, V: Row, H: Holder<V> = V> {
    id: TableId,
    store: Store,
    partitions: PartitionMap<Partition<V, H>>,
    len: u64,
    key: PhantomData<K>,
}

/// A table of large rows, which would be costly to move within a tree node and to leave room for.
pub type BoxedTable<K, V> = Table<K, V, Box<V>>;

/// The first partition is decoded whole once it has this many changes and loses another row. Queues are consumed from
/// the front, and every scan would otherwise step over the rows that were removed before.
const LOAD_AFTER_CHANGES: usize = 32;

impl<K: Key, V: Row, H: Holder<V>> Table<K, V, H> {
    pub fn new(id: TableId, store: &Store) -> Self {
        Self { id, store: store.clone(), partitions: PartitionMap::new(), len: 0, key: PhantomData }
    }

    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the size of its pages and its changes. It depends on when partitions were flushed, and visits each.
    pub fn bytes(&self) -> u64 {
        self.partitions.unordered().map(|it| it.stack.bytes() as u64).sum()
    }

    #[inline]
    pub fn get(&self, key: K) -> Option<Cow<'_, V>> {
        let key = key.pack();
        let (_, partition) = self.partition_of(key)?;
        partition.get(key, &self.store)
    }

    #[inline]
    pub fn contains(&self, key: K) -> bool {
        let key = key.pack();
        let partition = self.partition_of(key);
        partition.is_some_and(|(_, partition)| partition.contains(key, &self.store))
    }

    /// Returns the rows in a range of keys, in order. Pages are read as the iterator reaches them.
    pub fn range<R: RangeBounds<K>>(
        &self,
        range: R,
    ) -> impl Iterator<Item = (K, Cow<'_, V>)> + use<'_, K, V, H, R> {
        let mut rows = self.rows(bounds(&range));
        std::iter::from_fn(move || Some((K::unpack(rows.advance()?), rows.value()?)))
    }

    /// Like [`Self::range`], but decodes no values.
    pub fn keys<R: RangeBounds<K>>(
        &self,
        range: R,
    ) -> impl Iterator<Item = K> + use<'_, K, V, H, R> {
        let mut rows = self.rows(bounds(&range));
        std::iter::from_fn(move || rows.advance().map(K::unpack))
    }

    /// Returns the lowest key in a range.
    #[inline]
    pub fn first_in(&self, range: impl RangeBounds<K>) -> Option<K> {
        if self.is_empty() {
            return None;
        }
        self.rows(bounds(&range)).advance().map(K::unpack)
    }

    /// Counts the rows in a range. Only the partitions at its two ends are read.
    pub fn count(&self, range: impl RangeBounds<K>) -> u64 {
        let Some((low, high)) = bounds(&range) else {
            return 0;
        };
        let from = self.partition_of(low).map_or(0, |(start, _)| start);
        let partitions = self.partitions.range(from, high);
        let count = |(start, partition): (u128, &Partition<V, H>)| {
            let last = partition.last();
            if low <= start && last <= high {
                return partition.stack.len;
            }
            let mut rows = self.rows(Some((low.max(start), high.min(last))));
            std::iter::from_fn(|| rows.advance()).count() as u64
        };
        partitions.map(count).sum()
    }

    /// Sets the value of a key.
    pub fn insert(&mut self, key: K, value: H) {
        self.put(key.pack(), value, None);
    }

    /// Inserts a key that must not be in the table. Unlike [`Self::insert`], this reads no page.
    pub fn insert_new(&mut self, key: K, value: H) {
        self.put(key.pack(), value, Some(false));
    }

    /// Sets the value of a key that must be in the table. It reads no page.
    pub fn replace(&mut self, key: K, value: H) {
        self.put(key.pack(), value, Some(true));
    }

    /// Returns the value of a key, or inserts `value` if the key has none.
    pub fn get_or_insert(&mut self, key: K, value: H) -> Option<V> {
        let key = key.pack();
        self.add_with(key, |partition, store| partition.get_or_insert(key, value, store))
    }

    /// Changes a row in place. Returns `None` if there is no such row.
    pub fn edit<T>(&mut self, key: K, edit: impl FnOnce(&mut V) -> T) -> Option<T> {
        self.edit_row(key.pack(), false, edit)
    }

    /// Like [`edit`](Self::edit), for rows that often change in long runs of consecutive keys. A run decodes its whole
    /// partition, which is far cheaper than searching the pages for each row.
    pub fn edit_in_run<T>(&mut self, key: K, edit: impl FnOnce(&mut V) -> T) -> Option<T> {
        self.edit_row(key.pack(), true, edit)
    }

    #[inline]
    fn edit_row<T>(
        &mut self,
        key: u128,
        expects_runs: bool,
        edit: impl FnOnce(&mut V) -> T,
    ) -> Option<T> {
        let (start, partition) = self.partitions.covering_mut(key)?;
        if expects_runs && partition.continues_run(key, &self.store) && !self.store.is_swamped() {
            partition.load(&self.store);
        }
        let result = partition.edit(key, edit, &self.store)?;
        if partition.note_change(self.id, start, &self.store) {
            self.flush(start);
        }
        Some(result)
    }

    #[inline]
    pub fn remove(&mut self, key: K) -> Option<H> {
        if self.is_empty() {
            return None;
        }
        let key = key.pack();
        self.remove_with(key, |partition, store| partition.remove(key, None, store))
    }

    /// Removes a key that must be in the table. Unlike [`Self::remove`], this searches no page for it.
    pub fn delete(&mut self, key: K) {
        let key = key.pack();
        self.remove_with(key, |partition, store| {
            partition.put(key, None, Some(true), store);
            Some(())
        });
    }

    /// Removes and returns the first row in a range.
    pub fn pop_first_in(&mut self, range: impl RangeBounds<K>) -> Option<(K, H)> {
        let mut rows = self.rows(bounds(&range));
        let key = rows.advance()?;
        let value = rows.value()?;
        self.remove_found(key, stored_value(value))
    }

    /// Removes and returns the first `max` rows in a range.
    pub fn pop_many(&mut self, range: impl RangeBounds<K>, max: usize) -> Vec<(K, H)> {
        let rows = self.range(range).take(max);
        let found: Vec<_> = rows.map(|(key, row)| (key, stored_value(row))).collect();
        let remove = |(key, value): (K, _)| self.remove_found(key.pack(), value);
        found.into_iter().filter_map(remove).collect()
    }

    /// Removes the rows in a range, and returns their number. Only the partitions at its two ends are read.
    pub fn remove_range(&mut self, range: impl RangeBounds<K>) -> u64 {
        let Some((low, high)) = bounds(&range).filter(|_| !self.is_empty()) else {
            return 0;
        };
        let before = self.len;
        let within = self.partitions.range(low, high);
        let within = within.filter(|(_, partition)| partition.last() <= high);
        for start in Vec::from_iter(within.map(|(start, _)| start)) {
            self.discard(start);
        }
        for key in Vec::from_iter(self.keys(range)) {
            self.delete(key);
        }
        before - self.len
    }

    /// Removes all rows, without reading any.
    pub fn clear(&mut self) {
        while let Some(start) = self.partitions.first_start() {
            self.discard(start);
        }
    }

    #[inline]
    fn put(&mut self, key: u128, value: H, was_present: Option<bool>) {
        self.add_with(key, |partition, store| {
            partition.put(key, Some(value), was_present, store);
            None
        });
    }

    /// Has `add` set a row in the partition that has `key` or is to get it, unless it returns the row that is there.
    #[inline]
    fn add_with(
        &mut self,
        key: u128,
        add: impl FnOnce(&mut Partition<V, H>, &Store) -> Option<V>,
    ) -> Option<V> {
        let (start, partition) = match self.partitions.covering_mut(key) {
            Some((start, partition)) if !partition.is_full_before(key, &self.store) => {
                (start, partition)
            }
            // Ascending keys fill one partition after another.
            Some(_) => (key, self.partitions.get_or_default(key)),
            None => (0, self.partitions.get_or_default(0)),
        };
        self.len -= partition.stack.len;
        let found = add(partition, &self.store);
        self.len += partition.stack.len;
        if found.is_none() && partition.note_change(self.id, start, &self.store) {
            self.flush(start);
        }
        found
    }

    /// Removes a partition with all its rows. If a snapshot holds it, the store keeps it until that has written it.
    fn discard(&mut self, start: u128) {
        let Some(mut partition) = self.partitions.remove(start) else {
            return;
        };
        self.len -= partition.stack.len;
        self.store.add_work(1);
        let held = partition.stack.ticket.filter(|_| self.store.is_held(partition.stack.ticket));
        let Some(ticket) = held else {
            return partition.stack.discard(&self.store);
        };
        let id = self.id;
        let flush = move |store: &Store| {
            partition.rewind();
            let (parts, _) = partition.flush(id, start, false, store);
            for (_, part) in parts {
                part.discard(store);
            }
        };
        self.store.retire(ticket, Box::new(flush));
    }

    /// Adds the partitions that a flush has returned. Their rows are counted already.
    fn add_flushed(&mut self, parts: Vec<(u128, Stack)>) {
        for (start, stack) in parts {
            self.partitions.get_or_default(start).stack = stack;
        }
    }

    fn remove_found(&mut self, key: u128, known: Option<V>) -> Option<(K, H)> {
        let value = self.remove_with(key, |partition, store| partition.remove(key, known, store));
        Some((K::unpack(key), value?))
    }

    /// Has `remove` take one row out of the partition that covers `key`, unless it returns `None`.
    #[inline]
    fn remove_with<T>(
        &mut self,
        key: u128,
        remove: impl FnOnce(&mut Partition<V, H>, &Store) -> Option<T>,
    ) -> Option<T> {
        let first = self.partitions.first_start()?;
        let (start, partition) = self.partitions.covering_mut(key)?;
        let before = partition.stack.len;
        let value = remove(partition, &self.store)?;
        self.len -= before - partition.stack.len;
        if partition.stack.len == 0 {
            self.discard(start);
            return Some(value);
        }
        if start == first
            && partition.changes.len() >= LOAD_AFTER_CHANGES
            && !self.store.is_swamped()
        {
            partition.load(&self.store);
        }
        let must_flush = partition.note_change(self.id, start, &self.store);
        // Checking only at powers of two keeps this off the path of most removals.
        let is_joined =
            start != first && partition.stack.len.is_power_of_two() && self.join_previous(start);
        if must_flush && !is_joined {
            self.flush(start);
        }
        Some(value)
    }

    /// Moves a partition's rows into the previous one if both are small, so that a table that has thinned out does not
    /// keep a partition for each row. Returns whether it did.
    fn join_previous(&mut self, start: u128) -> bool {
        let rows_max = self.store.scaled(V::PARTITION_ROWS) as u64;
        let is_small = |start| {
            let partition = self.partition_of(start);
            partition.is_some_and(|(_, partition)| {
                partition.stack.is_small(rows_max) && !self.store.is_held(partition.stack.ticket)
            })
        };
        let Some(before) = start.checked_sub(1) else {
            return false;
        };
        if !is_small(start) || !is_small(before) {
            return false;
        }
        let Some((previous, _)) = self.partition_of(before) else {
            return false;
        };
        let Some(mut partition) = self.partitions.remove(start) else {
            return false;
        };
        partition.load(&self.store);
        let into = self.partitions.get_or_default(previous);
        for (key, change) in std::mem::take(&mut partition.changes) {
            if change.value.is_some() {
                into.put(key, change.value, Some(false), &self.store);
            }
        }
        partition.stack.discard(&self.store);
        if into.note_change(self.id, previous, &self.store) {
            self.flush(previous);
        }
        true
    }

    #[inline]
    fn partition_of(&self, key: u128) -> Option<(u128, &Partition<V, H>)> {
        if self.is_empty() {
            return None;
        }
        self.partitions.covering(key)
    }

    fn rows(&self, bounds: Option<(u128, u128)>) -> Rows<'_, V, H> {
        let Some((low, high)) = bounds.filter(|(low, high)| low <= high && !self.is_empty()) else {
            return Rows::new(Partitions::empty(), (0, 0), &self.store);
        };
        let from = self.partition_of(low).map_or(0, |(start, _)| start);
        Rows::new(self.partitions.range(from, high), (low, high), &self.store)
    }
}

impl<V: Row, H: Holder<V>> Table<u64, V, H> {
    /// Calls `each` with runs of consecutive keys that cover the table. A partition without gaps is not read.
    pub fn for_each_run(&self, mut each: impl FnMut(Range<u64>)) {
        let mut run = |first: u128, last: u128| each(first as u64..(last as u64).saturating_add(1));
        for (start, partition) in self.partitions.iter() {
            let last = partition.last();
            if u128::from(partition.stack.len) == last - start + 1 {
                run(start, last);
                continue;
            }
            let mut rows = self.rows(Some((start, last)));
            while let Some(key) = rows.advance() {
                run(key, key);
            }
        }
    }

    /// Returns the first key from `from` on that is not in the table.
    pub fn next_absent(&self, from: u64) -> u64 {
        let mut at = from.pack();
        while let Some((start, partition)) = self.partition_of(at) {
            let last = partition.last();
            if at > last {
                break;
            }
            // A partition without gaps is skipped unread.
            if u128::from(partition.stack.len) == last - start + 1 {
                at = last + 1;
                continue;
            }
            let mut rows = self.rows(Some((at, last)));
            while rows.advance() == Some(at) {
                at += 1;
            }
            if at <= last {
                break;
            }
        }
        u64::try_from(at).unwrap_or(u64::MAX)
    }
}

impl<K: Key, V: Row, H: Holder<V>> Drop for Table<K, V, H> {
    fn drop(&mut self) {
        self.clear();
    }
}

/// The operations that do not depend on a table's types.
pub trait AnyTable {
    fn id(&self) -> TableId;

    /// See [`Table::bytes`].
    fn bytes(&self) -> u64;

    /// Turns the changes of the partition that begins at `start` into a page. Returns the number of rows written.
    fn flush(&mut self, start: u128) -> usize;

    /// Rewrites the first partition from `from` on, if its pages may hold rows that are gone. Returns where to continue.
    /// No snapshot may be in progress.
    fn sweep(&mut self, from: u128) -> Option<u128>;

    /// Adds a partition from the snapshot chunk `chunk`. Returns false if it overlaps another.
    fn restore(&mut self, chunk: u64, descriptor: Descriptor) -> bool;

    /// Queues the partitions with these descriptors for a flush, which replaces the descriptors.
    fn replace_descriptors(&mut self, chunks: &BTreeSet<u64>);

    /// Shrinks the Bloom filters that have been folded less than `folds` times.
    fn fold_blooms(&mut self, folds: u32);

    /// Appends the table as chunks whose ids and bytes depend only on its rows and on the length of `chunks`.
    fn export(&self, chunks: &mut Vec<(u64, Bytes)>);

    /// Passes the rows from the packed key `from` on to `each`, with their values encoded, until it returns false.
    fn visit_rows(&self, from: u128, each: &mut dyn FnMut(u128, &[u8]) -> bool);

    /// Reads every row, and returns whether all are valid, in order and counted correctly.
    fn is_consistent(&self) -> bool;
}

impl<K: Key, V: Row, H: Holder<V>> AnyTable for Table<K, V, H> {
    fn id(&self) -> TableId {
        self.id
    }

    fn bytes(&self) -> u64 {
        Self::bytes(self)
    }

    fn flush(&mut self, start: u128) -> usize {
        let Some(mut partition) = self.partitions.remove(start) else {
            return 0;
        };
        self.len -= partition.stack.len;
        let later = partition.rewind();
        self.len += partition.stack.len;
        let (parts, rows) = partition.flush(self.id, start, false, &self.store);
        self.add_flushed(parts);
        for redo in later {
            match redo.value {
                Some(value) => self.put(redo.key, value, Some(redo.was_present)),
                None => self.delete(K::unpack(redo.key)),
            }
        }
        rows
    }

    fn sweep(&mut self, from: u128) -> Option<u128> {
        self.store.add_work(1);
        let (start, partition) = self.partitions.range(from, u128::MAX).next()?;
        if partition.may_hide_rows()
            && let Some(partition) = self.partitions.remove(start)
        {
            let (parts, _) = partition.flush(self.id, start, true, &self.store);
            self.add_flushed(parts);
        }
        start.checked_add(1)
    }

    fn fold_blooms(&mut self, folds: u32) {
        if V::HAS_DIGEST_KEYS {
            self.partitions.for_each_mut(|_, partition| partition.stack.fold_blooms(folds));
        }
    }

    fn restore(&mut self, chunk: u64, descriptor: Descriptor) -> bool {
        let Some((start, stack)) = Stack::restore(chunk, descriptor) else {
            return false;
        };
        let before = self.partitions.covering(stack.last().unwrap_or(start));
        if before.is_some_and(|(_, before)| before.last() >= start) {
            return false;
        }
        self.len += stack.len;
        self.partitions.get_or_default(start).stack = stack;
        true
    }

    fn replace_descriptors(&mut self, chunks: &BTreeSet<u64>) {
        self.partitions.for_each_mut(|start, Partition { stack, .. }| {
            if stack.ticket.is_none() && stack.descriptor.is_some_and(|id| chunks.contains(&id)) {
                stack.queue(self.id, start, &self.store);
            }
        });
    }

    fn export(&self, chunks: &mut Vec<(u64, Bytes)>) {
        export(self, V::PARTITION_ROWS, chunks);
    }

    fn visit_rows(&self, from: u128, each: &mut dyn FnMut(u128, &[u8]) -> bool) {
        let mut rows = self.rows(Some((from, u128::MAX)));
        let mut encoded = Vec::new();
        // A stored value is encoded again, because an older version may have written it in another way.
        while let Some(key) = rows.advance()
            && let Some(value) = rows.value()
        {
            encoded.clear();
            value.encode(&mut encoded);
            if !each(key, &encoded) {
                return;
            }
        }
    }

    fn is_consistent(&self) -> bool {
        let is_consistent = |(start, partition): (u128, &Partition<V, H>)| {
            let mut rows = self.rows(Some((start, partition.last())));
            let mut count = 0;
            let mut before = None;
            while let Some(key) = rows.advance() {
                if before >= Some(key) || K::unpack(key).pack() != key || rows.value().is_none() {
                    return false;
                }
                count += 1;
                before = Some(key);
            }
            count == partition.stack.len && count > 0
        };
        let counted: u64 = self.partitions.unordered().map(|part| part.stack.len).sum();
        self.partitions.iter().all(is_consistent)
            && counted == self.len
            && self.store.fault().is_none()
    }
}

fn export(table: &dyn AnyTable, partition_rows: usize, chunks: &mut Vec<(u64, Bytes)>) {
    let mut page = PageWriter::default();
    table.visit_rows(0, &mut |key, value| {
        page.push(key, Some(value));
        if page.rows() >= partition_rows || page.bytes() >= PAGE_BYTES_MAX {
            stack::export(table.id(), std::mem::take(&mut page), chunks);
        }
        true
    });
    if page.rows() > 0 {
        stack::export(table.id(), page, chunks);
    }
}

/// Returns a value that was decoded from a page. A borrowed one is a change, which can be moved instead.
fn stored_value<V: Row>(value: Cow<'_, V>) -> Option<V> {
    match value {
        Cow::Owned(value) => Some(value),
        Cow::Borrowed(_) => None,
    }
}

/// Returns the lowest and highest packed key of a range, or `None` if it is empty.
#[inline]
fn bounds<K: Key>(range: &impl RangeBounds<K>) -> Option<(u128, u128)> {
    let low = match range.start_bound() {
        Bound::Included(key) => key.pack(),
        Bound::Excluded(key) => key.pack().checked_add(1)?,
        Bound::Unbounded => 0,
    };
    let high = match range.end_bound() {
        Bound::Included(key) => key.pack(),
        Bound::Excluded(key) => key.pack().checked_sub(1)?,
        Bound::Unbounded => u128::MAX,
    };
    (low <= high).then_some((low, high))
}
