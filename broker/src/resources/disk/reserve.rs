//! Holds and releases the disk reserve. The monitor decides when.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use millpond_wal::storage::is_full;

use super::reserve_file::{ReserveMaker, remove};
use crate::config::DiskConfig;

/// Operators filter logs by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "millpond_broker::internal::disk";
/// The unit of `st_blocks` on every file system.
pub(super) const BLOCK_BYTES: u64 = 512;

/// The state of the disk reserve.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Reserve {
    /// The reserve file exists.
    Held,
    /// The reserve file does not exist, so its space is available.
    Released,
    /// The reserve is missing because writes fail for lack of space, regardless of the reported free space. Either the
    /// log ran out of space and it was released, or creating it failed.
    Refused,
}

/// The reserve of one data directory.
#[derive(Debug)]
pub(super) struct ReserveKeeper {
    directory: PathBuf,
    /// Whether the last attempt to create the reserve failed. It is retried on every refresh but logged only once.
    failing: AtomicBool,
    maker: ReserveMaker,
}

impl ReserveKeeper {
    pub fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_path_buf(),
            failing: AtomicBool::new(false),
            maker: ReserveMaker::default(),
        }
    }

    /// Lets the next attempt write the file at once, although the last one has just failed.
    pub fn skip_retry_delay(&mut self) {
        self.maker = ReserveMaker::default();
    }

    /// Deletes the file, and returns `state`.
    pub fn release(&self, state: Reserve) -> io::Result<Reserve> {
        remove_reserve(&self.directory)?;
        tracing::warn!(target: LOG_TARGET, "the disk is nearly full: its reserve is released for settlements");
        Ok(state)
    }

    /// Tries to create the file with a size of `bytes`, and returns the resulting state.
    pub fn recreate(&self, bytes: u64) -> Reserve {
        let path = reserve_path(&self.directory);
        let Err(error) = self.maker.make(&path, bytes) else {
            self.failing.store(false, Ordering::Relaxed);
            return Reserve::Held;
        };
        if !self.failing.swap(true, Ordering::Relaxed) {
            tracing::warn!(target: LOG_TARGET, %error, path = %path.display(), "cannot create the disk reserve");
        }
        // A partial reserve would only waste space.
        if let Err(error) = remove(&path) {
            tracing::warn!(target: LOG_TARGET, %error, path = %path.display(), "cannot remove the partial disk reserve");
        }
        state_after_failure(error.kind())
    }
}

/// Returns the reserve's state after creating it has failed.
///
/// Under a quota, the remaining space may be just the released reserve. Publishes must stay refused, or they would
/// consume it and leave nothing for settlements or a purge.
pub(super) fn state_after_failure(error: io::ErrorKind) -> Reserve {
    if is_full(error) { Reserve::Refused } else { Reserve::Released }
}

pub(crate) fn remove_reserve(directory: &Path) -> io::Result<()> {
    remove(&reserve_path(directory))
}

pub(super) fn reserve_path(directory: &Path) -> PathBuf {
    directory.join("reserve")
}

/// Returns the state of an existing reserve file. A sparse file, or one of another size, does not count.
pub(super) fn existing_reserve(path: &Path, config: &DiskConfig) -> Reserve {
    match path.metadata() {
        Ok(meta)
            if meta.len() == config.reserve_bytes
                && meta.blocks() * BLOCK_BYTES >= config.reserve_bytes =>
        {
            Reserve::Held
        }
        _ => Reserve::Released,
    }
}
