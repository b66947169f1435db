//! Supports backups of snapshot files: reads them in verified ranges, and assigns restored files to
//! a new store.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::layout::{SnapshotHeader, table_bytes};
use super::{ChunkLocation, Snapshot, SnapshotError, number_of, read_header, read_whole};
use crate::storage::buffer::BufferPool;
use crate::storage::{Storage, StorageFile, read_exact_at};

/// An open file of a snapshot. It stays readable after the log has deleted it.
pub(crate) struct CapturedFile<F> {
    pub key: u128,
    pub bytes: u64,
    file: F,
    /// The snapshot's chunks in this file, by position.
    chunks: Vec<ChunkLocation>,
}

impl<S: Storage> Snapshot<S> {
    /// Prepares one of this snapshot's files for reading. Fails if its header or the snapshot's table is corrupt.
    pub(crate) fn capture_file(
        &self,
        name: &str,
        file: S::File,
    ) -> io::Result<CapturedFile<S::File>> {
        let header = header_of(&file, name)?;
        if header.number == self.table.number {
            read_whole(&file, name, self.table.store, header.number).map_err(invalid)?;
        }
        let chunks = self.table.chunks.values().copied();
        let mut chunks: Vec<_> = chunks.filter(|at| at.file == header.number).collect();
        chunks.sort_unstable_by_key(|at| (at.offset, at.bytes));
        let bytes = file.len()?;
        if chunks.last().is_some_and(|last| last.end() > bytes) {
            let text = format!("{name} is truncated");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(CapturedFile { key: xxh3_128(&header.encode(&BufferPool::new(0))), bytes, file, chunks })
    }
}

impl<F: StorageFile> CapturedFile<F> {
    /// Reads a range, and verifies the chunks that reach into it.
    pub fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        let first = self.chunks.partition_point(|at| at.end() <= range.start);
        let next = self.chunks.partition_point(|at| at.offset < range.end);
        let chunks = &self.chunks[first..next];
        let start = chunks.first().map_or(range.start, |at| at.offset.min(range.start));
        let end = chunks.iter().map(ChunkLocation::end).fold(range.end, u64::max);
        let mut bytes = vec![0; (end - start) as usize];
        read_exact_at(&self.file, start, &mut bytes)?;
        for chunk in chunks {
            let stored = &bytes[(chunk.offset - start) as usize..][..chunk.bytes as usize];
            if crc32fast::hash(stored) != chunk.crc {
                let text = format!("the chunk at byte {} fails its checksum", chunk.offset);
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
        }
        Ok(Bytes::from(bytes).slice((range.start - start) as usize..(range.end - start) as usize))
    }
}

/// Durably rewrites both headers of a snapshot file, so that it belongs to `store`.
pub(crate) fn set_store(storage: &impl Storage, name: &str, store: [u8; 16]) -> io::Result<()> {
    let file = storage.open(name)?;
    let header = SnapshotHeader { store, ..header_of(&file, name)? };
    let block = header.encode(&BufferPool::new(0));
    let second = header.table_offset + 2 * table_bytes(header.files, header.chunks);
    file.write_at(0, &block)?;
    // Sync between the two writes. One of the headers must always be readable, so that an
    // interrupted call can be repeated.
    file.sync_data()?;
    file.write_at(second, &block)?;
    file.sync_data()
}

fn header_of(file: &impl StorageFile, name: &str) -> io::Result<SnapshotHeader> {
    let number = number_of(name).ok_or(io::ErrorKind::InvalidInput)?;
    let unreadable = |source| SnapshotError::Io { what: "read", file: name.to_owned(), source };
    read_header(file, name, number).map_err(|error| invalid(error.or(unreadable)))
}

fn invalid(error: SnapshotError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
