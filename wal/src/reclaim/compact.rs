//! The job that compacts segments, by either method: into a [sparse](super::sparse) file or a [packed](super::pack) one.

use super::pack::{PackDone, PackJob, PackOutcome};
use super::sparse::{SparseDone, SparseJob};
use crate::error::{IndexRange, JobError};
use crate::read::catalog::Segment;
use crate::storage::Storage;

pub(crate) enum Method<Sparse, Packed> {
    Sparse(Sparse),
    Packed(Packed),
}

/// A job that copies the live records of one segment, or packs several. [`run`](Self::run) may block for a long time.
pub struct CompactJob<S: Storage>(pub(crate) Method<SparseJob<S>, PackJob<S>>);

/// The result of a [`CompactJob`], to be passed to `Log::install_compacted`.
pub struct CompactDone<S: Storage>(pub(crate) Method<SparseDone<S>, PackDone<S>>);

impl<S: Storage> From<PackJob<S>> for CompactJob<S> {
    fn from(job: PackJob<S>) -> Self {
        Self(Method::Packed(job))
    }
}

impl<S: Storage> CompactJob<S> {
    /// Returns the number of rows that are kept, and the number that the segment has now. Packing selects its rows only
    /// when it runs, so it counts all of them as kept.
    pub fn live_rows(&self) -> (u64, u64) {
        match &self.0 {
            Method::Sparse(job) => job.live_rows(),
            Method::Packed(job) => {
                let sealed = job.sources.iter().filter_map(|source| source.sealed());
                let rows = sealed.map(|sealed| sealed.footer.rows).sum();
                (rows, rows)
            }
        }
    }

    /// Writes the replacement file and makes it durable. It takes effect only once it is installed.
    pub fn run(self) -> Result<CompactDone<S>, JobError> {
        Ok(CompactDone(match self.0 {
            Method::Sparse(job) => Method::Sparse(job.run()?),
            Method::Packed(job) => Method::Packed(job.run()?),
        }))
    }
}

impl<S: Storage> CompactDone<S> {
    /// Returns the corrupt or unreadable entries that prevented the compaction, if any.
    pub fn corrupt_entries(&self) -> Option<IndexRange> {
        match &self.0 {
            Method::Sparse(SparseDone { made, .. }) => made.as_ref().err().copied(),
            Method::Packed(done) => match done.made {
                Err(PackOutcome::Corrupt(_, range)) => Some(range),
                _ => None,
            },
        }
    }

    /// Returns the size of the new file, or 0 if there is none.
    pub fn written_bytes(&self) -> u64 {
        let sealed = self.made().and_then(Segment::sealed);
        sealed.map_or(0, |sealed| sealed.footer.file_bytes())
    }

    /// Returns the number of segments that the new file replaces, or 0 if there is none.
    pub fn replaced(&self) -> usize {
        self.made().map_or(0, |_| match &self.0 {
            Method::Sparse(_) => 1,
            Method::Packed(done) => done.sources.len(),
        })
    }

    /// Returns the result of a packing job, for `Log::install_packed`, or `None` for any other.
    pub fn into_packed(self) -> Option<PackDone<S>> {
        match self.0 {
            Method::Sparse(_) => None,
            Method::Packed(done) => Some(done),
        }
    }

    fn made(&self) -> Option<&Segment<S::File>> {
        match &self.0 {
            Method::Sparse(done) => done.made.as_ref().ok(),
            Method::Packed(done) => done.made.as_ref().ok(),
        }
    }
}
