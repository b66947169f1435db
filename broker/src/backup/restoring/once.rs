//! The restore in a broker's start command, which a platform runs again at every start.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use millpond_api::timestamp::rfc3339;
use millpond_protocol::Timestamp;

use super::{is_vacant, restore};
use crate::backup::{BackupError, Location, LostMessages, Moment, Progress, Repository};
use crate::config::Config;
use crate::data_dir::{release_empty_space, restore_marker};
use crate::host::small_file::read_if_exists;
use crate::start_error::StartError;

/// The file with the location from which a data directory was restored, and on a second line the time of that state.
pub(super) const SOURCE_FILE: &str = "restored-from";

/// Restores a backup into the data directory, unless that was already restored from `from`.
///
/// # Errors
/// Fails if the directory holds other data, or if `backup.to` has backups. Those may be newer than the ones at `from`: a
/// start command that was left in place must not bring an old state back after the next loss of the volume.
pub async fn restore_once(
    config: Config,
    from: &Location,
    moment: Moment,
    lost: LostMessages,
    progress: Progress<'_>,
) -> Result<(), BackupError> {
    let data = config.data.clone();
    let failed = |error| StartError::io("restore into", &data, error);
    if !is_vacant(&data).map_err(failed)? {
        let source = read_if_exists(&source_path(&data)).map_err(failed)?;
        let source = String::from_utf8(source.unwrap_or_default()).unwrap_or_default();
        let (location, time) = source.rsplit_once('\n').unwrap_or((source.as_str(), "unknown"));
        if restore_marker(&data).exists() || location != from.to_string().as_str() {
            return Err(BackupError::NotEmpty(data));
        }
        if matches!(moment, Moment::At(wanted) if rfc3339(wanted).as_str() != time) {
            tracing::warn!(
                "--restore-at is ignored, because the data directory was already restored to {time}; to restore \
                 another time, choose a new data directory and a new prefix in `backup.to`"
            );
        } else {
            tracing::info!(%from, %time, "the data directory is already restored, so --restore-from can be removed");
        }
        return Ok(());
    }
    if let Some(to) = config.backup.location().map_err(StartError::from)?
        && (to == *from || !Repository::create(&to)?.numbers().await?.is_empty())
    {
        return Err(BackupError::Location(format!(
            "nothing was restored, because `backup.to` needs a new prefix, and {to} is in use; if it has the newest \
             backups, restore from there"
        )));
    }
    let repository = Repository::open(from)?;
    let selected = repository.select(moment).await?;
    let backup = selected.base.number;
    let time = rfc3339(selected.time);
    tracing::info!(%from, backup, %time, "restoring a backup");
    if let Some(outer) = data.parent()
        && let Err(error) = release_empty_space(outer)
    {
        tracing::warn!(%error, path = %outer.display(), "the outer data directory keeps its reserved space");
    }
    let restored = restore(config, &repository, &selected, lost, progress).await?;
    for warning in &restored.warnings {
        tracing::warn!("{warning}");
    }
    tracing::info!(backup, %time, has_keys = selected.base.has_keys(), "the backup is restored");
    tracing::warn!("nothing prunes {from} now, so erased jobs stay there until you delete it");
    Ok(())
}

/// Notes the location and the time that are being restored. The restore's marker covers a partial write.
pub(super) fn save_source(data: &Path, location: &str, time: Timestamp) -> io::Result<()> {
    let mut file = File::create(source_path(data))?;
    write!(file, "{location}\n{}", rfc3339(time))?;
    file.sync_all()?;
    super::sync_directory(data)
}

fn source_path(data: &Path) -> PathBuf {
    data.join(SOURCE_FILE)
}
