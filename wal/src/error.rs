//! The log's errors, with one type for each kind of operation.
//!
//! An I/O error names its file. No operation retries a failed write or sync.

use std::io;

use crate::format::entry::LogIndex;
use crate::format::segment::SegmentId;
use crate::storage::is_full;

/// The entries `first..=last`.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub struct IndexRange {
    pub first: LogIndex,
    pub last: LogIndex,
}

impl IndexRange {
    pub(crate) fn single(index: LogIndex) -> IndexRange {
        IndexRange { first: index, last: index }
    }

    pub fn contains(&self, index: LogIndex) -> bool {
        self.first <= index && index <= self.last
    }
}

impl std::fmt::Display for IndexRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}..={}", self.first, self.last)
    }
}

/// The reason why a log cannot be opened. Nothing was deleted.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(
        "the data directory has log files (such as {example}) but no manifest, so it is corrupt or only \
         partly restored; restore the whole directory from a backup, or use an empty one"
    )]
    ManifestMissing { example: String },
    #[error("the manifest is corrupt at byte {at}; restore the whole data directory from a backup")]
    ManifestDamaged { at: u64 },
    #[error(
        "the manifest is older than {file} and does not list it; restore the whole data directory from a \
         single backup"
    )]
    ManifestBehind { file: String },
    #[error(
        "{file} was written by a newer Millpond (format {found}; this version reads format {known}); start \
         that version"
    )]
    NewerFormat { file: String, found: u16, known: u16 },
    #[error("the data directory is read-only; make it writable for this user")]
    ReadOnlyFolder(#[source] io::Error),
    #[error("cannot open the log because the disk is full; free at least {needed_bytes} bytes")]
    DiskFull { needed_bytes: u64 },
    #[error(
        "no snapshot is readable and the log starts at entry {first}, so the state cannot be rebuilt; restore \
         the data directory from a backup"
    )]
    HistoryMissing { first: LogIndex },
    #[error("option {name} is {value}, but must be at least {min}")]
    Option { name: &'static str, value: u64, min: u64 },
    #[error("cannot {what} {file}: {source}")]
    Io {
        what: &'static str,
        file: String,
        #[source]
        source: io::Error,
    },
}

impl OpenError {
    /// Returns whether files are corrupt, missing or inconsistent, as opposed to a problem with the environment or the
    /// options.
    pub fn is_corruption(&self) -> bool {
        matches!(
            self,
            OpenError::ManifestMissing { .. }
                | OpenError::ManifestDamaged { .. }
                | OpenError::ManifestBehind { .. }
                | OpenError::HistoryMissing { .. }
        )
    }
}

/// The reason why a change to the log failed.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("an earlier write or sync of the log failed; restart the process")]
    Poisoned,
    /// A write or sync failed. The state of the disk is unknown, so the process must stop.
    #[error("cannot {what} {file}: {source}")]
    Disk {
        what: &'static str,
        file: String,
        #[source]
        source: io::Error,
    },
    #[error(
        "the log is read-only because entries {damaged} are corrupt; restore the data directory from a \
         backup, or stop the broker and run `millpond log salvage DIR --accept-loss`, where DIR is the data \
         directory"
    )]
    ReadOnly { damaged: IndexRange },
    #[error("the log must be replayed to its end before it can be written")]
    NotReplayed,
    #[error("cannot append an empty group; it needs at least one record")]
    EmptyGroup,
    #[error("cannot append a group of {bytes} bytes; the limit is {max} bytes")]
    GroupTooLarge { bytes: usize, max: usize },
    #[error("the disk is full; free some space so that writes can continue")]
    DiskFull,
    #[error("there is no segment {0}")]
    UnknownSegment(SegmentId),
    #[error("segment {0} is not sealed yet")]
    NotSealed(SegmentId),
    #[error(
        "segment {0} is still needed for recovery, because not every retained snapshot covers it"
    )]
    NotCovered(SegmentId),
    #[error("segment {0} changed after the job was created; create a new job")]
    Outdated(SegmentId),
    #[error(
        "cannot take a snapshot at entry {index}: the entry is not applied yet, or its segment cannot be \
         sealed"
    )]
    SnapshotTooNew { index: LogIndex },
    #[error(
        "cannot truncate the log at entry {from}: it is in a sealed segment or covered by a snapshot"
    )]
    TruncateCovered { from: LogIndex },
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// The reason why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("entries {0} are corrupt")]
    Damaged(IndexRange),
    #[error("entry {0} is not in the log")]
    NotFound(LogIndex),
    #[error("{file} was written by a newer Millpond (format {found}); start that version")]
    NewerFormat { file: String, found: u16 },
    #[error("the record has {bytes} bytes, which exceeds the limit for this read")]
    TooLarge { bytes: usize },
    #[error("cannot read {file}: {source}")]
    Io {
        file: String,
        #[source]
        source: io::Error,
    },
}

/// The reason why a background job failed. A failed job has no effect on the log.
///
/// Unless the disk was full, the process should stop, because the state of the disk is unknown.
#[derive(Debug, thiserror::Error)]
#[error("cannot {what} {file}: {source}")]
pub struct JobError {
    pub what: &'static str,
    pub file: String,
    #[source]
    pub source: io::Error,
}

impl JobError {
    /// Returns whether the disk was full. If so, a new job can be run once there is space.
    pub fn is_disk_full(&self) -> bool {
        is_full(self.source.kind())
    }
}
