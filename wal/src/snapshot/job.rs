//! The background job that writes a snapshot.
//!
//! Snapshots alternate between two disjoint sets of files. Snapshot N takes its content from N-1 (the *base*), but
//! reuses files only from N-2. Each chunk is therefore one of:
//! - dirty: changed since the base, and written from memory;
//! - kept: unchanged, and already in a reusable file, so only its table row is written;
//! - carried: unchanged, but copied from the base's files into the new file.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::layout::{SnapshotHeader, encode_table, table_bytes};
use super::{
    CHUNK_BYTES_MAX, ChunkId, ChunkLocation, ChunkReader, ChunkTable, FILES_MAX, FileUse, Snapshot,
    SnapshotError, SnapshotInfo, file_name,
};
use crate::format::entry::LogIndex;
use crate::storage::buffer::{AlignedBuf, BufferPool};
use crate::storage::{BLOCK_BYTES, Storage, StorageFile};

/// A job that writes one snapshot.
pub struct SnapshotJob<S: Storage> {
    storage: S,
    pool: BufferPool,
    /// The table of the previous snapshot.
    base: Option<Arc<ChunkTable>>,
    /// The table of the snapshot whose files may be reused.
    files: Option<Arc<ChunkTable>>,
    store: [u8; 16],
    number: u64,
    index: LogIndex,
    dirty: BTreeMap<ChunkId, Bytes>,
    removed: BTreeSet<ChunkId>,
    /// Set if the job should free as much space as it can. The value is the space that its new file
    /// may take until the older files are deleted.
    room_bytes: Option<u64>,
    is_erasing: bool,
}

/// The number of a new snapshot, and the last log entry that it covers.
#[derive(Copy, Clone, Debug)]
pub struct SnapshotPosition {
    pub number: u64,
    pub index: LogIndex,
}

/// The earlier snapshots on which a new one builds.
pub struct Base<'a, S> {
    /// The newest snapshot. It supplies the content of every chunk that is not dirty.
    pub state: &'a Snapshot<S>,
    /// The snapshot whose files are reused where they hold the same content. If it is not the newest, the two retained
    /// generations share no file, so a corrupt or missing file affects only one of them.
    pub files: Option<&'a Snapshot<S>>,
}

/// A snapshot that is durable but not yet listed in the manifest.
#[derive(Debug)]
pub struct SnapshotDone {
    pub(super) table: Arc<ChunkTable>,
    /// The bytes of chunks that were written, including those copied from older files.
    pub chunk_bytes: u64,
}

impl SnapshotDone {
    pub fn info(&self) -> SnapshotInfo {
        self.table.info()
    }
}

impl<S: Storage> SnapshotJob<S> {
    /// Creates a job for the snapshot at position `at`. It holds the base's chunks without those in `removed`,
    /// and with those in `dirty` added or replaced. Without a base, `dirty` must be the whole state.
    ///
    /// Only one job may run at a time, and its number must be greater than that of every snapshot in the manifest.
    ///
    /// # Panics
    /// If the number is not above the base's.
    pub fn new(
        storage: S,
        pool: BufferPool,
        store: [u8; 16],
        base: Option<Base<'_, S>>,
        at: SnapshotPosition,
        dirty: impl IntoIterator<Item = (ChunkId, Bytes)>,
        removed: impl IntoIterator<Item = ChunkId>,
    ) -> SnapshotJob<S> {
        let SnapshotPosition { number, index } = at;
        let files = base.as_ref().and_then(|base| base.files);
        let files = files.map(|snapshot| snapshot.table.clone());
        let base = base.map(|base| base.state.table.clone());
        let dirty: BTreeMap<ChunkId, Bytes> = dirty.into_iter().collect();
        if let Some(base) = &base {
            assert!(base.number < number, "a snapshot's number must be greater than its base's");
            assert!(base.index <= index, "a snapshot must not be older than its base");
        }
        SnapshotJob {
            storage,
            pool,
            base,
            files,
            store,
            number,
            index,
            dirty,
            removed: removed.into_iter().collect(),
            room_bytes: None,
            is_erasing: false,
        }
    }

    /// Makes the job free as much space as it can. It then stops using older files in which more
    /// than an eighth is dead. It copies their live chunks only as far as those fit comfortably
    /// into `room_bytes`.
    pub fn free_space_within(&mut self, room_bytes: u64) {
        self.room_bytes = Some(room_bytes);
    }

    /// Makes the job stop using every older file that has a dead chunk, so that those files can be
    /// deleted.
    pub fn erase(&mut self) {
        self.is_erasing = true;
    }

    /// Writes the snapshot, and returns when its file and the file's name are durable.
    ///
    /// On failure the file is deleted. Otherwise every attempt on a full disk would leave another file behind.
    pub fn run(self) -> Result<SnapshotDone, SnapshotError> {
        if let Some(bytes) = self.dirty.values().map(Bytes::len).max()
            && bytes > CHUNK_BYTES_MAX
        {
            return Err(SnapshotError::ChunkTooLarge { bytes });
        }
        let name = file_name(self.number);
        self.write(&name).inspect_err(|_| {
            // Best effort: the next startup deletes any file that the manifest does not list.
            let _ = self.storage.remove(&name);
        })
    }

    fn write(&self, name: &str) -> Result<SnapshotDone, SnapshotError> {
        let io = |what| {
            let file = name.to_owned();
            move |source| SnapshotError::Io { what, file, source }
        };
        let plan = self.plan();
        match self.storage.remove(name) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(io("replace")(e)),
            _ => {}
        }
        // Preallocate the whole file, so that a full disk fails the job before it writes anything.
        let file = self.storage.create(name).map_err(io("create"))?;
        file.preallocate(plan.file_bytes_max()).map_err(io("preallocate"))?;
        let mut writer = ChunkWriter::new(&file, &self.pool);
        let written = self.write_chunks(plan, &mut writer)?;
        let done = self.finish(written, writer).map_err(io("write"))?;
        file.sync_data().map_err(io("sync"))?;
        self.storage.sync_dir().map_err(io("sync the directory of"))?;
        Ok(done)
    }

    /// Decides which unchanged chunks are kept in their files and which are carried into the new file.
    fn plan(&self) -> Plan {
        let mut kept = BTreeMap::new();
        let mut carried = BTreeMap::new();
        let mut files = BTreeMap::new();
        if let Some(base) = &self.base {
            // 1. Keep each unchanged chunk that a reusable file already holds. Carry the others.
            let mut reader = ChunkReader::new(&self.storage);
            for (&id, location) in &base.chunks {
                if self.dirty.contains_key(&id) || self.removed.contains(&id) {
                    continue;
                }
                match self.find_reusable(id, location, &mut reader) {
                    Some(location) => kept.insert(id, location),
                    None => carried.insert(id, *location),
                };
            }
            // 2. Verify some of the kept chunks on disk. Carry the corrupt ones from the base, which has its own copy.
            for id in self.scrub(&kept) {
                kept.remove(&id);
                carried.insert(id, base.chunks[&id]);
            }
        }
        if let Some(reused) = &self.files {
            files = reused.files.clone();
        }
        // 3. Choose the files to stop using: the sparse ones, and then those with the least live
        // data until the snapshot needs at most `FILES_MAX`.
        let mut live_bytes: BTreeMap<u64, u64> = BTreeMap::new();
        for location in kept.values() {
            *live_bytes.entry(location.file).or_default() += u64::from(location.bytes);
        }
        files.retain(|number, _| live_bytes.contains_key(number));
        let dirty_bytes: u64 = self.dirty.values().map(|chunk| chunk.len() as u64).sum();
        let carried_bytes: u64 = carried.values().map(|at| u64::from(at.bytes)).sum();
        let sizes = files.iter();
        let sizes = sizes.map(|(&number, file)| (number, live_bytes[&number], file.chunk_bytes));
        let mut emptied = self.sparse_files(sizes.collect(), dirty_bytes + carried_bytes);
        let mut full: Vec<_> = files.keys().filter(|n| !emptied.contains(n)).copied().collect();
        full.sort_by_key(|number| live_bytes[number]);
        // The new file counts towards the limit.
        emptied.extend(&full[..(full.len() + 1).saturating_sub(FILES_MAX)]);
        // 4. Carry the chunks of those files too.
        let merged = kept.iter().filter(|(_, at)| emptied.contains(&at.file));
        carried.extend(merged.map(|(&id, &location)| (id, location)));
        kept.retain(|_, location| !emptied.contains(&location.file));
        Plan { dirty_bytes, dirty_chunks: self.dirty.len(), carried, kept, files }
    }

    /// Returns the files whose live chunks are worth copying into the new file. `files` has the
    /// number, the live bytes and the size of each candidate, and `needed_bytes` is what the job
    /// has to write anyway.
    fn sparse_files(&self, mut files: Vec<(u64, u64, u64)>, needed_bytes: u64) -> BTreeSet<u64> {
        if self.is_erasing {
            files.retain(|&(_, live, size)| live < size);
        } else if let Some(room_bytes) = self.room_bytes {
            // Use only half of the remaining room, and leave the rest to commits and compaction.
            let mut left = room_bytes.saturating_sub(needed_bytes) / 2;
            files.sort_by_key(|&(_, live, size)| live * 1_024 / size.max(1));
            files.retain(|&(_, live, size)| {
                let is_chosen = live * 8 < size * 7 && live <= left;
                left -= if is_chosen { live } else { 0 };
                is_chosen
            });
        } else {
            files.retain(|&(_, live, size)| live * 2 < size);
        }
        files.into_iter().map(|(number, ..)| number).collect()
    }

    /// Returns the location in a reusable file that has the same content as the base's chunk at `location`.
    fn find_reusable(
        &self,
        id: ChunkId,
        location: &ChunkLocation,
        reader: &mut ChunkReader<'_, S>,
    ) -> Option<ChunkLocation> {
        let reused = self.files.as_ref()?;
        let there = *reused.chunks.get(&id)?;
        if there == *location {
            return Some(there);
        }
        let alike = (there.bytes, there.crc) == (location.bytes, location.crc);
        // The base's copy predates the reused snapshot, so the chunk has not changed since. Otherwise compare the
        // bytes.
        let unchanged = location.file < reused.number;
        let mut read = |location: &ChunkLocation| reader.read(id, location).ok();
        // Chunks that cannot be read never count as equal.
        let mut are_equal = || read(location).is_some_and(|bytes| read(&there) == Some(bytes));
        let same = alike && (unchanged || are_equal());
        same.then_some(there)
    }

    /// Verifies a slice of the kept chunks on disk, and returns those that are corrupt or unreadable.
    ///
    /// Nothing else reads these chunks before the next startup, so without this a bad sector would stay in every second
    /// snapshot unnoticed.
    fn scrub(&self, kept: &BTreeMap<ChunkId, ChunkLocation>) -> Vec<ChunkId> {
        let locations = self.scrub_slice(kept);
        let mut lost = Vec::new();
        let mut left = &locations[..];
        while let Some((_, first)) = left.first() {
            // Read as many neighbouring chunks of one file as fit in `STEP_BYTES`, and at least one.
            let start = first.offset / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
            let is_in_window = |(_, location): &&(ChunkId, ChunkLocation)| {
                location.file == first.file && location.end() <= start + STEP_BYTES as u64
            };
            let in_window = left.iter().take_while(is_in_window).count();
            let (now, later) = left.split_at(in_window.max(1));
            let end = now.last().map_or(start, |(_, location)| location.end());
            let blocks = self.read_blocks(first.file, start..end).ok();
            let is_good = |location: &ChunkLocation| {
                let from = (location.offset - start) as usize;
                let bytes = blocks
                    .as_ref()
                    .and_then(|blocks| blocks.get(from..from + location.bytes as usize));
                bytes.is_some_and(|bytes| crc32fast::hash(bytes) == location.crc)
            };
            let bad = now.iter().filter(|(_, location)| !is_good(location));
            lost.extend(bad.map(|(id, _)| *id));
            left = later;
        }
        lost
    }

    /// Returns the kept chunks that this snapshot verifies, in file order. Successive snapshots rotate through slices
    /// of about [`SCRUB_BYTES`].
    fn scrub_slice(
        &self,
        kept: &BTreeMap<ChunkId, ChunkLocation>,
    ) -> Vec<(ChunkId, ChunkLocation)> {
        let bytes: u64 = kept.values().map(|location| u64::from(location.bytes)).sum();
        // Halve the number, because only every second snapshot uses the same files.
        let turn = self.number / 2 % (bytes / SCRUB_BYTES + 1);
        let mut locations: Vec<_> = kept.iter().map(|(&id, &location)| (id, location)).collect();
        locations.sort_unstable_by_key(|(_, location)| (location.file, location.offset));
        let mut before = 0;
        locations.retain(|(_, location)| {
            let is_due = before / SCRUB_BYTES == turn;
            before += u64::from(location.bytes);
            is_due
        });
        locations
    }

    /// Reads whole blocks from the disk itself. The page cache may still hold data that the disk has lost.
    fn read_blocks(&self, file: u64, bytes: Range<u64>) -> io::Result<AlignedBuf> {
        let file = self.storage.open(&file_name(file))?;
        let len = (bytes.end - bytes.start).next_multiple_of(BLOCK_BYTES as u64);
        let mut blocks = self.pool.take_blocks(len as usize);
        let read = file.read_uncached_at(bytes.start, &mut blocks)?;
        blocks.resize(read);
        Ok(blocks)
    }

    fn write_chunks(
        &self,
        plan: Plan,
        writer: &mut ChunkWriter<'_, S::File>,
    ) -> Result<WrittenChunks, SnapshotError> {
        let name = file_name(self.number);
        let io = |source| SnapshotError::Io { what: "write", file: name.clone(), source };
        let Plan { carried, kept: mut chunks, mut files, .. } = plan;
        for (&id, bytes) in &self.dirty {
            chunks.insert(id, self.write_chunk(bytes, writer).map_err(io)?);
        }
        let mut reader = ChunkReader::new(&self.storage);
        let mut unreadable = Vec::new();
        for (id, old) in carried {
            match reader.read(id, &old) {
                Ok(bytes) => {
                    chunks.insert(id, self.write_chunk(&bytes, writer).map_err(io)?);
                }
                // Treat a wrong checksum and an I/O error alike.
                Err(_) => unreadable.push(id),
            }
        }
        // Do not refer to unreadable chunks. This snapshot would be as broken as the base, and would displace the older
        // generation, which may be intact.
        if !unreadable.is_empty() {
            return Err(SnapshotError::Unreadable { chunks: unreadable });
        }
        let chunk_bytes = writer.end() - BLOCK_BYTES as u64;
        let used: BTreeSet<u64> = chunks.values().map(|location| location.file).collect();
        files.retain(|number, _| used.contains(number));
        files.insert(self.number, FileUse { chunk_bytes });
        Ok(WrittenChunks { files, chunks, chunk_bytes })
    }

    fn write_chunk(
        &self,
        bytes: &[u8],
        writer: &mut ChunkWriter<'_, S::File>,
    ) -> io::Result<ChunkLocation> {
        let location = ChunkLocation {
            file: self.number,
            offset: writer.end(),
            bytes: u32::try_from(bytes.len()).expect("checked: at most CHUNK_BYTES_MAX"),
            crc: crc32fast::hash(bytes),
        };
        writer.push(bytes)?;
        Ok(location)
    }

    /// Writes both tables and the trailing header after the chunks, and the leading header last.
    fn finish(
        &self,
        written: WrittenChunks,
        mut writer: ChunkWriter<'_, S::File>,
    ) -> io::Result<SnapshotDone> {
        writer.pad()?;
        let (table, digest) = encode_table(&written.files, &written.chunks);
        let header = SnapshotHeader {
            store: self.store,
            number: self.number,
            index: self.index,
            table_offset: writer.end(),
            files: u32::try_from(written.files.len()).map_err(io::Error::other)?,
            chunks: u32::try_from(written.chunks.len()).map_err(io::Error::other)?,
            chunk_bytes: written.chunk_bytes,
            digest,
        };
        assert_eq!(table.len() as u64, table_bytes(header.files, header.chunks));
        writer.push(&table)?;
        writer.push(&table)?;
        let block = header.encode(&self.pool);
        writer.push(&block)?;
        let end = writer.end();
        let file = writer.flush()?;
        // The preallocation assumed a table with the maximum number of files.
        if file.len()? != end {
            file.set_len(end)?;
        }
        file.write_durable_at(0, &block)?;
        Ok(SnapshotDone {
            table: Arc::new(ChunkTable {
                store: self.store,
                number: self.number,
                index: self.index,
                digest,
                files: written.files,
                chunks: written.chunks,
            }),
            chunk_bytes: written.chunk_bytes,
        })
    }
}

struct Plan {
    dirty_bytes: u64,
    dirty_chunks: usize,
    /// Chunks to copy, with their locations in the base.
    carried: BTreeMap<ChunkId, ChunkLocation>,
    kept: BTreeMap<ChunkId, ChunkLocation>,
    /// Reusable files that may still hold live chunks.
    files: BTreeMap<u64, FileUse>,
}

impl Plan {
    /// Returns an upper bound on the size of the new file.
    fn file_bytes_max(&self) -> u64 {
        let carried: u64 = self.carried.values().map(|location| u64::from(location.bytes)).sum();
        let chunks = (self.kept.len() + self.carried.len() + self.dirty_chunks) as u64;
        let table = (FILES_MAX as u64 + chunks) * 32;
        let blocks = |bytes: u64| bytes.next_multiple_of(BLOCK_BYTES as u64);
        2 * BLOCK_BYTES as u64 + blocks(self.dirty_bytes + carried) + 2 * blocks(table)
    }
}

struct WrittenChunks {
    files: BTreeMap<u64, FileUse>,
    chunks: BTreeMap<ChunkId, ChunkLocation>,
    chunk_bytes: u64,
}

/// Writes sequentially from block 1, in durable steps of [`STEP_BYTES`], so that a snapshot never occupies the disk for
/// longer than one step.
struct ChunkWriter<'a, F> {
    file: &'a F,
    buf: AlignedBuf,
    /// The file position of the start of the buffer.
    start: u64,
}

impl<'a, F: StorageFile> ChunkWriter<'a, F> {
    fn new(file: &'a F, pool: &BufferPool) -> ChunkWriter<'a, F> {
        ChunkWriter { file, buf: pool.take(STEP_BYTES), start: BLOCK_BYTES as u64 }
    }

    fn end(&self) -> u64 {
        self.start + self.buf.len() as u64
    }

    fn push(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(STEP_BYTES - self.buf.len()));
            self.buf.extend_from_slice(now);
            if self.buf.len() == STEP_BYTES {
                self.write_out()?;
            }
            bytes = later;
        }
        Ok(())
    }

    fn pad(&mut self) -> io::Result<()> {
        self.buf.pad_to_block();
        if self.buf.len() == STEP_BYTES {
            self.write_out()?;
        }
        Ok(())
    }

    fn flush(mut self) -> io::Result<&'a F> {
        self.write_out()?;
        Ok(self.file)
    }

    fn write_out(&mut self) -> io::Result<()> {
        self.file.write_durable_at(self.start, &self.buf)?;
        self.start += self.buf.len() as u64;
        self.buf.resize(0);
        Ok(())
    }
}

const STEP_BYTES: usize = 1 << 20;
/// Roughly how many bytes of kept chunks each snapshot verifies: all of a small state, or a rotating slice of a large
/// one. It is 1/32 of the default log growth between snapshots, of which there can be several per second under load.
/// Unit tests use a smaller value.
const SCRUB_BYTES: u64 = if cfg!(test) { 16 << 10 } else { 2 << 20 };

const _: () = assert!(STEP_BYTES.is_multiple_of(BLOCK_BYTES));
