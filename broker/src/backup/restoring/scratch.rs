//! Verifies backups by restoring them into temporary directories.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use tempfile::TempDir;
use tokio::task::spawn_blocking;

use super::take_over;
use crate::backup::{
    BackupError, Loss, LostMessages, Progress, Repository, Scratch, Selected, Verified,
};
use crate::config::Config;
use crate::data_dir::{Store, lock_storage};
use crate::resources::disk::space_of;

/// The size of the segment that a restore starts. It receives only a few records.
const SEGMENT_BYTES: u64 = 1 << 20;

/// Verifies one backup or all of them, and reports each that a restore would refuse. It leaves nothing in `scratch`.
///
/// # Errors
/// Fails if the store cannot be read or `scratch` cannot be used. That says nothing about the backups.
pub async fn verify_backups(
    repository: &Repository,
    only: Option<u64>,
    scratch: &Path,
    lost: LostMessages,
    progress: Progress<'_>,
) -> Result<Verified, BackupError> {
    let scratch = ScratchDirectory(scratch);
    (repository.verify_by_restoring(only, &scratch, lost, progress)).await
}

/// Creates a temporary data directory in `scratch`, and returns it with its settings and the empty directory of its log.
pub(in crate::backup) fn scratch_log(
    scratch: &Path,
) -> Result<(TempDir, Config, Store), BackupError> {
    let directory = tempfile::Builder::new()
        .prefix("millpond-verify-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(scratch)?;
    let mut config = Config { data: directory.path().to_owned(), ..Config::default() };
    config.log.segment_bytes = SEGMENT_BYTES;
    let storage = lock_storage(&mut config)?;
    Ok((directory, config, storage))
}

struct ScratchDirectory<'a>(&'a Path);

impl Scratch for ScratchDirectory<'_> {
    fn free_bytes(&self) -> Option<u64> {
        let space = space_of(self.0).ok()?;
        (space.total_bytes > 0).then_some(space.free_bytes)
    }

    async fn restore(
        &self,
        repository: &Repository,
        selected: &Selected,
        progress: Progress<'_>,
    ) -> Result<Vec<Loss>, BackupError> {
        let restoring = async {
            let (_directory, config, storage) = scratch_log(self.0)?;
            repository.download(selected, &storage, progress).await?;
            let taken = spawn_blocking(move || take_over(&config, &storage)).await;
            Ok::<_, BackupError>(taken.map_err(io::Error::other)??.losses)
        };
        restoring.await.map_err(|error| match error {
            BackupError::Disk(_) | BackupError::Directory(_) => BackupError::Trial {
                number: selected.base.number,
                scratch: self.0.to_owned(),
                source: Box::new(error),
            },
            error => error,
        })
    }
}
