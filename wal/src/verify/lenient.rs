//! A [`Storage`] wrapper for a failing disk. It returns zeros for unreadable blocks, and records which they are.
//!
//! Zeros fail the same checks as corrupt bytes, so verification continues past a bad sector as it does past corruption.
//! Each bad block is tried only once, because a dying disk may take seconds per attempt. After
//! [`UNREADABLE_BLOCKS_MAX`] bad blocks, every read fails immediately.
//!
//! Only reads are lenient. Failing to open a file is still an error.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::storage::{BLOCK_BYTES, Map, Storage, StorageFile};

#[derive(Clone)]
pub(super) struct Lenient<S> {
    storage: S,
    bad_blocks: Arc<Mutex<BadBlocks>>,
}

#[derive(Default)]
struct BadBlocks {
    /// The blocks that cannot be read, by file.
    blocks: BTreeMap<String, BTreeSet<u64>>,
    count: usize,
    /// The file in which the limit on bad blocks was exceeded.
    aborted: Option<String>,
}

impl<S: Storage> Lenient<S> {
    pub fn new(storage: S) -> Lenient<S> {
        Lenient { storage, bad_blocks: Arc::default() }
    }

    /// Returns the byte ranges that could not be read, in order.
    pub fn unreadable(&self) -> Vec<(String, Range<u64>)> {
        let bad_blocks = self.bad_blocks.lock();
        let mut ranges: Vec<(String, Range<u64>)> = Vec::new();
        for (file, blocks) in &bad_blocks.blocks {
            for &block in blocks {
                let at = block * BLOCK_BYTES as u64;
                let end = at + BLOCK_BYTES as u64;
                match ranges.last_mut() {
                    Some((of, bytes)) if of == file && bytes.end == at => bytes.end = end,
                    _ => ranges.push((file.clone(), at..end)),
                }
            }
        }
        ranges
    }

    /// Returns the file in which the limit on bad blocks was exceeded, if it was.
    pub fn aborted(&self) -> Option<String> {
        self.bad_blocks.lock().aborted.clone()
    }

    fn file(&self, name: &str, file: S::File) -> LenientFile<S::File> {
        LenientFile { name: name.to_owned(), file, bad_blocks: self.bad_blocks.clone() }
    }
}

impl<S: Storage> Storage for Lenient<S> {
    type File = LenientFile<S::File>;

    fn create(&self, name: &str) -> io::Result<Self::File> {
        Ok(self.file(name, self.storage.create(name)?))
    }

    fn open(&self, name: &str) -> io::Result<Self::File> {
        Ok(self.file(name, self.storage.open(name)?))
    }

    fn open_read(&self, name: &str) -> io::Result<Self::File> {
        Ok(self.file(name, self.storage.open_read(name)?))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.storage.list()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.storage.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.storage.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.storage.sync_dir()
    }
}

pub(super) struct LenientFile<F> {
    name: String,
    file: F,
    bad_blocks: Arc<Mutex<BadBlocks>>,
}

impl<F> LenientFile<F> {
    /// Reads the whole range in one call if possible, and otherwise block by block.
    fn fill(
        &self,
        offset: u64,
        buf: &mut [u8],
        read: impl Fn(u64, &mut [u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        if !self.overlaps_bad_block(offset, buf.len())?
            && let Ok(filled) = read(offset, buf)
        {
            return Ok(filled);
        }
        let block_bytes = BLOCK_BYTES as u64;
        let mut filled = 0;
        while filled < buf.len() {
            let at = offset.saturating_add(filled as u64);
            let left = (block_bytes - at % block_bytes) as usize;
            let end = buf.len().min(filled + left);
            let chunk = &mut buf[filled..end];
            let step = if self.overlaps_bad_block(at, chunk.len())? {
                chunk.fill(0);
                chunk.len()
            } else {
                match read(at, chunk) {
                    Ok(step) => step,
                    Err(error) => {
                        self.record_bad_block(at / block_bytes, error)?;
                        chunk.fill(0);
                        chunk.len()
                    }
                }
            };
            filled += step;
            if filled < end {
                break;
            }
        }
        Ok(filled)
    }

    fn overlaps_bad_block(&self, offset: u64, bytes: usize) -> io::Result<bool> {
        let bad_blocks = self.bad_blocks.lock();
        if bad_blocks.aborted.is_some() {
            return Err(io::Error::other("too many blocks are unreadable"));
        }
        let end = offset.saturating_add(bytes as u64);
        let blocks = offset / BLOCK_BYTES as u64..end.div_ceil(BLOCK_BYTES as u64);
        let known_bad = bad_blocks.blocks.get(&self.name);
        Ok(!blocks.is_empty()
            && known_bad.is_some_and(|known_bad| known_bad.range(blocks).next().is_some()))
    }

    fn record_bad_block(&self, block: u64, error: io::Error) -> io::Result<()> {
        let mut bad_blocks = self.bad_blocks.lock();
        if bad_blocks.count == UNREADABLE_BLOCKS_MAX {
            bad_blocks.aborted = Some(self.name.clone());
            return Err(error);
        }
        bad_blocks.count += 1;
        let blocks = bad_blocks.blocks.entry(self.name.clone()).or_default();
        blocks.insert(block);
        Ok(())
    }
}

impl<F: StorageFile> StorageFile for LenientFile<F> {
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, data)
    }

    fn write_durable_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write_durable_at(offset, data)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.fill(offset, buf, |at, chunk| self.file.read_at(at, chunk))
    }

    fn read_uncached_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.fill(offset, buf, |at, chunk| self.file.read_uncached_at(at, chunk))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn preallocate(&self, bytes: u64) -> io::Result<()> {
        self.file.preallocate(bytes)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn allow_closing(&mut self) {
        self.file.allow_closing();
    }

    /// Never maps the file, because a bad sector under a map raises a signal instead of returning an error.
    fn map(&self) -> io::Result<Option<Map>> {
        Ok(None)
    }
}

/// This is 4 MiB of bad blocks. At 10 s for each failed read, reaching the limit takes three hours.
const UNREADABLE_BLOCKS_MAX: usize = 1_024;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::sim::SimStorage;

    const BLOCK: u64 = BLOCK_BYTES as u64;

    /// Returns a storage with one file of ones, part of which is unreadable.
    fn bad(blocks: u64, unreadable: Range<u64>) -> Lenient<SimStorage> {
        let sim = SimStorage::new(1);
        let file = sim.create("seg").unwrap();
        file.write_at(0, &vec![1; (blocks * BLOCK) as usize]).unwrap();
        sim.fail_reads("seg", unreadable).unwrap();
        Lenient::new(sim)
    }

    #[test]
    fn unreadable_blocks_read_as_zeros_and_their_neighbours_are_unchanged() {
        let lenient = bad(5, BLOCK + 512..2 * BLOCK + 512);
        let file = lenient.open_read("seg").unwrap();
        let from = BLOCK - 100;
        for _ in 0..2 {
            let mut buf = vec![7; 10 * BLOCK_BYTES];
            let read = file.read_at(from, &mut buf).unwrap();
            assert_eq!(read as u64, 5 * BLOCK - from);
            let expected = |at: usize| match from + at as u64 {
                at if (BLOCK..3 * BLOCK).contains(&at) => 0,
                _ => 1,
            };
            assert!((0..read).all(|at| buf[at] == expected(at)));
        }
        assert_eq!(lenient.unreadable(), [("seg".to_owned(), BLOCK..3 * BLOCK)]);
        assert_eq!(lenient.aborted(), None);
    }

    #[test]
    fn too_many_unreadable_blocks_abort_all_reads() {
        let blocks = UNREADABLE_BLOCKS_MAX as u64 + 2;
        let lenient = bad(blocks, 0..(blocks - 1) * BLOCK);
        let file = lenient.open_read("seg").unwrap();
        let mut buf = vec![0; (blocks * BLOCK) as usize];
        assert!(file.read_at(0, &mut buf).is_err());
        assert_eq!(lenient.aborted().as_deref(), Some("seg"));
        let known_bad = UNREADABLE_BLOCKS_MAX as u64 * BLOCK;
        assert_eq!(lenient.unreadable(), [("seg".to_owned(), 0..known_bad)]);
        let good = file.read_at((blocks - 1) * BLOCK, &mut buf[..BLOCK_BYTES]);
        assert!(good.is_err(), "no further read is attempted");
    }
}
