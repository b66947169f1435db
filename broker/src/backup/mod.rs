//! Backups in an object store: writing, listing, verifying, pruning and downloading them.
//!
//! ```text
//! PREFIX/backups/NUMBER              one backup: its time, its manifest, and the parts of its files
//! PREFIX/latest                      the highest number, so that the loss of the newest backup is noticed
//! PREFIX/data/KEY/START-END-DIGEST   a piece of a part: at most 4 MiB of one file, shared by all backups that need it
//! PREFIX/data/KEY/START-END-DIGEST-SIZE.zst    the same, as one Zstandard frame
//! PREFIX/pending/WRITER              the keys that an unfinished backup needs
//! PREFIX/pruning/PRUNER              the keys that a running prune may delete
//! ```
//!
//! Invariants:
//! - A backup's object is written last, and only if its number is free. Every listed backup is therefore complete.
//! - The backups of one prefix are states of one log, in order.
//! - Every object carries a checksum, and no byte is used before it has passed.
//!
//! This module knows no shard. A [`Source`] supplies the bytes, from this process or over a connection.
//!
//! The log's side is `wal/src/log/capture.rs` and `wal/src/rebuild/mod.rs`.

mod bucket;
mod directory;
mod download;
mod error;
mod location;
mod piece;
mod prune;
mod record;
mod refusal;
mod repository;
#[cfg(test)]
mod tests;
mod transport;
mod trial;
mod upload;
mod verify;

pub use self::download::{LostMessages, Moment, Selected};
pub use self::error::BackupError;
pub use self::location::Location;
pub use self::prune::{Keep, Pruned};
pub(crate) use self::record::ALLOWS_COMPRESSION;
pub use self::record::Backup;
pub use self::repository::Repository;
pub(crate) use self::trial::{Loss, Scratch};
pub use self::upload::{Created, Source, Trust, Uploader};
pub use self::verify::Verified;

/// Receives the amount of work that is done, and the total.
pub type Progress<'a> = &'a (dyn Fn(u64, u64) + Sync);

/// The files in `tls/` that a backup with keys holds. The server's own certificate is generated again from them.
pub(crate) const KEY_FILES: [&str; 3] = ["ca.key", "ca.pem", "sqs.key"];

/// Returns a number that no other process or call chooses.
pub(crate) fn random_id() -> u64 {
    getrandom::u64().expect("the system has a source of randomness")
}
