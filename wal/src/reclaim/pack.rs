//! Packing: copies the live records of adjacent segments into one file, without padding and grouped by topic.
//!
//! Each record keeps its ID and its checksum, so references to it stay valid and the state machine never sees the
//! change. A record with several messages is copied whole while any of them is live. The new file is the next generation
//! of the first segment, and one manifest record then replaces all the old ones.
//!
//! A job with an [`Eraser`] also trims each row to its live offsets, and blanks the dead messages
//! in its record. The record keeps its length and gets a new checksum, so a reader that has looked
//! up the old row still finds each live message at the same position.
//!
//! A packed segment cannot be replayed, so only segments that every retained snapshot covers are packed. If a live
//! record is corrupt, nothing is replaced, because the corrupt bytes may be all that remains of a message.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_128;

use super::files;
use crate::error::{IndexRange, JobError};
use crate::format::entry::{LogIndex, RecordId};
use crate::format::record::{RECORD_HEADER_BYTES, RecordHead, Records};
use crate::format::segment::{
    Contents, ENTRIES_START, Footer, Layout, SegmentHeader, SegmentId, sealed_bytes,
};
use crate::format::segment_index::{
    IndexError, OpenIndex, RecordLocation, Row, SealedIndex, packed_index_blocks,
};
use crate::planted::{self, Bug};
use crate::read::catalog::{SealedBody, Segment};
use crate::read::retire::Pin;
use crate::storage::buffer::BufferPool;
use crate::storage::{BLOCK_BYTES, Storage, StorageFile, read_exact_at};
use crate::write::seal::write_footer;

/// The part of the log that is still needed.
#[derive(Clone, Debug, Default)]
pub struct Kept {
    /// For each topic, ascending runs of offsets. A row is kept if it overlaps one.
    pub offsets: BTreeMap<u32, Vec<Range<u64>>>,
    /// Records that are kept whether or not a row refers to them.
    pub records: Vec<RecordId>,
}

impl Kept {
    /// Returns the live parts of a row.
    fn parts(&self, row: Row) -> impl Iterator<Item = Row> {
        let runs = self.offsets.get(&row.topic).map_or(&[][..], Vec::as_slice);
        let runs = runs[runs.partition_point(|run| run.end <= row.base)..].iter();
        let runs = runs.take_while(move |run| run.start < row.end());
        runs.map(move |run| {
            let base = run.start.max(row.base);
            let end = run.end.min(row.end());
            Row {
                base,
                count: (end - base) as u32,
                skip: row.skip + (base - row.base) as u32,
                ..row
            }
        })
    }
}

/// Blanks the dead parts of records. The caller implements it, because the log does not know what
/// records contain.
pub trait Eraser: Send + Sync {
    /// Overwrites the parts of a live record that are no longer needed, and returns whether any
    /// byte has changed. `live` has the record's live rows, sorted by `skip`.
    fn blank(&self, kind: u8, body: &mut [u8], live: &[Row]) -> bool;
}

/// A job that packs segments. [`run`](Self::run) may block for a long time.
pub struct PackJob<S: Storage> {
    pub(crate) storage: S,
    pub(crate) pool: BufferPool,
    /// Adjacent and sealed, in order. There is at least one.
    pub(crate) sources: Vec<Pin<Segment<S::File>>>,
    pub(crate) header: SegmentHeader,
    pub(crate) kept: Kept,
    pub(crate) bytes_max: u64,
    /// Set if the job erases, with the maximum number of live rows.
    pub(crate) eraser: Option<(Arc<dyn Eraser>, u64)>,
}

/// The result of a [`PackJob`], to be passed to `Log::install_packed`.
pub struct PackDone<S: Storage> {
    /// The ID and generation of each source.
    pub(crate) sources: Vec<(SegmentId, u32)>,
    pub(crate) made: Result<Segment<S::File>, PackOutcome>,
}

impl<S: Storage> PackDone<S> {
    /// Returns the number of segments that the new file replaces, or 0 if there is none.
    pub fn replaced(&self) -> usize {
        if self.made.is_ok() { self.sources.len() } else { 0 }
    }
}

/// The effect of a [`PackJob`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PackOutcome {
    /// A file of this size has replaced the segments.
    Packed { bytes: u64 },
    /// Nothing was written, because the file would have had this size.
    TooLarge { bytes: u64 },
    /// Nothing was written, because there was nothing to erase. The file would have had this size.
    Unchanged { bytes: u64 },
    /// Nothing was written, because an erasing job found more live rows than it may hold.
    TooManyRows,
    /// Nothing was replaced, because these entries of a segment are corrupt or unreadable.
    Corrupt(SegmentId, IndexRange),
}

/// The live records, and the index of the new file.
struct Plan {
    /// For each live record, the index of its source segment and its location there. They are in
    /// the order of the new file.
    copies: Vec<(usize, RecordLocation)>,
    index: OpenIndex,
    /// For an erasing job, the rows of the index, sorted by record and then by position within the
    /// record.
    by_place: Vec<Row>,
    records_end: u64,
}

impl<S: Storage> PackJob<S> {
    /// Makes the job erase every dead byte, and write nothing if there is none. The eraser is
    /// called for every live record that has no row, even if the file then turns out to be too
    /// large to write.
    pub fn erase_with(&mut self, eraser: Arc<dyn Eraser>, rows_max: u64) {
        self.eraser = Some((eraser, rows_max));
    }

    /// Writes the new file and makes it durable. It takes effect only once it is installed.
    pub fn run(self) -> Result<PackDone<S>, JobError> {
        let made = self.pack();
        if !matches!(made, Ok(Ok(_))) {
            // Best effort: the next startup deletes any file that the manifest does not list.
            let _ = self.storage.remove(&self.header.file_name());
        }
        let made = made.map_err(|source| JobError {
            what: "write compacted segment",
            file: self.header.file_name(),
            source,
        })?;
        let sources = self.sources.iter().map(|old| (old.id, old.generation));
        Ok(PackDone { sources: sources.collect(), made })
    }

    fn pack(&self) -> io::Result<Result<Segment<S::File>, PackOutcome>> {
        let sources = self.sources.iter();
        let sources = sources.map(|old| files::unmapped(&self.storage, old));
        let sources = sources.collect::<io::Result<Vec<_>>>()?;
        // 1. Find the live records. Their sizes decide whether the file is worth writing.
        let rows_max = self.eraser.as_ref().map(|(_, rows_max)| *rows_max);
        let mut plan = match Plan::of(&sources, &self.kept, rows_max) {
            Ok(plan) => plan,
            Err(outcome) => return Ok(Err(outcome)),
        };
        let bytes = plan.file_bytes();
        if self.eraser.is_some() {
            match self.has_dead_bytes(&sources, &plan) {
                Ok(true) => {}
                Ok(false) => return Ok(Err(PackOutcome::Unchanged { bytes })),
                Err(corrupt) => return Ok(Err(corrupt)),
            }
        }
        if bytes > self.bytes_max {
            return Ok(Err(PackOutcome::TooLarge { bytes }));
        }
        // 2. Copy and verify them.
        let file = files::create(&self.storage, &self.header)?;
        let mut buf = Vec::new();
        let mut written = ENTRIES_START;
        for (nth, old) in &plan.copies {
            let crc = match self.copy(&sources[*nth], old, plan.rows_of(old.id), &mut buf) {
                Ok(crc) => crc,
                Err(corrupt) => return Ok(Err(corrupt)),
            };
            let records = &mut plan.index.records;
            if let Some(crc) = crc
                && let Ok(at) = records.binary_search_by_key(&old.id, |it| it.id)
            {
                records[at].crc = crc;
            }
            if buf.len() >= WRITE_BYTES {
                file.write_at(written, &buf)?;
                written += buf.len() as u64;
                buf.clear();
            }
        }
        buf.resize((plan.records_end - written) as usize, 0);
        if !buf.is_empty() {
            file.write_at(written, &buf)?;
        }
        // 3. Sync the records before writing the footer, which asserts that they are complete. Then make the file's
        // name durable, so that the manifest can refer to it.
        file.sync_data()?;
        let segment_index = plan.index.encode(self.header.uuid);
        let last = sources.last().and_then(Segment::sealed);
        let last = last.expect("a job has a sealed source").footer;
        let footer = Footer {
            uuid: self.header.uuid,
            layout: Layout::Packed,
            first: self.header.first,
            last: last.last,
            entries_end: plan.records_end,
            entries: 0,
            records: plan.copies.len() as u64,
            rows: plan.index.rows as u64,
            topics: plan.index.topics.len() as u64,
            digest: xxh3_128(&segment_index).to_le_bytes(),
            last_crc: last.last_crc,
            index_blocks: (segment_index.len() / BLOCK_BYTES) as u32,
        };
        drop(plan);
        write_footer(&file, &self.pool, &footer, &segment_index)?;
        self.storage.sync_dir()?;
        files::open(&self.storage, &self.header, footer).map(Ok)
    }

    /// Verifies a record and appends it to `buf`. Returns its new checksum if the eraser has changed it.
    fn copy(
        &self,
        source: &Segment<S::File>,
        old: &RecordLocation,
        live: &[Row],
        buf: &mut Vec<u8>,
    ) -> Result<Option<u32>, PackOutcome> {
        let at = buf.len();
        buf.resize(at + old.bytes(), 0);
        let record = &mut buf[at..];
        let is_intact = source.fill(old.position, record).is_ok() && old.is_at(record);
        let corrupt = PackOutcome::Corrupt(source.id, IndexRange::single(old.id.index));
        let mut head = RecordHead::decode(record).filter(|_| is_intact).ok_or(corrupt)?;
        let (header, body) = record.split_at_mut(RECORD_HEADER_BYTES);
        let eraser = self.eraser.as_ref();
        if !eraser.is_some_and(|(eraser, _)| eraser.blank(head.kind(), body, live)) {
            return Ok(None);
        }
        header.copy_from_slice(head.cover(body));
        Ok(Some(head.crc()))
    }

    /// Returns whether the sources hold any data that the new file would not. A source that is not
    /// packed is always assumed to.
    fn has_dead_bytes(
        &self,
        sources: &[Segment<S::File>],
        plan: &Plan,
    ) -> Result<bool, PackOutcome> {
        let records = sources.iter().map(|it| Some(it.packed()?.footer.records));
        let mut has_any = records.sum::<Option<u64>>() != Some(plan.copies.len() as u64);
        let mut buf = Vec::new();
        for (nth, old) in &plan.copies {
            let live = plan.rows_of(old.id);
            if !has_any || live.is_empty() {
                buf.clear();
                has_any |= self.copy(&sources[*nth], old, live, &mut buf)?.is_some();
            }
        }
        Ok(has_any)
    }
}

impl Plan {
    /// Plans the new file, or returns the reason why none is written. `rows_max` is set for an
    /// erasing job.
    fn of<F: StorageFile>(
        sources: &[Segment<F>],
        kept: &Kept,
        rows_max: Option<u64>,
    ) -> Result<Plan, PackOutcome> {
        let mut index = OpenIndex::default();
        let mut live = Vec::new();
        let mut by_place = Vec::new();
        for (nth, source) in sources.iter().enumerate() {
            let corrupt = |range| PackOutcome::Corrupt(source.id, range);
            let range = source.range();
            let is_live = |row: &Row| kept.parts(*row).next().is_some();
            let rows = source.sealed().map(|it| live_rows(it, is_live));
            let mut rows = rows.and_then(Result::ok).ok_or(corrupt(range))?;
            if let Some(rows_max) = rows_max {
                let parts = || rows.iter().flat_map(|row| kept.parts(*row));
                if (index.rows + parts().count()) as u64 > rows_max {
                    return Err(PackOutcome::TooManyRows);
                }
                rows = parts().collect();
                by_place.extend_from_slice(&rows);
            }
            let pinned = kept.records.iter().filter(|id| range.contains(id.index));
            let wanted = rows.iter().map(|row| &row.place).chain(pinned);
            let located = locate(source, &wanted.copied().collect()).map_err(corrupt)?;
            live.extend(located.into_iter().map(|location| (nth, location)));
            rows.into_iter().for_each(|row| index.add(row));
        }
        // `live` is sorted by ID. Lay the records out in the order of their first rows, followed by those without a row.
        let of_rows = index.topics.values().flatten();
        let of_rows =
            of_rows.filter_map(|row| live.binary_search_by_key(&row.place, |(_, at)| at.id).ok());
        let mut positions = vec![None; live.len()];
        let mut copies = Vec::with_capacity(live.len());
        let mut end = ENTRIES_START;
        for nth in of_rows.chain(0..live.len()) {
            if positions[nth].is_none() {
                positions[nth] = Some(end);
                copies.push(live[nth]);
                end += live[nth].1.bytes() as u64;
            }
        }
        let moved = live.iter().zip(positions.into_iter().flatten());
        let moved = moved.map(|((_, old), position)| RecordLocation { position, ..*old });
        index.records = moved.collect();
        by_place.sort_unstable_by_key(|row| (row.place, row.skip));
        Ok(Plan { copies, index, by_place, records_end: end.next_multiple_of(BLOCK_BYTES as u64) })
    }

    fn rows_of(&self, id: RecordId) -> &[Row] {
        let rows = &self.by_place[self.by_place.partition_point(|row| row.place < id)..];
        &rows[..rows.partition_point(|row| row.place == id)]
    }

    fn file_bytes(&self) -> u64 {
        let topics = self.index.topics.len();
        let records = self.copies.len();
        let blocks = packed_index_blocks(topics as u64, self.index.rows as u64, records as u64);
        sealed_bytes(self.records_end, u32::try_from(blocks).unwrap_or(u32::MAX))
    }
}

/// Returns the live rows of a segment. It bypasses the memory map for the reason given at [`files::unmapped`].
fn live_rows<F: StorageFile>(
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

/// Returns the locations of the `wanted` records that a segment has, by ascending ID, or else the corrupt entries.
fn locate<F: StorageFile>(
    source: &Segment<F>,
    wanted: &BTreeSet<RecordId>,
) -> Result<Vec<RecordLocation>, IndexRange> {
    let mut found = source.record_locations().map_err(|_| source.range())?;
    found.retain(|location| wanted.contains(&location.id));
    let entries = source.locations_after(LogIndex::NONE);
    let entries = entries.map_err(|_| source.range())?;
    let mut indexes: Vec<_> = wanted.iter().map(|id| id.index).collect();
    indexes.dedup();
    let mut bytes = Vec::new();
    for index in indexes {
        let entry = match entries.binary_search_by_key(&index, |entry| entry.index) {
            Ok(nth) => entries[nth],
            // Only compaction removes entries, so one that is missing from a whole segment is lost.
            // Packing the segment would make it look reclaimed instead.
            Err(_) if source.contents == Contents::Whole => return Err(IndexRange::single(index)),
            Err(_) => continue,
        };
        let header = source.read_entry(entry, &mut bytes);
        let header = header.map_err(|_| IndexRange::single(index))?;
        let records = Records::new(&header, &bytes).heads();
        let records = records.map(|(head, at)| RecordLocation {
            id: RecordId { index, record: head.number() },
            crc: head.crc(),
            position: entry.position() + at as u64,
            body_bytes: head.body_bytes() as u32,
        });
        found.extend(records.filter(|location| wanted.contains(&location.id)));
    }
    Ok(found)
}

/// The size of a packed file with a short index, not counting its records: one header block, and
/// two copies each of three index blocks and a footer.
pub const PACKED_FILE_BYTES: u64 = 9 * BLOCK_BYTES as u64;
/// The space that a packed record takes in addition to its body: its header, and two copies each of
/// its row and its location.
pub const PACKED_RECORD_BYTES: u64 = RECORD_HEADER_BYTES as u64 + 2 * (40 + 28);
/// Records are collected into writes of this size.
const WRITE_BYTES: usize = 1 << 20;
