//! The log's side of reclaiming space: it creates the jobs of [`crate::reclaim`] and installs their results.

use std::collections::BTreeSet;

use super::{Log, bytes_of};
use crate::error::LogError;
use crate::format::entry::RecordId;
use crate::format::segment::{Contents, Layout, SegmentHeader, SegmentId, derive_uuid};
use crate::format::segment_index::Row;
use crate::manifest::Change;
use crate::read::catalog::Segment;
use crate::read::retire::Shared;
use crate::reclaim::compact::{CompactDone, CompactJob, Method};
use crate::reclaim::pack::PackOutcome;
use crate::reclaim::sparse::{SparseDone, SparseJob, live_rows};
use crate::reclaim::unlink::{Pace, PendingDelete, UnlinkDone, UnlinkJob};
use crate::storage::Storage;

impl<S: Storage> Log<S> {
    /// Creates a job that compacts a segment. It keeps the rows for which `live` returns true, and the records in
    /// `kept`. The caller can drop the job if it would free too little: see [`CompactJob::live_rows`].
    ///
    /// A segment whose rows cannot be read is marked as corrupt, so that the caller moves on to other segments. A packed
    /// segment is refused as outdated.
    pub fn compact_job(
        &mut self,
        id: SegmentId,
        kept: impl IntoIterator<Item = RecordId>,
        live: impl Fn(&Row) -> bool,
    ) -> Result<CompactJob<S>, LogError> {
        self.check_writable()?;
        let segment = self.covered_segment(id)?;
        let segment = segment.pin().ok_or(LogError::UnknownSegment(id))?;
        let Some(sealed) = segment.sealed() else {
            return Err(LogError::NotSealed(id));
        };
        if segment.packed().is_some() {
            return Err(LogError::Outdated(id));
        }
        let rows = match live_rows(sealed, live) {
            Ok(rows) => rows,
            Err(error) => {
                self.corrupt_segments.insert(id);
                return Err(segment.unreadable(error).into());
            }
        };
        let range = segment.range();
        let mut places: BTreeSet<RecordId> =
            kept.into_iter().filter(|place| range.contains(place.index)).collect();
        places.extend(rows.iter().map(|row| row.place));
        let generation = segment.generation + 1;
        let header = SegmentHeader {
            store: self.store_id(),
            uuid: derive_uuid(self.store_id(), id, generation, segment.epoch),
            id,
            generation,
            first: segment.first,
            epoch: segment.epoch,
            contents: Contents::Sparse,
            layout: Layout::Entries,
            predecessor: segment.uuid,
            predecessor_crc: sealed.footer.last_crc,
        };
        let rows_before = sealed.footer.rows;
        let storage = self.storage.clone();
        let pool = self.pool.clone();
        Ok(CompactJob(Method::Sparse(SparseJob {
            storage,
            pool,
            segment,
            header,
            rows,
            places,
            rows_before,
        })))
    }

    /// Replaces a segment with its compacted copy, and returns the number of bytes that this frees. If the job found
    /// corruption, the segment stays and is marked as corrupt.
    pub fn install_compacted(&mut self, done: CompactDone<S>) -> Result<u64, LogError> {
        match done.0 {
            Method::Sparse(done) => self.install_sparse(done),
            Method::Packed(done) => {
                let sources = done.sources.iter();
                let sources = sources.filter_map(|&(id, _)| self.covered_segment(id).ok());
                let before: u64 = sources.map(|old| bytes_of(&old)).sum();
                Ok(match self.install_packed(done)? {
                    PackOutcome::Packed { bytes } => before.saturating_sub(bytes),
                    _ => 0,
                })
            }
        }
    }

    fn install_sparse(&mut self, done: SparseDone<S>) -> Result<u64, LogError> {
        self.check_writable()?;
        let new = match done.made {
            Ok(new) => new,
            Err(_) => {
                self.corrupt_segments.insert(done.id);
                return Ok(0);
            }
        };
        let old = match self.covered_segment(new.id) {
            Ok(old) if old.generation + 1 == new.generation => old,
            Ok(old) if old.name == new.name => return Err(LogError::Outdated(new.id)),
            superseded => {
                let error = superseded.err().unwrap_or(LogError::Outdated(new.id));
                // The segment was removed or replaced while the job ran. The next unlink job deletes the copy.
                self.retirement.track(new).retire();
                return Err(error);
            }
        };
        let bytes = |segment: &Segment<S::File>| {
            segment.sealed().map_or(0, |sealed| sealed.footer.file_bytes())
        };
        let freed = bytes(&old).saturating_sub(bytes(&new));
        // This manifest record is the commit point. After a crash, recovery keeps the generation that the manifest
        // lists and deletes the other.
        self.change(Change::Compacted {
            id: new.id,
            generation: new.generation,
            uuid: new.uuid,
            last: new.last(),
            file_bytes: bytes(&new),
        })?;
        let new = self.retirement.track(new);
        self.catalog.write().put(new);
        old.retire();
        Ok(freed)
    }

    /// Removes sealed segments that every retained snapshot covers, and returns the bytes that
    /// [`unlink_job`](Self::unlink_job) will free. Reads in progress can finish.
    pub fn remove_segments(&mut self, ids: &[SegmentId]) -> Result<u64, LogError> {
        self.check_writable()?;
        let mut pending_delete = Vec::with_capacity(ids.len());
        for &id in ids {
            pending_delete.push(self.covered_segment(id)?);
        }
        self.change(Change::Removed { ids: ids.to_vec() })?;
        let mut freed = 0;
        for segment in pending_delete {
            freed += bytes_of(&segment);
            self.catalog.write().remove(segment.first);
            segment.retire();
        }
        Ok(freed)
    }

    /// Returns a job that deletes the files of removed, compacted or truncated segments that no reader has pinned. Run
    /// it on a background thread, install the result, then ask for the next job. Files that remain at shutdown are
    /// found again at the next startup.
    pub fn unlink_job(&mut self, pace: Pace) -> Option<UnlinkJob<S>> {
        let files_max = match pace {
            Pace::Step => 1,
            Pace::AtOnce => UNLINK_FILES_MAX,
        };
        let files = std::iter::from_fn(|| match self.pending_delete.pop() {
            Some(name) => Some(PendingDelete::File(name)),
            None => self.retirement.pop_freed().map(PendingDelete::Segment),
        });
        let pending_delete: Vec<_> = files.take(files_max).collect();
        (!pending_delete.is_empty()).then(|| UnlinkJob {
            storage: self.storage.clone(),
            pending_delete,
            pace,
        })
    }

    /// Queues the file that an unlink job has only shortened, so that the next job continues with it.
    pub fn install_unlinked(&mut self, done: UnlinkDone) {
        self.pending_delete.extend(done.shortened);
    }

    /// Estimates the bytes that are waiting for deletion, not counting the file that is being
    /// deleted now. A file that is not open is assumed to have the size of a segment.
    pub fn unlinkable_bytes(&self) -> u64 {
        let closed = self.pending_delete.len() as u64 * self.options.segment_bytes;
        (closed + self.retirement.waiting(bytes_of)).saturating_sub(self.options.segment_bytes)
    }

    /// Returns the segment if it is sealed or lost and recovery no longer needs it.
    pub(super) fn covered_segment(
        &self,
        id: SegmentId,
    ) -> Result<Shared<Segment<S::File>>, LogError> {
        let catalog = self.catalog.read();
        let segment = catalog.by_id(id).ok_or(LogError::UnknownSegment(id))?;
        if segment.open_index().is_some() {
            return Err(LogError::NotSealed(id));
        }
        if segment.last() > self.reclaimable() {
            return Err(LogError::NotCovered(id));
        }
        Ok(segment.clone())
    }
}

/// The maximum number of files that one job deletes. Thousands may be waiting, and snapshots and
/// seals cannot run until the job ends.
const UNLINK_FILES_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;
    use crate::options::Options;
    use crate::snapshot::ChunkId;
    use crate::storage::sim::SimStorage;

    /// Such a pin belongs to the open segment, so the sealed segment's pin count does not include it.
    #[test]
    fn a_file_is_not_shortened_while_a_pin_from_before_sealing_exists() {
        let options = Options { segment_bytes: 16 << 20, ..Options::default() };
        let mut log = Log::open(SimStorage::new(1), options).unwrap().log;
        log.replay(|_, _| Ok::<(), Infallible>(())).unwrap();
        for stamp in 1..=3 {
            let mut group = log.new_group();
            group.push(stamp, 1, &[&vec![7; 3 << 20]]);
            let appended = log.append_durable(group).unwrap();
            log.set_applied(appended.index);
        }
        let last = log.applied();
        let pin = log.catalog.read().holding(last).and_then(Shared::pin).unwrap();
        let location = pin.location(last).unwrap().unwrap();

        for _ in 0..2 {
            let state = vec![(ChunkId(1), "state".into())];
            let job = log.snapshot_job(last, state, Vec::new()).unwrap();
            log.install_snapshot(job.run().unwrap()).unwrap();
        }
        let kept = RecordId { index: last, record: 0 };
        let job = log.compact_job(pin.id, [kept], |_| false).unwrap();
        log.install_compacted(job.run().unwrap()).unwrap();
        log.unlink_job(Pace::Step).unwrap().run();
        let read = pin.read_entry(location, &mut Vec::new()).unwrap();
        assert_eq!(read.index, last);
    }
}
