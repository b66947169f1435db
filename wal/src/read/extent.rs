//! Extents: runs of contiguous entries in a sealed segment, fetched with one read.
//!
//! This is the fast path for bulk sequential reads. One disk request returns many records, there are no page faults,
//! and the bodies share the buffer that they were read into.
//!
//! A record is returned only if its entry's header, its table slot and its own checksum agree. Every failure is `None`.
//! To learn the cause, read that record through [`LogReader::record`].

use std::io;

use bytes::Bytes;

use crate::error::ReadError;
use crate::format::entry::{EntryHeader, EntryKind, LogIndex, RecordId};
use crate::format::record::{RECORD_HEADER_BYTES, RecordBytes};
use crate::format::segment_index::EntryLocation;
use crate::read::catalog::Segment;
use crate::read::reader::{EntryAt, LogReader, header_matches};
use crate::read::retire::{Pin, Shared};
use crate::storage::buffer::BufferPool;
use crate::storage::{Storage, StorageFile};

/// A planned read of contiguous entries. It pins their segment, but has not read them yet.
pub struct ExtentRead<S: Storage> {
    segment: Pin<Segment<S::File>>,
    locations: Vec<EntryLocation>,
    pool: BufferPool,
}

impl<S: Storage> LogReader<S> {
    /// Plans one read of the entries from `first` up to `last`. It stops once it has `bytes`, or before it would exceed
    /// `bytes_max`. Returns `None` if `first` is not in a sealed segment or does not fit.
    pub fn plan_extent(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes: usize,
        bytes_max: usize,
    ) -> Option<ExtentRead<S>> {
        let segment = self.catalog.read().holding(first).and_then(Shared::pin)?;
        let sealed = segment.sealed()?;
        let mut segment_index = sealed.segment_index();
        let mut locations: Vec<EntryLocation> = Vec::new();
        let mut total = 0;
        for nth in segment_index.location_at(first).ok()?..sealed.footer.entries {
            let location = segment_index.nth_location(nth).ok()?;
            let end_of = |before: &EntryLocation| before.position() + before.bytes() as u64;
            let is_next = match locations.last() {
                None => location.index == first,
                Some(before) => end_of(before) == location.position() && location.index <= last,
            };
            if !is_next || total + location.bytes() > bytes_max {
                break;
            }
            total += location.bytes();
            locations.push(location);
            if total >= bytes {
                break;
            }
        }
        drop(segment_index);
        (!locations.is_empty()).then(|| ExtentRead { segment, locations, pool: self.pool.clone() })
    }
}

impl<S: Storage> ExtentRead<S> {
    /// Returns the size of the read.
    pub fn bytes(&self) -> usize {
        self.locations.iter().map(EntryLocation::bytes).sum()
    }

    /// Returns the index of the last entry.
    pub fn last(&self) -> LogIndex {
        self.locations.last().map_or(LogIndex::NONE, |location| location.index)
    }

    /// Reads the entries with direct I/O. Blocks on the disk.
    pub fn read(self) -> Option<Extent> {
        self.read_with(<S::File as StorageFile>::read_past_cache_at)
    }

    /// Reads the entries through the page cache, where other readers then find them. Blocks on the disk.
    pub fn read_cached(self) -> Option<Extent> {
        self.read_with(<S::File as StorageFile>::read_at)
    }

    fn read_with(
        self,
        read_at: impl FnOnce(&S::File, u64, &mut [u8]) -> io::Result<usize>,
    ) -> Option<Extent> {
        let mut buf = self.pool.take_blocks(self.bytes());
        let from = self.locations.first()?.position();
        let file = &self.segment.sealed()?.file;
        let read = read_at(file, from, &mut buf[..]).ok()?;
        (read == buf.len()).then(|| Extent {
            bytes: buf.freeze(),
            segment: self.segment.uuid,
            locations: self.locations,
        })
    }
}

/// Contiguous entries that have been read into memory.
pub struct Extent {
    bytes: Bytes,
    segment: [u8; 16],
    locations: Vec<EntryLocation>,
}

impl Extent {
    /// Keeps `guard`, such as a memory reservation, alive until the last slice of the buffer is dropped.
    #[must_use]
    pub fn with_guard(self, guard: impl Send + 'static) -> Extent {
        let bytes = Bytes::from_owner(Guarded { bytes: self.bytes, _guard: guard });
        Extent { bytes, ..self }
    }

    /// Returns one record after verifying its checksum. Its body is a slice that keeps the whole buffer alive.
    pub fn record(&self, place: RecordId) -> Option<RecordBytes> {
        let nth = self.locations.binary_search_by_key(&place.index, |location| location.index);
        let location = *self.locations.get(nth.ok()?)?;
        let from = (location.position() - self.locations.first()?.position()) as usize;
        let entry = self.bytes.get(from..from + location.bytes())?;
        let (header, _) = EntryHeader::decode(entry).ok()?;
        if !header_matches(&header, self.segment, location) || header.kind != EntryKind::Normal {
            return None;
        }
        let fill = |at: usize, buf: &mut [u8]| {
            let there = at.checked_add(buf.len()).and_then(|to| entry.get(at..to));
            buf.copy_from_slice(there.ok_or(ReadError::NotFound(place.index))?);
            Ok(())
        };
        let (head, at) = EntryAt { header, fill }.seek(place.record).ok()?;
        let body = at + RECORD_HEADER_BYTES..at + RECORD_HEADER_BYTES + head.body_bytes();
        if body.end > header.used_bytes() {
            return None;
        }
        let body = self.bytes.slice(from + body.start..from + body.end);
        head.with_body(body)
    }
}

struct Guarded<T> {
    bytes: Bytes,
    _guard: T,
}

impl<T> AsRef<[u8]> for Guarded<T> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
