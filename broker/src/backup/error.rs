//! The errors of backups, by who has to act.

use std::io;
use std::path::PathBuf;

use millpond_protocol::{ErrorCode, Timestamp, WireError};
use millpond_wal::JoinDefect;

use super::Hold;
use super::transport::Failure;
use crate::outbound::causes;
use millpond_api::timestamp::rfc3339;

/// The reason why a backup could not be written, read or restored. No variant holds a credential.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The URL or the environment cannot be used, or the backups there lack the chosen time or topic.
    #[error("{0}")]
    Location(String),
    #[error("cannot {doing} {object}: {source}")]
    Store { doing: &'static str, object: String, source: Box<object_store::Error> },
    #[error("{object} is missing")]
    Missing { object: String },
    #[error("{object} is truncated: it has {bytes} bytes instead of {expected}")]
    Truncated { object: String, bytes: u64, expected: u64 },
    #[error("{object} is corrupt: it fails its checksum")]
    Corrupt { object: String },
    /// The listing of a part shows that a piece is missing or truncated.
    #[error("{0}")]
    Incomplete(Box<BackupError>),
    #[error("the pieces of {file} in {object} do not form that file: {defect}")]
    Misfit { object: String, file: String, defect: JoinDefect },
    #[error("{object} was written by a newer Millpond; use that version")]
    NewerFormat { object: String },
    #[error("{location} holds no backup")]
    Empty { location: String },
    #[error("{location} has no backup {number}; `millpond backup list` shows the numbers")]
    UnknownBackup { location: String, number: u64 },
    #[error(
        "another broker writes to {location}: backup {number} {reason}; give each broker or cluster a prefix of its own, and \
         a restored one a new prefix"
    )]
    OtherWriter { location: String, number: u64, reason: &'static str },
    #[error(
        "{location} is being pruned of data that this backup needs; try again when that has finished, or 10 minutes after \
         it was killed"
    )]
    Pruning { location: String },
    #[error(
        "pruning was stopped because the store was too slow for other writers to be kept out; run it again"
    )]
    PruneStalled,
    #[error("pruning was stopped because the broker no longer serves")]
    PruneStopped,
    #[error(
        "nothing was pruned, because {0}; restore that backup to get the data back, or pass --accept-loss to go on \
         without it"
    )]
    Held(Hold),
    #[error(
        "the backup had to start over {attempts} times, last because {reason}; run it again, and it continues"
    )]
    Restarted { attempts: u32, reason: String },
    /// The broker failed to supply the data.
    #[error("{0}")]
    Source(WireError),
    #[error("the backups do not cover {}: {}", rfc3339(*.wanted), nearest(*.before, *.after))]
    NotCovered {
        wanted: Timestamp,
        before: Option<(u64, Timestamp)>,
        after: Option<(u64, Timestamp)>,
    },
    #[error("{} is not empty; restore into a new or empty directory", .0.display())]
    NotEmpty(PathBuf),
    #[error(
        "some messages were already corrupt on the broker's disk when they were backed up ({0}); restore an older backup, \
         or pass --accept-loss to restore all others"
    )]
    LostMessages(String),
    #[error("the backed-up log cannot be opened ({0}); restore an older backup")]
    UnusableLog(String),
    /// A restore has met a bad object.
    #[error(
        "{source}; `millpond backup list` shows the backups, and an older one may not need that object: choose it with \
         {flag}"
    )]
    BadObject { source: Box<BackupError>, flag: &'static str },
    #[error("cannot write the restored log: {0}")]
    Disk(#[from] io::Error),
    #[error(
        "cannot restore backup {number} in {} to verify it: {source}; if that directory is full or not writable, choose \
         another with --scratch DIR",
        scratch.display()
    )]
    Trial { number: u64, scratch: PathBuf, source: Box<BackupError> },
    /// The data directory or the broker's settings cannot be used.
    #[error(transparent)]
    Directory(Box<dyn std::error::Error + Send + Sync>),
}

impl BackupError {
    /// Adds to the error of a restore, if an object is bad, that `flag` chooses another backup.
    #[must_use]
    pub fn with_older_backup(self, flag: &'static str) -> Self {
        match self {
            Self::Missing { .. } | Self::Truncated { .. } | Self::Corrupt { .. } => {
                Self::BadObject { source: Box::new(self), flag }
            }
            other => other,
        }
    }

    /// Returns whether stored data is missing or fails its checksum.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Missing { .. } | Self::Truncated { .. } | Self::Corrupt { .. } => true,
            Self::LostMessages(_) | Self::UnusableLog(_) | Self::BadObject { .. } => true,
            Self::Incomplete(_) | Self::Misfit { .. } => true,
            Self::Source(error) => error.code == ErrorCode::Corrupt,
            _ => false,
        }
    }

    /// Returns whether the same command may succeed later.
    #[must_use]
    pub fn is_retriable(&self) -> bool {
        match self {
            Self::Store { source, .. } => is_transient(source),
            Self::Pruning { .. } | Self::PruneStalled | Self::Restarted { .. } => true,
            Self::Source(error) => matches!(error.code, ErrorCode::Busy | ErrorCode::Recovering),
            _ => false,
        }
    }
}

/// Returns whether a request to a bucket got no response, or one that asks to try again.
fn is_transient(error: &object_store::Error) -> bool {
    causes(error).any(|cause| cause.downcast_ref().is_some_and(Failure::is_transient))
}

fn nearest(before: Option<(u64, Timestamp)>, after: Option<(u64, Timestamp)>) -> String {
    let name = |(number, time)| format!("backup {number} of {}", rfc3339(time));
    let is_pruned = before.zip(after).is_some_and(|(before, after)| before.0 + 1 < after.0);
    let text = match (before.map(name), after.map(name)) {
        (Some(before), Some(after)) if is_pruned => {
            format!("those between {before} and {after} were pruned")
        }
        (Some(before), Some(after)) => {
            format!("the broker reclaimed part of its log between {before} and {after}")
        }
        (Some(before), None) => format!("the newest is {before}"),
        (None, after) => format!("the oldest is {}", after.unwrap_or_default()),
    };
    format!("{text}; choose another time, or a backup with --backup NUMBER")
}
