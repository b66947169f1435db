//! One key range of a table: its changes in memory, its pages, and the flush that turns the former into the latter.
//!
//! A snapshot stores a partition as its pages and a [`Descriptor`] that lists them. Both are immutable: a flush writes
//! chunks with new ids, and frees those that they replace.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::marker::PhantomData;
use std::sync::OnceLock;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::TableId;
use super::bloom::Bloom;
use super::change::{Change, Changes, Holder, Redo, Undo, heap_bytes};
use super::codec::Row;
use super::page::{Cursor, KeyFilter, PageWriter};
use super::rows::{Merge, value_at};
use super::store::{DESCRIPTOR, Epoch, PAGE, Store, is_page};
use super::work::Cost;
use crate::planted::{self, Bug};

/// A page that holds a whole partition ends after the row with which it reaches this size.
pub const PAGE_BYTES_MAX: usize = 32 << 10;
/// With this many pages, a partition is merged even if memory is short.
const PAGES_MAX: usize = 16;
/// While the changes far exceed their budget, a partition is flushed as soon as it has this many.
const URGENT_FLUSH_CHANGES: usize = 8;
/// A partition whose rows may be large is flushed as soon as its changes take this much memory.
const LARGE_CHANGES_BYTES: usize = 8 * PAGE_BYTES_MAX;
/// After this many changes to consecutive keys, the following rows are expected to change too.
const RUN_ROWS: usize = 16;
/// The memory of a partition's first change: a tree node, and its place in the store's queue.
const QUEUED_BYTES: usize = 512;
/// The work of a flush apart from its rows, in operations: its buffers, its descriptor and the bookkeeping of its chunks.
const FLUSH_WORK: usize = 32;
/// Few rows take more in a page, so its buffer seldom has to grow.
const EXPECTED_ROW_BYTES: usize = 32;
/// 1,024 random digests span more than this even among billions. Digests with a time do so if they span 17 minutes.
const SCATTERED_SPAN_MIN: u128 = 1 << 100;

#[derive(Debug)]
pub struct Partition<V, H> {
    /// The number of rows.
    pub len: u64,
    pub changes: Changes<H>,
    /// Set once it has changed while a snapshot holds it.
    undo: Option<Box<Undo<H>>>,
    /// Its place in the store's queue of changed partitions.
    pub ticket: Option<u64>,
    /// The memory that the store has been charged for the changes.
    charged: usize,
    /// Oldest first.
    pages: Vec<PageRef>,
    /// The chunk that describes the partition as of its last flush.
    pub descriptor: Option<u64>,
    row: PhantomData<V>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct PageRef {
    id: u64,
    /// Includes deletions.
    rows: u32,
    bytes: u32,
    first: u128,
    last: u128,
    /// Lost at a restart.
    #[serde(skip)]
    filter: KeyFilter,
    /// Unset after a restart, until the page is read.
    #[serde(skip)]
    bloom: OnceLock<Option<Bloom>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Descriptor {
    pub table: TableId,
    start: u128,
    len: u32,
    pages: Vec<PageRef>,
}

impl Descriptor {
    pub fn page_ids(&self) -> impl Iterator<Item = u64> {
        self.pages.iter().map(|page| page.id)
    }

    fn encode(&self) -> Bytes {
        let bytes = postcard::to_vec(self).expect("encoding into memory cannot fail");
        Bytes::from(bytes.into_boxed_slice())
    }
}

impl PageRef {
    /// Finishes a page, and stores it with `put`, which returns its id.
    fn of(writer: PageWriter, put: impl FnOnce(Bytes) -> u64) -> Self {
        let (first, last) = writer.keys();
        let rows = writer.rows() as u32;
        let filter = writer.filter();
        let page = writer.finish();
        Self {
            rows,
            bytes: page.len() as u32,
            first,
            last,
            filter,
            bloom: OnceLock::new(),
            id: put(page),
        }
    }

    pub fn seek(&self, key: u128, store: &Store) -> Option<Cursor> {
        store.count(Cost::Search);
        let cursor = Cursor::seek(store.read(self.id)?, key.max(self.first), self.last);
        cursor.inspect_err(|_| store.fail_invalid()).ok()
    }

    /// Returns the Bloom filter of a page whose keys are digests. After a restart, the first call reads the page.
    #[inline]
    fn bloom(&self, store: &Store) -> Option<&Bloom> {
        let rebuild = || {
            if !is_scattered((self.first, self.last)) {
                return None;
            }
            let mut cursor = self.seek(0, store)?;
            let mut digests = Vec::new();
            while let Some(key) = cursor.key {
                store.count(Cost::Row);
                digests.push(key as u64);
                cursor.advance().map_err(|_| store.fail_invalid()).ok()?;
            }
            store.bloom(&digests)
        };
        self.bloom.get_or_init(rebuild).as_ref()
    }
}

impl<V, H> Default for Partition<V, H> {
    fn default() -> Self {
        Self {
            len: 0,
            changes: Changes::new(),
            undo: None,
            ticket: None,
            charged: 0,
            pages: Vec::new(),
            descriptor: None,
            row: PhantomData,
        }
    }
}

impl<V: Row, H: Holder<V>> Partition<V, H> {
    /// Returns the partition that a descriptor describes and its start, unless the descriptor contradicts itself.
    pub fn restore(chunk: u64, descriptor: Descriptor) -> Option<(u128, Self)> {
        let Descriptor { start, len, pages, .. } = descriptor;
        let is_valid =
            |page: &PageRef| is_page(page.id) && start <= page.first && page.first <= page.last;
        let rows: u64 = pages.iter().map(|page| u64::from(page.rows.min(page.bytes))).sum();
        if len == 0 || u64::from(len) > rows || !pages.iter().all(is_valid) {
            return None;
        }
        let partition = Self { len: len.into(), pages, descriptor: Some(chunk), ..Self::default() };
        Some((start, partition))
    }

    /// Returns the highest key of any row or deletion.
    pub fn last(&self) -> u128 {
        let changed = self.changes.last_key_value().map_or(0, |(key, _)| *key);
        let stored = self.pages.iter().map(|page| page.last);
        stored.fold(changed, u128::max)
    }

    /// Returns whether `key` should start a new partition. The rows that a snapshot must see may reach past it.
    pub fn is_full_before(&self, key: u128, store: &Store) -> bool {
        self.len >= store.scaled(V::PARTITION_ROWS) as u64
            && self.undo.is_none()
            && self.pages.iter().all(|page| page.last < key)
            && self.changes.keys().next_back() < Some(&key)
    }

    pub fn is_small(&self, rows_max: u64) -> bool {
        self.len <= rows_max / 4 && self.stored_bytes() <= PAGE_BYTES_MAX / 2
    }

    pub fn get(&self, key: u128, store: &Store) -> Option<Cow<'_, V>> {
        store.count(Cost::Search);
        match self.changes.get(&key) {
            Some(change) => change.value.as_ref().map(H::row).map(Cow::Borrowed),
            None => stored(&self.pages, key, store).map(Cow::Owned),
        }
    }

    pub fn contains(&self, key: u128, store: &Store) -> bool {
        store.count(Cost::Search);
        match self.changes.get(&key) {
            Some(change) => change.value.is_some(),
            None => is_stored::<V>(&self.pages, key, store),
        }
    }

    /// Returns the rows and deletions from `low` on. Those after `high` may be incomplete.
    pub fn merge<'a>(&'a self, (low, high): (u128, u128), store: &'a Store) -> Merge<'a, V, H> {
        store.count(Cost::Search);
        if V::HAS_DIGEST_KEYS {
            // The sweep that follows a restart reads every page, and so rebuilds the filters before lookups need them.
            for page in &self.pages {
                page.bloom(store);
            }
        }
        let is_decided = low == high && self.changes.contains_key(&low);
        let pages = self.pages.iter().rev();
        let pages = pages.filter(|page| !is_decided && page.first <= high && low <= page.last);
        let pages = pages.filter(|page| low < high || page.filter.may_contain(low));
        Merge::new(self.changes.range(low..=high), pages, low, store)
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
                    was_present.unwrap_or_else(|| is_stored::<V>(&self.pages, key, store));
                entry.insert(Change { value, hides_row });
                added += Change::<H>::BYTES;
                hides_row
            }
        };
        self.len = self.len + u64::from(is_present) - u64::from(was_present);
        self.charge(added, freed, store);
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
                if let Some(found) = stored(&self.pages, key, store) {
                    return Some(found);
                }
                entry.insert(Change { value: Some(value), hides_row: false });
                added += Change::<H>::BYTES;
            }
        }
        self.len += 1;
        self.charge(added, 0, store);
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
                    value: Some(H::hold(stored(&self.pages, key, store)?)),
                    hides_row: true,
                });
                (change.value.as_mut()?, 0)
            }
        };
        let result = edit(H::row_mut(value));
        let after = Change::<H>::BYTES + heap_bytes::<V, H>(Some(value));
        self.charge(after, before, store);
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
                self.charge(0, freed, store);
                value
            }
            Entry::Vacant(entry) => {
                let value = H::hold(known.or_else(|| stored(&self.pages, key, store))?);
                entry.insert(Change { value: None, hides_row: true });
                self.charge(Change::<H>::BYTES, 0, store);
                value
            }
        };
        self.len -= 1;
        Some(value)
    }

    /// Counts the operation, and saves the key's entry if the snapshot in progress must see it as it is now.
    #[inline]
    fn prepare_change(&mut self, key: u128, store: &Store) {
        store.count(Cost::Search);
        if store.is_held(self.ticket) && !planted::is(Bug::SnapshotMoves) {
            self.save_entry(key, store);
        }
    }

    #[cold]
    fn save_entry(&mut self, key: u128, store: &Store) {
        store.count(Cost::Search);
        let len = self.len;
        let entries = BTreeMap::new();
        let undo = self.undo.get_or_insert_with(|| Box::new(Undo { len, entries }));
        if let Entry::Vacant(entry) = undo.entries.entry(key) {
            let saved = entry.insert(self.changes.get(&key).cloned());
            let value = saved.as_ref().and_then(|change| change.value.as_ref());
            let bytes = Change::<H>::BYTES + heap_bytes::<V, H>(value);
            self.charge(bytes, 0, store);
        }
    }

    /// Puts the partition back as the snapshot in progress must see it, for a flush. Returns the later changes.
    pub fn rewind(&mut self) -> Vec<Redo<H>> {
        self.undo.take().map_or_else(Vec::new, |undo| {
            self.len = undo.len;
            undo.apply(&mut self.changes)
        })
    }

    pub fn fold_blooms(&mut self, folds: u32) {
        for page in &mut self.pages {
            if let Some(Some(bloom)) = page.bloom.get_mut() {
                bloom.fold_to(folds);
            }
        }
    }

    /// Queues the partition for a flush after a change. Returns true if it has so many changes that it cannot wait.
    #[inline]
    pub fn note_change(&mut self, table: TableId, start: u128, store: &Store) -> bool {
        if self.ticket.is_none() {
            self.queue(table, start, store);
        }
        let changes = self.changes.len();
        changes >= 2 * store.scaled(V::PARTITION_ROWS)
            || changes >= URGENT_FLUSH_CHANGES && store.is_swamped()
            || V::MAY_BE_LARGE && self.charged >= LARGE_CHANGES_BYTES
    }

    /// Adds the partition to the store's queue of changed partitions.
    pub fn queue(&mut self, table: TableId, start: u128, store: &Store) {
        self.ticket = Some(store.queue(table, start));
        self.charge(QUEUED_BYTES, 0, store);
    }

    /// Returns whether `key` is unchanged and follows a run of changes to consecutive keys. To keep this cheap, only
    /// multiples of the run length qualify. If it is true, the partition has changes and is already queued for a flush.
    #[inline]
    pub fn continues_run(&self, key: u128, store: &Store) -> bool {
        let run = store.scaled(RUN_ROWS);
        !self.pages.is_empty()
            && key >= run as u128
            && (key as usize).is_multiple_of(run)
            && !self.changes.contains_key(&key)
            && self.changes.range(key - run as u128..key).count() == run
    }

    /// Decodes all stored rows into changes, and frees the pages, unless a snapshot holds the partition.
    pub fn load(&mut self, store: &Store) {
        if self.pages.is_empty() || store.is_held(self.ticket) {
            return;
        }
        let mut rows: Vec<(u128, H)> = Vec::with_capacity(self.len as usize);
        let mut merge = self.merge((0, u128::MAX), store);
        while let Some(key) = merge.advance() {
            // The borrowed rows are the changes, which are moved below.
            if let Some(Cow::Owned(value)) = merge.value() {
                rows.push((key, H::hold(value)));
            }
        }
        let changed = std::mem::take(&mut self.changes).into_iter();
        rows.extend(changed.filter_map(|(key, change)| Some((key, change.value?))));
        let heap = rows.iter().map(|(_, value)| heap_bytes::<V, H>(Some(value)));
        let bytes = heap.sum::<usize>() + rows.len() * Change::<H>::BYTES;
        let change = |value| Change { value: Some(value), hides_row: false };
        let changes = rows.into_iter().map(|(key, value)| (key, change(value)));
        self.changes = changes.collect();
        let queued = self.ticket.map_or(0, |_| QUEUED_BYTES);
        self.charge(bytes + queued, self.charged, store);
        for page in std::mem::take(&mut self.pages) {
            store.free(page.id, Epoch::Open);
        }
    }

    /// Frees everything that the partition holds.
    pub fn discard(self, store: &Store) {
        self.release(0, Epoch::Open, store);
    }

    /// Returns whether a page may hold a row that has been changed or removed since.
    pub fn may_hide_rows(&self) -> bool {
        self.pages.len() + usize::from(!self.changes.is_empty()) > 1
    }

    /// Writes the changes as a page, merged with all others if `merges_all`. Returns the resulting partitions with their
    /// starts, and the number of rows written.
    pub fn flush(
        mut self,
        table: TableId,
        start: u128,
        merges_all: bool,
        store: &Store,
    ) -> (Vec<(u128, Self)>, usize) {
        let epoch = if store.is_held(self.ticket) { Epoch::Closing } else { Epoch::Open };
        let rows_max = store.scaled(V::PARTITION_ROWS);
        let is_too_long = self.len as usize > rows_max + rows_max / 2;
        let bytes = if V::MAY_BE_LARGE { self.bytes() } else { self.stored_bytes() };
        let kept = if merges_all || is_too_long || bytes > 2 * PAGE_BYTES_MAX {
            0
        } else {
            self.pages_to_keep(store)
        };
        // Only a merge of all pages can split the partition, and drop its deletions.
        let is_whole = kept == 0;
        let page_rows = if is_too_long {
            self.len.div_ceil(self.len.div_ceil(rows_max as u64)) as usize
        } else {
            usize::MAX
        };
        let merged = self.pages[kept..].iter().rev();
        let merged_bytes: usize = merged.clone().map(|page| page.bytes as usize).sum();
        let expected_bytes = merged_bytes + self.changes.len() * EXPECTED_ROW_BYTES;
        let mut merge = Merge::<V, H>::new(self.changes.range(..), merged, 0, store);
        let mut pages = Vec::new();
        let mut writer = PageWriter::with_capacity(expected_bytes);
        let finish = |writer: PageWriter| {
            let is_filtered = is_scattered(writer.keys());
            let bloom = is_filtered.then(|| store.bloom(&writer.digests));
            PageRef {
                bloom: bloom.flatten().into(),
                ..PageRef::of(writer, |page| store.put(PAGE, page, epoch))
            }
        };
        while let Some(key) = merge.advance() {
            if is_whole && merge.is_deletion() {
                continue;
            }
            if is_whole && (writer.rows() >= page_rows || writer.bytes() >= PAGE_BYTES_MAX) {
                pages.push(finish(std::mem::take(&mut writer)));
            }
            store.count(Cost::Row);
            writer.push(key, merge.encoded());
            if V::HAS_DIGEST_KEYS {
                writer.digests.push(key as u64);
            }
        }
        if writer.rows() > 0 {
            pages.push(finish(writer));
        }
        self.release(kept, epoch, store);

        let written = pages.iter().map(|page| page.rows as usize).sum();
        if epoch == Epoch::Closing {
            // A snapshot is paced by this count. Every change must be freed, even a deletion that writes no row. Outside
            // a snapshot, the operations that made the changes stand for their flush.
            store.add_work((store.scaled(FLUSH_WORK) + self.changes.len() + written / 2) as u64);
        }
        let describe = |start, len, pages| {
            let descriptor = Descriptor { table, start, len, pages };
            let chunk = store.put(DESCRIPTOR, descriptor.encode(), epoch);
            Self::restore(chunk, descriptor)
        };
        if !is_whole {
            self.pages.truncate(kept);
            self.pages.append(&mut pages);
            self.pages.shrink_to_fit();
            let partition = describe(start, self.len as u32, self.pages);
            return (Vec::from_iter(partition), written);
        }
        let parts = pages.into_iter().enumerate().filter_map(|(nth, page)| {
            let start = if nth == 0 { start } else { page.first };
            describe(start, page.rows, vec![page])
        });
        (parts.collect(), written)
    }

    /// Returns how many of the oldest pages a flush leaves alone. It merges each page that has at most twice the rows of
    /// everything above it, so sizes at least double down the stack.
    fn pages_to_keep(&self, store: &Store) -> usize {
        if self.pages.len() < PAGES_MAX && !store.has_memory_to_merge() {
            return self.pages.len();
        }
        let mut kept = self.pages.len();
        let mut rows = self.changes.len();
        for page in self.pages.iter().rev() {
            if page.rows as usize > 2 * rows && kept < PAGES_MAX {
                break;
            }
            kept -= 1;
            rows += page.rows as usize;
        }
        kept
    }

    /// Gives up the partition's charge, its place in the queue, its descriptor, and all but `kept` pages.
    fn release(&self, kept: usize, epoch: Epoch, store: &Store) {
        store.charge(0, self.charged);
        if let Some(ticket) = self.ticket {
            store.unqueue(ticket);
        }
        let pages = self.pages[kept..].iter().map(|page| page.id);
        for id in pages.chain(self.descriptor) {
            store.free(id, epoch);
        }
    }

    fn charge(&mut self, added: usize, freed: usize, store: &Store) {
        let freed = freed.min(self.charged + added);
        self.charged = self.charged + added - freed;
        store.charge(added, freed);
    }

    /// Returns the size of its pages and its changes.
    pub fn bytes(&self) -> usize {
        self.stored_bytes() + self.charged
    }

    fn stored_bytes(&self) -> usize {
        self.pages.iter().map(|page| page.bytes as usize).sum()
    }
}

/// Appends a partition that consists of one page to `chunks`, and numbers its two chunks by their position there.
pub fn export(table: TableId, writer: PageWriter, chunks: &mut Vec<(u64, Bytes)>) {
    let mut put = |class: u64, bytes| {
        let id = class | chunks.len() as u64;
        chunks.push((id, bytes));
        id
    };
    let page = PageRef::of(writer, |page| put(PAGE, page));
    let descriptor = Descriptor { table, start: page.first, len: page.rows, pages: vec![page] };
    put(DESCRIPTOR, descriptor.encode());
}

/// Returns whether the digests of a page, given by its first and last, are random. Those that begin with a time lie far
/// closer together, and need no Bloom filter, because new keys soon fall outside their range.
fn is_scattered((first, last): (u128, u128)) -> bool {
    last.saturating_sub(first) >= SCATTERED_SPAN_MIN
}

/// Returns a cursor at the newest stored version of a key, which may be a deletion.
#[inline]
fn find<V: Row>(pages: &[PageRef], key: u128, store: &Store) -> Option<Cursor> {
    let may_contain = |page: &&PageRef| {
        if V::HAS_DIGEST_KEYS {
            (page.bloom(store)).is_none_or(|bloom| bloom.may_contain(key as u64))
        } else {
            page.filter.may_contain(key)
        }
    };
    let pages = pages.iter().rev();
    let pages = pages.filter(|page| page.first <= key && key <= page.last);
    let mut cursors = pages.filter(may_contain).filter_map(|page| page.seek(key, store));
    cursors.find(|cursor| cursor.key == Some(key))
}

fn is_stored<V: Row>(pages: &[PageRef], key: u128, store: &Store) -> bool {
    find::<V>(pages, key, store).is_some_and(|cursor| !cursor.is_deletion())
}

fn stored<V: Row>(pages: &[PageRef], key: u128, store: &Store) -> Option<V> {
    value_at(&find::<V>(pages, key, store)?, &mut Vec::new(), store)
}
