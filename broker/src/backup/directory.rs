//! The parts of keeping backups in a directory that the object store library does not cover.

use std::fs::{DirBuilder, DirEntry, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::hold::HOLD;
use super::read_back::VERIFIED;
use super::repository::{BACKUPS, DATA, LATEST, PENDING, PRUNING};
use crate::host::random_id;
use crate::outbound::causes;

/// A file that every broker's data directory has.
const DATA_DIRECTORY_MARK: &str = "log/manifest";
/// The reason why backups are kept out of data directories.
pub(super) const OUTSIDE: &str =
    "where they would be lost or deleted with it; choose a place outside it";

/// Creates the directory if it is missing, so that only its owner can read the backups.
pub(super) fn create(path: &Path) -> Result<(), String> {
    // The directory itself may exist and be readable by all, so the two that hold messages and keys are private too.
    let private = contents(path);
    let mut enclosing = private.iter().flat_map(|directory| directory.ancestors());
    if let Some(data) = enclosing.find(|data| data.join(DATA_DIRECTORY_MARK).is_file()) {
        let data = data.display();
        return Err(format!("that puts backups into the data directory {data}, {OUTSIDE}"));
    }
    if private.iter().all(|directory| directory.is_dir()) {
        return Ok(());
    }
    let mut builder = DirBuilder::new();
    builder.recursive(true).mode(0o700);
    for directory in &private {
        builder.create(directory).map_err(|error| error.to_string())?;
    }
    // A full disk may have no room for the directory of a pruner's marker. The library deletes one that is empty.
    builder.create(path.join(PRUNING).join("keep")).map_err(|error| error.to_string())?;
    // Make the new names durable. A directory that cannot be opened was not created here.
    for parent in path.ancestors() {
        let _ = File::open(parent).and_then(|parent| parent.sync_all());
    }
    Ok(())
}

/// Returns whether backups at `path` would lie within `data`. Neither has to exist.
pub(super) fn is_within(path: &Path, data: &Path) -> bool {
    let data = resolve(data);
    contents(path).iter().any(|directory| directory.starts_with(&data))
}

/// Returns whether a conditional write may have failed because the file system has no hard links.
pub(super) fn lacks_hard_links(error: &object_store::Error) -> bool {
    causes(error).any(|cause| {
        let errno = cause.downcast_ref().and_then(Errno::from_io_error);
        matches!(errno, Some(Errno::PERM | Errno::OPNOTSUPP | Errno::NOSYS))
    })
}

/// Writes a whole file durably and without a hard link, unless it exists.
pub(super) fn write_new(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let parent = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    // Like the library's temporary files, it is named `NAME#NUMBER`, so that listings skip it and pruning finds it.
    let mut prefix = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned();
    prefix.push(format!("#{}", random_id()));
    let mut staged = tempfile::Builder::new().prefix(&prefix).rand_bytes(0).tempfile_in(parent)?;
    staged.write_all(bytes)?;
    staged.as_file().sync_all()?;
    // Some file systems store a file only when it is closed.
    let staged = staged.into_temp_path();
    match renameat_with(CWD, &*staged, CWD, path, RenameFlags::NOREPLACE) {
        Ok(()) | Err(Errno::EXIST) => File::open(parent)?.sync_all(),
        Err(errno) => Err(errno.into()),
    }
}

/// Deletes the temporary files that killed uploads have left, if they were last written before a time. Returns their size.
///
/// The library writes each object as `NAME#NUMBER` and then renames it. It neither lists nor deletes such names.
pub(super) fn remove_staged(root: &Path, before: SystemTime) -> io::Result<u64> {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let of_keys = entries(&root.join(DATA))?.into_iter().map(|key| key.path());
    let fixed = [BACKUPS, PENDING, PRUNING].map(|name| root.join(name));
    let mut bytes = 0;
    for directory in of_keys.chain(fixed).chain([root.to_owned()]) {
        for entry in entries(&directory)? {
            let name = entry.file_name();
            let parts = name.to_str().and_then(|name| name.split_once('#'));
            // The root may also have the files of other programs.
            let is_staged = parts.is_some_and(|(object, number)| {
                is_number(number)
                    && (directory != root || [LATEST, HOLD, VERIFIED].contains(&object))
            });
            if is_staged
                && let Ok(file) = entry.metadata()
                && file.is_file()
                && file.modified()? < before
            {
                match std::fs::remove_file(entry.path()) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    removed => bytes += removed.map(|()| file.len())?,
                }
                // This succeeds only if the key has nothing else.
                if directory.starts_with(root.join(DATA)) {
                    let _ = std::fs::remove_dir(&directory);
                }
            }
        }
    }
    Ok(bytes)
}

/// Lists a directory, which another process may have deleted.
fn entries(directory: &Path) -> io::Result<Vec<DirEntry>> {
    use io::ErrorKind::{NotADirectory, NotFound};
    match std::fs::read_dir(directory) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(Vec::new()),
        entries => entries?.collect(),
    }
}

/// Returns the real paths of the directories that hold the backups at `path`.
fn contents(path: &Path) -> [PathBuf; 2] {
    [BACKUPS, DATA].map(|name| resolve(&path.join(name)))
}

/// Returns an absolute path without `..`, and without symbolic links as far as it exists.
fn resolve(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut resolved = PathBuf::new();
    for component in absolute.components() {
        match component {
            Component::ParentDir => _ = resolved.pop(),
            name => resolved.push(name),
        }
        resolved = resolved.canonicalize().unwrap_or(resolved);
    }
    resolved
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_and_keys_are_private_in_a_directory_that_already_exists() {
        use std::os::unix::fs::PermissionsExt;
        let root = tempfile::tempdir().unwrap();
        create(root.path()).unwrap();
        for name in [BACKUPS, DATA] {
            let mode = root.path().join(name).metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o700);
        }
    }

    #[test]
    fn a_place_within_the_data_directory_is_found_however_it_is_written() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        std::fs::create_dir(at("data")).unwrap();
        std::os::unix::fs::symlink(at("data"), at("link")).unwrap();
        for (path, data) in [
            ("data", "data"),
            ("link/b", "data"),
            ("data/b", "link"),
            ("new/b", "x/../new"),
            ("", "data"),
        ] {
            assert!(is_within(&at(path), &at(data)), "{path} in {data}");
        }
        for (path, data) in [("data2", "data"), ("data/../b", "data"), ("", "broker")] {
            assert!(!is_within(&at(path), &at(data)), "{path} in {data}");
        }
    }

    #[test]
    fn a_write_without_a_hard_link_never_replaces_a_file() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("1");
        write_new(&path, b"first").unwrap();
        write_new(&path, b"second").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"first");
        assert_eq!(root.path().read_dir().unwrap().count(), 1);
    }
}
