//! Recovery: finds out which files and entries are valid, which are torn writes, and which are corrupt.
//!
//! **The commit-marker rule.** Every entry header, manifest record and snapshot confirms that the log was durable up to
//! some index, and so does the file `durable`. The highest of these is the *confirmed index*. Invalid bytes after it are
//! a torn write, which is saved to a separate file and discarded. Invalid bytes at or before it are corruption of
//! acknowledged data, which is never truncated or deleted.
//!
//! `listing` compares the directory with the manifest, `scan` reads unsealed segments, and `classify` applies the rule.
//! `Log::open` and `Log::replay` drive them in this order, which makes a crash at any point harmless:
//! 1. Read and replay everything.
//! 2. Save the torn bytes.
//! 3. Raise the epoch and fix the end of every open segment, in one manifest record.
//! 4. Delete the files that the manifest does not list.
//!
//! Nothing is written if replay meets corruption, or if any data has a newer format.

pub(crate) mod classify;
pub(crate) mod listing;
mod report;
pub(crate) mod scan;

use std::io;

use bytes::Bytes;

pub use self::report::{CorruptEntries, LostSegment, RecoveryReport, TornManifest, TornTail};
use crate::error::OpenError;
use crate::format::entry::LogIndex;
use crate::manifest::State;
use crate::snapshot::{ChunkId, Snapshot, SnapshotError};
use crate::storage::{Storage, StorageFile, is_full};

pub(crate) type Chunks = Vec<(ChunkId, Bytes)>;

/// Copies torn bytes into a new file and returns its name. Returns `None` if the disk is full.
pub(crate) fn save_torn_bytes<S: Storage>(
    storage: &S,
    source_name: &str,
    position: u64,
    bytes: u64,
    name: String,
) -> Result<Option<String>, OpenError> {
    let copy = || {
        match storage.remove(&name) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let source = storage.open(source_name)?;
        let target = storage.create(&name)?;
        let step_max = bytes.min(COPY_BYTES as u64);
        let mut chunk = vec![0; step_max as usize];
        let mut at = 0;
        while at < bytes {
            let step = step_max.min(bytes - at) as usize;
            let read = source.read_uncached_at(position + at, &mut chunk[..step])?;
            target.write_at(at, &chunk[..read])?;
            at += step as u64;
        }
        target.sync_data()?;
        storage.sync_dir()
    };
    match copy() {
        Ok(()) => Ok(Some(name)),
        Err(error) if is_full(error.kind()) => {
            let _ = storage.remove(&name);
            Ok(None)
        }
        Err(source) => Err(io_error("write", &name, source)),
    }
}

/// Returns the newest readable snapshot and its chunks, except those that `is_deferred` accepts. All are verified. Each
/// is read once, so the caller gets exactly the bytes that were verified.
pub(crate) fn choose_snapshot<S: Storage>(
    storage: &S,
    state: &State,
    report: &mut RecoveryReport,
    is_deferred: fn(ChunkId) -> bool,
) -> Result<Option<(Snapshot<S>, Chunks)>, OpenError> {
    for named in state.snapshots.iter().rev() {
        let opened = Snapshot::open(storage.clone(), state.store, named.number);
        let read = opened.and_then(|snapshot| {
            let chunks = snapshot.chunks();
            let chunks =
                chunks.filter(|chunk| !chunk.as_ref().is_ok_and(|(id, _)| is_deferred(*id)));
            let chunks = chunks.collect::<Result<Chunks, _>>()?;
            Ok((snapshot, chunks))
        });
        match read {
            Ok((snapshot, chunks)) => {
                let info = snapshot.info();
                if (info.index, info.digest) == (named.index, named.digest) {
                    report.snapshot = Some(named.index);
                    return Ok(Some((snapshot, chunks)));
                }
            }
            Err(SnapshotError::NewerFormat { file, found, .. }) => return Err(newer(file, found)),
            // An I/O error may be transient, and discarding a snapshot is permanent, so fail instead.
            Err(SnapshotError::Io { file, source, .. }) if !is_missing(&source) => {
                return Err(io_error("read", &file, source));
            }
            Err(_) => {}
        }
        report.snapshots_lost.push(named.number);
    }
    // Without a snapshot, replay needs the log from its first entry.
    let first = state.segments.values().map(|segment| segment.first).min();
    match first {
        Some(first) if first > LogIndex(1) => Err(OpenError::HistoryMissing { first }),
        None if !state.snapshots.is_empty() => {
            Err(OpenError::HistoryMissing { first: state.durable.next() })
        }
        _ => Ok(None),
    }
}

fn is_missing(error: &io::Error) -> bool {
    let kind = error.kind();
    kind == io::ErrorKind::NotFound || kind == io::ErrorKind::UnexpectedEof
}

/// Opens the generation before the one in use. Its chunks are not verified, because the newer generation is intact even
/// if one of them is corrupt.
pub(crate) fn older_snapshot<S: Storage>(
    storage: &S,
    state: &State,
    newest: Option<&Snapshot<S>>,
) -> Option<Snapshot<S>> {
    let newest = newest?.info().number;
    let mut older = state.snapshots.iter().rev();
    let named = older.find(|named| named.number < newest)?;
    Snapshot::open(storage.clone(), state.store, named.number).ok()
}

fn newer(file: String, found: u16) -> OpenError {
    OpenError::NewerFormat { file, found, known: FORMAT }
}

pub(crate) fn io_error(what: &'static str, file: &str, source: io::Error) -> OpenError {
    OpenError::Io { what, file: file.to_owned(), source }
}

/// The most read errors to tolerate in a scan, or in the search for a footer. Each may take the disk several seconds.
const UNREADABLE_BLOCKS_MAX: usize = 16;
const COPY_BYTES: usize = 1 << 20;
/// The format of segments, entries and snapshots that this version reads and writes.
pub const FORMAT: u16 = 1;
