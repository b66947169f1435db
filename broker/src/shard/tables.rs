//! Connects the queue's tables to the snapshots in which their pages are stored.

use bytes::Bytes;
use millpond_protocol::{ErrorCode, WireError};
use millpond_queue::{PageSource, Queue, RestoreError};
use millpond_wal::snapshot::ChunkSource;
use millpond_wal::storage::Storage;
use millpond_wal::{ChunkId, ReplayBase};

use super::{Fatal, Shard};
use crate::host::clock::Clock;

/// How long a publisher should wait while the tables are full, in milliseconds.
const FULL_RETRY_MS: u32 = 100;

struct Pages<S: Storage>(ChunkSource<S>);

impl<S: Storage> PageSource for Pages<S> {
    fn read(&self, chunk: u64) -> Result<Bytes, String> {
        let read = self.0.read(ChunkId(chunk)).map_err(|error| error.to_string())?;
        read.ok_or_else(|| format!("the snapshot has no chunk {chunk}"))
    }
}

pub(super) fn is_page(chunk: ChunkId) -> bool {
    millpond_queue::is_page(chunk.0)
}

/// Restores the queue from the snapshot, or creates an empty one if there is no snapshot.
pub(super) fn restore<S: Storage>(
    snapshot: ReplayBase,
    source: Option<ChunkSource<S>>,
    table_bytes: u64,
) -> Result<Queue, RestoreError> {
    let mut seed = [0; 8];
    seed.copy_from_slice(&snapshot.store_id[..8]);
    let options = millpond_queue::Options {
        seed: u64::from_le_bytes(seed),
        retry_bytes_max: table_bytes,
        ..millpond_queue::Options::default()
    };
    let mut queue = match snapshot.chunks.zip(source) {
        Some((chunks, source)) => {
            let chunks = chunks.into_iter().map(|(id, bytes)| (id.0, bytes));
            Queue::restore_lazily(options, chunks, Box::new(Pages(source)))?
        }
        None => Queue::new(options),
    };
    queue.set_store_id(&snapshot.store_id);
    Ok(queue)
}

/// Fails if the queue could not read a page. Any results that the queue has produced since the last
/// check may then be wrong, and must not leave the shard.
pub(super) fn check(queue: &Queue) -> Result<(), Fatal> {
    match queue.table_fault() {
        Some(fault) => Err(Fatal::Table(fault.to_owned())),
        None => Ok(()),
    }
}

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Lets the queue evict the pages of the snapshot that has just been installed.
    pub(super) fn release_written_pages(&mut self) {
        if let Some(source) = self.log.chunk_source() {
            self.queue.snapshot_installed(Box::new(Pages(source)));
        }
    }

    /// Returns the error for publishes while the tables wait for a snapshot, because a publish may add rows.
    pub(super) fn refuse_if_tables_full(&self) -> Option<WireError> {
        let text =
            "the broker is writing its delayed and failed messages to disk; send again shortly";
        let error = || WireError::new(ErrorCode::Memory, text).retry_after(FULL_RETRY_MS);
        self.queue.are_tables_full().then(error)
    }
}
