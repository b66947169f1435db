//! The queue's side of its tables: finding them, storing their pages, and reporting on them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::queue::Queue;
use crate::snapshot::RestoreError;
use crate::snapshot::read::decode;
use crate::table::{AnyTable, Descriptor, PageSource, TableId, is_descriptor, is_page};

/// The figures of all tables together.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableUsage {
    /// The memory of changed rows, unwritten pages and cached pages.
    pub memory_bytes: u64,
    /// The number of pages that were read from disk.
    pub page_reads: u64,
}

/// The progress of a sweep, which rewrites every page that may hold a row which was changed or removed before it began.
#[derive(Debug)]
pub struct PageSweep {
    /// The tables that are left, and the position in the last of them.
    tables: Vec<TableId>,
    from: u128,
}

/// The work after which a step of a sweep ends, in table operations.
const SWEEP_STEP_WORK: u64 = 1_024;

impl Queue {
    /// Begins a sweep.
    #[must_use]
    pub fn page_sweep(&self) -> PageSweep {
        let tables = self.tables().filter(|table| table.bytes() > 0);
        PageSweep { tables: tables.map(AnyTable::id).collect(), from: 0 }
    }

    /// Continues a sweep by one step, unless a snapshot is in progress. Returns whether it is complete.
    pub fn continue_page_sweep(&mut self, sweep: &mut PageSweep) -> bool {
        let started = self.work();
        while self.dirty.pending.is_none()
            && self.work() - started < SWEEP_STEP_WORK
            && let Some(&id) = sweep.tables.last()
        {
            let next = self.table_mut(id).and_then(|table| table.sweep(sweep.from));
            sweep.from = next.unwrap_or(0);
            if next.is_none() {
                sweep.tables.pop();
            }
        }
        sweep.tables.is_empty()
    }

    /// Reports that the last snapshot is durable. Its pages may now leave memory, and are read again from `source`.
    pub fn snapshot_installed(&mut self, source: Box<dyn PageSource>) {
        let was_full = self.store.holds_deliveries();
        self.store.snapshot_installed(source);
        self.wake_if_tables_emptied(was_full);
    }

    /// Returns whether so many pages wait to be written that a snapshot should begin.
    #[must_use]
    pub fn wants_snapshot(&self) -> bool {
        self.store.wants_snapshot()
    }

    /// Returns whether the pages that wait to be written take all the memory they may. Until a snapshot is installed,
    /// first deliveries, bulk actions and expiry wait, and the caller should refuse publishes.
    #[must_use]
    pub fn are_tables_full(&self) -> bool {
        self.store.is_full()
    }

    /// Returns why a page could not be read, if that has happened.
    ///
    /// The state is then incomplete. Nothing that the queue has returned since the last check may be acted on, and the
    /// queue must be discarded.
    #[must_use]
    pub fn table_fault(&self) -> Option<&str> {
        self.store.fault()
    }

    /// Returns the memory use and disk reads of the tables.
    #[must_use]
    pub fn table_usage(&self) -> TableUsage {
        let (memory_bytes, page_reads) = self.store.usage();
        TableUsage { memory_bytes, page_reads }
    }

    /// Estimates the size of the pages that a snapshot would have now. It visits every partition.
    #[must_use]
    pub fn page_bytes(&self) -> u64 {
        self.tables().map(AnyTable::bytes).sum()
    }

    /// Flushes a partition that the snapshot in progress holds. Returns false if there is none.
    pub(crate) fn flush_held(&mut self) -> bool {
        let Some((table, start)) = self.store.pop_held() else {
            return false;
        };
        self.flush_partition(table, start);
        true
    }

    pub(crate) fn tables(&self) -> impl Iterator<Item = &dyn AnyTable> {
        let of_topics = self.topics.values().flat_map(|topic| topic.tables());
        let of_subscriptions = self.subscriptions.values().flat_map(|sub| sub.tables());
        self.own_tables().chain(of_topics).chain(of_subscriptions)
    }

    /// Returns the tables that belong to no topic or subscription.
    pub(super) fn own_tables(&self) -> impl Iterator<Item = &dyn AnyTable> {
        let tables = self.pins.tables().chain(self.history.tables());
        let tables = tables.chain(self.identities.tables());
        tables.chain(self.groups.tables())
    }

    /// Has the next snapshot write new descriptors in place of these.
    pub(crate) fn replace_descriptors(&mut self, chunks: &BTreeSet<u64>) {
        if chunks.is_empty() {
            return;
        }
        for table in self.tables_mut() {
            table.replace_descriptors(chunks);
        }
    }

    /// Restores all tables from a snapshot's descriptors. Without a source, the pages must be among the chunks, and are
    /// validated.
    pub(crate) fn restore_tables(
        &mut self,
        chunks: &BTreeMap<u64, Bytes>,
        source: Option<Box<dyn PageSource>>,
    ) -> Result<(), RestoreError> {
        const INVALID: RestoreError = RestoreError::Contradiction("a table is invalid");
        let mut pages = BTreeSet::new();
        for (&chunk, bytes) in chunks.iter().filter(|(id, _)| is_descriptor(**id)) {
            let descriptor: Descriptor = decode(chunk, bytes)?;
            if !descriptor.page_ids().all(|page| pages.insert(page)) {
                return Err(INVALID);
            }
            let table = self.table_mut(descriptor.table).ok_or(INVALID)?;
            if !table.restore(chunk, descriptor) {
                return Err(INVALID);
            }
            self.store.restore(chunk, source.is_none().then(|| bytes.clone()));
        }
        if let Some(source) = source {
            pages.iter().for_each(|page| self.store.restore(*page, None));
            self.store.snapshot_installed(source);
            return Ok(());
        }
        if !chunks.keys().filter(|id| is_page(**id)).eq(&pages) {
            return Err(INVALID);
        }
        for page in pages {
            self.store.restore(page, chunks.get(&page).cloned());
        }
        if self.tables().all(AnyTable::is_consistent) { Ok(()) } else { Err(INVALID) }
    }
}
