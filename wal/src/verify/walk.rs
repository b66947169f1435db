//! Reads and verifies the entries of one segment in the order of the log.

use std::ops::ControlFlow;

use crate::error::{IndexRange, OpenError, ReadError};
use crate::format::entry::{EntryHeader, EntryKind, LogIndex};
use crate::format::record::Group;
use crate::format::segment_index::RecordLocation;
use crate::read::catalog::Segment;
use crate::storage::StorageFile;
use crate::storage::buffer::BufferPool;

pub(super) enum Walked<'a> {
    Entry(EntryHeader, &'a [u8]),
    Corrupt(IndexRange),
}

/// Reads the entries after `after`, in order. Each record of a packed segment is shown as an entry of its own, at the
/// record's position.
pub(super) fn walk<F: StorageFile>(
    segment: &Segment<F>,
    after: LogIndex,
    visit: &mut dyn FnMut(Walked<'_>) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, OpenError> {
    let located = segment
        .locations_after(after)
        .and_then(|entries| Ok((entries, segment.record_locations()?)));
    let (entries, records) = match located {
        Ok(located) => located,
        Err(error) => return Ok(visit(corrupt(error, segment.range())?)),
    };
    let mut bytes = Vec::new();
    let mut show = |index, read: Result<EntryHeader, ReadError>, bytes: &[u8]| {
        Ok::<_, OpenError>(visit(match read {
            Ok(header) => Walked::Entry(header, bytes),
            Err(error) => corrupt(error, IndexRange::single(index))?,
        }))
    };
    for location in entries {
        let read = segment.read_entry(location, &mut bytes);
        if show(location.index, read, &bytes)?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
    }
    let pool = BufferPool::new(0);
    for location in records.into_iter().filter(|at| at.id.index > after) {
        let read = read_as_entry(segment, location, &pool, &mut bytes);
        if show(location.id.index, read, &bytes)?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Reports `range` as corrupt, unless the disk itself has failed.
fn corrupt(error: ReadError, range: IndexRange) -> Result<Walked<'static>, OpenError> {
    match error {
        ReadError::Io { file, source } => Err(OpenError::Io { what: "read", file, source }),
        _ => Ok(Walked::Corrupt(range)),
    }
}

/// Reads a packed record, and builds an entry around it in `buf`.
fn read_as_entry<F: StorageFile>(
    segment: &Segment<F>,
    location: RecordLocation,
    pool: &BufferPool,
    buf: &mut Vec<u8>,
) -> Result<EntryHeader, ReadError> {
    let record = segment.read_packed(location, usize::MAX, pool)?;
    let mut group = Group::new(pool);
    group.push_numbered(location.id.record, record.stamp, record.kind, &[&record.body]);
    let entry = group.finish(EntryHeader {
        kind: EntryKind::Normal,
        index: location.id.index,
        term: 0,
        segment: segment.uuid,
        epoch: segment.epoch,
        previous_crc: 0,
        durable: LogIndex::NONE,
        stamp: 0,
        records: 0,
        payload_bytes: 0,
        payload_crc: 0,
        position: location.position,
    });
    buf.clear();
    buf.extend_from_slice(&entry.buf);
    Ok(entry.header)
}
