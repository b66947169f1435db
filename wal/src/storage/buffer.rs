//! A pool of reusable block-aligned buffers.
//!
//! Entries are built in these buffers, written from them with direct I/O, and then shared as [`Bytes`]. Fresh memory
//! costs one page fault per 4 KiB, which for a large entry is more than the write itself. A buffer therefore returns to
//! its pool when its last slice is dropped.
//!
//! Invariants:
//! - `len <= capacity`.
//! - The address and the capacity are multiples of [`BLOCK_BYTES`].
//! - The idle buffers of a pool never exceed its limit.
//! - A buffer grows by moving to the next size class, so from 512 KiB up its capacity is at most twice what was
//!   reserved.
//!
//! The pool does not limit the buffers in use. Callers limit the data that they put into them.

use std::fmt;
use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use crossbeam_queue::ArrayQueue;
use memmap2::MmapMut;

use crate::storage::{BLOCK_BYTES, platform};

/// Allocates aligned buffers and recycles them. Clones share the idle buffers.
#[derive(Clone)]
pub struct BufferPool {
    free_lists: Arc<FreeLists>,
}

/// The idle buffers, in one list per size class.
struct FreeLists {
    by_class: [ArrayQueue<Memory>; CLASSES],
    idle_bytes: AtomicUsize,
    idle_bytes_max: usize,
}

impl BufferPool {
    /// Creates a pool that keeps at most `idle_bytes_max` bytes of idle buffers.
    pub fn new(idle_bytes_max: usize) -> BufferPool {
        let free_list = |class: usize| {
            let buffers_max = idle_bytes_max / CLASS_BYTES[class];
            ArrayQueue::new(buffers_max.clamp(1, FREE_LIST_BUFFERS_MAX))
        };
        BufferPool {
            free_lists: Arc::new(FreeLists {
                by_class: std::array::from_fn(free_list),
                idle_bytes: AtomicUsize::new(0),
                idle_bytes_max,
            }),
        }
    }

    /// Returns an empty buffer with a capacity of at least `capacity` bytes.
    pub fn take(&self, capacity: usize) -> AlignedBuf {
        let class = class_for(capacity);
        let memory = class.and_then(|class| self.free_lists.take(class));
        let memory = memory.unwrap_or_else(|| {
            Memory::new(class.map_or(capacity.next_multiple_of(BLOCK_BYTES), |c| CLASS_BYTES[c]))
        });
        AlignedBuf { memory, len: 0, pool: self.clone() }
    }

    /// Returns a buffer of length `bytes` to read into. It holds stale data until it is filled.
    ///
    /// Returns `None` if `bytes` is small enough to allocate cheaply, or if no size class fits it closely.
    pub fn take_to_fill(&self, bytes: usize) -> Option<AlignedBuf> {
        let class = CLASS_BYTES[class_for(bytes)?];
        if bytes < FILLED_BYTES_MIN || bytes < class / 4 * 3 {
            return None;
        }
        Some(self.take_blocks(bytes))
    }

    /// Returns a buffer of length `bytes`, whatever that size is. It holds stale data until it is filled.
    pub fn take_blocks(&self, bytes: usize) -> AlignedBuf {
        let mut buf = self.take(bytes);
        buf.len = bytes;
        buf
    }

    fn recycle(&self, memory: Memory) {
        if let Some(class) = CLASS_BYTES.iter().position(|&c| c == memory.capacity) {
            self.free_lists.recycle(class, memory);
        }
    }

    #[cfg(test)]
    fn idle(&self) -> usize {
        self.free_lists.by_class.iter().map(ArrayQueue::len).sum()
    }
}

impl FreeLists {
    fn take(&self, class: usize) -> Option<Memory> {
        let memory = self.by_class[class].pop()?;
        self.idle_bytes.fetch_sub(memory.capacity, Ordering::Relaxed);
        Some(memory)
    }

    /// Keeps the memory for reuse, or frees it if the pool is full.
    fn recycle(&self, class: usize, memory: Memory) {
        let bytes = memory.capacity;
        // Count it before pushing it, so that the limit holds when several threads recycle at once.
        let idle = self.idle_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if idle > self.idle_bytes_max || self.by_class[class].push(memory).is_err() {
            self.idle_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

impl fmt::Debug for BufferPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BufferPool")
    }
}

/// A growable byte buffer whose address is block-aligned.
pub struct AlignedBuf {
    memory: Memory,
    len: usize,
    pool: BufferPool,
}

impl AlignedBuf {
    /// Reserves capacity for `additional` more bytes, moving the contents if the buffer is too small.
    pub fn reserve(&mut self, additional: usize) {
        let needed = self.len + additional;
        if needed <= self.memory.capacity {
            return;
        }
        // Growth must stay geometric beyond the largest class, or repeated appends would take quadratic time.
        let grown = self.memory.capacity + self.memory.capacity / 8;
        let mut larger = self.pool.take(needed.max(grown));
        larger.extend_from_slice(self);
        *self = larger;
    }

    pub fn extend_from_slice(&mut self, data: &[u8]) {
        self.reserve(data.len());
        let end = self.len + data.len();
        self.memory.bytes_mut()[self.len..end].copy_from_slice(data);
        self.len = end;
    }

    /// Truncates the buffer to `len`, or extends it with zeros.
    pub fn resize(&mut self, len: usize) {
        if len > self.len {
            self.reserve(len - self.len);
            // A recycled buffer still holds its old bytes.
            self.memory.bytes_mut()[self.len..len].fill(0);
        }
        self.len = len;
    }

    /// Extends with zeros to the next multiple of [`BLOCK_BYTES`].
    pub fn pad_to_block(&mut self) {
        self.resize(self.len.next_multiple_of(BLOCK_BYTES));
    }

    pub fn capacity(&self) -> usize {
        self.memory.capacity
    }

    /// Converts the buffer into shared bytes without copying. The memory returns to the pool when the last slice is
    /// dropped.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl Deref for AlignedBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory.bytes()[..self.len]
    }
}

impl DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory.bytes_mut()[..self.len]
    }
}

impl AsRef<[u8]> for AlignedBuf {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        self.pool.recycle(std::mem::take(&mut self.memory));
    }
}

impl fmt::Debug for AlignedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AlignedBuf({} of {} bytes)", self.len, self.capacity())
    }
}

/// An allocation, and the block-aligned range inside it.
#[derive(Default)]
struct Memory {
    raw: Allocation,
    start: usize,
    capacity: usize,
}

enum Allocation {
    Heap(Box<[u8]>),
    Map(MmapMut),
}

impl Memory {
    fn new(capacity: usize) -> Memory {
        assert!(
            capacity.is_multiple_of(BLOCK_BYTES),
            "the capacity must be a multiple of the block size"
        );
        if capacity >= HUGE_PAGE_BYTES
            && let Ok(memory) = Memory::with_huge_pages(capacity)
        {
            return memory;
        }
        // Allocate one extra block, so that an aligned start can be found without `unsafe`.
        let raw = vec![0; capacity + BLOCK_BYTES].into_boxed_slice();
        Memory {
            start: align_offset(raw.as_ptr(), BLOCK_BYTES),
            raw: Allocation::Heap(raw),
            capacity,
        }
    }

    /// Allocates huge pages if the system provides them. Direct I/O then transfers a few long ranges of memory instead
    /// of one range per 4 KiB. One extra huge page is mapped for alignment, and the memory outside the aligned range is
    /// never touched.
    fn with_huge_pages(capacity: usize) -> io::Result<Memory> {
        let raw = MmapMut::map_anon(capacity.next_multiple_of(HUGE_PAGE_BYTES) + HUGE_PAGE_BYTES)?;
        platform::advise_huge_pages(&raw);
        Ok(Memory {
            start: align_offset(raw.as_ptr(), HUGE_PAGE_BYTES),
            raw: Allocation::Map(raw),
            capacity,
        })
    }

    fn bytes(&self) -> &[u8] {
        &self.raw[self.start..self.start + self.capacity]
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.raw[self.start..self.start + self.capacity]
    }
}

/// Returns the distance from an address to the next multiple of `align`.
fn align_offset(address: *const u8, align: usize) -> usize {
    address.addr().next_multiple_of(align) - address.addr()
}

impl Default for Allocation {
    fn default() -> Allocation {
        Allocation::Heap(Box::default())
    }
}

impl Deref for Allocation {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Allocation::Heap(bytes) => bytes,
            Allocation::Map(bytes) => bytes,
        }
    }
}

impl DerefMut for Allocation {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Allocation::Heap(bytes) => bytes,
            Allocation::Map(bytes) => bytes,
        }
    }
}

fn class_for(capacity: usize) -> Option<usize> {
    CLASS_BYTES.iter().position(|&class| capacity <= class)
}

const CLASSES: usize = 7;

/// The capacities that are recycled. Larger buffers are allocated to size and freed after use. The 272 KiB class fits a
/// record with 256 KiB of messages plus its headers.
const CLASS_BYTES: [usize; CLASSES] =
    [8 << 10, 64 << 10, 256 << 10, 272 << 10, 1 << 20, 2 << 20, 4 << 20];

/// The huge page size on x86-64 and most other platforms. Buffers of this size and up use huge pages.
pub(crate) const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Smaller read buffers are cheap enough to allocate without the pool.
const FILLED_BYTES_MIN: usize = 128 << 10;

/// The maximum number of idle buffers in one size class.
const FREE_LIST_BUFFERS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    const POOL_BYTES: usize = 32 << 20;

    fn address(buf: &[u8]) -> usize {
        buf.as_ptr().addr()
    }

    #[test]
    fn every_buffer_begins_on_a_block_and_starts_empty() {
        let pool = BufferPool::new(POOL_BYTES);
        for capacity in [0, 1, 5000, 70_000, 1 << 20, (4 << 20) + 1] {
            let mut buf = pool.take(capacity);
            assert!(buf.is_empty() && buf.capacity() >= capacity);
            buf.extend_from_slice(b"x");
            assert_eq!(address(&buf) % BLOCK_BYTES, 0);
        }
    }

    #[test]
    fn a_large_buffer_begins_on_a_huge_page() {
        let pool = BufferPool::new(POOL_BYTES);
        for capacity in [2 << 20, 4 << 20, (4 << 20) + 1] {
            let mut buf = pool.take(capacity);
            buf.resize(capacity);
            assert_eq!(address(&buf) % HUGE_PAGE_BYTES, 0);
            assert!(buf.iter().all(|&byte| byte == 0));
        }
    }

    #[test]
    fn memory_returns_when_the_last_slice_is_dropped() {
        let pool = BufferPool::new(POOL_BYTES);
        let mut buf = pool.take(100);
        buf.extend_from_slice(b"hello world");
        let place = address(&buf);
        let whole = buf.freeze();
        let slice = whole.slice(6..);
        drop(whole);
        assert_eq!(pool.idle(), 0);
        assert_eq!(&slice[..], b"world");
        drop(slice);
        assert_eq!(pool.idle(), 1);

        let mut again = pool.take(100);
        again.extend_from_slice(b"y");
        assert_eq!(address(&again), place);
    }

    #[test]
    fn a_used_buffer_shows_none_of_its_old_bytes() {
        let pool = BufferPool::new(POOL_BYTES);
        let mut buf = pool.take(10);
        buf.extend_from_slice(&[7; 5000]);
        drop(buf);
        let mut buf = pool.take(10);
        buf.extend_from_slice(&[1]);
        buf.pad_to_block();
        assert_eq!(buf.len(), BLOCK_BYTES);
        assert!(buf[1..].iter().all(|&b| b == 0));
    }

    #[test]
    fn take_to_fill_only_returns_buffers_that_fit_closely() {
        let pool = BufferPool::new(POOL_BYTES);
        for bytes in [256 << 10, (256 << 10) + 1_100, 1 << 20] {
            let buf = pool.take_to_fill(bytes).unwrap();
            assert_eq!(buf.len(), bytes);
            assert!(buf.capacity() / 4 * 3 <= bytes);
        }
        for bytes in [0, 64 << 10, 140 << 10, 300 << 10, (4 << 20) + 1] {
            assert!(pool.take_to_fill(bytes).is_none(), "{bytes}");
        }
    }

    #[test]
    fn growing_keeps_the_content() {
        let pool = BufferPool::new(POOL_BYTES);
        let mut buf = pool.take(0);
        let mut expected = Vec::new();
        for i in 0..3000_u32 {
            buf.extend_from_slice(&i.to_le_bytes().repeat(500));
            expected.extend_from_slice(&i.to_le_bytes().repeat(500));
        }
        assert_eq!(&buf[..], &expected[..]);
    }

    #[test]
    fn idle_memory_stays_within_the_bound() {
        let pool = BufferPool::new(3 * (64 << 10));
        let buffers: Vec<_> = (0..4).map(|_| pool.take(64 << 10)).collect();
        drop(buffers);
        assert_eq!(pool.idle(), 3);
        drop(pool.take(8 << 10));
        assert_eq!(pool.idle(), 3, "the bound applies across size classes");
        drop((pool.take(64 << 10), pool.take(1 << 20)));
        assert_eq!(
            pool.idle(),
            3,
            "the small buffer was recycled, and the large one exceeds the bound"
        );
    }
}
