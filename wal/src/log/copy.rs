//! Copies a log to a replica that is new, or too far behind to be sent single entries.
//!
//! The copy consists of the newest snapshot and the sealed segments that it covers, as files. It replaces the
//! receiver's whole log, so segment IDs and boundaries need not agree between replicas.
//!
//! 1. The sender calls [`Log::export`], which keeps the files readable while the log goes on.
//! 2. The receiver stages them with an [`Import`], on any thread, and verifies every checksum.
//! 3. The receiver calls [`Log::install`]. After a crash it has either its old log or the whole copy.

use std::collections::BTreeSet;
use std::io;

use super::{Health, Log, ReplayBase, ReplayEnd, ReplayError};
use crate::error::{LogError, OpenError};
use crate::format::entry::LogIndex;
use crate::format::segment::{file_name, parse_file_name};
use crate::manifest::{Manifest, ReplicaState, SegmentEnd, State};
use crate::read::catalog::{Body, Segment};
use crate::read::retire::{Pin, Shared};
use crate::recover::io_error;
use crate::snapshot::{ChunkId, ChunkSource};
use crate::storage::buffer::BufferPool;
use crate::storage::staging::Staging;
use crate::storage::{Storage, StorageFile};
use crate::verify::FindingKind;

/// An open, consistent set of files that restores the log as of one entry.
pub struct Export<S: Storage> {
    /// The last entry in the copy.
    pub index: LogIndex,
    /// The list of files and their roles, for [`Import::begin`].
    pub description: Vec<u8>,
    /// The files and their lengths, in the order of [`Import::file_names`].
    pub files: Vec<(S::File, u64)>,
    /// The lost segments whose files are missing. Unless this is empty, `files` lacks them and cannot be sent.
    pub missing: Vec<String>,
    /// Prevents the segments' files from being shortened if they are reclaimed during the copy.
    _pins: Vec<Pin<Segment<S::File>>>,
}

/// A copy of another replica's log that is being received. Only one may exist per log at a time.
pub struct Import<S: Storage> {
    staging: Staging<S>,
    state: State,
}

impl<S: Storage> Log<S> {
    /// Opens the files of a copy as of the newest snapshot. Returns `None` if there is no snapshot.
    pub fn export(&self) -> io::Result<Option<Export<S>>> {
        let mut state = self.manifest.state().clone();
        let Some(snapshot) = state.snapshots.pop() else {
            return Ok(None);
        };
        let index = snapshot.index;
        state.segments.retain(
            |_, segment| matches!(segment.end, SegmentEnd::Sealed { last, .. } if last <= index),
        );
        state.snapshots = vec![snapshot];
        state.durable = index;
        let pins: Vec<_> = self.catalog.read().iter().filter_map(Shared::pin).collect();
        // A member needs its own export to start, even if it has the last copy and that lacks a file.
        let lost = pins.iter().filter(|segment| matches!(segment.body, Body::Lost { .. }));
        let mut missing: Vec<_> = lost.map(|segment| segment.name.clone()).collect();
        let mut names = file_names(&state);
        missing.retain(|name| self.storage.open_read(name).is_err() && names.remove(name));
        let open = |name: String| {
            let mut file = self.storage.open_read(&name)?;
            // A pin keeps a segment's file in place, but nothing keeps a snapshot's.
            if parse_file_name(&name).is_some() {
                file.allow_closing();
            }
            file.len().map(|bytes| (file, bytes))
        };
        Ok(Some(Export {
            index,
            description: postcard::to_vec(&state).map_err(io::Error::other)?,
            files: names.into_iter().map(open).collect::<io::Result<_>>()?,
            missing,
            _pins: pins,
        }))
    }

    /// Replaces this log with a verified copy, and passes its snapshot to `restore` as `open_lazily` does. `data`
    /// becomes the replica's saved state. Existing readers see the new log. No background job of this log may be outstanding.
    ///
    /// The log may be corrupt, and need not have been replayed. After an error it is poisoned.
    pub fn install<T: Send>(
        &mut self,
        import: Import<S>,
        data: Vec<u8>,
        is_deferred: fn(ChunkId) -> bool,
        restore: impl FnOnce(ReplayBase, Option<ChunkSource<S>>) -> T + Send,
    ) -> Result<T, ReplayError<()>> {
        if std::mem::replace(&mut self.health, Health::Poisoned) == Health::Poisoned {
            return Err(LogError::Poisoned.into());
        }
        self.commit_import(import, data)
            .map_err(|error| ReplayError::Start(io_error("install a copy in", ".", error)))?;
        let opened =
            Log::open_lazily(self.storage.clone(), self.options.clone(), is_deferred, restore);
        let (opened, restored) = opened.map_err(ReplayError::Start)?;
        let mut log = opened.log;
        // The copy ends at its snapshot, so there is nothing to replay.
        if let ReplayEnd::Damaged { range } = log.replay(|_, _| Err(()))? {
            return Err(LogError::ReadOnly { damaged: range }.into());
        }
        std::mem::swap(&mut *self.catalog.write(), &mut *log.catalog.write());
        log.catalog = self.catalog.clone();
        *self = log;
        // A loss that stays behind only keeps backups for longer than is needed.
        let _ = self.forget_losses();
        Ok(restored)
    }

    fn commit_import(&self, import: Import<S>, data: Vec<u8>) -> io::Result<()> {
        let Import { staging, mut state } = import;
        let own = self.manifest.state();
        // Segment UUIDs are derived from these two counters, so neither may decrease.
        state.epoch = state.epoch.max(own.epoch);
        state.next_segment = state.next_segment.max(own.next_segment);
        state.replica =
            Some(ReplicaState { committed: state.durable, purged: state.durable, data });
        let kept = file_names(&state);
        let pool = self.pool.clone();
        let bytes_max = self.options.manifest_bytes;
        Manifest::write_base(staging.clone(), pool, bytes_max, state, 0)?;
        staging.commit()?;
        // Unlink the old files at once. Paced deletion would shorten them while a reader may still have one mapped.
        for name in file_names(own).difference(&kept) {
            self.unlink(name);
        }
        Ok(())
    }
}

impl<S: Storage> Import<S> {
    /// Begins to receive the copy that `description` lists, and deletes what is left of an earlier attempt.
    pub fn begin(storage: S, description: &[u8]) -> io::Result<Import<S>> {
        let import = Import::resume(storage, description)?;
        import.staging.clear()?;
        Ok(import)
    }

    /// Like [`begin`](Self::begin), but keeps the staged files. Before it verifies the copy, the caller must delete
    /// those that are not part of it, through [`Staging`].
    pub fn resume(storage: S, description: &[u8]) -> io::Result<Import<S>> {
        let state: State = postcard::from_bytes(description).map_err(io::Error::other)?;
        let staging = Staging(storage);
        staging.recover()?;
        Ok(Import { staging, state })
    }

    /// Returns the last entry in the copy.
    pub fn index(&self) -> LogIndex {
        self.state.durable
    }

    /// Returns the names of the files to receive, in the order in which the sender has them.
    pub fn file_names(&self) -> Vec<String> {
        file_names(&self.state).into_iter().collect()
    }

    /// Creates one of the files. The caller writes and syncs it.
    pub fn create(&self, name: &str) -> io::Result<S::File> {
        self.staging.create(name)
    }

    /// Reads all received files back and checks them. This is where corruption on the sender's disk is found.
    ///
    /// A defect is not reported if it is the segment's only one, and is in padding or in a part
    /// that is stored twice. The sender can still use such a segment and may never rewrite it, so
    /// refusing it would make every later copy fail too.
    pub fn verify(&self) -> Result<crate::VerifyReport, OpenError> {
        let staging = self.staging.clone();
        let state = self.state.clone();
        Manifest::write_base(staging, BufferPool::new(0), 0, state, 0)
            .map_err(|error| io_error("write", crate::manifest::NAME, error))?;
        let mut report = crate::verify(&self.staging)?;
        let files: Vec<_> = report.findings.iter().map(|found| found.file.clone()).collect();
        report.findings.retain(|found| {
            let is_harmless = matches!(
                found.what,
                FindingKind::DirectoryCopy { .. }
                    | FindingKind::FooterCopy(_)
                    | FindingKind::Header
                    | FindingKind::Padding { .. }
            );
            !is_harmless || files.iter().filter(|file| **file == found.file).count() > 1
        });
        Ok(report)
    }

    /// Deletes the received files.
    pub fn discard(self) -> io::Result<()> {
        self.staging.clear()
    }
}

fn file_names(state: &State) -> BTreeSet<String> {
    let segments = state.segments.iter();
    let segments = segments.map(|(&id, segment)| file_name(id, segment.generation));
    let snapshots = state.snapshots.iter();
    let snapshots = snapshots.flat_map(|snapshot| snapshot.files.iter().cloned());
    segments.chain(snapshots).collect()
}
