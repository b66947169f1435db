//! The log's side of packing: it creates the job of [`crate::reclaim::pack`] and installs its result.

use super::{Log, bytes_of};
use crate::error::LogError;
use crate::format::segment::{Contents, Layout, SegmentHeader, SegmentId, derive_uuid};
use crate::manifest::Change;
use crate::reclaim::pack::{Kept, PackDone, PackJob, PackOutcome};
use crate::storage::Storage;

impl<S: Storage> Log<S> {
    /// Returns the configured size of a segment.
    pub fn segment_bytes(&self) -> u64 {
        self.options.segment_bytes
    }

    /// Creates a job that packs `count` segments, from `first` on, into one file of at most `bytes_max`. It reads no file.
    /// Only one such job may exist at a time.
    pub fn pack_job(
        &self,
        first: SegmentId,
        count: usize,
        kept: Kept,
        bytes_max: u64,
    ) -> Result<PackJob<S>, LogError> {
        self.check_writable()?;
        let catalog = self.catalog.read();
        let mut sources = Vec::new();
        let from_first = catalog.iter().skip_while(|segment| segment.id != first);
        for segment in from_first.take(count) {
            let id = segment.id;
            if segment.sealed().is_none() {
                return Err(LogError::NotSealed(id));
            }
            if segment.last() > self.reclaimable() {
                return Err(LogError::NotCovered(id));
            }
            sources.push(segment.pin().ok_or(LogError::UnknownSegment(id))?);
        }
        let head = sources.first().ok_or(LogError::UnknownSegment(first))?;
        let generation = head.generation + 1;
        let header = SegmentHeader {
            store: self.store_id(),
            uuid: derive_uuid(self.store_id(), first, generation, head.epoch),
            id: first,
            generation,
            first: head.first,
            epoch: head.epoch,
            contents: Contents::Sparse,
            layout: Layout::Packed,
            // A backup identifies the file by its footer, so the header must not contain anything
            // that the footer does not determine.
            predecessor: [0; 16],
            predecessor_crc: 0,
        };
        Ok(PackJob {
            storage: self.storage.clone(),
            pool: self.pool.clone(),
            sources,
            header,
            kept,
            bytes_max,
            eraser: None,
        })
    }

    /// Replaces segments with their packed copy. A segment in which the job found corruption is marked as corrupt.
    pub fn install_packed(&mut self, done: PackDone<S>) -> Result<PackOutcome, LogError> {
        self.check_writable()?;
        let new = match done.made {
            Ok(new) => new,
            Err(outcome) => {
                if let PackOutcome::Corrupt(id, _) = outcome {
                    self.corrupt_segments.insert(id);
                }
                return Ok(outcome);
            }
        };
        let current = done.sources.iter().map(|&(id, generation)| {
            let old = self.covered_segment(id).ok();
            old.filter(|old| old.generation == generation)
        });
        let Some(sources) = current.collect::<Option<Vec<_>>>() else {
            // A source was removed while the job ran. Delete the copy at once, because the next job may reuse its name.
            if self.manifest.state().file_name(new.id).as_ref() != Some(&new.name) {
                self.unlink(&new.name);
            }
            return Err(LogError::Outdated(new.id));
        };
        let bytes = bytes_of(&new);
        // This manifest record is the commit point. After a crash, recovery keeps the files that the manifest lists and
        // deletes the others.
        self.change(Change::Packed {
            id: new.id,
            generation: new.generation,
            uuid: new.uuid,
            last: new.last(),
            file_bytes: bytes,
            merged: sources.iter().skip(1).map(|old| old.id).collect(),
        })?;
        let new = self.retirement.track(new);
        let mut catalog = self.catalog.write();
        for old in &sources {
            catalog.remove(old.first);
        }
        catalog.put(new);
        drop(catalog);
        for old in sources {
            old.retire();
        }
        Ok(PackOutcome::Packed { bytes })
    }
}
