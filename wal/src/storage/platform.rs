//! Wraps the system calls that only Linux has, with fallbacks for other systems.
//!
//! Without them, every durable write is a plain write and a `sync_data`. On macOS the standard library does that with
//! `F_FULLFSYNC`, which also flushes the drive's cache; `O_DSYNC` would not.

pub use self::calls::try_fallocate;
pub(super) use self::calls::{
    advise_huge_pages, advise_random, evict_cached, open_direct, open_direct_to_read, prefetch,
};

#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod calls {
    use std::fs::{File, OpenOptions};
    use std::io;
    use std::num::NonZeroU64;
    use std::os::unix::fs::OpenOptionsExt;
    use std::path::Path;

    use memmap2::MmapMut;
    use rustix::fs::{Advice, FallocateFlags, OFlags};
    use rustix::io::Errno;

    /// Opens a file so that reads and writes bypass the page cache, and each write is durable.
    pub fn open_direct(path: &Path) -> io::Result<File> {
        let flags = OFlags::DIRECT | OFlags::DSYNC;
        OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(flags.bits().cast_signed())
            .open(path)
    }

    pub fn open_direct_to_read(path: &Path) -> io::Result<File> {
        OpenOptions::new().read(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path)
    }

    /// Drops a range of a file from the page cache.
    pub fn evict_cached(file: &File, offset: u64, bytes: NonZeroU64) -> io::Result<()> {
        Ok(rustix::fs::fadvise(file, offset, Some(bytes), Advice::DontNeed)?)
    }

    /// Starts to read a range of a file into the page cache. If the hint is ignored, later reads are slower.
    pub fn prefetch(file: &File, offset: u64, bytes: NonZeroU64) {
        let _ = rustix::fs::fadvise(file, offset, Some(bytes), Advice::WillNeed);
    }

    /// Turns the kernel's read-ahead off for a descriptor. If the hint is ignored, scattered reads are slower.
    pub fn advise_random(file: &File) {
        let _ = rustix::fs::fadvise(file, 0, None, Advice::Random);
    }

    /// Allocates the first `bytes` of a file. Returns false if the file system, the kernel or a sandbox does not offer
    /// `fallocate`; the caller must then write the bytes.
    pub fn try_fallocate(file: &File, bytes: u64) -> io::Result<bool> {
        let allocate = || rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes);
        match rustix::io::retry_on_intr(allocate) {
            Ok(()) => Ok(true),
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::PERM) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// This is only a hint. If it is ignored, transfers are slower.
    pub fn advise_huge_pages(memory: &MmapMut) {
        let _ = memory.advise(memmap2::Advice::HugePage);
    }
}

#[cfg(any(not(target_os = "linux"), feature = "portable"))]
mod calls {
    use std::fs::File;
    use std::io;
    use std::num::NonZeroU64;
    use std::path::Path;

    use memmap2::MmapMut;

    pub fn open_direct(_: &Path) -> io::Result<File> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub use self::open_direct as open_direct_to_read;

    /// There is no portable way to do this, so reads may come from the cache.
    pub fn evict_cached(_: &File, _: u64, _: NonZeroU64) -> io::Result<()> {
        Ok(())
    }

    pub fn prefetch(_: &File, _: u64, _: NonZeroU64) {}

    pub fn advise_random(_: &File) {}

    /// Returns false, so the caller must write the bytes. The `fallocate` that rustix has for macOS can shorten a file.
    pub fn try_fallocate(_: &File, _: u64) -> io::Result<bool> {
        Ok(false)
    }

    pub fn advise_huge_pages(_: &MmapMut) {}
}
