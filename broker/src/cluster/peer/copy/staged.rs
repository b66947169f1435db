//! The staged files of a copy, which outlast a broken connection and a restart. Everything here blocks on the disk.
//!
//! A file that is whole and synced has its final name. Until then it is `part-FINGERPRINT-SYNCED`, and is renamed
//! after each sync. So the names never claim more than would survive a power loss, and no other state is needed.

use std::collections::BTreeSet;
use std::io;

use millpond_wal::storage::{
    BLOCK_BYTES, DirFile, DirStorage, Staging, Storage, StorageFile, is_full, read_exact_at,
    try_fallocate,
};
use xxhash_rust::xxh3::xxh3_128;

use super::Activity;
use crate::resources::disk::space_of;

/// One file of a copy.
#[derive(Clone)]
pub(super) struct File {
    pub name: String,
    pub bytes: u64,
    /// `None` if the sender cannot resume.
    pub fingerprint: Option<u128>,
    /// The bytes that are staged and synced.
    pub held: u64,
}

/// A file that is being written.
pub(super) struct Part {
    staging: Staging<DirStorage>,
    handle: DirFile,
    pub file: File,
    pub written: u64,
}

/// Identifies the contents of a segment or snapshot file by its length and its first and last blocks. Those hold its
/// identity and a digest of all its checksums. Names would not do, because members number their files independently.
pub(super) fn fingerprint(file: &DirFile, bytes: u64) -> io::Result<u128> {
    let edge = bytes.min(BLOCK_BYTES as u64);
    let mut edges = vec![0; 2 * edge as usize];
    let (first, last) = edges.split_at_mut(edge as usize);
    read_exact_at(file, 0, first)?;
    read_exact_at(file, bytes - edge, last)?;
    edges.extend(bytes.to_le_bytes());
    Ok(xxh3_128(&edges))
}

/// Sets how much of each file is staged. Returns the names and lengths of the staged files that are of no use.
pub(super) fn survey(
    staging: &Staging<DirStorage>,
    files: &mut [File],
    activity: &Activity,
) -> io::Result<Vec<(String, u64)>> {
    let mut names: BTreeSet<_> = staging.list()?.into_iter().collect();
    for file in files {
        if let Some((name, held)) = find(staging, &names, file) {
            names.remove(&name);
            file.held = held;
        }
        activity.note();
    }
    let with_length = |name: String| {
        let bytes = staging.open_read(&name).and_then(|file| file.len());
        (name, bytes.unwrap_or(0))
    };
    Ok(names.into_iter().map(with_length).collect())
}

/// Returns the name under which `file` is staged, and how much of it. A file that cannot be read does not count.
fn find(
    staging: &Staging<DirStorage>,
    names: &BTreeSet<String>,
    file: &File,
) -> Option<(String, u64)> {
    let expected = file.fingerprint?;
    if names.contains(&file.name) {
        let whole = staging.open_read(&file.name).ok()?;
        let found = fingerprint(&whole, whole.len().ok()?).ok()?;
        return (found == expected).then(|| (file.name.clone(), file.bytes));
    }
    let prefix = file.part_prefix();
    let name = names.range(prefix.clone()..).next()?;
    let held = name.strip_prefix(&prefix)?.parse().ok()?;
    (held < file.bytes).then(|| (name.clone(), held))
}

/// Returns whether `bytes` more fit into the log's directory.
pub(super) fn has_room(storage: &DirStorage, bytes: u64) -> bool {
    // Some file systems report no size.
    let space = space_of(storage.path());
    if space.is_ok_and(|space| space.total_bytes > 0 && space.free_bytes < bytes) {
        return false;
    }
    // Only an allocation reveals a quota. The file has no name, so its space is free again however this ends.
    let allocated =
        tempfile::tempfile_in(storage.path()).and_then(|file| try_fallocate(&file, bytes));
    !allocated.is_err_and(|error| is_full(error.kind()))
}

impl File {
    fn staged_name(&self) -> String {
        if self.held == self.bytes {
            self.name.clone()
        } else {
            format!("{}{}", self.part_prefix(), self.held)
        }
    }

    fn part_prefix(&self) -> String {
        format!("part-{:032x}-", self.fingerprint.unwrap_or(0))
    }
}

impl Part {
    /// Opens or creates a file, to continue after its synced bytes.
    pub fn open(staging: Staging<DirStorage>, file: File) -> io::Result<Self> {
        let handle = match staging.open(&file.staged_name()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                staging.create(&file.staged_name())?
            }
            opened => opened?,
        };
        Ok(Self { staging, handle, written: file.held, file })
    }

    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.handle.write_at(self.written, bytes)?;
        self.written += bytes.len() as u64;
        Ok(())
    }

    /// Syncs what was written, and records that in the file's name.
    pub fn save(&mut self) -> io::Result<()> {
        self.handle.sync_data()?;
        let before = self.file.staged_name();
        self.file.held = self.written;
        self.staging.rename(&before, &self.file.staged_name())
    }
}
