//! Reads the log from other threads: finds the records that hold an offset, and returns their bytes.
//!
//! Each call looks up the current segments under the catalog's lock and then reads without it. The catalog only ever
//! contains durable entries. Calls may block on the disk, so make them on reader threads.
//!
//! The reader has no cache of its own. It relies on the page cache, and the writer keeps recent entries as `Bytes`.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use crate::error::{IndexRange, ReadError};
use crate::format::entry::{EntryHeader, EntryKind, HEADER_BYTES, LogIndex, RecordId};
use crate::format::payload::Payload;
use crate::format::record::{RECORD_HEADER_BYTES, RecordBytes, RecordHead, table_slot_at};
use crate::format::segment::Contents;
use crate::format::segment_index::{EntryLocation, IndexError, Row};
use crate::read::catalog::{Body, Catalog, SealedBody, Segment};
use crate::read::part::BodyPosition;
use crate::read::readahead::{SPACING_BYTES_MAX, VISITS_MIN};
use crate::read::retire::Shared;
use crate::storage::buffer::BufferPool;
use crate::storage::{Storage, StorageFile};

/// A handle for reading the log from any thread. Clones share the log's catalog of segments.
pub struct LogReader<S: Storage> {
    pub(crate) catalog: Arc<RwLock<Catalog<S::File>>>,
    pub(crate) pool: BufferPool,
}

impl<S: Storage> LogReader<S> {
    pub(crate) fn new(catalog: Arc<RwLock<Catalog<S::File>>>, pool: BufferPool) -> LogReader<S> {
        LogReader { catalog, pool }
    }

    /// Returns the row that holds `offset`, or else the topic's next row.
    pub fn find(&self, topic: u32, offset: u64) -> Result<Option<Row>, ReadError> {
        Ok(self.rows(topic, offset, 1)?.pop())
    }

    /// Returns up to `max` rows in order, starting with the row that holds `from`, or else the next row.
    pub fn rows(&self, topic: u32, from: u64, max: usize) -> Result<Vec<Row>, ReadError> {
        let mut rows = Vec::new();
        let mut offset = from;
        while rows.len() < max {
            let segments = self.catalog.read().with_topic(topic, offset);
            let before = rows.len();
            for segment in segments {
                if rows.len() < max {
                    rows_of(&segment, topic, offset, max, &mut rows)?;
                }
            }
            match rows.last() {
                Some(last) if rows.len() > before => offset = last.end(),
                _ => break,
            }
        }
        Ok(rows)
    }

    /// Returns the lost entries that may have held an offset that has no row, or `None` if the offset was reclaimed.
    pub fn lost_range_for(&self, topic: u32, offset: u64) -> Option<IndexRange> {
        self.catalog.read().lost_range_for(topic, offset)
    }

    /// Returns the offsets of a topic that the lost segment which starts at `first` may have held.
    pub fn possible_offsets(&self, first: LogIndex, topic: u32) -> std::ops::Range<u64> {
        self.catalog.read().possible_offsets(first, topic)
    }

    /// Returns the offset of the topic's first message whose timestamp is at least `stamp`.
    pub fn offset_at_timestamp(&self, topic: u32, stamp: u64) -> Result<Option<u64>, ReadError> {
        let (sealed, open) = {
            let catalog = self.catalog.read();
            let late = |segment: &&Shared<Segment<S::File>>| {
                let span = segment.sealed().and_then(|sealed| sealed.span(topic));
                span.is_some_and(|span| span.last_stamp >= stamp)
            };
            let sealed = catalog.sealed_with_topic(topic).find(late).and_then(Shared::pin);
            (sealed, catalog.open().filter_map(Shared::pin).collect::<Vec<_>>())
        };
        if let Some(segment) = sealed
            && let Some(body) = segment.sealed()
            && let Some(span) = body.span(topic)
        {
            let mut segment_index = body.segment_index();
            let row = segment_index
                .row_at_timestamp(span, stamp)
                .and_then(|nth| segment_index.nth_row(nth));
            return row.map(|row| Some(row.base)).map_err(|error| segment.unreadable(error));
        }
        let mut indexes = open.iter().filter_map(|segment| segment.open_index());
        Ok(indexes
            .find_map(|open_index| open_index.read().find_timestamp(topic, stamp))
            .map(|row| row.base))
    }

    /// Reads one record and verifies its checksum.
    pub fn record(&self, place: RecordId) -> Result<RecordBytes, ReadError> {
        self.record_within(place, usize::MAX)
    }

    /// Reads a record like [`record`](Self::record), but fails with [`ReadError::TooLarge`] before allocating if the
    /// body exceeds `bytes_max`.
    pub fn record_within(
        &self,
        place: RecordId,
        bytes_max: usize,
    ) -> Result<RecordBytes, ReadError> {
        let (record, _) = self.record_with_position(place, bytes_max)?;
        Ok(record)
    }

    /// Reads a record like [`record_within`](Self::record_within), and also returns the position of its body for
    /// [`read_part`](Self::read_part).
    pub fn record_with_position(
        &self,
        place: RecordId,
        bytes_max: usize,
    ) -> Result<(RecordBytes, BodyPosition), ReadError> {
        let index = place.index;
        let (segment, corruption) = {
            let catalog = self.catalog.read();
            (catalog.holding(index).and_then(Shared::pin), catalog.corruption_at(index))
        };
        let segment = segment.ok_or(ReadError::NotFound(index))?;
        if segment.packed().is_some() {
            let location = segment.record_location(place)?;
            let location = location.ok_or(ReadError::NotFound(index))?;
            let record = segment.read_packed(location, bytes_max, &self.pool)?;
            let body_at = location.position + RECORD_HEADER_BYTES as u64;
            return Ok((record, BodyPosition::new(&segment, index, body_at)));
        }
        let Some(location) = segment.location(index)? else {
            // Only compaction removes entries from a segment, so an entry missing from any other segment is lost.
            let is_lost = segment.contents == Contents::Whole && segment.range().contains(index);
            let one = IndexRange { first: index, last: index };
            let corruption = corruption.or(is_lost.then_some(one));
            return Err(corruption.map_or(ReadError::NotFound(index), ReadError::Damaged));
        };
        read_record(&segment, location, place, bytes_max, &self.pool)
    }

    /// Asks the kernel to prefetch the records of `rows`, from which the caller is about to read
    /// `bytes`. Only the rows in the same segment as the first one are prefetched.
    pub fn prefetch_rows(&self, rows: &[Row], bytes: usize) {
        let [first, _, ..] = rows else { return };
        let holding = |index| self.catalog.read().holding(index).and_then(Shared::pin);
        let Some(segment) = holding(first.place.index) else {
            return;
        };
        let end = segment.last();
        let rows = &rows[..rows.partition_point(|row| row.place.index <= end)];
        let extent_of = |row: &Row| segment.bytes_around(row.place);
        let [_, .., last] = rows else { return };
        let (Some(front), Some(back)) = (extent_of(first), extent_of(last)) else {
            return;
        };
        let spacing = back.end.saturating_sub(front.start) / rows.len() as u64;
        if rows.len() >= VISITS_MIN.into() && spacing <= SPACING_BYTES_MAX {
            segment.announce(front.start..back.end);
        } else if front.end - front.start > SMALL_ENTRY_BYTES_MAX {
            if let Some(sealed) = segment.sealed() {
                let end = back.end.min(front.start.saturating_add(bytes as u64));
                sealed.will_need(front.start..end);
            }
        } else {
            // The bytes between these entries belong to other topics, so request each entry
            // separately. The disk can then at least read them in parallel.
            let entries = rows.iter().map_while(extent_of);
            let small =
                entries.take_while(|entry| entry.end - entry.start <= SMALL_ENTRY_BYTES_MAX);
            small.for_each(|entry| segment.announce_pages(entry));
        }
    }

    /// Asks the kernel to read ahead for a sequential reader that has just read `bytes`, ending with this record. It
    /// prefetches as many bytes, far enough ahead to arrive in time. Does nothing unless the segment is sealed.
    pub fn read_ahead(&self, place: RecordId, bytes: usize) {
        let pinned = self.catalog.read().holding(place.index).and_then(Shared::pin);
        if let Some(segment) = pinned
            && let Some(sealed) = segment.sealed()
            && let Some(read) = segment.bytes_around(place)
        {
            let from = read.end + AHEAD_BYTES;
            sealed.will_need(from..from.saturating_add(bytes as u64));
        }
    }

    /// Reads and verifies a whole entry, for another replica. Returns its term and its payload.
    ///
    /// An entry of a compacted segment is not found, because some of its records may be gone.
    pub fn entry(&self, index: LogIndex) -> Result<(u64, Payload), ReadError> {
        let segment = self.catalog.read().holding(index).and_then(Shared::pin);
        let segment = segment.filter(|segment| {
            segment.contents == Contents::Whole && segment.range().contains(index)
        });
        let segment = segment.ok_or(ReadError::NotFound(index))?;
        let location = segment.location(index)?.ok_or_else(|| segment.corrupt())?;
        let mut entry = Vec::new();
        let header = segment.read_entry(location, &mut entry)?;
        Ok((header.term, Payload::from_checked(header, entry.into())))
    }

    /// Verifies about `bytes` of the sealed entries after `after`. Returns the entry to continue after, or `None` at
    /// the end of the sealed segments.
    pub fn check_sealed(
        &self,
        after: LogIndex,
        bytes: usize,
    ) -> Result<Option<LogIndex>, ReadError> {
        let segment = {
            let catalog = self.catalog.read();
            let mut closed = catalog.iter().filter(|segment| segment.open_index().is_none());
            closed.find(|segment| segment.last() > after).and_then(Shared::pin)
        };
        let Some(segment) = segment else {
            return Ok(None);
        };
        if segment.sealed().is_none() {
            return Err(segment.corrupt());
        }
        if segment.packed().is_some() {
            return segment.check_packed(after, bytes, &self.pool).map(Some);
        }
        let mut entry = Vec::new();
        let mut read = 0;
        for index in (after.next().max(segment.first).0..=segment.last().0).map(LogIndex) {
            // A compacted segment lacks some entries.
            if let Some(location) = segment.location(index)? {
                segment.read_entry(location, &mut entry)?;
                read += location.bytes();
            }
            if read >= bytes {
                return Ok(Some(index));
            }
        }
        Ok(Some(segment.last()))
    }
}

impl<S: Storage> Clone for LogReader<S> {
    fn clone(&self) -> Self {
        LogReader { catalog: self.catalog.clone(), pool: self.pool.clone() }
    }
}

fn rows_of<F: StorageFile>(
    segment: &Segment<F>,
    topic: u32,
    offset: u64,
    max: usize,
    rows: &mut Vec<Row>,
) -> Result<(), ReadError> {
    match &segment.body {
        Body::Open { open_index, .. } => {
            let open_index = open_index.read();
            let all = open_index.topics.get(&topic).map_or(&[][..], Vec::as_slice);
            let from = all.partition_point(|row| row.end() <= offset);
            rows.extend(all[from..].iter().take(max - rows.len()));
            Ok(())
        }
        Body::Sealed(sealed) => {
            sealed_rows(sealed, topic, offset, max, rows).map_err(|error| segment.unreadable(error))
        }
        Body::Lost { .. } => Ok(()),
    }
}

fn sealed_rows<F: StorageFile>(
    sealed: &SealedBody<F>,
    topic: u32,
    offset: u64,
    max: usize,
    rows: &mut Vec<Row>,
) -> Result<(), IndexError> {
    let Some(span) = sealed.span(topic) else {
        return Ok(());
    };
    let mut segment_index = sealed.segment_index();
    let end = u64::from(span.first_row) + u64::from(span.rows);
    let from = segment_index.row_at(span, offset)?;
    for nth in from..end.min(from + (max - rows.len()) as u64) {
        rows.push(segment_index.nth_row(nth)?);
    }
    Ok(())
}

fn read_record<F: StorageFile>(
    segment: &Segment<F>,
    location: EntryLocation,
    place: RecordId,
    bytes_max: usize,
    pool: &BufferPool,
) -> Result<(RecordBytes, BodyPosition), ReadError> {
    let corrupt = || ReadError::Damaged(IndexRange { first: place.index, last: place.index });
    let mut header = [0; HEADER_BYTES];
    segment.fill(location.position(), &mut header)?;
    let (header, _) = EntryHeader::decode(&header).map_err(|_| corrupt())?;
    if !header_matches(&header, segment.uuid, location) {
        return Err(corrupt());
    }
    if header.kind != EntryKind::Normal {
        return Err(ReadError::NotFound(place.index));
    }
    let entry = EntryAt {
        header,
        fill: |at, buf: &mut [u8]| segment.fill(location.position() + at as u64, buf),
    };
    let (head, at) = match entry.seek(place.record) {
        Ok(found) => found,
        Err(Miss::Corrupt) => return Err(corrupt()),
        Err(Miss::Read(error)) => return Err(error),
        // Verify the whole entry first, because corruption can make a record look absent.
        Err(Miss::Absent) => {
            segment.read_entry(location, &mut Vec::new())?;
            return Err(ReadError::NotFound(place.index));
        }
    };
    let body_at = at + RECORD_HEADER_BYTES;
    if body_at + head.body_bytes() > entry.header.used_bytes() {
        return Err(corrupt());
    }
    if head.body_bytes() > bytes_max {
        let bytes = head.body_bytes();
        return Err(ReadError::TooLarge { bytes });
    }
    let position = location.position() + body_at as u64;
    let body = read_body(segment, position, head.body_bytes(), pool)?;
    let record = head.with_body(body).ok_or_else(corrupt)?;
    Ok((record, BodyPosition::new(segment, place.index, position)))
}

/// Reads a record's body. Large bodies use pooled buffers, to avoid the page faults of fresh memory.
pub(super) fn read_body<F: StorageFile>(
    segment: &Segment<F>,
    position: u64,
    bytes: usize,
    pool: &BufferPool,
) -> Result<Bytes, ReadError> {
    if let Some(mut body) = pool.take_to_fill(bytes) {
        segment.fill(position, &mut body)?;
        return Ok(body.freeze());
    }
    let mut body = vec![0; bytes];
    segment.fill(position, &mut body)?;
    Ok(Bytes::from(body))
}

/// Returns whether the header belongs to the entry that the segment index puts at this location.
pub(crate) fn header_matches(
    header: &EntryHeader,
    segment: [u8; 16],
    location: EntryLocation,
) -> bool {
    let here = (header.index, header.segment, header.position);
    here == (location.index, segment, location.position())
        && header.disk_bytes() <= location.bytes()
}

/// An entry that is read on demand. `fill` reads from an offset within the entry.
pub(crate) struct EntryAt<R> {
    pub header: EntryHeader,
    pub fill: R,
}

pub(crate) enum Miss {
    Absent,
    Corrupt,
    Read(ReadError),
}

impl<R: Fn(usize, &mut [u8]) -> Result<(), ReadError>> EntryAt<R> {
    /// Finds a record by its number, and returns its header and offset. The number is normally also its slot in the
    /// table, so that slot is tried first. In a compacted entry it may be earlier, and a binary search follows.
    pub fn seek(&self, number: u32) -> Result<(RecordHead, usize), Miss> {
        let mut from = 0;
        let mut to = self.header.records;
        let mut nth = number.min(to.saturating_sub(1));
        while from < to {
            let (head, at) = self.nth(nth)?;
            match head.number().cmp(&number) {
                std::cmp::Ordering::Equal => return Ok((head, at)),
                std::cmp::Ordering::Less => from = nth + 1,
                std::cmp::Ordering::Greater => to = nth,
            }
            nth = from + (to - from) / 2;
        }
        Err(Miss::Absent)
    }

    fn nth(&self, nth: u32) -> Result<(RecordHead, usize), Miss> {
        let mut slot = [0; 4];
        let slot_at = table_slot_at(&self.header, nth);
        (self.fill)(slot_at, &mut slot).map_err(Miss::Read)?;
        let at = u32::from_le_bytes(slot) as usize;
        if at < HEADER_BYTES || at + RECORD_HEADER_BYTES > slot_at {
            return Err(Miss::Corrupt);
        }
        let mut head = [0; RECORD_HEADER_BYTES];
        (self.fill)(at, &mut head).map_err(Miss::Read)?;
        Ok((RecordHead::decode(&head).ok_or(Miss::Corrupt)?, at))
    }
}

/// The distance by which read-ahead leads a sequential reader.
const AHEAD_BYTES: u64 = 4 << 20;
/// An entry up to this size is prefetched whole, even if only one of its records is needed.
const SMALL_ENTRY_BYTES_MAX: u64 = 32 << 10;
