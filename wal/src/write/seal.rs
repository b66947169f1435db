//! Sealing: appends the segment index and the footer to a finished segment, which is never written again.
//!
//! The job may run on a background thread. The segment's entries are already durable, so an interrupted job does no
//! harm: it is repeated until the manifest records the seal. A segment can have two jobs, one queued for a background
//! thread and one that an append runs inline. The first to run writes, and the other reuses its result.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::JobError;
use crate::format::entry::LogIndex;
use crate::format::segment::{Footer, Layout, sealed_bytes};
use crate::format::segment_index::IndexError;
use crate::read::catalog::{Body, SealedBody, Segment};
use crate::read::retire::Shared;
use crate::storage::buffer::BufferPool;
use crate::storage::{BLOCK_BYTES, Storage, StorageFile};

/// A finished segment that is waiting to be sealed.
pub(crate) struct PendingSeal<F> {
    pub segment: Shared<Segment<F>>,
    pub last: LogIndex,
    pub entries_end: u64,
    pub records: u64,
    pub digest: [u8; 16],
    pub last_crc: u32,
    pub written: SealProgress,
}

/// The state that the seal jobs of one segment share. It is locked while a job writes.
pub(crate) type SealProgress = Arc<Mutex<SealState>>;

#[derive(Default)]
pub(crate) enum SealState {
    #[default]
    Pending,
    Written(Footer),
    /// The segment was truncated after the job was created. Sealing it now would restore the removed entries.
    Cancelled,
}

impl<F> Clone for PendingSeal<F> {
    fn clone(&self) -> Self {
        PendingSeal { segment: self.segment.clone(), written: self.written.clone(), ..*self }
    }
}

/// A job that seals one segment. [`run`](Self::run) blocks on the disk.
pub struct SealJob<S: Storage> {
    storage: S,
    pool: BufferPool,
    pending: PendingSeal<S::File>,
}

/// The result of a [`SealJob`], to be passed to `Log::install_sealed`.
pub struct SealDone<S: Storage> {
    pub(crate) segment: Segment<S::File>,
}

impl<S: Storage> SealJob<S> {
    pub(crate) fn new(storage: S, pool: BufferPool, pending: PendingSeal<S::File>) -> SealJob<S> {
        SealJob { storage, pool, pending }
    }

    pub fn run(self) -> Result<SealDone<S>, JobError> {
        let name = self.pending.segment.name.clone();
        let seal = || {
            let footer = self.write()?;
            open_sealed(&self.storage, &self.pending.segment, footer)
        };
        match seal() {
            Ok(segment) => Ok(SealDone { segment }),
            Err(source) => Err(JobError { what: "seal", file: name, source }),
        }
    }

    fn write(&self) -> io::Result<Footer> {
        let mut written = self.pending.written.lock();
        match *written {
            SealState::Pending => {}
            SealState::Written(footer) => return Ok(footer),
            SealState::Cancelled => return Err(io::ErrorKind::NotFound.into()),
        }
        let Body::Open { file, open_index, .. } = &self.pending.segment.body else {
            return Err(io::Error::other("the segment is already sealed"));
        };
        let open_index = open_index.read();
        let copy = open_index.encode(self.pending.segment.uuid);
        let footer = Footer {
            uuid: self.pending.segment.uuid,
            layout: Layout::Entries,
            first: self.pending.segment.first,
            last: self.pending.last,
            // After an accepted loss, the entries of a truncated file may end inside a block.
            entries_end: self.pending.entries_end.next_multiple_of(BLOCK_BYTES as u64),
            entries: open_index.locations.len() as u64,
            records: self.pending.records,
            rows: open_index.rows as u64,
            topics: open_index.topics.len() as u64,
            digest: self.pending.digest,
            last_crc: self.pending.last_crc,
            index_blocks: (copy.len() / BLOCK_BYTES) as u32,
        };
        drop(open_index);
        write_footer(&**file, &self.pool, &footer, &copy)?;
        *written = SealState::Written(footer);
        Ok(footer)
    }
}

/// Writes both copies of the index and the footer, and truncates the file after them.
pub(crate) fn write_footer(
    file: &impl StorageFile,
    pool: &BufferPool,
    footer: &Footer,
    segment_index: &[u8],
) -> io::Result<()> {
    let mut buf = pool.take(2 * (segment_index.len() + BLOCK_BYTES));
    for _ in 0..2 {
        buf.extend_from_slice(segment_index);
        buf.extend_from_slice(&footer.encode());
    }
    file.write_durable_at(footer.entries_end, &buf)?;
    file.set_len(footer.file_bytes())?;
    // If a crash undoes the truncation, only space is wasted, because the manifest records where the file ends.
    file.sync_data()
}

/// Opens a newly sealed file for readers.
pub(crate) fn open_sealed<S: Storage>(
    storage: &S,
    open: &Segment<S::File>,
    footer: Footer,
) -> io::Result<Segment<S::File>> {
    let file = storage.open_read(&open.name)?;
    let mut body = SealedBody::open(file, footer).map_err(|error| match error {
        IndexError::Corrupt => {
            io::Error::other("the segment index that was just written cannot be read back")
        }
        IndexError::Io(source) => source,
    })?;
    if let Body::Open { file, .. } = &open.body {
        body.unsealed = Arc::downgrade(file);
    }
    Ok(Segment {
        id: open.id,
        generation: open.generation,
        uuid: open.uuid,
        epoch: open.epoch,
        first: open.first,
        contents: open.contents,
        name: open.name.clone(),
        body: Body::Sealed(body),
    })
}

/// Returns an upper bound on the space that sealing needs after the entries.
pub(crate) fn seal_bytes_max(topics: u64, entries: u64, rows: u64) -> u64 {
    let blocks = crate::format::segment_index::index_blocks(topics, entries, rows);
    sealed_bytes(0, u32::try_from(blocks).unwrap_or(u32::MAX))
}
