//! Restores a backup into a new data directory.
//!
//! The result is a single broker's directory with an identity of its own: it has a new store ID, no consumer sessions,
//! no cluster membership, and producer keys that the original never gave out. A marker file keeps brokers off the
//! directory until all of that is done.

pub(crate) mod once;
pub(super) mod scratch;

use std::io;
use std::path::Path;

use millpond_wal::Severity;
use millpond_wal::storage::Storage;
use tokio::task::spawn_blocking;

use crate::backup::{Backup, BackupError, Loss, LostMessages, Progress, Repository, Selected};
use crate::config::Config;
use crate::data_dir::{
    LOG_FOLDER, RESTORE_MARKER, Store, first_token, lock_storage, restore_marker, shard_options,
};
use crate::host::clock::SystemClock;
use crate::host::small_file::{Readers, replace};
use crate::security::{KEY_FILES, tls};
use crate::shard::Shard;
use crate::shard::io::Outbox;
use crate::start_error::StartError;

/// A restored data directory.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The last log entry that came from the backup.
    pub index: u64,
    /// The new ID of the log.
    pub store_id: [u8; 16],
    /// The corruption that was accepted, and the push subscriptions that are paused.
    pub warnings: Vec<String>,
}

/// The result of [`take_over`].
pub(super) struct TakenOver {
    store_id: [u8; 16],
    pub losses: Vec<Loss>,
    /// The number of push subscriptions, all of which are paused.
    paused: usize,
}

impl From<StartError> for BackupError {
    fn from(error: StartError) -> Self {
        Self::Directory(Box::new(error))
    }
}

/// Restores a backup into the data directory, which must be missing, empty, or left by an unfinished restore.
///
/// # Errors
/// After any error, no broker starts on what was written.
pub async fn restore(
    mut config: Config,
    repository: &Repository,
    selected: &Selected,
    lost: LostMessages,
    progress: Progress<'_>,
) -> Result<Restored, BackupError> {
    let data = config.data.clone();
    let failed = |error| StartError::io("restore into", &data, error);
    let is_unfinished = restore_marker(&data).exists();
    if !is_vacant(&data).map_err(failed)? {
        return Err(BackupError::NotEmpty(data));
    }
    std::fs::create_dir_all(&data).map_err(failed)?;
    // The marker comes before the log's directory, and the lock before anything is deleted.
    if !is_unfinished {
        std::fs::File::create_new(restore_marker(&data)).map_err(failed)?;
    }
    sync_directory(&data).map_err(failed)?;
    let storage = lock_storage(&mut config)?;
    if !restore_marker(&data).exists() {
        // Another restore has finished meanwhile.
        return Err(BackupError::NotEmpty(data));
    }
    for name in storage.list()? {
        storage.remove(&name)?;
    }
    let index = repository.download(selected, &storage, progress).await?;
    let base = selected.base.clone();
    // The log may have dropped every trace of a loss, so that only the hold shows it.
    let hold = repository.hold().await.ok().flatten().filter(|hold| hold.backup < base.number);
    let hold = hold.map(|hold| hold.to_string());
    let location = repository.location().to_owned();
    let time = selected.time;
    let finish = move || {
        // The keys come first, so that a cut can finish this restore if a bad record crashes it.
        save_keys(&config.data, &base)?;
        once::save_source(&config.data, &location, time)?;
        let TakenOver { store_id, losses, paused } = take_over(&config, &storage)?;
        let judged = lost.judge(losses.into_iter().map(|loss| loss.description).collect());
        let mut warnings = match (judged, &hold) {
            (Err(BackupError::LostMessages(first)), Some(hold)) => {
                return Err(BackupError::LostMessages(format!("{first}; {hold}")));
            }
            (judged, _) => judged?,
        };
        warnings.extend(hold);
        warnings.extend((paused > 0).then(|| paused_warning(paused, &base)));
        std::fs::remove_file(restore_marker(&config.data))?;
        sync_directory(&config.data)?;
        Ok(Restored { index, store_id, warnings })
    };
    spawn_blocking(finish).await.map_err(io::Error::other)?
}

fn paused_warning(count: usize, backup: &Backup) -> String {
    let plural = if count == 1 { "" } else { "s" };
    let secrets = if backup.has_keys() { "" } else { "give each endpoint its new secret, and " };
    format!(
        "paused {count} push subscription{plural}, so that this copy calls no endpoint; once it replaces the original, \
         {secrets}run `millpond subscription resume` for each"
    )
}

/// Returns whether a directory has nothing that a restore could destroy.
fn is_vacant(data: &Path) -> io::Result<bool> {
    let entries = match std::fs::read_dir(data) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        entries => entries?,
    };
    // The root of a new file system has `lost+found`.
    let allowed: &[&str] = if restore_marker(data).exists() {
        &["lost+found", RESTORE_MARKER, once::SOURCE_FILE, LOG_FOLDER, "tls"]
    } else {
        &["lost+found"]
    };
    for entry in entries {
        let name = entry?.file_name();
        if !allowed.iter().any(|allowed| name == *allowed) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Checks every checksum of a downloaded log, and makes it a log of its own.
///
/// Verifying a backup calls this too, so any check that can refuse a backup's contents belongs here.
pub(super) fn take_over(config: &Config, storage: &Store) -> Result<TakenOver, BackupError> {
    let report = millpond_wal::verify(storage)
        .map_err(|error| BackupError::UnusableLog(error.to_string()))?;
    let mut losses = Vec::new();
    for finding in report.findings {
        let description = format!("{}: {}", finding.file, finding.what);
        match finding.harm {
            Severity::None => {}
            Severity::Bodies => losses.push(Loss { file: finding.file, description }),
            Severity::State | Severity::Start => return Err(BackupError::UnusableLog(description)),
        }
    }
    let (store_id, paused) = adopt(config, storage)?;
    Ok(TakenOver { store_id, losses, paused })
}

/// Replays the log, cuts it off from the original's clients, and returns its new store ID and the number of its push
/// subscriptions.
///
/// The ID seeds the jitter of retries, so it changes only once both snapshots cover everything that the original logged.
fn adopt(config: &Config, storage: &Store) -> Result<([u8; 16], usize), BackupError> {
    let mut options = shard_options(config);
    options.log.spare_segments = 0;
    let store_id = options.log.fresh_store_id;
    let table_bytes = config.memory.table_bytes();
    let opened =
        Shard::open_within(storage.clone(), SystemClock::new(), None, options, table_bytes);
    let (mut shard, recovered) = opened.map_err(|error| StartError::shard(&config.data, error))?;
    if recovered.damaged {
        return Err(BackupError::UnusableLog("its entries cannot all be replayed".to_owned()));
    }
    shard.mark_restored().map_err(io::Error::other)?;
    if let Some(hash) = config.cluster.added_token_hash {
        first_token::adopt(first_token::DEFAULT_NAME, hash, &mut shard)?;
    }
    let paused = shard.queue().push_subscriptions().len();
    shard.shut_down(&mut Outbox::default()).map_err(io::Error::other)?;
    millpond_wal::set_store_id(storage, store_id)?;
    Ok((store_id, paused))
}

/// Writes the backup's key files, in place of any that an unfinished restore has left.
fn save_keys(data: &Path, backup: &Backup) -> io::Result<()> {
    let directory = tls::directory(data);
    if directory.exists() {
        std::fs::remove_dir_all(&directory)?;
    }
    for name in KEY_FILES {
        if let Some(bytes) = backup.key_file(name) {
            let readers = if name.ends_with(".key") { Readers::Owner } else { Readers::Everyone };
            std::fs::create_dir_all(&directory)?;
            replace(&directory.join(name), bytes, readers)?;
        }
    }
    sync_directory(data)
}

fn sync_directory(path: &Path) -> io::Result<()> {
    std::fs::File::open(path)?.sync_all()
}
