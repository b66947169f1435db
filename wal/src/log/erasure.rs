//! Supports erasure, which removes deleted data from the disk within a deadline. This module
//! handles the files that the manifest does not list.
//!
//! The time up to which erasure is complete is stored in the name of an empty file, `erased-TIME`.
//! Saving it therefore needs no disk space, and a crash cannot tear it.

use std::io;

use super::Log;
use crate::format::segment::parse_file_name;
use crate::snapshot;
use crate::storage::{Storage, create_empty};

const ERASED_PREFIX: &str = "erased-";

impl<S: Storage> Log<S> {
    /// Returns the time that [`Self::save_erased`] saved last. If that call was interrupted, the
    /// result may be the time that was saved before it.
    pub fn erased(&self) -> io::Result<Option<u64>> {
        let names = self.storage.list()?;
        let times = names.iter().filter_map(|it| it.strip_prefix(ERASED_PREFIX));
        let times = times.filter_map(|hex| u64::from_str_radix(hex, 16).ok());
        Ok(times.min())
    }

    /// Makes all deletions so far durable, and then saves a time.
    pub fn save_erased(&self, time: u64) -> io::Result<()> {
        let name = format!("{ERASED_PREFIX}{time:016x}");
        self.storage.sync_dir()?;
        create_empty(&self.storage, &name)?;
        self.storage.sync_dir()?;
        for old in self.storage.list()? {
            if old.starts_with(ERASED_PREFIX) && old != name {
                self.storage.remove(&old)?;
            }
        }
        self.storage.sync_dir()
    }

    /// Deletes the files in which recovery has saved torn writes for inspection. If `spares_last`
    /// is true, the files from the most recent recovery are kept.
    pub fn remove_torn(&self, spares_last: bool) -> io::Result<()> {
        let last = format!("-{:08x}.bin", self.report.epoch);
        for name in self.storage.list()? {
            if name.starts_with("torn-") && !(spares_last && name.ends_with(&last)) {
                self.storage.remove(&name)?;
            }
        }
        Ok(())
    }

    /// Returns the files that hold records or state but are not part of the log: those that are
    /// being written or received, and those that are waiting for deletion.
    pub fn unlisted_files(&self) -> io::Result<Vec<String>> {
        let state = self.manifest.state();
        let mut names = self.storage.list()?;
        names.retain(|name| match parse_file_name(name) {
            Some((id, _)) => state.file_name(id).as_ref() != Some(name),
            None if snapshot::number_of(name).is_some() => {
                !state.snapshots.iter().any(|it| it.files.contains(name))
            }
            None => name.starts_with("incoming-"),
        });
        Ok(names)
    }
}
