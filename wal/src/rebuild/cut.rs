//! Cuts off the end of a log that is not in use, from one record on.
//!
//! One new manifest makes the cut, so it is atomic. No segment is changed here, but the next startup overwrites or
//! deletes what was cut off. The caller first saves the files that [`files_from`] names.

use std::io;
use std::ops::ControlFlow;

use super::{SegmentWriter, write_manifest};
use crate::format::entry::{LogIndex, RecordId};
use crate::format::record::Group;
use crate::format::segment::{SegmentId, file_name};
use crate::manifest::{Cut, NAME, SegmentEnd, read_state};
use crate::storage::Storage;
use crate::storage::buffer::BufferPool;
use crate::verify::{DumpItem, dump};

/// Returns the files that [`dump`] needs to read the entries from `index` on, without the rest of
/// the log.
pub fn files_from<S: Storage>(storage: &S, index: LogIndex) -> io::Result<Vec<String>> {
    let state = read_state(storage).map_err(io::Error::other)?.state;
    let firsts = state.segments.values().map(|entry| entry.first);
    let first = firsts.filter(|first| *first <= index).max();
    let segments = state.segments.iter();
    let segments = segments.filter(|(_, entry)| Some(entry.first) >= first);
    let segments = segments.map(|(&id, entry)| file_name(id, entry.generation));
    let snapshots = state.snapshots.iter().flat_map(|entry| entry.files.clone());
    let files = segments.chain(snapshots).chain([NAME.to_owned()]);
    // A corrupt log may name files that are gone.
    let present = storage.list()?;
    Ok(files.filter(|name| present.contains(name)).collect())
}

/// Removes the record `at` and all later ones. The earlier records of its entry keep their IDs.
/// That entry must not be covered by a readable snapshot. The call can be repeated as long as the
/// log has not been opened since.
pub fn cut_at<S: Storage>(storage: &S, at: RecordId) -> io::Result<()> {
    let mut state = read_state(storage).map_err(io::Error::other)?.state;
    let mut segment = SegmentId(0);
    let mut found = None;
    let searched = dump(storage, at.index, |item| {
        match item {
            DumpItem::Segment { id, .. } => segment = id,
            DumpItem::Entry { header, position, records } if header.index == at.index => {
                let mut kept = Group::new(&BufferPool::new(0));
                for record in records.take_while(|record| record.number < at.record) {
                    kept.push(record.stamp, record.kind, &[record.body]);
                }
                found = Some((header, position, kept));
                return ControlFlow::Break(());
            }
            DumpItem::Entry { .. } | DumpItem::Damaged(_) => {}
        }
        ControlFlow::Continue(())
    });
    searched.map_err(io::Error::other)?;
    let Some((header, entries_end, kept)) = found else {
        return Ok(());
    };
    let mut reserved = state.clone();

    // The entry's segment becomes unsealed again, so replay rebuilds its index. Raising the epoch
    // prevents the removed entries from being mistaken for ones that are written later.
    let last = at.index.previous();
    state.segments.retain(|_, entry| entry.first <= last);
    if let Some(entry) = state.segments.get_mut(&segment) {
        entry.end = SegmentEnd::Cut(Cut { last, entries_end });
    }
    state.snapshots.retain(|snapshot| snapshot.index <= last);
    state.skipped.retain(|range| range.last <= last);
    state.durable = last;
    state.epoch += 1;
    if let Some(replica) = &mut state.replica {
        replica.committed = replica.committed.min(last);
    }

    if !kept.is_empty() {
        // Reserve the new segment's ID first. After a crash, a segment beyond the manifest's IDs would prevent startup.
        reserved.next_segment += 1;
        write_manifest(storage.clone(), reserved)?;
        // A crash may have left an empty segment under that name.
        let _ = storage.remove(&file_name(SegmentId(state.next_segment), 0));
        let entry = kept.finish(header);
        let mut writer = SegmentWriter::create(storage, &state)?;
        writer.append(entry.header, entry.buf.to_vec())?;
        writer.finish(at.index, &mut state)?;
        storage.sync_dir()?;
    }
    write_manifest(storage.clone(), state)
}
