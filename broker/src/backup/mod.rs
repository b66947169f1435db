//! Backups in an object store: writing, listing, verifying, pruning and restoring them.
//!
//! ```text
//! PREFIX/backups/NUMBER              one backup: its time, its manifest, and the parts of its files
//! PREFIX/latest                      the highest number, so that the loss of the newest backup is noticed
//! PREFIX/data/KEY/START-END-DIGEST   a piece of a part: at most 4 MiB of one file, shared by all backups that need it
//! PREFIX/data/KEY/START-END-DIGEST-SIZE.zst    the same, as one Zstandard frame
//! PREFIX/verified                    the newest backup that was read back intact, and a later one that was not
//! PREFIX/spared-NUMBER               empty; the backups that followed this one were pruned before it
//! PREFIX/hold                        exists while backups may have something that the broker has lost
//! PREFIX/pending/WRITER              the keys that an unfinished backup needs
//! PREFIX/pruning/PRUNER              the keys that a running prune may delete
//! ```
//!
//! Invariants:
//! - A backup's object is written last, and only if its number is free. Every listed backup is therefore complete.
//! - The backups of one prefix are states of one log, in order.
//! - No backup is deleted while there is a hold, unless an operator accepts the loss.
//! - The newest verified backup is never deleted.
//! - The pieces under one key come from one writer, or from files that a digest proves equal.
//! - Every object with contents carries a checksum, and no byte is used before it has passed.
//!
//! A [`Source`] supplies the bytes, from this process or over a connection. Only four modules know the broker:
//! `continuous` keeps a running one's backup up to date, `restoring` makes a data directory from a backup,
//! `purged_topic` reads the messages that a purge has removed, and `survivor` compares a stopped member with a backup.
//!
//! The log's side is `wal/src/log/capture.rs` and `wal/src/rebuild/mod.rs`.

mod bucket;
mod continuous;
mod directory;
mod download;
mod error;
mod hold;
mod location;
mod piece;
mod prune;
mod purged_topic;
mod read_back;
mod record;
mod refusal;
mod repository;
pub(crate) mod restoring;
pub(crate) mod survivor;
#[cfg(test)]
mod tests;
mod transport;
mod trial;
mod upload;
mod verify;

pub(crate) use self::continuous::ContinuousBackup;
pub use self::download::{LostMessages, Moment, Selected};
pub use self::error::BackupError;
pub use self::hold::Hold;
pub(crate) use self::location::{check_environment, check_outside};
pub use self::prune::{Keep, Pruned};
pub use self::purged_topic::{PurgedMessage, PurgedTopic};
pub use self::read_back::{Unverified, Verifier};
pub use self::record::Backup;
pub use self::repository::Repository;
pub use self::restoring::Restored;
pub use self::restoring::scratch::verify_backups;
pub use self::survivor::{RecoverySource, Survivor};
pub(crate) use self::trial::{Loss, Scratch};
pub use self::upload::{Created, Source, Trust, Uploader};
pub use self::verify::Verified;
pub use crate::config::location::Location;

/// Tells an operator what becomes of the backups of a log that was restored, recovered or cut.
pub const OLD_PREFIX_NOTE: &str = "Backups need a new prefix in `backup.to`. Nothing prunes the old one, so erased jobs stay there until you delete it.";

/// Receives the amount of work that is done, and the total.
pub type Progress<'a> = &'a (dyn Fn(u64, u64) + Sync);
