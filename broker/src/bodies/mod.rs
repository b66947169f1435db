//! Reads message bodies by topic and offset, from the cache of recent bodies or else from the log.
//!
//! Bodies are read by the tasks that serve clients, never by the shard thread. The cache holds recently accepted
//! messages, so a consumer at the tail causes no disk reads. Older bodies are read by a bounded number of blocking
//! threads. Those threads also copy bytes out of any memory-mapped segments, so that a page fault never stalls an async
//! worker.
//!
//! `readahead` serves consumers that read in offset order, and `scattered` those that want a few messages here and
//! there. `resolve` chooses between them. `keys` tells a search by key which bodies it need not read. `failures`
//! remembers the read errors of the disk, and `retries` decides when one is lasting.

mod backlog_readers;
pub(crate) mod block;
mod cache;
#[cfg(test)]
mod cold_tests;
pub(crate) mod failures;
pub(crate) mod keys;
mod layout;
pub(crate) mod readahead;
pub(crate) mod resolve;
pub(crate) mod retries;
pub(crate) mod scattered;

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use millpond_protocol::limits::FRAME_BYTES_MAX;
use millpond_protocol::message::MessageView;
use millpond_protocol::{ErrorCode, Offset, Timestamp, TopicId, WireError};
use millpond_queue::{PUBLISH_FIXED_BYTES, RecordId};
use millpond_wal::storage::{Storage, is_out_of_descriptors};
use millpond_wal::{BodyPosition, LogReader, ReadError, RecordBytes, Row};
use tokio::sync::{Semaphore, oneshot};

use self::backlog_readers::BacklogReaders;
use self::block::{Block, BlockRequest};
pub use self::cache::{Cache, CacheMode};
use self::failures::{Place, ReadFailures};
use self::layout::Layouts;
use self::scattered::{SPAN_MESSAGES_MAX, Span};
use crate::resources::memory::Permit;
use crate::shard::{RecordMessages, skip_messages};

/// The maximum number of index rows looked up for one read from the log.
const ROWS_MAX: usize = 256;
/// A record up to this size is read even if the caller asked for fewer bytes. Such a record is a batch of small
/// messages. It is held only until the requested part is copied, and at most once per reader thread.
pub const RECORD_BYTES_FREE: usize = 1 << 20;

/// Consecutive messages of one topic that were published together.
#[derive(Clone, Debug)]
pub struct Run {
    pub base: Offset,
    pub count: u32,
    /// When the messages were published.
    pub stamp: Timestamp,
    /// The encoded messages, back to back.
    pub messages: Bytes,
    /// The memory that a slice of `messages` keeps alive and that no permit covers.
    pub pinned: usize,
}

impl Run {
    /// Returns the offset after the last message.
    #[must_use]
    pub fn end(&self) -> Offset {
        Offset(self.base.0 + u64::from(self.count))
    }

    /// Removes `part`, which must be a prefix of this run.
    pub fn drop_front(&mut self, part: &Run) {
        self.base = Offset(self.base.0 + u64::from(part.count));
        self.count -= part.count;
        self.messages = self.messages.slice(part.messages.len()..);
    }

    /// Returns the messages from `offset` on: at most `count` messages and `bytes` bytes, but at least one message.
    #[must_use]
    pub fn part(&self, offset: Offset, count: u32, bytes: usize) -> Run {
        if offset == self.base && count >= self.count && bytes >= self.messages.len() {
            // The whole run is wanted, so its messages need not be parsed.
            return self.clone();
        }
        let skip = offset.0.saturating_sub(self.base.0).min(u64::from(self.count)) as u32;
        let after = skip_messages(&self.messages, skip);
        let max_count = count.min(self.count - skip);
        let (taken, length) = measure(&after, max_count, bytes);
        Run {
            base: offset,
            count: taken,
            stamp: self.stamp,
            messages: after.slice(..length),
            pinned: self.pinned,
        }
    }
}

/// Returns how many messages fit within `count` and `bytes`, and their total size. The first may exceed `bytes`.
fn measure(messages: &[u8], count: u32, bytes: usize) -> (u32, usize) {
    let mut taken = 0;
    let mut rest = messages;
    while taken < count
        && let Ok((_, after)) = MessageView::split(rest)
    {
        if taken > 0 && messages.len() - after.len() > bytes {
            break;
        }
        taken += 1;
        rest = after;
    }
    (taken, messages.len() - rest.len())
}

/// How much one read returns. It is always at least one message.
#[derive(Copy, Clone, Debug)]
pub(crate) enum ReadSize {
    /// About this many bytes. A record of up to this size, or up to [`RECORD_BYTES_FREE`], may be read for them.
    Bytes(usize),
    /// Like `Bytes`, but a record that is read whole gives all of its wanted messages, so that the next read need not
    /// read it again.
    Records(usize),
    /// The wanted messages of one record, which may be as large as a frame.
    LargeRecord,
}

/// Why a body cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    /// Offsets `first..next` are corrupt on disk.
    #[error("offsets {first} to before {next} are damaged on disk")]
    Damaged { first: Offset, next: Offset },
    /// The disk returns an error for these messages. Unlike corruption, that may pass.
    #[error("the disk returns a read error for offsets {} to before {}: {cause}", .offsets.start, .offsets.end)]
    Unreadable {
        topic: TopicId,
        offsets: Range<Offset>,
        cause: String,
        /// False if there was no descriptor to open their file with.
        is_disk_fault: bool,
    },
    /// The record that holds the message is larger than the caller's limit.
    #[error("reading the message needs {bytes} bytes of memory")]
    TooLarge { bytes: u64 },
    /// The message has been removed from the log.
    #[error("offset {0} is no longer kept")]
    Gone(Offset),
    #[error("the log cannot be read: {0}")]
    Io(String),
}

impl BodyError {
    /// Returns the error for messages that the log has failed to read.
    fn of(error: &ReadError, topic: TopicId, offsets: Range<Offset>) -> Self {
        match error {
            ReadError::Damaged(_) => Self::Damaged { first: offsets.start, next: offsets.end },
            ReadError::Io { source, .. } => {
                let is_disk_fault = !is_out_of_descriptors(source);
                Self::Unreadable { topic, offsets, cause: error.to_string(), is_disk_fault }
            }
            &ReadError::TooLarge { bytes } => Self::TooLarge { bytes: bytes as u64 },
            // The record was removed or compacted away after its row was found. Surviving records keep their IDs, so the
            // message is gone.
            ReadError::NotFound(_) => Self::Gone(offsets.start),
            ReadError::NewerFormat { .. } => Self::Io(error.to_string()),
        }
    }

    /// Converts this to the error for a client whose request needed the body.
    pub(crate) fn into_wire_error(self) -> WireError {
        WireError::new(ErrorCode::Corrupt, self.to_string())
    }
}

/// A handle for reading bodies, shared by all clients. Cheap to clone.
pub struct Bodies<S: Storage> {
    cache: Arc<Cache>,
    layouts: Arc<Layouts>,
    reader: LogReader<S>,
    readers: Arc<Semaphore>,
    failures: ReadFailures,
    backlog_readers: BacklogReaders,
}

impl<S: Storage> Clone for Bodies<S> {
    fn clone(&self) -> Self {
        Self {
            cache: self.cache.clone(),
            layouts: self.layouts.clone(),
            reader: self.reader.clone(),
            readers: self.readers.clone(),
            failures: self.failures.clone(),
            backlog_readers: self.backlog_readers.clone(),
        }
    }
}

impl<S: Storage> Bodies<S> {
    /// Creates a reader with a cache of `cache_bytes` that runs at most `readers` blocking reads at a time.
    pub fn new(reader: LogReader<S>, cache_bytes: usize, readers: usize) -> Self {
        let cache = Arc::new(Cache::new(cache_bytes));
        Self {
            layouts: Arc::new(Layouts::new(cache.clone())),
            cache,
            reader,
            readers: Arc::new(Semaphore::new(readers)),
            failures: ReadFailures::default(),
            backlog_readers: BacklogReaders::default(),
        }
    }

    /// Makes this reader keep the disk's read errors in `failures`.
    #[must_use]
    pub(crate) fn reporting_to(self, failures: ReadFailures) -> Self {
        Self { failures, ..self }
    }

    pub(crate) const fn failures(&self) -> &ReadFailures {
        &self.failures
    }

    /// Returns the cache, for the shard thread to fill.
    #[must_use]
    pub fn cache(&self) -> Arc<Cache> {
        self.cache.clone()
    }

    /// Like [`Self::read`], but returns `None` instead of reading the log.
    #[must_use]
    pub fn cached(
        &self,
        topic: TopicId,
        offset: Offset,
        count: u32,
        bytes: usize,
    ) -> Option<Vec<Run>> {
        self.cache.read(topic, offset, count, bytes)
    }

    /// Reads consecutive messages from `offset` on: up to `count` messages and about `bytes` bytes, but at least one
    /// message. Cancel-safe.
    ///
    /// A record larger than both `bytes` and [`RECORD_BYTES_FREE`] is not read whole. Unless it has a layout, it fails
    /// with [`BodyError::TooLarge`].
    pub async fn read(
        &self,
        topic: TopicId,
        offset: Offset,
        count: u32,
        bytes: usize,
    ) -> Result<Vec<Run>, BodyError> {
        self.read_span(Span { topic, offset, count }, ReadSize::Bytes(bytes)).await
    }

    /// Like [`Self::read`], for any [`ReadSize`].
    pub(crate) async fn read_span(
        &self,
        span: Span,
        size: ReadSize,
    ) -> Result<Vec<Run>, BodyError> {
        let Span { topic, offset, count } = span;
        if let ReadSize::Bytes(bytes) | ReadSize::Records(bytes) = size {
            if let Some(runs) = self.cache.read(topic, offset, count, bytes) {
                return Ok(runs);
            }
            if count > 0 && (count <= SPAN_MESSAGES_MAX || self.layouts.has(topic, offset)) {
                let runs = self.read_scattered(vec![span], bytes).await?;
                return Ok(runs.into_iter().map(|(_, run)| run).collect());
            }
        }
        self.failures.check(topic, offset)?;
        let reader = self.reader.clone();
        let layouts = self.layouts.clone();
        // The other messages of a large record are then read without reserving and reading all of it again.
        let add_layout = move |record: &Run, origin: BodyPosition| {
            if record.pinned > RECORD_BYTES_FREE {
                layouts.add(topic, record, origin, Instant::now());
            }
        };
        self.blocking(move || read_rows(&reader, span, size, add_layout)).await
    }

    /// Reads the messages of `spans` in order, on a reader thread: about `bytes` in all, but at least one message. It
    /// may stop anywhere after that message, and only an error of that message is returned. Cancel-safe.
    pub(crate) async fn read_scattered(
        &self,
        mut spans: Vec<Span>,
        bytes: usize,
    ) -> Result<Vec<(TopicId, Run)>, BodyError> {
        let check = |span: &Span| self.failures.check(span.topic, span.offset);
        spans.first().map_or(Ok(()), check)?;
        spans.truncate(spans.iter().take_while(|span| check(span).is_ok()).count().max(1));
        let bodies = self.clone();
        self.blocking(move || scattered::read(&bodies, &spans, bytes)).await
    }

    /// Reads one block for a sequential reader, from the cache or the log. `permit` is held for as long as the block
    /// occupies memory. The block's end offset is sent to `end_tx` as soon as it is known.
    pub async fn read_block(
        &self,
        request: BlockRequest,
        permit: Arc<Permit>,
        end_tx: oneshot::Sender<Offset>,
    ) -> Result<Block, BodyError> {
        let BlockRequest { topic, offset, .. } = request;
        if let Some(runs) = self.cache.read(topic, offset, u32::MAX, request.size.bytes()) {
            if let Some(last) = runs.last() {
                let _ = end_tx.send(last.end());
            }
            return Ok(Block { runs, paid: permit });
        }
        self.failures.check(topic, offset)?;
        let reader = self.reader.clone();
        self.blocking(move || block::read(&reader, request, permit, end_tx)).await
    }

    /// Reads one raw record, such as the one that holds a dead letter's failure history.
    pub async fn record(&self, id: RecordId) -> Result<RecordBytes, BodyError> {
        let reader = self.reader.clone();
        let at =
            millpond_wal::RecordId { index: millpond_wal::LogIndex(id.index.0), record: id.record };
        self.failures.check_record(at)?;
        let failures = self.failures.clone();
        let read = move || {
            reader.record(at).map_err(|error| {
                let cause = error.to_string();
                if matches!(&error, ReadError::Io { source, .. } if !is_out_of_descriptors(source))
                {
                    failures.note(Place::Record(at), &cause);
                }
                BodyError::Io(cause)
            })
        };
        self.blocking(read).await
    }

    /// Returns the first offset published at or after `time`, if any.
    pub async fn offset_at(
        &self,
        topic: TopicId,
        time: Timestamp,
    ) -> Result<Option<Offset>, BodyError> {
        let reader = self.reader.clone();
        let find = move || match reader.offset_at_timestamp(topic.0, time.0) {
            Ok(found) => Ok(found.map(Offset)),
            Err(error) => Err(BodyError::Io(error.to_string())),
        };
        self.blocking(find).await
    }

    /// Runs `work` on a blocking thread, once one of the reader slots is free.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, BodyError> + Send + 'static,
    ) -> Result<T, BodyError> {
        let stopped = |_| BodyError::Io("the broker is stopping".to_owned());
        let permit = self
            .readers
            .clone()
            .acquire_owned()
            .await
            .map_err(|_| BodyError::Io("the broker is stopping".to_owned()))?;
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        let result = task.await.map_err(stopped)?;
        if let Err(BodyError::Unreadable { topic, offsets, cause, is_disk_fault: true }) = &result {
            self.failures.note(Place::Bodies { topic: *topic, offsets: offsets.clone() }, cause);
        }
        result
    }
}

/// Performs `Bodies::read` on the log, bypassing the cache. Blocks.
pub fn read_log<S: Storage>(
    reader: &LogReader<S>,
    topic: TopicId,
    offset: Offset,
    count: u32,
    bytes: usize,
) -> Result<Vec<Run>, BodyError> {
    read_rows(reader, Span { topic, offset, count }, ReadSize::Bytes(bytes), |_, _| {})
}

/// Reads the front of `span` from whole records. `verified` is called with all the messages of each record, and their
/// position.
fn read_rows<S: Storage>(
    reader: &LogReader<S>,
    span: Span,
    size: ReadSize,
    verified: impl Fn(&Run, BodyPosition),
) -> Result<Vec<Run>, BodyError> {
    let Span { topic, offset, count } = span;
    let (bytes, record_bytes_max) = match size {
        ReadSize::Bytes(bytes) | ReadSize::Records(bytes) => (bytes, bytes.max(RECORD_BYTES_FREE)),
        ReadSize::LargeRecord => (0, FRAME_BYTES_MAX),
    };
    let max_rows = (count as usize).min(ROWS_MAX);
    let look_up = |max| reader.rows(topic.0, offset.0, max);
    // The unreadable index may be that of a later row, which must not fail this one.
    let rows = look_up(max_rows).or_else(|_| look_up(1));
    // If both copies of a segment index fail, report only this offset. Later reads find the others.
    let rows = rows.map_err(|error| BodyError::of(&error, topic, offset..offset.next()))?;
    // Let the log prefetch the range that is about to be read.
    let end = offset.0.saturating_add(u64::from(count));
    reader.prefetch_rows(&rows[..rows.partition_point(|row| row.base < end)], bytes);
    let next_indexed = rows.first().map(|row| row.base);
    let mut runs = Vec::new();
    let mut next = offset;
    let mut left = count;
    let mut bytes_left = bytes;
    let mut open: Option<(OpenRecord, BodyPosition)> = None;
    // Read the record of each row, until a gap in the offsets or a limit. An error after the first row only ends the read,
    // and the next read reports it.
    for row in rows {
        if row.base > next.0 {
            break;
        }
        let same = open.take().filter(|(record, _)| record.place == row.place);
        let read = || read_record(reader, &row, record_bytes_max);
        let run_bytes_max = match size {
            ReadSize::Bytes(_) => bytes_left,
            ReadSize::Records(_) | ReadSize::LargeRecord => usize::MAX,
        };
        let run = match same.map_or_else(read, Ok) {
            Ok(found) => {
                let (record, position) = open.insert(found);
                let (run, at) = record.run_of(&row);
                verified(&run, position.advanced(at));
                let part = run.part(next, left, run_bytes_max);
                // A record that is mostly repeats of idempotency keys would stay in memory for the sake of a few messages.
                if run.messages.len() < run.pinned / 2 { scattered::detached(part) } else { part }
            }
            Err(_) if !runs.is_empty() => break,
            Err(error) => return Err(error),
        };
        if !runs.is_empty() && run.messages.len() > run_bytes_max {
            break;
        }
        next = Offset(run.base.0 + u64::from(run.count));
        left -= run.count;
        bytes_left = bytes_left.saturating_sub(run.messages.len());
        runs.push(run);
        if left == 0 || bytes_left == 0 {
            break;
        }
    }
    if !runs.is_empty() {
        return Ok(runs);
    }
    // No row holds the offset: it was either lost to corruption or removed normally.
    match reader.lost_range_for(topic.0, offset.0) {
        Some(_) => Err(BodyError::Damaged {
            first: offset,
            next: Offset(next_indexed.unwrap_or(offset.0 + u64::from(count.max(1)))),
        }),
        None => Err(BodyError::Gone(offset)),
    }
}

/// Reads the record that holds the messages of `row`.
fn read_record<S: Storage>(
    reader: &LogReader<S>,
    row: &Row,
    bytes_max: usize,
) -> Result<(OpenRecord, BodyPosition), BodyError> {
    let corrupt = || BodyError::Damaged {
        first: Offset(row.base),
        next: Offset(row.base + u64::from(row.count)),
    };
    let offsets = Offset(row.base)..Offset(row.end());
    let read = reader.record_with_position(row.place, bytes_max);
    let (record, position) =
        read.map_err(|error| BodyError::of(&error, TopicId(row.topic), offsets))?;
    let record = OpenRecord::new(&record, row, record.body.len()).ok_or_else(corrupt)?;
    Ok((record, position))
}

/// A publish record that has been read. Repeats in its batch split it into several rows, which then share it.
struct OpenRecord {
    place: millpond_wal::RecordId,
    messages: RecordMessages,
    pinned: usize,
}

impl OpenRecord {
    /// Returns `None` if the record is too short.
    fn new(record: &RecordBytes, row: &Row, pinned: usize) -> Option<Self> {
        (record.body.len() >= PUBLISH_FIXED_BYTES).then(|| Self {
            place: row.place,
            messages: RecordMessages::new(record.kind, &record.body),
            pinned,
        })
    }

    /// Returns the messages that `row` indexes, and their position in the record. Rows must be given in order.
    fn run_of(&mut self, row: &Row) -> (Run, usize) {
        let (at, messages) = self.messages.take(row.skip, row.count);
        let run = Run {
            base: Offset(row.base),
            count: row.count,
            stamp: Timestamp(row.stamp),
            messages,
            pinned: self.pinned,
        };
        (run, at)
    }
}
