//! The newest entries of the log, in memory.
//!
//! Raft requires an entry to be readable as soon as it is submitted, so the tail holds every entry that is not yet on
//! disk. It also keeps recent ones, which followers and the state machine are about to read.
//!
//! Invariants: the entries are consecutive and end at `last`, and every entry that is not on disk is among them.

use std::collections::VecDeque;

use millpond_wal::LogIndex;

use crate::shard::member::EntryId;
use crate::shard::replica::Entry;

/// Entries that are on disk are dropped, oldest first, while the tail takes more memory than this.
pub const TAIL_BYTES_MAX: usize = 16 << 20;

/// See the module.
pub struct Tail {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The last of them that is on disk.
    written: LogIndex,
    /// The last entry of the log, or the last purged one if there is none.
    pub last: Option<EntryId>,
    pub purged: Option<EntryId>,
}

impl Tail {
    pub fn new(purged: Option<EntryId>, last: Option<EntryId>) -> Self {
        Self { entries: VecDeque::new(), bytes: 0, written: LogIndex::NONE, last, purged }
    }

    pub fn get(&self, index: u64) -> Option<&Entry> {
        let offset = index.checked_sub(self.entries.front()?.id.index.0)?;
        self.entries.get(usize::try_from(offset).ok()?)
    }

    pub fn has_unwritten(&self) -> bool {
        let last = self.entries.back();
        last.is_some_and(|entry| entry.id.index > self.written)
    }

    pub fn push(&mut self, entry: Entry) {
        // After a truncation, this replaces an entry that was on disk.
        let before = LogIndex(entry.id.index.0.saturating_sub(1));
        self.written = self.written.min(before);
        self.last = Some(entry.id);
        self.bytes += entry.payload.memory_bytes();
        self.entries.push_back(entry);
    }

    /// Drops old entries that are over the limit, now that the log on disk ends at `index`.
    pub fn written_up_to(&mut self, index: LogIndex) {
        self.written = index;
        while self.bytes > TAIL_BYTES_MAX
            && self.entries.front().is_some_and(|entry| entry.id.index <= index)
        {
            self.pop_front();
        }
    }

    /// Removes the entries after `last`.
    pub fn truncate(&mut self, last: Option<EntryId>) {
        let index = last.map_or(LogIndex::NONE, |id| id.index);
        while let Some(entry) = self.entries.pop_back() {
            if entry.id.index <= index {
                self.entries.push_back(entry);
                break;
            }
            self.bytes -= entry.payload.memory_bytes();
        }
        if self.last.is_some_and(|old| old.index > index) {
            self.last = last.or(self.purged);
        }
    }

    /// Removes the entries up to `upto`, which may be past the end after a copy was installed.
    pub fn purge(&mut self, upto: EntryId) {
        while self.entries.front().is_some_and(|entry| entry.id.index <= upto.index) {
            self.pop_front();
        }
        self.purged = Some(upto);
        if self.last.is_none_or(|last| last.index <= upto.index) {
            self.last = Some(upto);
        }
    }

    /// Drops all entries, which must be on disk.
    #[cfg(test)]
    pub fn forget_entries(&mut self) {
        (self.entries, self.bytes) = Default::default();
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= entry.payload.memory_bytes();
        }
    }
}
