//! The interface between the log and the disk: a flat directory of named files.
//!
//! [`DirStorage`] implements it with a real directory, and [`sim::SimStorage`] with a simulated disk that crashes and
//! fails on demand. All of the log's I/O goes through these traits, so a test can cut the power at any call.
//!
//! A caller may rely on these guarantees and no others:
//! - A file's bytes and length, but not its name, are durable once `sync_data` or `write_durable_at` returns `Ok`.
//! - Changes to names (`create`, `rename`, `remove`) are durable once the next `sync_dir` returns `Ok`.
//! - Each 512-byte sector that was not synced may be kept or lost, in any order.
//! - After a failed sync, the state of the data that it covered is unknown, and a second sync that succeeds proves
//!   nothing. The caller must stop writing.
//!
//! There is no append, cursor or retry. The log tracks file positions, and an interrupted system call is resumed
//! internally.

use std::io;
use std::ops::Range;

pub mod buffer;
mod platform;
mod real;
pub mod sim;
pub(crate) mod staging;
mod sys;

pub use platform::try_fallocate;
pub use real::{DataDirError, DirFile, DirStorage, KEPT_FILES_DIVISOR, Mapping};
pub use staging::Staging;
pub use sys::Map;

/// Direct and durable writes are aligned to this many bytes, in memory and in the file.
pub const BLOCK_BYTES: usize = 4096;

/// The unit that a disk writes atomically.
pub const SECTOR_BYTES: usize = 512;

const _: () = assert!(BLOCK_BYTES.is_multiple_of(SECTOR_BYTES));

/// A flat directory of files whose names consist of `[a-z0-9.-]`. Clones share the directory.
pub trait Storage: Clone + Send + Sync + 'static {
    type File: StorageFile;

    /// Creates a file and opens it for reading and writing. Fails with `AlreadyExists` if the name is taken.
    fn create(&self, name: &str) -> io::Result<Self::File>;

    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Self::File>;

    /// Opens an existing file for reading. Such a file can be memory-mapped, which is allowed only if it is sealed.
    fn open_read(&self, name: &str) -> io::Result<Self::File>;

    /// Returns the names of all files, sorted.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Renames a file, replacing any file that has the new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Unlinks a file. Its open handles and maps stay valid.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes every `create`, `rename` and `remove` before it durable.
    fn sync_dir(&self) -> io::Result<()>;

    /// Runs both closures and returns their results. By default they run one after the other, which a deterministic
    /// storage needs. An implementation may run them concurrently.
    fn both<A: Send, B: Send>(
        &self,
        one: impl FnOnce() -> A + Send,
        other: impl FnOnce() -> B + Send,
    ) -> (A, B) {
        (one(), other())
    }
}

/// One open file. All calls take `&self` and may be made from several threads.
pub trait StorageFile: Send + Sync + 'static {
    /// Writes all of `data` at `offset`, growing the file if needed.
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Writes all of `data` and returns when it is durable.
    ///
    /// The offset and length must be multiples of [`BLOCK_BYTES`], or the call fails with `InvalidInput`. If the
    /// address of `data` is not aligned too, the slower path of a write followed by a sync is used.
    fn write_durable_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Fills `buf` from `offset`. The read is short only at the end of the file.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize>;

    /// Reads like `read_at`, but always from the disk and never from the page cache, so that recovery sees what would
    /// survive a power loss. It avoids a copy if the offset, length and address are multiples of [`BLOCK_BYTES`].
    fn read_uncached_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize>;

    /// Reads like `read_at`, with direct I/O where that is available. Use it for bulk data that will not be read again
    /// soon. The offset and length must be multiples of [`BLOCK_BYTES`], and the address of `buf` should be too.
    fn read_past_cache_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.read_at(offset, buf)
    }

    /// Asks the system to read a range into its cache in the background. This is only a hint.
    fn will_need(&self, _range: Range<u64>) {}

    /// Asks the system not to read ahead in this file, except as `will_need` says. This is only a hint.
    fn expect_random_reads(&self) {}

    /// Makes the file's bytes and length durable.
    fn sync_data(&self) -> io::Result<()>;

    /// Reserves space and makes the file `bytes` long if it is shorter; new bytes read as zero.
    fn preallocate(&self, bytes: u64) -> io::Result<()>;

    /// Truncates or extends the file. New bytes read as zero.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    fn len(&self) -> io::Result<u64>;

    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Lets the storage close a read-only file between its uses, if too many are open. Once the file has been removed or
    /// renamed, reads may then fail with `NotFound`. Its maps stay valid.
    fn allow_closing(&mut self) {}

    /// Maps the whole file read-only. Returns `None` if maps are unsupported or disabled.
    fn map(&self) -> io::Result<Option<Map>>;
}

/// Creates a file, or truncates one that an earlier attempt left behind. Some file systems cannot delete a file while
/// they are full.
pub(crate) fn create_empty<S: Storage>(storage: &S, name: &str) -> io::Result<S::File> {
    match storage.create(name) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let file = storage.open(name)?;
            file.set_len(0)?;
            Ok(file)
        }
        created => created,
    }
}

/// Fills all of `buf`, or fails with `UnexpectedEof`.
pub fn read_exact_at(file: &impl StorageFile, offset: u64, buf: &mut [u8]) -> io::Result<()> {
    let read = file.read_at(offset, buf)?;
    if read == buf.len() { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// Returns whether an error means that the disk is full or a quota is exhausted.
pub fn is_full(kind: io::ErrorKind) -> bool {
    matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns whether the process or the system is at its limit on open files. That says nothing about the disk.
pub fn is_out_of_descriptors(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Returns whether all bytes are zero. It compares whole blocks for speed, because recovery calls it for every
/// unwritten block.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(BLOCK_BYTES).all(|block| *block == ZEROS[..block.len()])
}

static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

fn check_name(name: &str) -> io::Result<()> {
    let known = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'.' || b == b'-';
    if name.is_empty()
        || name.len() > NAME_BYTES_MAX
        || name.starts_with('.')
        || !name.bytes().all(known)
    {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "a file name must be 1 to 100 characters from [a-z0-9.-] and must not start with a dot",
        ));
    }
    Ok(())
}

fn check_aligned(offset: u64, bytes: usize) -> io::Result<()> {
    if !offset.is_multiple_of(BLOCK_BYTES as u64) || !bytes.is_multiple_of(BLOCK_BYTES) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the offset and length must be multiples of 4 KiB",
        ));
    }
    Ok(())
}

const NAME_BYTES_MAX: usize = 100;
