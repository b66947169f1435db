//! Bounds the descriptors of sealed segments, whose number grows with the backlog.
//!
//! A directory keeps a fixed share of the limit on open files for them. Any further segment is opened for each read, so the
//! size of a log does not depend on that limit. A read through a map needs no descriptor.

use std::fs::File;
use std::io;
use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{Mode, OFlags, openat};
use rustix::process::{Resource, getrlimit};

use crate::storage::platform::advise_random;

/// The sealed segments of a directory keep at most the limit on open files, divided by this, open.
pub const KEPT_FILES_DIVISOR: u64 = 16;

/// The number of further descriptors that a directory may keep open. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct Slots(Arc<AtomicU64>);

/// One of the [`Slots`], which is returned on drop.
#[derive(Debug)]
pub(super) struct Slot(Slots);

#[derive(Debug)]
pub(super) enum Descriptor {
    Open { file: File, slot: Option<Slot> },
    Closed { inode: u64 },
}

/// A file that is open for one use.
pub(super) enum Opened<'a> {
    Kept(&'a File),
    Reopened(File),
}

impl Slots {
    pub fn new(count: u64) -> Self {
        Self(Arc::new(AtomicU64::new(count)))
    }

    pub fn of_process() -> Self {
        Self::new(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / KEPT_FILES_DIVISOR)
    }

    fn take(&self) -> Option<Slot> {
        let order = Ordering::Relaxed;
        let taken = self.0.try_update(order, order, |free| free.checked_sub(1));
        taken.is_ok().then(|| Slot(self.clone()))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let Slots(free) = &self.0;
        free.fetch_add(1, Ordering::Relaxed);
    }
}

impl Descriptor {
    pub fn new(file: File) -> Self {
        Self::Open { file, slot: None }
    }

    /// Takes a slot, or closes the file if none is free.
    pub fn keep_or_close(&mut self, slots: &Slots) {
        if let Self::Open { file, slot } = self
            && slot.is_none()
        {
            *slot = slots.take();
            if slot.is_none()
                && let Ok(metadata) = file.metadata()
            {
                *self = Self::Closed { inode: metadata.ino() };
            }
        }
    }

    /// Returns the file, which was opened at `path` in `directory`. Fails if it is closed and no longer has that name.
    pub fn get(&self, directory: &File, path: &Path) -> io::Result<Opened<'_>> {
        let inode = match self {
            Self::Open { file, .. } => return Ok(Opened::Kept(file)),
            Self::Closed { inode } => *inode,
        };
        let name = path.file_name().ok_or(io::ErrorKind::NotFound)?;
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let file = File::from(openat(directory, name, flags, Mode::empty())?);
        // The kernel's read-ahead would be wasted on a descriptor for one read.
        advise_random(&file);
        if file.metadata()?.ino() == inode {
            Ok(Opened::Reopened(file))
        } else {
            Err(io::Error::new(io::ErrorKind::NotFound, "the file has been replaced"))
        }
    }
}

impl Deref for Opened<'_> {
    type Target = File;

    fn deref(&self) -> &File {
        match self {
            Self::Kept(file) => file,
            Self::Reopened(file) => file,
        }
    }
}
