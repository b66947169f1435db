//! The log's side of deleting files: it removes segments, and creates the jobs of [`crate::reclaim::unlink`].

use super::{Log, bytes_of};
use crate::error::LogError;
use crate::format::segment::SegmentId;
use crate::manifest::Change;
use crate::read::catalog::Segment;
use crate::read::retire::Shared;
use crate::reclaim::unlink::{Pace, PendingDelete, UnlinkDone, UnlinkJob};
use crate::storage::Storage;

impl<S: Storage> Log<S> {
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
    use crate::format::entry::RecordId;
    use crate::options::Options;
    use crate::reclaim::pack::Kept;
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
        let kept = Kept { records: vec![RecordId { index: last, record: 0 }], ..Kept::default() };
        let job = log.pack_job(pin.id, 1, kept, u64::MAX).unwrap();
        log.install_packed(job.run().unwrap()).unwrap();
        log.unlink_job(Pace::Step).unwrap().run();
        let read = pin.read_entry(location, &mut Vec::new()).unwrap();
        assert_eq!(read.index, last);
    }
}
