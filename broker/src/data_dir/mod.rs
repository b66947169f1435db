//! The data directory: its lock, the options of its log, and the markers of unfinished operations.
//!
//! | module | purpose |
//! |---|---|
//! | `first_token` | creates the token with which an operator first administers a broker |
//! | `clock_step` | remembers that the time may have stepped at a start |
//! | `cutting`, `saved_messages` | cut the tail off a stopped broker's log, and save its messages |

pub(crate) mod clock_step;
pub(crate) mod cutting;
pub(crate) mod first_token;
mod saved_messages;

use std::io;
use std::path::{Path, PathBuf};

use millpond_wal::storage::{DirStorage, Mapping};

use crate::config::Config;
use crate::host::as_usize;
use crate::resources::disk::{remove_reserve, space_of};
use crate::shard::ShardOptions;
use crate::start_error::StartError;

/// The name of the log's directory within the data directory.
pub const LOG_FOLDER: &str = "log";

pub(crate) type Store = DirStorage;

/// The maximum size of a log entry: a full group, one more message of the maximum size with its recovery hint, and the
/// records that dispatching proposes before and after them.
const ENTRY_BYTES_MAX: usize = crate::shard::GROUP_BYTES_MAX
    + millpond_protocol::limits::FRAME_BYTES_MAX
    + (4 << 20)
    + 2 * millpond_queue::PROPOSED_BYTES_MAX;

/// The file that marks a data directory whose restore has not finished.
pub(crate) const RESTORE_MARKER: &str = "restoring";

/// Like [`lock_storage`], but refuses a directory that is only partly restored or recovered.
pub(crate) fn open_storage(config: &mut Config) -> Result<Store, StartError> {
    let storage = lock_storage(config)?;
    check_finished(&config.data).map(|()| storage)
}

/// Creates and locks the data directory, and fits the settings to the size of its disk.
pub(crate) fn lock_storage(config: &mut Config) -> Result<Store, StartError> {
    create_data_directory(&config.data)?;
    let space = space_of(&config.data)
        .map_err(|e| StartError::io("check the disk space of", &config.data, e))?;
    config.fit_disk(space.total_bytes);
    let mapping = if config.log.mmap { Mapping::On } else { Mapping::Off };
    let path = config.data.join(LOG_FOLDER);
    DirStorage::open(&path, mapping).map_err(|e| StartError::data_directory(&config.data, e))
}

pub(crate) fn shard_options(config: &Config) -> ShardOptions {
    let log = millpond_wal::Options {
        segment_bytes: config.log.segment_bytes,
        spare_segments: config.log.spare_segments,
        entry_bytes_max: ENTRY_BYTES_MAX,
        buffer_bytes_idle: as_usize(config.memory.log_idle_bytes()),
        ..millpond_wal::Options::default()
    };
    ShardOptions { log, snapshot_every_bytes: config.log.snapshot_every_bytes }
}

/// Fails if a cut, a restore or a recovery of the data directory has begun and not finished.
pub(crate) fn check_finished(data: &Path) -> Result<(), StartError> {
    let text = if cut_marker(data).exists() {
        "a cut of its log has not finished; repeat `millpond log salvage` with the same flags"
    } else if restore_marker(data).exists() {
        "a restore into it has not finished; run `millpond backup restore` again, or delete the directory"
    } else if recovery_marker(data).exists() {
        "its log was cut, or its recovery has not finished; run `millpond cluster recover`"
    } else {
        return Ok(());
    };
    Err(StartError::io("use", data, io::Error::other(text)))
}

/// If `data` is a data directory, deletes its reserve and its spare segments. They hold no data, but take a quarter of a
/// small volume, and a broker that starts there makes them again. Fails if a broker is using the directory.
pub(crate) fn release_empty_space(data: &Path) -> io::Result<()> {
    let log = data.join(LOG_FOLDER);
    if !log.join("manifest").exists() {
        return Ok(());
    }
    let storage = DirStorage::open(&log, Mapping::Off).map_err(io::Error::other)?;
    millpond_wal::remove_spares(&storage)?;
    remove_reserve(data)
}

pub(crate) fn restore_marker(data: &Path) -> PathBuf {
    data.join(RESTORE_MARKER)
}

/// Returns the file that marks a survivor's directory while its store ID is being changed.
pub(crate) fn recovery_marker(data: &Path) -> PathBuf {
    data.join("recovering")
}

/// Returns the file that marks a directory while a bad record is being cut off its log.
pub(crate) fn cut_marker(data: &Path) -> PathBuf {
    data.join("cutting")
}

fn create_data_directory(path: &Path) -> Result<(), StartError> {
    std::fs::create_dir_all(path)
        .map_err(|source| StartError::DataFolder { path: path.to_owned(), source })
}
