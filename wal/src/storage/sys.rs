//! Read-only memory maps of sealed files. This is the project's only file with `unsafe`.
//!
//! A mapped file must never change or shrink while its map exists. A write would be a data race with a reader's slice,
//! and touching a page past the new end raises `SIGBUS`. Three rules ensure this:
//! - Only files opened with `open_read` can be mapped, and the log maps them only once they are sealed.
//! - A sealed file is never written, truncated or replaced while its segment, which owns the only map, exists. It may
//!   be unlinked, and then keeps its pages until the map is dropped (see `reclaim::unlink`).
//! - The directory lock keeps other brokers out.
//!
//! A disk error under a map kills the process, because there is no call that could return it. To get errors instead,
//! use [`crate::storage::Mapping::Off`]. Touching a map may block on the disk, so the shard thread and async workers
//! must not do it.

#![expect(unsafe_code, reason = "there is no safe API for mapping a file")]

use std::fs::File;
use std::io;
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The most maps for one directory. Linux allows a process 65,530 by default, and spawning a thread needs some too.
const MAPS_MAX: usize = 32_000;

/// A whole file, mapped read-only.
#[derive(Debug)]
pub struct Map {
    map: memmap2::Mmap,
    /// The number of live maps in the file's directory.
    count: Arc<AtomicUsize>,
}

impl Drop for Map {
    fn drop(&mut self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Map {
    /// Maps all of `file`, which must be sealed (see the module documentation). Returns `None` if there are already
    /// `MAPS_MAX` maps.
    ///
    /// A page fault reads only its own page. Many virtual machines read ahead by megabytes, so reading one record would
    /// otherwise fetch all of that and delay every sync queued behind it. Use `will_need` to prefetch more.
    pub(crate) fn of(file: &File, count: &Arc<AtomicUsize>) -> io::Result<Option<Map>> {
        if count.load(Ordering::Relaxed) >= MAPS_MAX {
            return Ok(None);
        }
        // SAFETY: `DirFile::map` passes only descriptors from `open_read`, and the log maps those only for sealed
        // files. While the directory lock is held, a sealed file is never written, and is not truncated until its map
        // is dropped.
        let map = unsafe { memmap2::Mmap::map(file) }?;
        // This is only a hint. If it is ignored, reads are slower but still correct.
        let _ = map.advise(memmap2::Advice::Random);
        count.fetch_add(1, Ordering::Relaxed);
        let count = Arc::clone(count);
        Ok(Some(Map { map, count }))
    }

    /// Asks the kernel to prefetch a range in the background. This is only a hint, and any part past the end of the
    /// file is ignored.
    pub(crate) fn will_need(&self, range: Range<usize>) {
        let range = range.start..range.end.min(self.map.len());
        if !range.is_empty() {
            let _ = self.map.advise_range(memmap2::Advice::WillNeed, range.start, range.len());
        }
    }
}

impl Deref for Map {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.map
    }
}

impl AsRef<[u8]> for Map {
    fn as_ref(&self) -> &[u8] {
        &self.map
    }
}
