//! The file `durable`, which confirms the entries of the active segment from outside that segment.
//!
//! An entry's header confirms the entries before it, so a disk that loses the end of a segment also loses the evidence.
//! The owner of the log therefore writes the durable index to this file from time to time, on a background thread.
//!
//! ```text
//! 0 magic "MPDI"  4 crc u32  8 segment uuid  24 log index u64  32 zeros to the end of the block
//! ```
//!
//! Invariants:
//! - The entry was durable before its job was created, so the file may lag behind the log but never leads it.
//! - The file counts only while the manifest lists its segment as open. Every change that removes entries also ends or
//!   drops their segments, so it voids the file in the same atomic step, even if a job writes the file afterwards.
//! - A file that is missing, torn or unreadable confirms nothing.
//! - Startup deletes the file. A directory that is put back to an older copy can repeat a segment's UUID.

use std::io;

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::{SegmentEnd, State};
use crate::error::JobError;
use crate::format::entry::LogIndex;
use crate::storage::buffer::{AlignedBuf, BufferPool};
use crate::storage::{BLOCK_BYTES, Storage, StorageFile, read_exact_at};

/// A job that records how far the active segment is durable. It has no result to install.
pub struct DurableIndexJob<S: Storage> {
    storage: S,
    block: AlignedBuf,
}

impl<S: Storage> DurableIndexJob<S> {
    pub(crate) fn new(storage: S, pool: &BufferPool, segment: [u8; 16], index: LogIndex) -> Self {
        let index = U64::new(index.0);
        let mut raw = RawDurableIndex { magic: MAGIC, crc: U32::ZERO, segment, index };
        raw.crc = U32::new(raw.checksum());
        let mut block = pool.take(BLOCK_BYTES);
        block.extend_from_slice(raw.as_bytes());
        block.pad_to_block();
        Self { storage, block }
    }

    /// Writes the file and syncs it. Run one job at a time.
    pub fn run(self) -> Result<(), JobError> {
        self.write().map_err(|source| JobError { what: "write", file: NAME.to_owned(), source })
    }

    fn write(&self) -> io::Result<()> {
        let file = match self.storage.open(NAME) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.storage.create(NAME)?,
            opened => opened?,
        };
        if file.is_empty()? {
            self.storage.sync_dir()?;
        }
        file.write_durable_at(0, &self.block)
    }
}

/// Returns the last entry that the file confirms for the log that `state` describes, or `NONE`.
pub(crate) fn read(storage: &impl Storage, state: &State) -> LogIndex {
    let segments = state.segments.values();
    let mut open = segments.filter(|entry| matches!(entry.end, SegmentEnd::Open { .. }));
    let confirmed = open.next_back().and_then(|segment| {
        let raw = read_valid(storage)?;
        (raw.segment == segment.uuid).then_some(LogIndex(raw.index.get()))
    });
    confirmed.unwrap_or(LogIndex::NONE)
}

fn read_valid(storage: &impl Storage) -> Option<RawDurableIndex> {
    let file = storage.open_read(NAME).ok()?;
    let mut bytes = [0; size_of::<RawDurableIndex>()];
    read_exact_at(&file, 0, &mut bytes).ok()?;
    let raw = RawDurableIndex::read_from_bytes(&bytes).ok()?;
    (raw.magic == MAGIC && raw.crc.get() == raw.checksum()).then_some(raw)
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawDurableIndex {
    magic: [u8; 4],
    crc: U32,
    segment: [u8; 16],
    index: U64,
}

impl RawDurableIndex {
    fn checksum(&self) -> u32 {
        crc32fast::hash(&self.as_bytes()[std::mem::offset_of!(Self, segment)..])
    }
}

pub(crate) const NAME: &str = "durable";
const MAGIC: [u8; 4] = *b"MPDI";
