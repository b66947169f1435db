//! Compaction into a file that every release can open. It keeps the padding of each entry, unlike [`super::pack`].
//!
//! The job copies the live records of a sealed segment into a sparse replacement file. Each record keeps its log index
//! and record number, so references to it stay valid and the state machine never sees the compaction. One manifest
//! record then swaps the files. A record with several messages is copied whole while any of them is live.
//!
//! A sparse segment cannot be replayed, so only segments that every retained snapshot covers are compacted. If a live
//! record is corrupt, the segment is left as it is, because the corrupt bytes may be all that remains of a message.

use std::collections::BTreeSet;
use std::io;

use xxhash_rust::xxh3::Xxh3;

use super::files;
use crate::error::{IndexRange, JobError, ReadError};
use crate::format::entry::{EntryHeader, EntryKind, LogIndex, RecordId};
use crate::format::record::{Group, Records};
use crate::format::segment::{ENTRIES_START, Footer, Layout, SegmentHeader, SegmentId};
use crate::format::segment_index::{EntryLocation, IndexError, OpenIndex, Row, SealedIndex};
use crate::planted::{self, Bug};
use crate::read::catalog::{SealedBody, Segment};
use crate::read::retire::Pin;
use crate::storage::buffer::BufferPool;
use crate::storage::{BLOCK_BYTES, Storage, StorageFile, read_exact_at};
use crate::write::seal::write_footer;

/// A job that copies the live records of one segment. [`run`](Self::run) may block for a long time.
pub(crate) struct SparseJob<S: Storage> {
    pub(crate) storage: S,
    pub(crate) pool: BufferPool,
    pub(crate) segment: Pin<Segment<S::File>>,
    pub(crate) header: SegmentHeader,
    pub(crate) rows: Vec<Row>,
    pub(crate) places: BTreeSet<RecordId>,
    pub(crate) rows_before: u64,
}

/// The result of a [`SparseJob`].
pub(crate) struct SparseDone<S: Storage> {
    pub(crate) id: SegmentId,
    pub(crate) made: Result<Segment<S::File>, IndexRange>,
}

impl<S: Storage> SparseJob<S> {
    /// Returns the number of rows that are kept, and the number that the segment has now.
    pub fn live_rows(&self) -> (u64, u64) {
        (self.rows.len() as u64, self.rows_before)
    }

    /// Writes the replacement file and makes it durable. It takes effect only once it is installed.
    pub fn run(self) -> Result<SparseDone<S>, JobError> {
        let name = self.header.file_name();
        self.copy(&name).map_err(|source| {
            // Best effort: the next startup deletes any file that the manifest does not list.
            let _ = self.storage.remove(&name);
            JobError { what: "write compacted segment", file: name.clone(), source }
        })
    }

    fn copy(&self, name: &str) -> io::Result<SparseDone<S>> {
        // 1. Create the next generation's file, replacing any leftover of an earlier attempt.
        let file = files::create(&self.storage, &self.header)?;
        let mut copy = Replacement {
            file: &file,
            pool: &self.pool,
            uuid: self.header.uuid,
            open_index: OpenIndex::default(),
            end: ENTRIES_START,
            records: 0,
            digest: Xxh3::new(),
            last_crc: self.header.predecessor_crc,
        };
        // 2. Verify each entry that has a live record, and rewrite it with only its live records.
        let source = files::unmapped(&self.storage, &self.segment)?;
        for index in self.indexes() {
            let live = self.places.range(first_of(index)..first_of(index.next()));
            match read_entry(&source, index) {
                Ok((header, bytes)) => copy.entry(&header, &bytes, live)?,
                // The entry is corrupt or unreadable. Abandon the copy, but do not stop the log.
                Err(_) => {
                    self.storage.remove(name)?;
                    return Ok(SparseDone {
                        id: self.header.id,
                        made: Err(IndexRange { first: index, last: index }),
                    });
                }
            }
        }
        // 3. Carry over the live rows. They refer to records by ID, so they need no change.
        for row in &self.rows {
            copy.open_index.add(*row);
        }
        // 4. Sync the header and the entries before writing the footer, which asserts that they are complete. Then make
        // the file's name durable, so that the manifest can refer to it.
        file.sync_data()?;
        let footer = copy.finish(&self.segment)?;
        self.storage.sync_dir()?;
        Ok(SparseDone {
            id: self.header.id,
            made: Ok(files::open(&self.storage, &self.header, footer)?),
        })
    }

    fn indexes(&self) -> Vec<LogIndex> {
        let mut indexes: Vec<_> = self.places.iter().map(|place| place.index).collect();
        indexes.dedup();
        indexes
    }
}

/// Reads and verifies one entry of the old segment.
fn read_entry<F: StorageFile>(
    segment: &Segment<F>,
    index: LogIndex,
) -> Result<(EntryHeader, Vec<u8>), ReadError> {
    let location = segment.location(index)?.ok_or(ReadError::NotFound(index))?;
    let mut bytes = Vec::new();
    let header = segment.read_entry(location, &mut bytes)?;
    Ok((header, bytes))
}

/// The replacement file while it is being written.
struct Replacement<'a, F> {
    file: &'a F,
    pool: &'a BufferPool,
    uuid: [u8; 16],
    open_index: OpenIndex,
    end: u64,
    records: u64,
    digest: Xxh3,
    last_crc: u32,
}

impl<F: StorageFile> Replacement<'_, F> {
    fn entry<'p>(
        &mut self,
        old: &EntryHeader,
        bytes: &[u8],
        live: impl Iterator<Item = &'p RecordId>,
    ) -> io::Result<()> {
        let live: BTreeSet<u32> = live.map(|place| place.record).collect();
        let mut group = Group::new(self.pool);
        for record in Records::new(old, bytes).filter(|record| live.contains(&record.number)) {
            group.push_numbered(record.number, record.stamp, record.kind, &[record.body]);
        }
        if group.is_empty() {
            return Ok(());
        }
        // The index, term, epoch and durable index are kept. Only the fields that tie the entry to its file change.
        let new = group.finish(EntryHeader {
            kind: EntryKind::Normal,
            segment: self.uuid,
            previous_crc: self.last_crc,
            position: self.end,
            ..*old
        });
        self.file.write_at(self.end, &new.buf)?;
        self.open_index.locations.push(EntryLocation {
            index: old.index,
            block: (self.end / BLOCK_BYTES as u64) as u32,
            blocks: (new.buf.len() / BLOCK_BYTES) as u32,
        });
        self.digest.update(&new.header.encode().0);
        self.records += u64::from(new.header.records);
        self.last_crc = new.crc;
        self.end += new.buf.len() as u64;
        Ok(())
    }

    fn finish(self, old: &Segment<F>) -> io::Result<Footer> {
        let segment_index = self.open_index.encode(self.uuid);
        let footer = Footer {
            uuid: self.uuid,
            layout: Layout::Entries,
            first: old.first,
            last: old.last(),
            entries_end: self.end,
            entries: self.open_index.locations.len() as u64,
            records: self.records,
            rows: self.open_index.rows as u64,
            topics: self.open_index.topics.len() as u64,
            digest: self.digest.digest128().to_le_bytes(),
            last_crc: self.last_crc,
            index_blocks: (segment_index.len() / BLOCK_BYTES) as u32,
        };
        write_footer(self.file, self.pool, &footer, &segment_index)?;
        Ok(footer)
    }
}

/// Returns the live rows of a segment. It bypasses the memory map for the reason given at [`files::unmapped`].
pub(crate) fn live_rows<F: StorageFile>(
    sealed: &SealedBody<F>,
    live: impl Fn(&Row) -> bool,
) -> Result<Vec<Row>, IndexError> {
    let mut segment_index =
        SealedIndex::new(&sealed.footer, |at, block| read_exact_at(&sealed.file, at, block));
    let mut rows = Vec::new();
    for nth in 0..sealed.footer.rows {
        let row = segment_index.nth_row(nth)?;
        if live(&row) {
            rows.push(row);
        }
    }
    if planted::is(Bug::CleaningDropsLive) {
        rows.pop();
    }
    Ok(rows)
}

fn first_of(index: LogIndex) -> RecordId {
    RecordId { index, record: 0 }
}
