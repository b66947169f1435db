//! The baseline program: raw QUIC plus a disk, with no frames, checksums, offsets or topics. It shows how much of the
//! transport's rate remains once bytes must be made durable or read from disk.
//!
//! For writes, a thread takes everything received so far, writes it durably with direct I/O, and the number of complete
//! messages is then acked. With a deep window it waits for a full group before writing. For reads, it sends a file in 1
//! MiB direct reads, up to three ahead. The broker does all of this the same way.
//!
//! Syncing blocks that were written before is faster than syncing new ones. A growing log gets that benefit for small
//! entries by writing zeros ahead, but for large entries that would double the disk traffic. So single messages are
//! compared with a file that is overwritten cyclically, and pipelined messages with a file that grows.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use millpond_broker::shard::{GROUP_BYTES_TARGET, PUBLISH_COMMIT_US};
use millpond_client::limits;
use millpond_wal::storage::buffer::BufferPool;
use millpond_wal::storage::{DirFile, DirStorage, Mapping, Storage, StorageFile};
use quinn::{RecvStream, SendStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, timeout_at};

use crate::baselines::stream::READY;

/// The kind of disk blocks that the program writes to.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Blocks {
    /// Blocks that were written before, reused cyclically.
    Overwritten,
    /// Blocks that are preallocated but unwritten, like those of a new log segment.
    New,
}

/// Makes a stream's bytes durable until it ends. After each write, sends the total number of durable messages to the
/// client and then publishes it in `messages`.
pub async fn store(
    dir: &Path,
    blocks: Blocks,
    message_bytes: u64,
    window: u64,
    messages: &watch::Sender<u64>,
    send: &mut SendStream,
    receive: &mut RecvStream,
) -> Result<()> {
    let disk = ScratchFile::prepare(dir, blocks).await?;
    send.write_all(&READY).await?;
    let (batch_sender, batches) = mpsc::channel(BATCHES_MAX);
    let (durable_bytes, mut durable) = watch::channel(0);
    let writer = spawn_blocking(move || disk.write(batches, &durable_bytes));
    let receiving = async {
        let is_deep = message_bytes * window >= DEEP_BYTES;
        let bytes_wanted = if is_deep { GROUP_BYTES_MAX } else { 0 };
        let mut chunks = vec![Bytes::new(); limits::READ_CHUNKS];
        while let Some(batch) = read_batch(receive, &mut chunks, bytes_wanted).await? {
            batch_sender.send(batch).await?;
        }
        drop(batch_sender);
        anyhow::Ok(())
    };
    let acking = async {
        let mut acked = 0;
        while durable.changed().await.is_ok() {
            let complete = *durable.borrow_and_update() / message_bytes;
            if complete > acked {
                acked = complete;
                send.write_all(&complete.to_le_bytes()).await?;
                messages.send_replace(complete);
            }
        }
        anyhow::Ok(())
    };
    tokio::try_join!(receiving, acking)?;
    writer.await?
}

/// Reads once, then keeps reading until it has `bytes_wanted` or [`BATCH_WAIT_MAX`] has passed. Returns `None` at the
/// end of the stream.
async fn read_batch(
    receive: &mut RecvStream,
    chunks: &mut [Bytes],
    bytes_wanted: usize,
) -> Result<Option<Vec<Bytes>>> {
    let mut next = receive.read_chunks(chunks).await?;
    let mut batch = Vec::new();
    let mut bytes = 0;
    let until = Instant::now() + BATCH_WAIT_MAX;
    while let Some(read) = next.take() {
        bytes += chunks[..read].iter().map(Bytes::len).sum::<usize>();
        batch.extend(chunks[..read].iter_mut().map(std::mem::take));
        if bytes < bytes_wanted
            && let Ok(read) = timeout_at(until, receive.read_chunks(chunks)).await
        {
            next = read?;
        }
    }
    Ok((bytes > 0).then_some(batch))
}

/// Sends a file's contents in a loop until the client stops the stream.
pub async fn read(dir: &Path, send: &mut SendStream) -> Result<()> {
    let disk = ScratchFile::prepare(dir, Blocks::Overwritten).await?;
    send.write_all(&READY).await?;
    let (batch_sender, mut batches) = mpsc::channel(READ_AHEAD - 1);
    let reader: JoinHandle<Result<()>> = spawn_blocking(move || disk.read(&batch_sender));
    while let Some(batch) = batches.recv().await {
        if send.write_chunk(batch).await.is_err() {
            break;
        }
    }
    drop(batches);
    reader.await?
}

/// An unlinked file and its buffers.
struct ScratchFile {
    file: DirFile,
    blocks: Blocks,
    pool: BufferPool,
}

impl ScratchFile {
    async fn prepare(dir: &Path, blocks: Blocks) -> Result<Self> {
        let dir = dir.join("raw-disk");
        spawn_blocking(move || Self::create(&dir, blocks)).await?
    }

    fn create(dir: &Path, blocks: Blocks) -> Result<Self> {
        let storage = DirStorage::open(dir, Mapping::Off)?;
        let file = storage.create(FILE)?;
        // Unlink the file now, so that nothing is left behind. The open handle stays valid.
        storage.remove(FILE)?;
        let pool = BufferPool::new(POOL_BYTES);
        file.preallocate(FILE_BYTES)?;
        if blocks == Blocks::Overwritten {
            let mut block = pool.take(GROUP_BYTES_MAX);
            block.resize(GROUP_BYTES_MAX);
            for position in (0..FILE_BYTES).step_by(GROUP_BYTES_MAX) {
                file.write_durable_at(position, &block)?;
            }
        }
        Ok(Self { file, blocks, pool })
    }

    /// Writes the queued batches in groups until the channel closes, and publishes the total number of durable bytes.
    fn write(
        self,
        mut batches: mpsc::Receiver<Vec<Bytes>>,
        durable_bytes: &watch::Sender<u64>,
    ) -> Result<()> {
        let mut position = 0;
        let mut end = FILE_BYTES;
        let mut bytes = 0;
        while let Some(first) = batches.blocking_recv() {
            let mut group = self.pool.take(BUFFER_BYTES);
            // Leave space for a header, as a log entry has.
            group.resize(HEADER_BYTES);
            let mut next = Some(first);
            while let Some(batch) = next {
                for chunk in &batch {
                    group.extend_from_slice(chunk);
                    bytes += chunk.len() as u64;
                }
                let is_full = group.len() >= GROUP_BYTES_MAX;
                next = if is_full { None } else { batches.try_recv().ok() };
            }
            group.pad_to_block();
            if position + group.len() as u64 > end {
                match self.blocks {
                    Blocks::Overwritten => position = 0,
                    Blocks::New => {
                        end += FILE_BYTES;
                        self.file.preallocate(end)?;
                    }
                }
            }
            self.file.write_durable_at(position, &group)?;
            position += group.len() as u64;
            durable_bytes.send_replace(bytes);
        }
        Ok(())
    }

    fn read(self, batch_sender: &mpsc::Sender<Bytes>) -> Result<()> {
        let mut position = 0;
        loop {
            let mut batch = self.pool.take_blocks(BUFFER_BYTES);
            batch.resize(GROUP_BYTES_MAX);
            let read = self.file.read_past_cache_at(position, &mut batch)?;
            ensure!(
                read == GROUP_BYTES_MAX,
                "short read from the scratch file: {read} of {GROUP_BYTES_MAX} bytes"
            );
            if batch_sender.blocking_send(batch.freeze()).is_err() {
                return Ok(());
            }
            position = (position + GROUP_BYTES_MAX as u64) % FILE_BYTES;
        }
    }
}

const FILE: &str = "blocks";
/// The size of the file, and the increment by which it grows with [`Blocks::New`].
const FILE_BYTES: u64 = 256 << 20;
/// The size of one read, and approximately the maximum size of one write.
const GROUP_BYTES_MAX: usize = GROUP_BYTES_TARGET;
/// A window of at least this size can keep sending while one group fills and another is written.
const DEEP_BYTES: u64 = 4 << 20;
const BATCH_WAIT_MAX: Duration = Duration::from_micros(PUBLISH_COMMIT_US);
/// The smallest buffer that the pool backs with huge pages.
const BUFFER_BYTES: usize = 2 << 20;
const HEADER_BYTES: usize = 128;
const POOL_BYTES: usize = 16 << 20;
const BATCHES_MAX: usize = 8_192;
/// Number of reads that may be complete or in progress ahead of sending.
const READ_AHEAD: usize = 3;
