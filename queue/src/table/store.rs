//! The part that all tables of a queue share: their memory budget, their pages, and their share of the next snapshot.
//!
//! | memory | limit | at the limit |
//! |---|---|---|
//! | changes | 3/8 of the budget | the partition that has waited longest is flushed |
//! | Bloom filters | 1/4: 3/32 from the cache, and the rest from the changes | all filters are folded |
//! | pages that no installed snapshot holds | 1/2 | a snapshot is wanted at 1/8, merges wait at 1/4, new work waits at 1/2 |
//! | cached pages | what the other two leave, and at least 1/8 | pages that were not read lately are evicted |
//!
//! A snapshot does not flush all changes at once. It *holds* the partitions that have changes when it begins, and
//! flushes a few at a time. A held partition that changes meanwhile keeps the old rows as well (`change.rs`). One
//! that leaves its table is *retired*: the store keeps it until its turn comes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;

use super::TableId;
use super::bloom::{Bloom, BloomMemory};
use super::work::{Cost, Work};
use crate::table::SnapshotDelta;

/// A chunk id is one of these two bits plus a number. Both lie within class 0 of `state/dirty.rs`.
pub const PAGE: u64 = 1 << 59;
pub const DESCRIPTOR: u64 = 1 << 58;

/// The limits on unwritten pages are computed from a budget of at least this size.
const UNWRITTEN_BUDGET_MIN: usize = 1 << 20;
/// A budget below this size shrinks the partitions in proportion.
const SCALED_BUDGET: usize = 4 << 20;
/// The memory of a resident chunk apart from its bytes.
const SLOT_BYTES: usize = 192;

/// Returns whether a snapshot chunk is a page of a table, which is read on demand rather than at startup.
#[must_use]
pub fn is_page(chunk: u64) -> bool {
    chunk >> 58 == PAGE >> 58
}

pub fn is_descriptor(chunk: u64) -> bool {
    chunk >> 58 == DESCRIPTOR >> 58
}

/// Reads chunks of the newest installed snapshot.
pub trait PageSource: Send + Sync {
    /// Returns a chunk's verified bytes.
    ///
    /// # Errors
    /// Describes why no copy of the chunk can be read.
    fn read(&self, chunk: u64) -> Result<Bytes, String>;
}

/// The snapshot to which a write belongs.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Epoch {
    /// The snapshot in progress.
    Closing,
    /// The next one.
    Open,
}

/// A handle to the store. It is shared and locked only so that read-only queries can fill the cache.
#[derive(Clone)]
pub struct Store(Arc<Shared>);

struct Shared {
    budget: usize,
    change_bytes: AtomicUsize,
    unwritten_bytes: AtomicUsize,
    blooms: BloomMemory,
    work: Work,
    /// The partitions with lower tickets are held by the snapshot in progress.
    held_below: AtomicU64,
    was_snapshot_lost: AtomicBool,
    fault: OnceLock<String>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    next_chunk: u64,
    next_ticket: u64,
    /// The partitions that have changes, by ticket.
    changed: BTreeMap<u64, (TableId, u128)>,
    /// The held partitions that no table has any more.
    retired: Vec<RetiredFlush>,
    open: Writes,
    closing: Writes,
    /// The chunks that the last snapshot wrote and removed, until it is installed or lost.
    sent: Vec<u64>,
    sent_removed: BTreeSet<u64>,
    resident: BTreeMap<u64, Slot>,
    /// The cached chunks in the order of eviction, and some that have been freed.
    clock: VecDeque<u64>,
    cached_bytes: usize,
    source: Option<Box<dyn PageSource>>,
    reads: u64,
}

/// Writes a retired partition, and frees it.
type RetiredFlush = Box<dyn FnOnce(&Store) + Send>;

#[derive(Default)]
struct Writes {
    chunks: BTreeMap<u64, Bytes>,
    /// The members of `chunks` that an earlier snapshot may hold.
    repeated: BTreeSet<u64>,
    removed: BTreeSet<u64>,
    bytes: usize,
}

struct Slot {
    bytes: Bytes,
    /// The source has the chunk, so it may be evicted.
    is_written: bool,
    was_read: bool,
}

impl Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Store")
    }
}

impl Store {
    pub fn new(budget: u64) -> Self {
        let budget = usize::try_from(budget).unwrap_or(usize::MAX);
        Self(Arc::new(Shared {
            budget,
            change_bytes: AtomicUsize::new(0),
            unwritten_bytes: AtomicUsize::new(0),
            blooms: BloomMemory::new(budget / 4),
            work: Work::default(),
            held_below: AtomicU64::new(0),
            was_snapshot_lost: AtomicBool::new(false),
            fault: OnceLock::new(),
            state: Mutex::default(),
        }))
    }

    /// Returns a number of rows, reduced for a tiny budget.
    #[inline]
    pub fn scaled(&self, rows: usize) -> usize {
        (rows * self.0.budget.min(SCALED_BUDGET) / SCALED_BUDGET).max(4)
    }

    /// Returns why a page could not be read. From then on the tables are incomplete.
    #[inline]
    pub fn fault(&self) -> Option<&str> {
        self.0.fault.get().map(String::as_str)
    }

    pub fn fail_invalid(&self) {
        self.0.fault.get_or_init(|| "a page is invalid".to_owned());
    }

    /// Returns the memory in use, and the number of chunks that were read from the source.
    pub fn usage(&self) -> (u64, u64) {
        let state = self.lock();
        let bytes = self.change_bytes()
            + self.unwritten_bytes()
            + state.cached_bytes
            + self.0.blooms.bytes();
        (bytes as u64, state.reads)
    }

    /// Returns the number of operations so far. See `work.rs`.
    #[inline]
    pub fn work(&self) -> u64 {
        self.0.work.operations()
    }

    /// Counts work outside the tables as this many operations.
    #[inline]
    pub fn add_work(&self, operations: u64) {
        self.0.work.add(Cost::Search, operations);
    }

    #[inline]
    pub(super) fn count(&self, cost: Cost) {
        self.0.work.add(cost, 1);
    }

    #[inline]
    pub fn charge(&self, added: usize, freed: usize) {
        // Only the queue's owner changes tables, so nothing can come between the load and the store.
        let bytes = self.change_bytes() + added - freed;
        self.0.change_bytes.store(bytes, Relaxed);
    }

    /// Returns whether the changes are at twice their limit, which only a record that changes very many rows causes.
    #[inline]
    pub fn is_swamped(&self) -> bool {
        self.change_bytes() / 2 > self.changes_max()
    }

    pub fn wants_snapshot(&self) -> bool {
        self.unwritten_bytes() >= self.unwritten_share(8)
            && self.lock().open.bytes >= self.unwritten_share(8)
    }

    pub fn has_memory_to_merge(&self) -> bool {
        self.unwritten_bytes() < self.unwritten_share(4)
    }

    /// Returns whether work that adds rows must wait for a snapshot.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.unwritten_bytes() >= self.unwritten_share(2)
    }

    /// Returns whether optional rows must be dropped: the tables are full and no snapshot is likely to help, or they are
    /// far beyond their limit.
    pub fn is_overfull(&self) -> bool {
        self.is_full()
            && (!self.holds_deliveries() || self.unwritten_bytes() / 2 >= self.unwritten_share(1))
    }

    /// Returns whether first deliveries must wait too. They go on after a failed snapshot, because the disk is then
    /// probably too full for it, and only consumers can free space. The space that is left bounds their retries.
    #[inline]
    pub fn holds_deliveries(&self) -> bool {
        self.is_full() && !self.0.was_snapshot_lost.load(Relaxed)
    }

    /// Queues a partition that has changed, and returns its ticket.
    pub fn queue(&self, table: TableId, start: u128) -> u64 {
        let mut state = self.lock();
        let ticket = state.next_ticket;
        state.next_ticket += 1;
        state.changed.insert(ticket, (table, start));
        ticket
    }

    pub fn unqueue(&self, ticket: u64) {
        self.lock().changed.remove(&ticket);
    }

    #[inline]
    pub fn is_held(&self, ticket: Option<u64>) -> bool {
        ticket.is_some_and(|ticket| ticket < self.0.held_below.load(Relaxed))
    }

    /// Takes a partition to flush from the queue, if the changes exceed their limit. Retired ones are flushed first.
    #[inline]
    pub fn pop_excess(&self) -> Option<(TableId, u128)> {
        while self.change_bytes() > self.changes_max() {
            if !self.flush_retired() {
                return Some(self.lock().changed.pop_first()?.1);
            }
        }
        None
    }

    /// Evicts the cached pages whose memory new changes have taken.
    #[inline]
    pub fn shrink_cache(&self) {
        if self.change_bytes() > 0 {
            self.evict(&mut self.lock());
        }
    }

    /// Takes a partition that the snapshot in progress holds from the queue.
    pub fn pop_held(&self) -> Option<(TableId, u128)> {
        let mut state = self.lock();
        let oldest = state.changed.first_entry()?;
        self.is_held(Some(*oldest.key())).then(|| oldest.remove())
    }

    pub fn holds_partitions(&self) -> bool {
        let state = self.lock();
        !state.retired.is_empty() || self.is_held(state.changed.keys().next().copied())
    }

    /// Takes over a held partition from its table.
    pub fn retire(&self, ticket: u64, flush: RetiredFlush) {
        let mut state = self.lock();
        state.changed.remove(&ticket);
        state.retired.push(flush);
    }

    /// Flushes a retired partition. Returns false if there is none.
    pub fn flush_retired(&self) -> bool {
        let flush = self.lock().retired.pop();
        flush.map(|flush| flush(self)).is_some()
    }

    /// Returns a Bloom filter for a page, if there is memory for it.
    pub fn bloom(&self, digests: &[u64]) -> Option<Bloom> {
        self.0.blooms.filter_of(digests)
    }

    /// Returns how often every Bloom filter must be folded, if they have just outgrown their memory.
    #[inline]
    pub fn excess_bloom_folds(&self) -> Option<u32> {
        self.0.blooms.adapt()
    }

    /// Stores a new chunk of the class `PAGE` or `DESCRIPTOR`, and returns its id.
    pub fn put(&self, class: u64, bytes: Bytes, epoch: Epoch) -> u64 {
        let mut state = self.lock();
        let id = class | state.next_chunk;
        state.next_chunk += 1;
        state.writes(epoch).add(id, bytes.clone());
        self.pin(&mut state, id, bytes);
        id
    }

    pub fn free(&self, id: u64, epoch: Epoch) {
        let mut state = self.lock();
        self.forget(&mut state, id);
        let writes = state.writes(epoch);
        let unsent = writes.chunks.remove(&id);
        writes.bytes -= unsent.as_ref().map_or(0, weight);
        if unsent.is_none() || writes.repeated.remove(&id) {
            writes.removed.insert(id);
        }
    }

    /// Returns a chunk from memory or from the source. Records a fault if that fails.
    pub fn read(&self, id: u64) -> Option<Bytes> {
        if self.fault().is_some() {
            return None;
        }
        let mut state = self.lock();
        if let Some(slot) = state.resident.get_mut(&id) {
            slot.was_read = true;
            return Some(slot.bytes.clone());
        }
        state.reads += 1;
        self.count(Cost::PageRead);
        let source = state.source.as_ref();
        let read =
            source.map_or_else(|| Err("a page is missing".to_owned()), |source| source.read(id));
        let bytes = read.map_err(|error| self.0.fault.set(error)).ok()?;
        self.cache(&mut state, id, bytes.clone());
        Some(bytes)
    }

    /// Notes a chunk of the snapshot that is being restored. Without `bytes`, the source must have it.
    pub fn restore(&self, id: u64, bytes: Option<Bytes>) {
        let mut state = self.lock();
        // An id that only the older generation has may be used again. The source compares checksums.
        state.next_chunk = state.next_chunk.max((id & (DESCRIPTOR - 1)) + 1);
        if let Some(bytes) = bytes {
            self.pin(&mut state, id, bytes);
        }
    }

    pub fn begin_snapshot(&self) {
        let mut state = self.lock();
        state.closing = std::mem::take(&mut state.open);
        self.0.held_below.store(state.next_ticket, Relaxed);
    }

    /// Adds the tables' chunks to the snapshot in progress, which must hold no partition any more.
    pub fn finish_snapshot(&self, delta: &mut SnapshotDelta) {
        let mut state = self.lock();
        let Writes { chunks, removed, .. } = std::mem::take(&mut state.closing);
        self.0.held_below.store(0, Relaxed);
        state.sent = chunks.keys().copied().collect();
        delta.dirty.extend(chunks);
        delta.removed.extend(&removed);
        state.sent_removed = removed;
    }

    /// Switches to a source that has every chunk of the last snapshot, which may therefore be evicted.
    pub fn snapshot_installed(&self, source: Box<dyn PageSource>) {
        let mut state = self.lock();
        state.source = Some(source);
        self.0.was_snapshot_lost.store(false, Relaxed);
        state.sent_removed.clear();
        for id in std::mem::take(&mut state.sent) {
            if let Some(bytes) = self.forget(&mut state, id) {
                self.cache(&mut state, id, bytes);
            }
        }
    }

    /// Has the next snapshot write or remove a chunk that the last one failed to write, copy or remove. Returns false
    /// for a descriptor that is not in memory, whose partition must be flushed again instead.
    pub fn repeat(&self, id: u64) -> bool {
        self.0.was_snapshot_lost.store(true, Relaxed);
        let mut state = self.lock();
        state.sent.clear();
        if state.sent_removed.contains(&id) || state.open.removed.contains(&id) {
            state.open.removed.insert(id);
            return true;
        }
        if state.open.chunks.contains_key(&id) {
            return true;
        }
        if is_descriptor(id) && !state.resident.contains_key(&id) {
            return false;
        }
        drop(state);
        if let Some(bytes) = self.read(id) {
            let mut state = self.lock();
            state.open.add(id, bytes.clone());
            state.open.repeated.insert(id);
            self.forget(&mut state, id);
            self.pin(&mut state, id, bytes);
        }
        true
    }

    /// Keeps a chunk in memory until it is freed or written.
    fn pin(&self, state: &mut State, id: u64, bytes: Bytes) {
        self.0.unwritten_bytes.fetch_add(weight(&bytes), Relaxed);
        state.resident.insert(id, Slot::new(bytes, false));
        self.evict(state);
    }

    fn cache(&self, state: &mut State, id: u64, bytes: Bytes) {
        state.cached_bytes += weight(&bytes);
        state.resident.insert(id, Slot::new(bytes, true));
        state.clock.push_back(id);
        self.evict(state);
        let State { clock, resident, .. } = state;
        if clock.len() > 2 * resident.len() {
            clock.retain(|id| resident.get(id).is_some_and(|slot| slot.is_written));
        }
    }

    /// Evicts cached chunks until the rest fit. A chunk that was read since its last turn gets another.
    fn evict(&self, state: &mut State) {
        let used = self.change_bytes() + self.unwritten_bytes();
        let cache_max = self.0.budget.saturating_sub(used).max(self.0.budget / 8);
        let cache_max = cache_max.saturating_sub(self.0.blooms.bytes());
        let cache_max = cache_max.max(self.0.budget / 32);
        while state.cached_bytes > cache_max
            && let Some(id) = state.clock.pop_front()
        {
            match state.resident.get_mut(&id).filter(|slot| slot.is_written) {
                Some(slot) if slot.was_read => {
                    slot.was_read = false;
                    state.clock.push_back(id);
                }
                Some(_) => drop(self.forget(state, id)),
                None => {}
            }
        }
    }

    fn forget(&self, state: &mut State, id: u64) -> Option<Bytes> {
        let slot = state.resident.remove(&id)?;
        if slot.is_written {
            state.cached_bytes -= weight(&slot.bytes);
        } else {
            self.0.unwritten_bytes.fetch_sub(weight(&slot.bytes), Relaxed);
        }
        Some(slot.bytes)
    }

    #[inline]
    fn change_bytes(&self) -> usize {
        self.0.change_bytes.load(Relaxed)
    }

    #[inline]
    fn changes_max(&self) -> usize {
        let budget = self.0.budget;
        let blooms = self.0.blooms.bytes().min(budget / 4);
        budget / 8 * 3 - blooms.saturating_sub(budget / 32 * 3)
    }

    #[inline]
    fn unwritten_bytes(&self) -> usize {
        self.0.unwritten_bytes.load(Relaxed)
    }

    #[inline]
    fn unwritten_share(&self, divisor: usize) -> usize {
        self.0.budget.max(UNWRITTEN_BUDGET_MIN) / divisor
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn writes(&mut self, epoch: Epoch) -> &mut Writes {
        match epoch {
            Epoch::Closing => &mut self.closing,
            Epoch::Open => &mut self.open,
        }
    }
}

impl Writes {
    fn add(&mut self, id: u64, bytes: Bytes) {
        self.bytes += weight(&bytes);
        self.chunks.insert(id, bytes);
    }
}

impl Slot {
    fn new(bytes: Bytes, is_written: bool) -> Self {
        Self { bytes, is_written, was_read: false }
    }
}

fn weight(bytes: &Bytes) -> usize {
    bytes.len() + SLOT_BYTES
}
