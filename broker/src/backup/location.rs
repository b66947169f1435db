//! Checks a backup location, and opens its store.

use std::fmt;

use object_store::ObjectStore;
use object_store::local::LocalFileSystem;
use object_store::path::Path;

use super::{BackupError, Repository, bucket, directory};
use crate::config::{Config, ConfigError, Location};

/// Checks that the continuous backup would outlive the data directory.
pub(crate) fn check_outside(config: &Config) -> Result<(), ConfigError> {
    match config.backup.location()? {
        Some(Location::Directory(path)) if directory::is_within(&path, &config.data) => {
            let data = config.data.display();
            let problem =
                format!("puts backups into the data directory {data}, {}", directory::OUTSIDE);
            Err(ConfigError::Value { key: "backup.to", problem })
        }
        _ => Ok(()),
    }
}

/// Checks that the environment has what the continuous backup's bucket needs. A directory is created when it is first
/// written.
pub(crate) fn check_environment(config: &Config) -> Result<(), ConfigError> {
    let Some(location @ Location::Bucket { .. }) = config.backup.location()? else {
        return Ok(());
    };
    Repository::open(&location).map(drop).map_err(|error| ConfigError::Value {
        key: "backup.to",
        problem: format!("is set, but the broker {error}"),
    })
}

impl Location {
    /// Prepares a directory for writing. A bucket must exist.
    pub(super) fn create(&self) -> Result<(), BackupError> {
        match self {
            Self::Directory(path) => {
                directory::create(path).map_err(|problem| self.unusable(problem))
            }
            Self::Bucket { .. } => Ok(()),
        }
    }

    /// Returns the store and the prefix in it. It sends no request.
    pub(super) fn open(&self) -> Result<(Box<dyn ObjectStore>, Path), BackupError> {
        match self {
            Self::Directory(path) => {
                std::fs::read_dir(path).map_err(|error| self.unusable(error))?;
                let store =
                    LocalFileSystem::new_with_prefix(path).map_err(|error| self.unusable(error))?;
                let store = store.with_fsync(true).with_automatic_cleanup(true);
                Ok((Box::new(store), Path::default()))
            }
            Self::Bucket { bucket, prefix } => {
                let store = bucket::open(bucket).map_err(|problem| self.unusable(problem))?;
                Ok((Box::new(store), prefix.clone()))
            }
        }
    }

    pub(super) fn unusable(&self, problem: impl fmt::Display) -> BackupError {
        BackupError::Location(format!("cannot use {self}: {problem}"))
    }
}
