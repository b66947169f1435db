//! Atomic replacement of small files. After a crash, the file has either its old or its new contents.
//!
//! Used for keys, certificates and the clock anchor. The log manages its own files.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The read permissions of a file.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Readers {
    /// Only the owner, for private keys.
    Owner,
    /// All users, for certificates.
    Everyone,
}

/// Atomically and durably replaces the contents of `path`.
///
/// # Errors
/// If any step fails, `path` holds either the old or the new contents.
pub(crate) fn replace(path: &Path, bytes: &[u8], readers: Readers) -> io::Result<()> {
    let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    let temporary = Path::new(&temporary);
    remove_if_exists(temporary)?;
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(match readers {
            Readers::Owner => 0o600,
            Readers::Everyone => 0o644,
        })
        .open(temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(temporary, path)?;
    File::open(directory)?.sync_all()
}

/// Reads `path`, or returns `None` if it does not exist.
///
/// # Errors
/// Fails if the file exists but cannot be read.
pub(crate) fn read_if_exists(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Removes `path`, if it exists.
pub(crate) fn remove_if_exists(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn replace_sets_the_mode_and_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.key");
        std::fs::write(directory.path().join("a.key.tmp"), b"left by a crash").unwrap();
        replace(&path, b"one", Readers::Everyone).unwrap();
        replace(&path, b"two", Readers::Owner).unwrap();
        assert_eq!(read_if_exists(&path).unwrap().unwrap(), b"two");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(directory.path().read_dir().unwrap().count(), 1);
    }

    #[test]
    fn a_missing_file_is_none_and_not_an_error() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(read_if_exists(&directory.path().join("none")).unwrap(), None);
    }
}
