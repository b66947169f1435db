//! Opening a log: runs recovery, builds the [`Log`], and writes the new epoch once replay has succeeded.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use parking_lot::RwLock;

use super::{Health, Log, LogStats};
use crate::error::OpenError;
use crate::format::entry::LogIndex;
use crate::format::segment::SegmentId;
use crate::manifest::{Change, Cut, Manifest, durable_index};
use crate::options::Options;
use crate::planted::{self, Bug};
use crate::recover::listing::{DirListing, FileNames};
use crate::recover::scan::OnReadError;
use crate::recover::{
    Chunks, RecoveryReport, TornManifest, choose_snapshot, classify, io_error, older_snapshot,
    save_torn_bytes,
};
use crate::snapshot::{ChunkId, ChunkSource, Snapshot};
use crate::storage::buffer::BufferPool;
use crate::storage::staging::Staging;
use crate::storage::{Storage, is_full};

/// A log that has been opened. It must be replayed before it can be written.
pub struct Opened<S: Storage> {
    pub log: Log<S>,
    /// The newest readable snapshot, fully verified. Replay starts after it.
    pub snapshot: Option<Snapshot<S>>,
}

/// The state from which replay starts.
#[derive(Debug)]
pub struct ReplayBase {
    pub store_id: [u8; 16],
    /// The verified chunks of the newest readable snapshot, by ascending ID.
    pub chunks: Option<Chunks>,
}

/// Whether opening requires that the state can be rebuilt, either from a snapshot or from the log's
/// first entry on.
#[derive(Copy, Clone, PartialEq, Eq)]
enum History {
    Required,
    MayBeMissing,
}

impl<S: Storage> Log<S> {
    /// Recovers the log in `storage`, or creates one if there is none. An existing log is not modified until
    /// [`Log::replay`] has read all of it.
    pub fn open(storage: S, options: Options) -> Result<Opened<S>, OpenError> {
        let (opened, ()) = Log::open_lazily(storage, options, |_| true, |_, _| ())?;
        Ok(opened)
    }

    /// Opens the log like [`open`](Self::open), even if no snapshot is readable and its first
    /// entries have been reclaimed, or the disk cannot read an entry that a later one confirms. Such a log
    /// must not be replayed. It still provides the replica's saved state and its last entries, and it
    /// can [`install`](Self::install) a copy.
    pub fn open_for_repair(storage: S, options: Options) -> Result<Log<S>, OpenError> {
        let opened = Log::open_with(storage, options, History::MayBeMissing, |_| true, |_, _| ());
        opened.map(|(opened, ())| opened.log)
    }

    /// Opens the log like [`open`](Self::open), and passes the snapshot to `restore`. If the storage supports
    /// concurrency, `restore` runs while the segments are being read. The chunks that `is_deferred` accepts are only verified
    /// and not kept in memory. `restore` gets a source from which to read them, if there is a snapshot.
    pub fn open_lazily<T: Send>(
        storage: S,
        options: Options,
        is_deferred: fn(ChunkId) -> bool,
        restore: impl FnOnce(ReplayBase, Option<ChunkSource<S>>) -> T + Send,
    ) -> Result<(Opened<S>, T), OpenError> {
        Log::open_with(storage, options, History::Required, is_deferred, restore)
    }

    fn open_with<T: Send>(
        storage: S,
        options: Options,
        history: History,
        is_deferred: fn(ChunkId) -> bool,
        restore: impl FnOnce(ReplayBase, Option<ChunkSource<S>>) -> T + Send,
    ) -> Result<(Opened<S>, T), OpenError> {
        options.check()?;
        let pool = BufferPool::new(options.buffer_bytes_idle);
        // 1. Load the manifest, and check that the directory holds nothing that is newer than it. The directory is
        // synced first, so that the file names seen here survive a power loss.
        Staging(storage.clone())
            .recover()
            .map_err(|source| io_error("finish a received copy in", ".", source))?;
        let listing = DirListing::list(&storage, options.segment_bytes)?;
        let manifest = if listing.has_manifest {
            storage.sync_dir().map_err(|source| io_error("sync", ".", source))?;
            Manifest::read(storage.clone(), pool.clone(), options.manifest_bytes)?
        } else {
            listing.check_no_log_files()?;
            let store = options.fresh_store_id;
            Manifest::create(storage.clone(), pool.clone(), options.manifest_bytes, store)
                .map_err(|source| start_error(&options, source))?
        };
        listing.check_unknown_segments(&storage, manifest.state())?;
        let mut report = RecoveryReport { fresh: !listing.has_manifest, ..Default::default() };
        // 2. Restore the newest readable snapshot while reading the segments.
        let state = manifest.state();
        let on_read_error = match history {
            History::Required => OnReadError::Fail,
            History::MayBeMissing => OnReadError::SkipIfConfirmed,
        };
        let (restored, found) = storage.both(
            || {
                let chosen = match choose_snapshot(&storage, state, &mut report, is_deferred) {
                    Err(OpenError::HistoryMissing { .. }) if history == History::MayBeMissing => {
                        None
                    }
                    chosen => chosen?,
                };
                let (snapshot, chunks) = chosen.unzip();
                let older = older_snapshot(&storage, state, snapshot.as_ref());
                let source = snapshot.clone().map(|newest| ChunkSource::new(newest, older.clone()));
                let store_id = state.store;
                Ok::<_, OpenError>((
                    snapshot,
                    older,
                    restore(ReplayBase { store_id, chunks }, source),
                ))
            },
            || classify::find(&storage, state, on_read_error),
        );
        let (snapshot, older, restored) = restored?;
        // 3. Classify the entries. This needs both results, because a snapshot also confirms entries.
        let replay_from = snapshot.as_ref().map_or(LogIndex::NONE, Snapshot::index);
        let recorded = if listing.has_durable_index {
            durable_index::read(&storage, state)
        } else {
            LogIndex::NONE
        };
        let classified = found?.classify(state, replay_from, recorded, &mut report);
        report.epoch = manifest.state().epoch;
        report.torn_manifest = manifest.torn().map(|torn| TornManifest {
            position: torn.position,
            bytes: torn.bytes,
            saved_as: None,
        });
        let next_snapshot = 1 + listing
            .last_snapshot
            .max(manifest.state().snapshots.last().map_or(0, |snapshot| snapshot.number));
        // 4. Build the log. It stays read-only until replay succeeds and calls `begin_epoch`.
        let durable = classified.durable;
        let log = Log {
            health: classified.corruption.map_or(Health::Unreplayed, Health::Corrupt),
            start: classified.corruption.is_none().then_some(StartupWrites {
                cut: classified.cuts,
                dropped: classified.dropped,
                names: listing.names,
            }),
            report,
            predecessor: classified.predecessor,
            pending_seals: classified.pending_seals,
            catalog: Arc::new(RwLock::new(classified.catalog)),
            retirement: classified.retirement,
            pending_delete: Vec::new(),
            active: None,
            corrupt_segments: BTreeSet::new(),
            next_spare: listing.next_spare,
            spares: listing.spares.into(),
            next_snapshot,
            older_snapshot: older,
            newest_snapshot: snapshot.clone(),
            durable,
            applied: replay_from,
            confirmed: durable,
            last_normal: durable,
            recorded: LogIndex::NONE,
            stats: LogStats::default(),
            storage,
            options,
            pool,
            manifest,
        };
        Ok((Opened { log, snapshot }, restored))
    }

    /// Makes the deferred writes of recovery, in the order given in [`crate::recover`].
    pub(super) fn begin_epoch(&mut self) -> Result<(), OpenError> {
        let Some(start) = self.start.take() else {
            return Ok(());
        };
        let state = self.manifest.state();
        let epoch = state.epoch + 1;
        for tail in &mut self.report.torn {
            let Some(source) = state.file_name(tail.segment) else {
                continue;
            };
            let name = format!("torn-{:016x}-{epoch:08x}.bin", tail.segment.0);
            tail.saved_as =
                save_torn_bytes(&self.storage, &source, tail.position, tail.bytes, name)?;
        }
        if let Some(torn) = &mut self.report.torn_manifest {
            let name = format!("torn-manifest-{epoch:08x}.bin");
            torn.saved_as = save_torn_bytes(
                &self.storage,
                crate::manifest::NAME,
                torn.position,
                torn.bytes,
                name,
            )?;
        }
        // This record fixes where each open segment ends. A discarded entry cannot reappear after it, even if its bytes
        // later read as valid.
        let change = Change::Started {
            epoch: state.epoch + u32::from(!planted::is(Bug::NoRecoveryEpoch)),
            cut: start.cut,
            dropped: start.dropped,
            lost_snapshots: self.report.snapshots_lost.clone(),
        };
        self.manifest
            .append(change, self.durable)
            .map_err(|error| start_error(&self.options, error.0))?;
        self.report.epoch = self.manifest.state().epoch;
        self.pending_delete = start.names.delete_unnamed(&self.storage, self.manifest.state());
        Ok(())
    }
}

/// The changes that recovery makes once replay has succeeded.
pub(super) struct StartupWrites {
    cut: Vec<(SegmentId, Cut)>,
    /// Open segments that have no entries.
    dropped: Vec<SegmentId>,
    names: FileNames,
}

fn start_error(options: &Options, source: io::Error) -> OpenError {
    match source.kind() {
        kind if is_full(kind) => OpenError::DiskFull { needed_bytes: options.manifest_bytes },
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            OpenError::ReadOnlyFolder(source)
        }
        _ => io_error("write", crate::manifest::NAME, source),
    }
}
