//! Reads the records of a packed segment. Such a segment has no entries, so its index locates each record.

use std::ops::Range;

use crate::error::{IndexRange, ReadError};
use crate::format::entry::{LogIndex, RecordId};
use crate::format::record::{RECORD_HEADER_BYTES, RecordBytes, RecordHead};
use crate::format::segment::Layout;
use crate::format::segment_index::RecordLocation;
use crate::read::catalog::{SealedBody, Segment};
use crate::read::reader::read_body;
use crate::storage::StorageFile;
use crate::storage::buffer::BufferPool;

impl<F: StorageFile> Segment<F> {
    pub fn packed(&self) -> Option<&SealedBody<F>> {
        self.sealed().filter(|sealed| sealed.footer.layout == Layout::Packed)
    }

    /// Returns the location of a record, or `None` unless the segment is packed and has it.
    pub fn record_location(&self, id: RecordId) -> Result<Option<RecordLocation>, ReadError> {
        let found = self.record_from(id)?.map(|(_, location)| location);
        Ok(found.filter(|location| location.id == id))
    }

    /// Returns the bytes to prefetch for a record: its own in a packed segment, and its entry's in any other.
    pub fn bytes_around(&self, id: RecordId) -> Option<Range<u64>> {
        if let Some(record) = self.record_location(id).ok()? {
            return Some(record.position..record.end());
        }
        let entry = self.location(id.index).ok()??;
        Some(entry.position()..entry.position() + entry.bytes() as u64)
    }

    /// Returns the locations of all packed records, by ascending ID.
    pub fn record_locations(&self) -> Result<Vec<RecordLocation>, ReadError> {
        let Some(packed) = self.packed() else {
            return Ok(Vec::new());
        };
        let mut segment_index = packed.segment_index();
        let all = (0..packed.footer.records).map(|nth| segment_index.nth_record(nth));
        all.collect::<Result<_, _>>().map_err(|error| self.unreadable(error))
    }

    /// Reads a packed record and verifies its checksum. Fails before allocating if the body exceeds `bytes_max`.
    pub fn read_packed(
        &self,
        location: RecordLocation,
        bytes_max: usize,
        pool: &BufferPool,
    ) -> Result<RecordBytes, ReadError> {
        let corrupt = || ReadError::Damaged(IndexRange::single(location.id.index));
        let mut head = [0; RECORD_HEADER_BYTES];
        self.fill(location.position, &mut head)?;
        let head = RecordHead::decode(&head).filter(|head| location.matches(head));
        let head = head.ok_or_else(corrupt)?;
        let bytes = head.body_bytes();
        if bytes > bytes_max {
            return Err(ReadError::TooLarge { bytes });
        }
        let body_at = location.position + RECORD_HEADER_BYTES as u64;
        let body = read_body(self, body_at, bytes, pool)?;
        head.with_body(body).ok_or_else(corrupt)
    }

    /// Verifies about `bytes` of the packed records after the entry `after`. Returns the entry to continue after.
    pub fn check_packed(
        &self,
        after: LogIndex,
        bytes: usize,
        pool: &BufferPool,
    ) -> Result<LogIndex, ReadError> {
        let index = after.next();
        let record = 0;
        let first = self.record_from(RecordId { index, record })?;
        let Some((packed, (first, _))) = self.packed().zip(first) else {
            return Ok(self.last());
        };
        let mut segment_index = packed.segment_index();
        let mut read = 0;
        let mut reached = index;
        for nth in first..packed.footer.records {
            let location = segment_index.nth_record(nth);
            let location = location.map_err(|error| self.unreadable(error))?;
            if read >= bytes && location.id.index > reached {
                return Ok(reached);
            }
            self.read_packed(location, usize::MAX, pool)?;
            read += location.bytes();
            reached = location.id.index;
        }
        Ok(self.last())
    }

    /// Returns the first record location at or after `id`, with its number in the index.
    fn record_from(&self, id: RecordId) -> Result<Option<(u64, RecordLocation)>, ReadError> {
        let Some(packed) = self.packed() else {
            return Ok(None);
        };
        let mut segment_index = packed.segment_index();
        let found = segment_index.record_at(id).and_then(|nth| {
            let location = (nth < packed.footer.records).then(|| segment_index.nth_record(nth));
            Ok(location.transpose()?.map(|location| (nth, location)))
        });
        found.map_err(|error| self.unreadable(error))
    }
}
