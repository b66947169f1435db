//! Scans an unsealed segment for valid entries.
//!
//! The scan bypasses the page cache, so it sees what would survive a power loss. It only records what it finds, and
//! `classify` decides whether invalid bytes are a torn write or corruption.
//!
//! Every accepted entry has passed all checks and has a higher index than the entries accepted before it. After invalid
//! bytes the scan tries every remaining block, because a later header can confirm the entries before it.

use std::collections::VecDeque;
use std::io;

use xxhash_rust::xxh3::Xxh3;

use super::UNREADABLE_BLOCKS_MAX;
use crate::format::entry::{Defect, EntryHeader, HEADER_BYTES, LogIndex, check_payload};
use crate::format::segment::{ENTRIES_START, is_footer};
use crate::format::segment_index::{EntryLocation, is_index_block};
use crate::planted::{self, Bug};
use crate::storage::buffer::{AlignedBuf, BufferPool};
use crate::storage::{BLOCK_BYTES, StorageFile, is_zero};

/// The result of scanning one segment.
pub(crate) struct Scan {
    pub locations: Vec<EntryLocation>,
    /// The totals of the valid entries that are not in `unconfirmed`.
    totals: Totals,
    /// The last valid entries, which no header has confirmed yet. Recovery may discard some of them.
    unconfirmed: VecDeque<EntryHeader>,
    last_crc: u32,
    /// The highest durable index in any valid header, even if that entry's payload is invalid.
    pub confirmed: LogIndex,
    /// The end of the unbroken run of valid entries from the start of the segment.
    pub run_end: u64,
    /// The index that is expected at `run_end`.
    pub run_next: LogIndex,
    /// The first defect found. It is `None` if only zeros or an interrupted seal follow the entries.
    pub defect: Option<Defect>,
    /// The end of the last entry or nonzero block, not counting the blocks of an interrupted seal.
    pub used_end: u64,
    /// The end of the last valid entry.
    pub entries_end: u64,
    /// The position at which the scan stopped.
    pub file_bytes: u64,
    /// The format of the first entry that a newer release wrote, if any.
    pub newer: Option<u16>,
}

/// The figures about a segment's entries that its footer stores.
#[derive(Clone, Default)]
pub(crate) struct Totals {
    pub records: u64,
    /// The digest of the headers.
    pub digest: Xxh3,
    pub last_crc: u32,
}

impl Totals {
    fn add(&mut self, header: &EntryHeader) {
        let (encoded, crc) = header.encode();
        self.records += u64::from(header.records);
        self.digest.update(&encoded);
        self.last_crc = crc;
    }
}

/// The segment to scan. Its entries must have this UUID and epoch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScanTarget {
    pub uuid: [u8; 16],
    pub epoch: u32,
    pub first: LogIndex,
    /// The position at which to stop, if before the end of the file.
    pub end: Option<u64>,
}

/// How a scan handles a block that the disk cannot read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnReadError {
    Fail,
    /// Treats the block as corrupt, if later entries confirm it. Otherwise the scan fails, because the block may hide the
    /// end of the log. The error may pass, so this is only for a log that is about to be replaced.
    SkipIfConfirmed,
}

/// Scans a segment from its first entry to the end of the file, or to `target.end`.
pub(crate) fn scan<F: StorageFile>(file: &F, target: ScanTarget) -> io::Result<Scan> {
    scan_with(file, target, OnReadError::Fail)
}

pub(crate) fn scan_with<F: StorageFile>(
    file: &F,
    target: ScanTarget,
    on_read_error: OnReadError,
) -> io::Result<Scan> {
    // A recorded end may lie beyond the end of a truncated file.
    let end = file.len()?.min(target.end.unwrap_or(u64::MAX));
    let mut window = Window { on_read_error, ..Window::new(file, end) };
    let mut scan = Scan {
        locations: Vec::new(),
        totals: Totals::default(),
        unconfirmed: VecDeque::new(),
        last_crc: 0,
        confirmed: LogIndex::NONE,
        run_end: ENTRIES_START,
        run_next: target.first,
        defect: None,
        used_end: ENTRIES_START,
        entries_end: ENTRIES_START,
        file_bytes: end,
        newer: None,
    };
    let mut at = ENTRIES_START;
    while at < end {
        at = scan.step(&mut window, target, at)?;
    }
    if let Some((position, error)) = window.unreadable.into_iter().max_by_key(|(at, _)| *at) {
        let next = scan.locations.iter().find(|location| location.position() > position);
        if next.is_none_or(|next| next.index.previous() > scan.confirmed) {
            return Err(error);
        }
    }
    Ok(scan)
}

impl Scan {
    /// Returns the totals of the valid entries up to `last`, which is at least `confirmed`.
    pub fn totals_up_to(&self, last: LogIndex) -> Totals {
        let mut totals = self.totals.clone();
        for header in self.unconfirmed.iter().take_while(|header| header.index <= last) {
            totals.add(header);
        }
        totals
    }

    /// Examines the block at `at`, and returns the next position to examine.
    fn step<F: StorageFile>(
        &mut self,
        window: &mut Window<'_, F>,
        target: ScanTarget,
        at: u64,
    ) -> io::Result<u64> {
        let block = window.get(at, BLOCK_BYTES)?;
        // 1. Skip an unwritten block. Do not stop here: a power loss can leave a hole before valid entries.
        if is_zero(block) {
            return Ok(at + BLOCK_BYTES as u64);
        }
        // 2. Without a valid header no length can be trusted, so advance by one block. Index and footer blocks come
        // from an interrupted seal and are not defects.
        let (header, crc) = match header_at(block, target, at) {
            Ok(found) => found,
            Err(defect) => {
                if self.newer.is_none() {
                    self.newer = EntryHeader::newer(block, target.uuid, target.epoch, at);
                }
                let sealing = is_index_block(block, target.uuid) || is_footer(block);
                if !sealing {
                    self.used_end = at + block.len() as u64;
                    self.defect.get_or_insert(defect);
                }
                return Ok(at + BLOCK_BYTES as u64);
            }
        };
        // 3. A valid header confirms the earlier writes even if its own payload is torn, because it was written only
        // after they were durable.
        self.confirmed = self.confirmed.max(header.durable);
        let disk_bytes = header.disk_bytes();
        let next = at + disk_bytes as u64;
        self.used_end = next.min(window.end);
        // 4. Accept the entry if its payload and order are valid. In either case, continue after it.
        let checked = check_payload(&header, window.get(at, disk_bytes)?)
            .and_then(|()| self.check_order(&header, at));
        match checked {
            Ok(()) => self.accept(&header, crc, at),
            Err(defect) => {
                self.defect.get_or_insert(defect);
            }
        }
        Ok(next)
    }

    fn check_order(&self, header: &EntryHeader, at: u64) -> Result<(), Defect> {
        let last = self.locations.last().map(|location| location.index);
        let in_run = at == self.run_end;
        if in_run && header.index != self.run_next {
            return Err(Defect::Index);
        }
        // After a gap, the index must exceed `run_next`, which belongs to the invalid bytes.
        if !in_run
            && (header.index <= self.run_next || last.is_some_and(|last| header.index <= last))
        {
            return Err(Defect::Index);
        }
        if in_run && last.is_some() && header.previous_crc != self.last_crc {
            return Err(Defect::Chain);
        }
        Ok(())
    }

    fn accept(&mut self, header: &EntryHeader, crc: u32, at: u64) {
        let blocks = header.disk_bytes() / BLOCK_BYTES;
        self.locations.push(EntryLocation {
            index: header.index,
            block: (at / BLOCK_BYTES as u64) as u32,
            blocks: blocks as u32,
        });
        while let Some(earlier) = self.unconfirmed.front().filter(|it| it.index <= self.confirmed) {
            self.totals.add(earlier);
            self.unconfirmed.pop_front();
        }
        self.unconfirmed.push_back(*header);
        self.last_crc = crc;
        self.entries_end = at + header.disk_bytes() as u64;
        if at == self.run_end {
            self.run_end = self.entries_end;
            self.run_next = header.index.next();
        }
    }
}

fn header_at(block: &[u8], target: ScanTarget, at: u64) -> Result<(EntryHeader, u32), Defect> {
    let (header, crc) = EntryHeader::decode(block.get(..HEADER_BYTES).ok_or(Defect::Length)?)?;
    let here =
        header.segment == target.uuid && header.epoch == target.epoch && header.position == at;
    if here { Ok((header, crc)) } else { Err(Defect::Foreign) }
}

/// A read-ahead buffer, so that small entries do not cost one system call each.
pub(crate) struct Window<'a, F> {
    file: &'a F,
    bytes: AlignedBuf,
    start: u64,
    end: u64,
    on_read_error: OnReadError,
    /// The positions of the blocks that were replaced with zeros, and their errors.
    unreadable: Vec<(u64, io::Error)>,
}

impl<'a, F: StorageFile> Window<'a, F> {
    pub fn new(file: &'a F, end: u64) -> Window<'a, F> {
        let bytes_max = usize::try_from(end).map_or(WINDOW_BYTES, |end| end.min(WINDOW_BYTES));
        Window {
            file,
            bytes: BufferPool::new(0).take(bytes_max),
            start: 0,
            end,
            on_read_error: OnReadError::Fail,
            unreadable: Vec::new(),
        }
    }

    /// Returns `len` bytes at a position, or fewer at the end.
    pub fn get(&mut self, at: u64, len: usize) -> io::Result<&[u8]> {
        let wanted = (len as u64).min(self.end.saturating_sub(at));
        let buffered_to = self.start + self.bytes.len() as u64;
        if at < self.start || at + wanted > buffered_to {
            let left = self.end.saturating_sub(at);
            let ahead = wanted.max(WINDOW_BYTES as u64).min(left);
            let ahead = usize::try_from(ahead).map_err(io::Error::other)?;
            // Request whole blocks, even past the end, so that the read needs no bounce buffer.
            self.bytes.resize(ahead.next_multiple_of(BLOCK_BYTES));
            self.start = at;
            let read = if planted::is(Bug::TrustPageCache) {
                self.file.read_at(at, &mut self.bytes)
            } else {
                self.file.read_uncached_at(at, &mut self.bytes)
            };
            let read = match read {
                Err(_) if self.on_read_error == OnReadError::SkipIfConfirmed => {
                    self.read_each_block()?
                }
                read => read?,
            };
            self.bytes.resize(read.min(ahead));
        }
        let from = ((at - self.start) as usize).min(self.bytes.len());
        let to = (from + wanted as usize).min(self.bytes.len());
        Ok(&self.bytes[from..to])
    }

    /// Fills the buffer block by block, with zeros for the unreadable ones. Returns the number of bytes.
    fn read_each_block(&mut self) -> io::Result<usize> {
        let mut filled = 0;
        for block in self.bytes.chunks_mut(BLOCK_BYTES) {
            let position = self.start + filled as u64;
            filled += match self.file.read_uncached_at(position, block) {
                Ok(read) => read,
                Err(error) if self.unreadable.len() == UNREADABLE_BLOCKS_MAX => return Err(error),
                Err(error) => {
                    self.unreadable.push((position, error));
                    block.fill(0);
                    block.len()
                }
            };
        }
        Ok(filled)
    }
}

/// The size of a huge page. A direct read fills one huge page in half the time that it needs for
/// the same number of bytes in small pages.
const WINDOW_BYTES: usize = 2 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Storage;
    use crate::storage::sim::SimStorage;

    #[test]
    fn a_scan_stops_at_the_end_of_the_file_whatever_end_it_is_given() {
        let file = SimStorage::new(1).create("seg").unwrap();
        file.set_len(64 << 10).unwrap();
        let target = ScanTarget {
            uuid: [1; 16],
            epoch: 1,
            first: LogIndex(1),
            // Scanning this many blocks would take days.
            end: Some(1 << 60),
        };
        let scan = scan(&file, target).unwrap();
        assert!(scan.locations.is_empty());
        assert_eq!((scan.defect, scan.used_end), (None, ENTRIES_START));
    }
}
