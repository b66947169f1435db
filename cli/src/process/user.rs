//! Hands a directory, and then this process, from root to another user.

use std::env;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use millpond_broker::internal::LOG_FOLDER;
use rustix::fs::{AtFlags, Dir, FileType, Gid, Mode, OFlags, Uid, chownat, open, openat, statat};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::logging;
use crate::output::{self, Format};

/// The deepest directory that is entered. Each level holds two descriptors, and a broker's own files need three levels.
const DEPTH_MAX: usize = 32;

/// When dropped, gives the files that root has written into another user's data directory to that user.
pub struct OwnerGuard {
    data: PathBuf,
    format: Format,
}

impl OwnerGuard {
    pub fn new(data: &Path, format: Format) -> Self {
        Self { data: data.to_owned(), format }
    }
}

impl Drop for OwnerGuard {
    fn drop(&mut self) {
        // A mistyped path must not change the owners in some other directory.
        let is_data = self.data.join(LOG_FOLDER).join("manifest").exists();
        if is_data
            && geteuid().is_root()
            && let Ok(found) = fs::metadata(&self.data)
            && found.uid() != 0
            && let Err(error) = give_directory(&self.data, (found.uid(), found.gid()))
        {
            let text = format!(
                "cannot give the new files in {} to its owner: {error}; do that with `chown -R` before you start the broker",
                self.data.display()
            );
            output::warn(self.format, text);
        }
    }
}

/// Creates the directory if it is missing, and gives it and everything in it to a user and a group.
///
/// That user may have written its contents. So each name is resolved from its open parent, and no symbolic link in it is
/// followed. `path` itself may be a link, if root made it. A file with several hard links keeps its owner, because its
/// other names may be outside the directory.
pub fn give_directory(path: &Path, ids: (u32, u32)) -> io::Result<()> {
    // A slash at the end would make the kernel follow a link.
    let path: PathBuf = path.components().collect();
    fs::create_dir_all(&path)?;
    let own = fs::symlink_metadata(&path)?;
    if own.is_symlink() && own.uid() != 0 {
        return Err(io::Error::other("it is a symbolic link that root does not own"));
    }
    if path.canonicalize()?.parent().is_none() {
        return Err(io::Error::other("it is the root directory"));
    }
    let mut flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    flags.set(OFlags::NOFOLLOW, !own.is_symlink());
    give_entries(&open(&path, flags, Mode::empty())?, ids, 0)
}

fn give_entries(directory: &OwnedFd, ids: (u32, u32), depth: usize) -> io::Result<()> {
    if depth > DEPTH_MAX {
        let text = format!("it has more than {DEPTH_MAX} levels of directories");
        return Err(io::Error::other(text));
    }
    let user = Some(Uid::from_raw(ids.0));
    let group = Some(Gid::from_raw(ids.1));
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if name == c".." {
            continue;
        }
        let found = statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let is_directory = FileType::from_raw_mode(found.st_mode) == FileType::Directory;
        if is_directory && name != c"." {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
            let child = openat(directory, name, flags, Mode::empty())?;
            give_entries(&child, ids, depth + 1)?;
        } else if (found.st_uid, found.st_gid) != ids {
            if !is_directory && found.st_nlink > 1 {
                tracing::warn!(
                    file = ?name,
                    "a file in the data directory keeps its owner, because it has another hard link; if the broker \
                     needs it, replace it with a copy"
                );
                continue;
            }
            match chownat(directory, name, user, group, AtFlags::SYMLINK_NOFOLLOW) {
                // Something that is mounted read-only, such as a certificate, needs no new owner.
                Ok(()) | Err(Errno::ROFS) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

/// Replaces this process with the same command, run by a user and a group and without root's other groups. It keeps its
/// ID. Returns only on failure.
pub fn restart_as((user, group): (u32, u32)) -> io::Error {
    let program = match env::current_exe() {
        Ok(program) => program,
        Err(error) => return error,
    };
    logging::finish();
    let mut words = env::args_os();
    let mut command = Command::new(program);
    command.arg0(words.next().unwrap_or_default()).args(words);
    command.uid(user).gid(group).exec()
}
