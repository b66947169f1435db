//! [`Storage`] in a real directory, which one process locks.
//!
//! - The lock is an `flock` on the file `LOCK`, so it is released however the process ends. The file holds the owner's
//!   pid, which is used only in error messages.
//! - Durable writes use a second descriptor with `O_DIRECT | O_DSYNC`. That takes one system call and one device write,
//!   bypasses the page cache, and reports an error to the call that caused it. On ext4 it was at least as fast as write
//!   and `fdatasync` at every size from 4 KiB to 1 MiB (preallocated: 126 against 133 us at 4 KiB, 244 against 360 us
//!   at 256 KiB). If a probe at startup shows that it is not available, write and `fdatasync` are used.
//! - Errors are never retried. Only an interrupted system call is resumed.

mod descriptor;

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::thread::ScopedJoinHandle;

use parking_lot::Mutex;
use rustix::fs::FlockOperation;
use thiserror::Error;

pub use self::descriptor::KEPT_FILES_DIVISOR;
use self::descriptor::{Descriptor, Opened, Slots};
use super::platform::{
    advise_random, evict_cached, open_direct, open_direct_to_read, prefetch, try_fallocate,
};
use super::{BLOCK_BYTES, Map, Storage, StorageFile, check_aligned, check_name};
use crate::storage::buffer::{AlignedBuf, BufferPool, HUGE_PAGE_BYTES};

/// Whether sealed files are memory-mapped, or read with system calls that can return errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mapping {
    On,
    Off,
}

/// The reason why a directory could not be opened and locked.
#[derive(Debug, Error)]
pub enum DataDirError {
    #[error(
        "another broker (pid {}) has locked {}; stop it, or choose another data directory",
        pid_text(*pid), path.display()
    )]
    Held { path: PathBuf, pid: Option<u32> },
    #[error(
        "{} is not writable; grant this user write permission or, if the file system is read-only, use a copy \
         of the directory",
        path.display()
    )]
    ReadOnly { path: PathBuf },
    #[error("cannot open the directory {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// A locked directory. The lock is held until the last clone and the last open file are dropped.
#[derive(Clone, Debug)]
pub struct DirStorage {
    dir: Arc<LockedDir>,
}

#[derive(Debug)]
struct LockedDir {
    path: PathBuf,
    handle: File,
    /// Closing this file releases the lock.
    _lock: File,
    mapping: Mapping,
    /// The number of live memory maps.
    maps: Arc<AtomicUsize>,
    slots: Slots,
    durable: DurablePath,
    /// Aligned buffers for direct reads into unaligned memory.
    bounce: BufferPool,
    /// Huge-page buffers for `DirFile::coalesced`.
    coalescing: BufferPool,
}

/// The way in which writes are made durable in this directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DurablePath {
    Direct,
    WriteThenSync,
}

impl DirStorage {
    /// Locks the directory and probes whether it supports direct I/O. A missing directory is created, accessible only
    /// to its owner.
    pub fn open(path: impl AsRef<Path>, mapping: Mapping) -> Result<DirStorage, DataDirError> {
        let path = path.as_ref();
        let fail = |source: io::Error| DataDirError::of(path, source);
        create_dir(path).map_err(fail)?;
        let lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(FILE_MODE)
            .open(path.join(LOCK_NAME))
            .map_err(fail)?;
        if let Err(e) = rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            return Err(match e {
                rustix::io::Errno::WOULDBLOCK => {
                    DataDirError::Held { path: path.to_owned(), pid: read_pid(&lock) }
                }
                e => fail(e.into()),
            });
        }
        let bounce = BufferPool::new(BOUNCE_IDLE_BYTES_MAX);
        let durable = write_pid(path, &lock, &bounce).map_err(fail)?;
        let handle = File::open(path).map_err(fail)?;
        // Also lock the directory itself, in case the lock file was deleted. If the file system
        // cannot lock directories, rely on the lock file alone.
        let locked = rustix::fs::flock(&handle, FlockOperation::NonBlockingLockExclusive);
        if locked == Err(rustix::io::Errno::WOULDBLOCK) {
            let path = path.to_owned();
            return Err(DataDirError::Held { path, pid: None });
        }
        Ok(DirStorage {
            dir: Arc::new(LockedDir {
                path: path.to_owned(),
                handle,
                _lock: lock,
                mapping,
                maps: Arc::default(),
                slots: Slots::of_process(),
                durable,
                bounce,
                coalescing: BufferPool::new(COALESCING_IDLE_BYTES_MAX),
            }),
        })
    }

    pub fn path(&self) -> &Path {
        &self.dir.path
    }

    fn path_of(&self, name: &str) -> io::Result<PathBuf> {
        check_name(name)?;
        Ok(self.dir.path.join(name))
    }

    fn writable(&self, file: File, path: &Path) -> io::Result<DirFile> {
        let direct = match self.dir.durable {
            DurablePath::Direct => Some(open_direct(path)?),
            DurablePath::WriteThenSync => None,
        };
        Ok(DirFile {
            file: Descriptor::new(file),
            direct,
            path: path.to_owned(),
            access: Access::ReadWrite,
            dir: self.dir.clone(),
        })
    }
}

impl Storage for DirStorage {
    type File = DirFile;

    fn create(&self, name: &str) -> io::Result<DirFile> {
        let path = self.path_of(name)?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(FILE_MODE)
            .open(&path)?;
        self.writable(file, &path)
    }

    fn open(&self, name: &str) -> io::Result<DirFile> {
        let path = self.path_of(name)?;
        let file = OpenOptions::new().read(true).write(true).open(&path)?;
        self.writable(file, &path)
    }

    fn open_read(&self, name: &str) -> io::Result<DirFile> {
        let path = self.path_of(name)?;
        Ok(DirFile {
            file: Descriptor::new(File::open(&path)?),
            direct: None,
            path,
            access: Access::Read,
            dir: self.dir.clone(),
        })
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.dir.path)? {
            let entry = entry?;
            let name = entry.file_name();
            // Other entries, including the lock file, do not belong to the log.
            if let Some(name) = name.to_str()
                && check_name(name).is_ok()
                && entry.file_type()?.is_file()
            {
                names.push(name.to_owned());
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.path_of(from)?, self.path_of(to)?)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.path_of(name)?)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.dir.handle.sync_all()
    }

    /// Runs the closures concurrently, `one` on a new thread.
    fn both<A: Send, B: Send>(
        &self,
        one: impl FnOnce() -> A + Send,
        other: impl FnOnce() -> B + Send,
    ) -> (A, B) {
        let one = Mutex::new(Some(one));
        let do_one = || {
            let one = one.lock().take();
            one.map(|one| one())
        };
        std::thread::scope(|scope| {
            // If the thread cannot be spawned, run `one` here afterwards.
            let thread = std::thread::Builder::new().spawn_scoped(scope, do_one);
            let other = other();
            let one = match thread.map(ScopedJoinHandle::join) {
                Ok(Ok(one)) => one,
                Ok(Err(panic)) => std::panic::resume_unwind(panic),
                Err(_) => do_one(),
            };
            (one.expect("the closure ran on exactly one thread"), other)
        })
    }
}

/// An open file of a [`DirStorage`].
#[derive(Debug)]
pub struct DirFile {
    file: Descriptor,
    /// The same file opened with `O_DIRECT | O_DSYNC`. It is `None` for read-only files and without direct I/O.
    direct: Option<File>,
    /// The path at which the file was opened.
    path: PathBuf,
    access: Access,
    /// Keeps the directory locked while any of its files is open.
    dir: Arc<LockedDir>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Read,
    ReadWrite,
}

impl StorageFile for DirFile {
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.opened()?.write_all_at(data, offset)
    }

    fn write_durable_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        check_aligned(offset, data.len())?;
        match &self.direct {
            Some(direct) if data.as_ptr().addr().is_multiple_of(BLOCK_BYTES) => {
                let coalesced = self.coalesced(data);
                direct.write_all_at(coalesced.as_deref().unwrap_or(data), offset)
            }
            _ => {
                self.opened()?.write_all_at(data, offset)?;
                self.opened()?.sync_data()
            }
        }
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        read_full_at(&*self.opened()?, offset, buf)
    }

    fn read_uncached_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let is_aligned = check_aligned(offset, buf.len()).is_ok()
            && buf.as_ptr().addr().is_multiple_of(BLOCK_BYTES);
        match &self.direct {
            Some(direct) if is_aligned => read_full_at(direct, offset, buf),
            Some(direct) => self.read_direct_at(direct, offset, buf),
            None => {
                if let Some(bytes) = NonZeroU64::new(buf.len() as u64) {
                    evict_cached(&*self.opened()?, offset, bytes)?;
                }
                read_full_at(&*self.opened()?, offset, buf)
            }
        }
    }

    /// Opens a read-only file again for this one read, so that sealed files do not need two descriptors each. If the
    /// file has been unlinked meanwhile, it is read through the page cache.
    fn read_past_cache_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        check_aligned(offset, buf.len())?;
        let own = match (self.dir.durable, self.access) {
            (DurablePath::Direct, Access::Read) => open_direct_to_read(&self.path).ok(),
            _ => None,
        };
        let direct = own.as_ref().or(self.direct.as_ref());
        let is_aligned = buf.as_ptr().addr().is_multiple_of(BLOCK_BYTES);
        match direct.filter(|_| is_aligned) {
            Some(direct) => read_full_at(direct, offset, buf),
            None => self.read_at(offset, buf),
        }
    }

    fn will_need(&self, range: Range<u64>) {
        if let Some(bytes) = NonZeroU64::new(range.end.saturating_sub(range.start))
            && let Ok(file) = self.opened()
        {
            prefetch(&file, range.start, bytes);
        }
    }

    fn expect_random_reads(&self) {
        if let Ok(file) = self.opened() {
            advise_random(&file);
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.opened()?.sync_data()
    }

    fn preallocate(&self, bytes: u64) -> io::Result<()> {
        // XFS fails `fallocate` unless the whole size is free, even if the file already has that space.
        if bytes == 0 || self.has_space_for(bytes)? {
            return Ok(());
        }
        if try_fallocate(&*self.opened()?, bytes)? {
            return Ok(());
        }
        self.write_zeros_up_to(bytes)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.opened()?.set_len(bytes)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.opened()?.metadata()?.len())
    }

    fn allow_closing(&mut self) {
        if self.access == Access::Read {
            self.file.keep_or_close(&self.dir.slots);
        }
    }

    fn map(&self) -> io::Result<Option<Map>> {
        match (self.dir.mapping, self.access) {
            (Mapping::On, Access::Read) => Map::of(&*self.opened()?, &self.dir.maps),
            // A writable file is not sealed, and only sealed files may be mapped.
            (Mapping::Off, _) | (_, Access::ReadWrite) => Ok(None),
        }
    }
}

impl DirFile {
    fn opened(&self) -> io::Result<Opened<'_>> {
        self.file.get(&self.dir.handle, &self.path)
    }

    /// Copies data that spans many small pages into one huge page. Each discontiguous page is a separate part of the
    /// disk request, and a virtual disk can take 6 us for each, which is far longer than the copy.
    ///
    /// Groups are not built in huge pages to begin with, because one cached body would then pin 2 MiB.
    fn coalesced(&self, data: &[u8]) -> Option<AlignedBuf> {
        let is_scattered = !data.as_ptr().addr().is_multiple_of(HUGE_PAGE_BYTES);
        (is_scattered && (COALESCE_BYTES_MIN..=HUGE_PAGE_BYTES).contains(&data.len())).then(|| {
            let mut copy = self.dir.coalescing.take(HUGE_PAGE_BYTES);
            copy.extend_from_slice(data);
            copy
        })
    }

    /// Reads into an unaligned range through a bounce buffer. Direct I/O needs an aligned address, offset and length.
    fn read_direct_at(&self, direct: &File, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let mut done = 0;
        while done < buf.len() {
            let at = offset + done as u64;
            let lead = (at % BLOCK_BYTES as u64) as usize;
            let wanted = (lead + buf.len() - done).min(BOUNCE_BYTES);
            let mut bounce = self.dir.bounce.take(BOUNCE_BYTES);
            bounce.resize(wanted.next_multiple_of(BLOCK_BYTES));
            let read = read_full_at(direct, at - lead as u64, &mut bounce)?;
            let Some(got) = bounce[..read.min(wanted)].get(lead..) else {
                return Ok(done);
            };
            buf[done..done + got.len()].copy_from_slice(got);
            done += got.len();
            if read < bounce.len() {
                return Ok(done);
            }
        }
        Ok(done)
    }

    /// Returns whether the file is at least `bytes` long and has no holes.
    fn has_space_for(&self, bytes: u64) -> io::Result<bool> {
        let found = self.opened()?.metadata()?;
        Ok(found.len() >= bytes && found.blocks() * STAT_BLOCK_BYTES >= found.len())
    }

    fn write_zeros_up_to(&self, bytes: u64) -> io::Result<()> {
        let zeros = vec![0; ZERO_FILL_BYTES];
        let mut at = self.len()?;
        while at < bytes {
            let step = (bytes - at).min(ZERO_FILL_BYTES as u64);
            self.opened()?.write_all_at(&zeros[..step as usize], at)?;
            at += step;
        }
        Ok(())
    }
}

impl DataDirError {
    fn of(path: &Path, source: io::Error) -> DataDirError {
        let path = path.to_owned();
        match source.kind() {
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
                DataDirError::ReadOnly { path }
            }
            _ => DataDirError::Io { path, source },
        }
    }
}

/// Creates the directory and makes its name durable. Otherwise a power loss could drop it with all the synced files
/// inside. An existing directory may come from a process that was killed before it synced the name.
fn create_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(DIR_MODE).create(path)?;
    // Files are created only after the name is durable, so a directory with files needs no sync.
    if path.read_dir()?.next().is_some() {
        return Ok(());
    }
    let path = path.canonicalize()?;
    let device = path.metadata()?.dev();
    for ancestor in path.ancestors().skip(1) {
        // An ancestor that cannot be opened belongs to another user, so it was not created here.
        let Ok(dir) = File::open(ancestor) else {
            break;
        };
        // An ancestor on another file system was not created here either, and may not support this
        // sync.
        if dir.metadata()?.dev() != device {
            break;
        }
        dir.sync_all()?;
    }
    Ok(())
}

/// Writes the pid into the one-block lock file, with direct I/O if that works. This doubles as the probe for direct
/// I/O, so the probe needs no extra file, and no new space after the first startup.
fn write_pid(dir: &Path, lock: &File, pool: &BufferPool) -> io::Result<DurablePath> {
    let mut block = pool.take(BLOCK_BYTES);
    block.extend_from_slice(std::process::id().to_string().as_bytes());
    block.extend_from_slice(b"\n");
    block.pad_to_block();
    let direct = open_direct(&dir.join(LOCK_NAME));
    if direct.is_ok_and(|direct| direct.write_all_at(&block, 0).is_ok()) {
        return Ok(DurablePath::Direct);
    }
    lock.write_all_at(&block, 0)?;
    Ok(DurablePath::WriteThenSync)
}

fn read_pid(lock: &File) -> Option<u32> {
    let mut text = [0; 16];
    let read = read_full_at(lock, 0, &mut text).ok()?;
    let line = text.get(..read)?.split(|&b| b == b'\n').next()?;
    std::str::from_utf8(line).ok()?.parse().ok()
}

fn pid_text(pid: Option<u32>) -> String {
    pid.map_or_else(|| "unknown".to_owned(), |pid| pid.to_string())
}

fn read_full_at(file: &File, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
    let mut done = 0;
    while done < buf.len() {
        match file.read_at(&mut buf[done..], offset + done as u64) {
            Ok(0) => break,
            Ok(read) => done += read,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(done)
}

/// Uppercase names are invalid for the log's files, so the lock file is never listed, renamed or removed.
const LOCK_NAME: &str = "LOCK";
/// The directory holds users' messages, so only its owner may read it.
const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;
/// The size of the bounce buffer for direct reads.
const BOUNCE_BYTES: usize = 256 << 10;
/// The limit on idle bounce buffers.
const BOUNCE_IDLE_BYTES_MAX: usize = 5 * BOUNCE_BYTES;
/// Shorter writes gain nothing from being coalesced.
const COALESCE_BYTES_MIN: usize = 16 << 10;
/// Enough for two concurrent writers: the log and one job.
const COALESCING_IDLE_BYTES_MAX: usize = 2 * HUGE_PAGE_BYTES;
const ZERO_FILL_BYTES: usize = 1 << 20;
/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

#[cfg(test)]
mod tests;
