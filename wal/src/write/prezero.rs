//! Writes zeros ahead of small entries, so that most of their syncs do not have to update file metadata.
//!
//! A file system distinguishes preallocated blocks from written ones. The first write to a preallocated block changes
//! that state, so its sync must also write the inode or a journal: 190 us instead of 125 us for 4 KiB on ext4 without a
//! journal. When a small entry reaches unwritten blocks, it is therefore extended with zeros, in the same write, to
//! cover the next few entries. This happens only after a run of small entries. A large entry soon reaches unwritten
//! blocks again, so there the zeros would cost more than they save.
//!
//! Writes that overlap may reach the disk in any order, so an extended one could erase its successors. Their zeros get a
//! write of their own instead, some entries ahead.
//!
//! Invariant: `end of entries <= end of written blocks <= end of file`.

use std::io;
use std::ops::Range;

use crate::planted::{self, Bug};
use crate::storage::buffer::BufferPool;
use crate::storage::{BLOCK_BYTES, StorageFile};

/// Writes the entries of the active segment and tracks how far its blocks have been written.
#[derive(Debug)]
pub(crate) struct Prezeroer {
    /// The end of the blocks that have been written, with entries or with zeros.
    until: u64,
    file_bytes: u64,
    /// The number of small entries since the last large one.
    small_run: u32,
}

impl Prezeroer {
    /// Starts tracking a file that is preallocated up to `file_bytes` and written up to `until`.
    pub fn new(until: u64, file_bytes: u64) -> Prezeroer {
        // The file may end inside a block, but only whole blocks are written.
        let file_bytes = file_bytes - file_bytes % BLOCK_BYTES as u64;
        Prezeroer { until, file_bytes, small_run: 0 }
    }

    /// Writes an entry durably. `at` must be where the previous entry ended.
    pub fn write(
        &mut self,
        file: &impl StorageFile,
        at: u64,
        entry: &[u8],
        pool: &BufferPool,
    ) -> io::Result<()> {
        let bytes = self.plan_write(at, entry.len());
        if bytes == entry.len() {
            return file.write_durable_at(at, entry);
        }
        let mut with_zeros = pool.take(bytes);
        with_zeros.extend_from_slice(entry);
        with_zeros.resize(bytes);
        file.write_durable_at(at, &with_zeros)
    }

    /// Records that an entry is being written.
    pub fn note_entry(&mut self, at: u64, entry_bytes: usize) {
        self.small_run =
            if entry_bytes <= SMALL_ENTRY_BYTES_MAX { self.small_run.saturating_add(1) } else { 0 };
        self.until = self.until.max(at + entry_bytes as u64);
    }

    /// Returns the blocks to fill with a separate write, if the entry that was noted last is near the end of the written
    /// ones, and records them as written. They leave room for the entries that are placed during that write.
    pub fn plan_zeros(&mut self, at: u64, entry_bytes: usize) -> Option<Range<u64>> {
        let end = at + entry_bytes as u64;
        let room = (entry_bytes * ENTRIES_AHEAD) as u64;
        if self.small_run <= SMALL_RUN_MIN || self.until >= end + 2 * room {
            return None;
        }
        let start =
            if planted::is(Bug::ZerosOverEntries) { end } else { self.until.max(end + room) };
        let stop = self.file_bytes.min(start + 2 * room);
        if start >= stop {
            return None;
        }
        self.until = self.until.max(stop);
        Some(start..stop)
    }

    /// Returns how many bytes to write for this entry, including any zeros, and records them as written.
    fn plan_write(&mut self, at: u64, entry_bytes: usize) -> usize {
        let end = at + entry_bytes as u64;
        let ahead = (at + (entry_bytes * ENTRIES_AHEAD) as u64).min(self.file_bytes);
        let is_unwritten = end > self.until;
        self.note_entry(at, entry_bytes);
        let until =
            if is_unwritten && self.small_run > SMALL_RUN_MIN { end.max(ahead) } else { end };
        self.until = self.until.max(until);
        (until - at) as usize
    }
}

/// The size of an extended write, in multiples of its entry. A much larger write would delay every publisher that waits
/// for it: a slow disk takes 2.3 ms for 512 KiB.
const ENTRIES_AHEAD: usize = 8;
/// Larger entries are never extended, because the zeros would cost more than they save.
const SMALL_ENTRY_BYTES_MAX: usize = 32 << 10;
/// An entry is extended only if at least this many small entries directly precede it.
const SMALL_RUN_MIN: u32 = 4;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Storage;
    use crate::storage::sim::SimStorage;

    const BLOCK: usize = 4096;
    const AHEAD: usize = BLOCK * ENTRIES_AHEAD;

    fn written_for(entries: &[usize], file_bytes: u64) -> Vec<usize> {
        let mut written = Prezeroer::new(0, file_bytes);
        let mut at = 0;
        let take = |&entry: &usize| {
            let bytes = written.plan_write(at, entry);
            at += entry as u64;
            bytes
        };
        entries.iter().map(take).collect()
    }

    #[test]
    fn every_eighth_small_entry_is_extended_with_zeros() {
        for entry in [BLOCK, 4 * BLOCK] {
            let written = written_for(&[entry; 21], 1 << 30);
            let with_zeros = |&place: &usize| written[place] == 8 * entry;
            let places: Vec<_> = (0..written.len()).filter(with_zeros).collect();
            assert_eq!(places, [4, 12, 20]);
        }
    }

    #[test]
    fn a_large_entry_and_the_next_small_ones_get_no_zeros() {
        let large = SMALL_ENTRY_BYTES_MAX + BLOCK;
        let entries = [BLOCK, BLOCK, BLOCK, BLOCK, large, BLOCK, large];
        assert_eq!(written_for(&entries, 1 << 30), entries);
    }

    #[test]
    fn separate_zeros_are_contiguous_and_stay_ahead_of_the_entries() {
        let block = BLOCK as u64;
        let mut written = Prezeroer::new(0, 50 * block);
        let plan = |nth: u64| {
            written.note_entry(nth * block, BLOCK);
            let zeros = written.plan_zeros(nth * block, BLOCK)?;
            Some((nth, zeros.start / block..zeros.end / block))
        };
        let planned: Vec<_> = (0..50).filter_map(plan).collect();
        assert_eq!(planned, [(4, 13..29), (13, 29..45), (29, 45..50)]);
    }

    #[test]
    fn zeros_end_with_the_file() {
        let file_bytes = 7 * BLOCK as u64;
        assert_eq!(
            written_for(&[BLOCK; 7], file_bytes),
            [1, 1, 1, 1, 3, 1, 1].map(|blocks| blocks * BLOCK)
        );
    }

    #[test]
    fn the_entry_is_written_before_its_zeros() {
        let storage = SimStorage::new(1);
        let file = storage.create("file").unwrap();
        file.preallocate(1 << 20).unwrap();
        let pool = BufferPool::new(1 << 20);
        // A recycled buffer must not leak its old contents into the zeros.
        pool.take(AHEAD).extend_from_slice(&[7; AHEAD]);
        let mut written = Prezeroer::new(0, 1 << 20);
        written.small_run = SMALL_RUN_MIN;
        written.write(&file, 0, &[1; BLOCK], &pool).unwrap();
        let mut bytes = vec![9; AHEAD + BLOCK];
        file.read_at(0, &mut bytes).unwrap();
        assert!(bytes[..BLOCK].iter().all(|&byte| byte == 1));
        assert!(bytes[BLOCK..].iter().all(|&byte| byte == 0));
    }
}
