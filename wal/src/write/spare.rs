//! Spares: segment files that are preallocated before they are needed.
//!
//! With a spare, starting a segment is only a rename, and startup on a full disk needs no new space. A file gets its
//! final `spare-` name only after its allocation is durable. An unfinished spare is deleted at the next startup.

use std::io;

use crate::error::JobError;
use crate::storage::{Storage, StorageFile, create_empty};

/// A job that preallocates one segment file.
pub struct SpareJob<S: Storage> {
    storage: S,
    spare: Spare,
}

/// The result of a [`SpareJob`], to be passed to `Log::install_spare`.
#[derive(Debug)]
pub struct SpareDone(pub(crate) Spare);

#[derive(Clone, Debug)]
pub(crate) struct Spare {
    pub number: u64,
    pub bytes: u64,
}

impl Spare {
    pub fn name(&self) -> String {
        format!("spare-{:016x}", self.number)
    }
}

impl<S: Storage> SpareJob<S> {
    pub(crate) fn new(storage: S, spare: Spare) -> SpareJob<S> {
        SpareJob { storage, spare }
    }

    pub fn run(self) -> Result<SpareDone, JobError> {
        let unfinished = format!("{}{UNFINISHED}", self.spare.name());
        match self.reserve(&unfinished) {
            Ok(()) => Ok(SpareDone(self.spare)),
            Err(source) => {
                // Best effort: an unfinished spare is harmless.
                let _ = self.storage.remove(&unfinished);
                Err(JobError { what: "preallocate", file: unfinished, source })
            }
        }
    }

    fn reserve(&self, unfinished: &str) -> io::Result<()> {
        let file = create_empty(&self.storage, unfinished)?;
        file.preallocate(self.spare.bytes)?;
        file.sync_data()?;
        self.storage.rename(unfinished, &self.spare.name())?;
        self.storage.sync_dir()
    }
}

/// Deletes the spares of a log that is not open.
pub fn remove_spares(storage: &impl Storage) -> io::Result<()> {
    let mut names = storage.list()?;
    names.retain(|name| parse_spare_name(name).is_some());
    names.iter().try_for_each(|name| storage.remove(name))
}

/// The parsed name of a spare file.
pub(crate) enum SpareName {
    Ready(u64),
    Unfinished,
}

pub(crate) fn parse_spare_name(name: &str) -> Option<SpareName> {
    let rest = name.strip_prefix("spare-")?;
    if rest.ends_with(UNFINISHED) {
        return Some(SpareName::Unfinished);
    }
    u64::from_str_radix(rest, 16).ok().map(SpareName::Ready)
}

const UNFINISHED: &str = ".new";
