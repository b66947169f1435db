//! The part of a partition that does not depend on the type of its rows: its pages, its accounts, and the flush.
//!
//! It is compiled once, and the rest of a partition for each of some 50 types. Put code here if it can do with bytes.
//!
//! A snapshot stores a partition as its pages and a [`Descriptor`] that lists them. Both are immutable: a flush writes
//! chunks with new ids, and frees those that they replace.

use std::sync::OnceLock;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::TableId;
use super::bloom::Bloom;
use super::cursors::Cursors;
use super::page::{Cursor, KeyFilter, PageWriter};
use super::store::{DESCRIPTOR, Epoch, PAGE, Store, is_page};
use super::work::Cost;

/// A page that holds a whole partition ends after the row with which it reaches this size.
pub const PAGE_BYTES_MAX: usize = 32 << 10;
/// With this many pages, a partition is merged even if memory is short.
const PAGES_MAX: usize = 16;
/// The memory of a partition's first change: a tree node, and its place in the store's queue.
const QUEUED_BYTES: usize = 512;
/// The work of a flush apart from its rows, in operations: its buffers, its descriptor and the bookkeeping of its chunks.
const FLUSH_WORK: usize = 32;
/// Few rows take more in a page, so its buffer seldom has to grow.
const EXPECTED_ROW_BYTES: usize = 32;
/// 1,024 random digests span more than this even among billions. Digests with a time do so if they span 17 minutes.
const SCATTERED_SPAN_MIN: u128 = 1 << 100;

#[derive(Debug, Default)]
pub struct Stack {
    /// The number of rows, with those among the changes.
    pub len: u64,
    /// Its place in the store's queue of changed partitions.
    pub ticket: Option<u64>,
    /// The memory that the store has been charged for the changes.
    pub charged: usize,
    /// Oldest first.
    pages: Vec<PageRef>,
    /// The chunk that describes the partition as of its last flush.
    pub descriptor: Option<u64>,
}

/// The facts about a partition and its table that a flush needs.
pub struct FlushPlan {
    pub table: TableId,
    pub start: u128,
    /// The number of changes.
    pub changes: usize,
    /// Whether the changes are merged with all pages.
    pub merges_all: bool,
    /// See the constants of [`Row`](super::Row).
    pub partition_rows: usize,
    pub has_digest_keys: bool,
    pub may_be_large: bool,
}

impl Stack {
    /// Returns the partition that a descriptor describes and its start, unless the descriptor contradicts itself.
    pub fn restore(chunk: u64, descriptor: Descriptor) -> Option<(u128, Self)> {
        let Descriptor { start, len, pages, .. } = descriptor;
        let is_valid =
            |page: &PageRef| is_page(page.id) && start <= page.first && page.first <= page.last;
        let rows: u64 = pages.iter().map(|page| u64::from(page.rows.min(page.bytes))).sum();
        if len == 0 || u64::from(len) > rows || !pages.iter().all(is_valid) {
            return None;
        }
        let stack = Self { len: len.into(), pages, descriptor: Some(chunk), ..Self::default() };
        Some((start, stack))
    }

    /// Adds the partition to the store's queue of changed partitions.
    pub fn queue(&mut self, table: TableId, start: u128, store: &Store) {
        self.ticket = Some(store.queue(table, start));
        self.charge(QUEUED_BYTES, 0, store);
    }

    #[inline]
    pub fn charge(&mut self, added: usize, freed: usize, store: &Store) {
        let freed = freed.min(self.charged + added);
        self.charged = self.charged + added - freed;
        store.charge(added, freed);
    }

    /// Frees the pages, whose rows are now changes that take `bytes` in all.
    pub fn free_pages(&mut self, bytes: usize, store: &Store) {
        let queued = self.ticket.map_or(0, |_| QUEUED_BYTES);
        self.charge(bytes + queued, self.charged, store);
        for page in std::mem::take(&mut self.pages) {
            store.free(page.id, Epoch::Open);
        }
    }

    pub fn fold_blooms(&mut self, folds: u32) {
        for page in &mut self.pages {
            if let Some(Some(bloom)) = page.bloom.get_mut() {
                bloom.fold_to(folds);
            }
        }
    }

    /// Frees everything that the partition holds.
    pub fn discard(self, store: &Store) {
        self.release(0, Epoch::Open, store);
    }

    /// Writes the changes as a page. `merge` is called once, and must merge them with the rows of the cursors. Returns the
    /// resulting partitions with their starts, and the number of rows written.
    pub fn flush(
        mut self,
        plan: &FlushPlan,
        store: &Store,
        merge: &dyn Fn(Cursors, &mut Output<'_>),
    ) -> (Vec<(u128, Self)>, usize) {
        let epoch = if store.is_held(self.ticket) { Epoch::Closing } else { Epoch::Open };
        let rows_max = store.scaled(plan.partition_rows);
        let is_too_long = self.len as usize > rows_max + rows_max / 2;
        let bytes = if plan.may_be_large { self.bytes() } else { self.stored_bytes() };
        let kept = if plan.merges_all || is_too_long || bytes > 2 * PAGE_BYTES_MAX {
            0
        } else {
            self.pages_to_keep(plan.changes, store)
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
        let expected_bytes = merged_bytes + plan.changes * EXPECTED_ROW_BYTES;
        let cursors = seek_all(merged, 0, store);
        let mut output = Output {
            page: PageWriter::with_capacity(expected_bytes),
            pages: Vec::new(),
            is_whole,
            page_rows,
            has_digest_keys: plan.has_digest_keys,
            epoch,
            store,
        };
        merge(cursors, &mut output);
        output.finish_page();
        let mut pages = output.pages;
        self.release(kept, epoch, store);

        let written = pages.iter().map(|page| page.rows as usize).sum();
        if epoch == Epoch::Closing {
            // A snapshot is paced by this count. Every change must be freed, even a deletion that writes no row. Outside
            // a snapshot, the operations that made the changes stand for their flush.
            store.add_work((store.scaled(FLUSH_WORK) + plan.changes + written / 2) as u64);
        }
        let describe = |start, len, pages| {
            let descriptor = Descriptor { table: plan.table, start, len, pages };
            let chunk = store.put(DESCRIPTOR, descriptor.encode(), epoch);
            Self::restore(chunk, descriptor)
        };
        if !is_whole {
            self.pages.truncate(kept);
            self.pages.append(&mut pages);
            self.pages.shrink_to_fit();
            let partition = describe(plan.start, self.len as u32, self.pages);
            return (Vec::from_iter(partition), written);
        }
        let parts = pages.into_iter().enumerate().filter_map(|(nth, page)| {
            let start = if nth == 0 { plan.start } else { page.first };
            describe(start, page.rows, vec![page])
        });
        (parts.collect(), written)
    }

    /// Returns a cursor at the newest stored version of a key, which may be a deletion.
    #[inline]
    pub fn find(&self, key: u128, has_digest_keys: bool, store: &Store) -> Option<Cursor> {
        let may_contain = |page: &&PageRef| {
            if has_digest_keys {
                (page.bloom(store)).is_none_or(|bloom| bloom.may_contain(key as u64))
            } else {
                page.filter.may_contain(key)
            }
        };
        let pages = self.pages.iter().rev();
        let pages = pages.filter(|page| page.first <= key && key <= page.last);
        let mut cursors = pages.filter(may_contain).filter_map(|page| page.seek(key, store));
        cursors.find(|cursor| cursor.key == Some(key))
    }

    /// Returns cursors at the rows and deletions from `low` on. Those after `high` may be incomplete.
    pub fn seek(&self, low: u128, high: u128, store: &Store) -> Cursors {
        let pages = self.pages.iter().rev();
        let pages = pages.filter(|page| page.first <= high && low <= page.last);
        let pages = pages.filter(|page| low < high || page.filter.may_contain(low));
        seek_all(pages, low, store)
    }

    /// Gives the pages of a table of digests the Bloom filters that they have lost at a restart.
    pub fn rebuild_blooms(&self, store: &Store) {
        for page in &self.pages {
            page.bloom(store);
        }
    }

    /// Returns the highest key of any stored row or deletion.
    #[inline]
    pub fn last(&self) -> Option<u128> {
        self.pages.iter().map(|page| page.last).max()
    }

    #[inline]
    pub fn page_count(&self) -> usize {
        self.pages.len()
    }

    pub fn is_small(&self, rows_max: u64) -> bool {
        self.len <= rows_max / 4 && self.stored_bytes() <= PAGE_BYTES_MAX / 2
    }

    /// Returns the size of its pages and its changes.
    pub fn bytes(&self) -> usize {
        self.stored_bytes() + self.charged
    }

    fn stored_bytes(&self) -> usize {
        self.pages.iter().map(|page| page.bytes as usize).sum()
    }

    /// Returns how many of the oldest pages a flush leaves alone. It merges each page that has at most twice the rows of
    /// everything above it, so sizes at least double down the stack.
    fn pages_to_keep(&self, changes: usize, store: &Store) -> usize {
        if self.pages.len() < PAGES_MAX && !store.has_memory_to_merge() {
            return self.pages.len();
        }
        let mut kept = self.pages.len();
        let mut rows = changes;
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
}

/// The pages that a flush writes.
pub struct Output<'a> {
    page: PageWriter,
    pages: Vec<PageRef>,
    /// The flush merges all pages of the partition.
    is_whole: bool,
    page_rows: usize,
    has_digest_keys: bool,
    epoch: Epoch,
    store: &'a Store,
}

impl Output<'_> {
    /// Appends a row, or a deletion if `value` is `None`. Keys must ascend.
    #[inline]
    pub fn push(&mut self, key: u128, value: Option<&[u8]>) {
        if self.is_whole && value.is_none() {
            return;
        }
        if self.is_whole
            && (self.page.rows() >= self.page_rows || self.page.bytes() >= PAGE_BYTES_MAX)
        {
            self.finish_page();
        }
        self.store.count(Cost::Row);
        self.page.push(key, value);
        if self.has_digest_keys {
            self.page.digests.push(key as u64);
        }
    }

    fn finish_page(&mut self) {
        let writer = std::mem::take(&mut self.page);
        if writer.rows() == 0 {
            return;
        }
        let is_filtered = is_scattered(writer.keys());
        let bloom = is_filtered.then(|| self.store.bloom(&writer.digests));
        let page = PageRef::of(writer, |page| self.store.put(PAGE, page, self.epoch));
        self.pages.push(PageRef { bloom: bloom.flatten().into(), ..page });
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct PageRef {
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

    fn seek(&self, key: u128, store: &Store) -> Option<Cursor> {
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

/// Returns cursors at the first keys from `low` on. `pages` must be newest first.
fn seek_all<'a>(pages: impl Iterator<Item = &'a PageRef>, low: u128, store: &Store) -> Cursors {
    Cursors::new(pages.filter_map(|page| page.seek(low, store)).collect())
}
