//! Prepares the data directory: creates and locks it, and writes the small files that a starting broker needs.

use std::io;
use std::path::{Path, PathBuf};

use millpond_wal::storage::{DirStorage, Mapping};

use super::{LOG_FOLDER, Store};
use crate::cluster::{setup, time};
use crate::config::{ClusterConfig, Config};
use crate::host::clock::{ANCHOR_BYTES, save_anchor};
use crate::resources::disk::{remove_reserve, space_of};
use crate::service::access::auth::sqs_keys::SqsKeys;
use crate::start_error::StartError;

/// The file that marks a data directory whose restore has not finished.
pub(super) const RESTORE_MARKER: &str = "restoring";

/// Like [`lock_storage`], but refuses a directory that is only partly restored or recovered.
pub(super) fn open_storage(
    config: &mut Config,
    cluster: &mut ClusterConfig,
) -> Result<Store, StartError> {
    let storage = lock_storage(config, cluster)?;
    check_finished(&config.data).map(|()| storage)
}

/// Creates and locks the data directory, and fits the settings to the size of its disk.
pub(super) fn lock_storage(
    config: &mut Config,
    cluster: &mut ClusterConfig,
) -> Result<Store, StartError> {
    create_data_directory(&config.data)?;
    let space = space_of(&config.data)
        .map_err(|e| StartError::io("check the disk space of", &config.data, e))?;
    config.fit_disk(space.total_bytes);
    cluster.fit_disk(space.total_bytes);
    let mapping = if config.log.mmap { Mapping::On } else { Mapping::Off };
    let path = config.data.join(LOG_FOLDER);
    DirStorage::open(&path, mapping).map_err(|e| StartError::data_directory(&config.data, e))
}

/// Fails if a cut, a restore or a recovery of the data directory has begun and not finished.
pub(super) fn check_finished(data: &Path) -> Result<(), StartError> {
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
pub(super) fn release_empty_space(data: &Path) -> io::Result<()> {
    let log = data.join(LOG_FOLDER);
    if !log.join("manifest").exists() {
        return Ok(());
    }
    let storage = DirStorage::open(&log, Mapping::Off).map_err(io::Error::other)?;
    millpond_wal::remove_spares(&storage)?;
    remove_reserve(data)
}

pub(super) fn restore_marker(data: &Path) -> PathBuf {
    data.join(RESTORE_MARKER)
}

/// Returns the file that marks a survivor's directory while its store ID is being changed.
pub(super) fn recovery_marker(data: &Path) -> PathBuf {
    data.join("recovering")
}

/// Returns the file that marks a directory while a bad record is being cut off its log.
pub(super) fn cut_marker(data: &Path) -> PathBuf {
    data.join("cutting")
}

fn create_data_directory(path: &Path) -> Result<(), StartError> {
    std::fs::create_dir_all(path)
        .map_err(|source| StartError::DataFolder { path: path.to_owned(), source })
}

/// Saves the clock anchor at startup. A full disk must not prevent startup, so that error is only logged. Without an
/// anchor, the next startup behaves as it does after a reboot.
pub(super) fn save_first_anchor(
    data: &Path,
    anchor: &[u8; ANCHOR_BYTES],
) -> Result<(), StartError> {
    match time::forget_without_anchor(data).and_then(|()| save_anchor(data, anchor)) {
        Err(error) if millpond_wal::storage::is_full(error.kind()) => {
            tracing::warn!(%error, "the clock's anchor was not saved");
            Ok(())
        }
        saved => saved.map_err(|e| StartError::io("write", data, e)),
    }
}

/// Loads the SQS key, or creates it. A full disk must not prevent startup, so the broker then runs without key pairs.
pub(super) fn open_sqs_keys(data: &Path) -> Result<SqsKeys, StartError> {
    match setup::sqs_key(data) {
        Ok(key) => Ok(SqsKeys::new(Some(key))),
        Err(error) if millpond_wal::storage::is_full(error.kind()) => {
            tracing::warn!(%error, "the SQS key was not saved, so tokens have no SQS key pairs until the next start");
            Ok(SqsKeys::new(None))
        }
        Err(error) => Err(StartError::io("use the SQS key in", data, error)),
    }
}
