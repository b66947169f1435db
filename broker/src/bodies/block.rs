//! Reads one block of read-ahead for a sequential consumer.
//!
//! If the topic fills most of that part of the log, the block is a single read. Otherwise, or if anything
//! unexpected happens, it is read record by record.
//!
//! A topic's only reader uses direct I/O, which saves CPU. Several readers use the page cache, because each would
//! otherwise read the backlog from disk again.

use std::sync::Arc;

use millpond_protocol::{Offset, TopicId};
use millpond_wal::storage::Storage;
use millpond_wal::{Extent, ExtentRead, LogReader, Row};
use tokio::sync::oneshot;

use super::{BodyError, OpenRecord, RECORD_BYTES_FREE, ROWS_MAX, Run, read_log};
use crate::resources::memory::Permit;

/// The size of a whole block.
const BYTES: usize = 1 << 20;

/// The size of one read-ahead block.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum BlockSize {
    /// Small enough to avoid a huge page, whose first use can take 10 ms in a virtual machine.
    Half,
    /// Costs less disk and CPU time per byte.
    Whole,
}

impl BlockSize {
    /// Returns the target size. A block ends at an entry boundary, so its actual size varies.
    pub const fn bytes(self) -> usize {
        match self {
            Self::Half => BYTES / 2,
            Self::Whole => BYTES,
        }
    }

    /// Returns the most memory that a block can need, given that its last entry or record is read whole.
    pub const fn bytes_max(self) -> usize {
        self.bytes() + RECORD_BYTES_FREE
    }
}

const _: () = assert!(2 * BYTES <= BlockSize::Whole.bytes_max());

/// Consecutive messages that were read ahead.
pub struct Block {
    pub runs: Vec<Run>,
    /// The permit that covers the block's memory.
    pub paid: Arc<Permit>,
}

/// The position and size of a block to read.
#[derive(Copy, Clone, Debug)]
pub struct BlockRequest {
    pub topic: TopicId,
    pub offset: Offset,
    /// The estimated size of one message.
    pub message_bytes: usize,
    pub size: BlockSize,
    /// Whether other consumers read the same topic from the log.
    pub is_shared: bool,
}

/// Reads a block of at least one message. Blocks the thread.
///
/// The block's expected end offset is sent to `end_tx` as soon as it is known, usually before the read, so that the
/// next block can be requested in parallel.
pub fn read<S: Storage>(
    reader: &LogReader<S>,
    request: BlockRequest,
    permit: Arc<Permit>,
    end_tx: oneshot::Sender<Offset>,
) -> Result<Block, BodyError> {
    let BlockRequest { topic, offset, .. } = request;
    let mut end_tx = Some(end_tx);
    let mut send_end = |end| {
        if let Some(sender) = end_tx.take() {
            // The receiver is gone if read-ahead was cancelled.
            let _ = sender.send(end);
        }
    };
    if let Some((rows, entries)) = plan_extent(reader, request)
        && let Some(last) = rows.last()
    {
        send_end(Offset(last.end()));
        let extent = if request.is_shared { entries.read_cached() } else { entries.read() };
        if let Some(extent) = extent {
            let runs = runs_of(&extent.with_guard(permit.clone()), &rows, offset);
            if !runs.is_empty() {
                return Ok(Block { runs, paid: permit });
            }
        }
    }
    // Fall back to reading record by record, and let the log prefetch what follows.
    let runs = read_log(reader, topic, offset, u32::MAX, request.size.bytes())?;
    if let Some(last) = runs.last() {
        send_end(last.end());
        if let Ok(Some(row)) = reader.find(topic.0, last.base.0) {
            let read = runs.iter().map(|run| run.messages.len()).sum();
            reader.read_ahead(row.place, read);
        }
    }
    Ok(Block { runs, paid: permit })
}

/// Plans one contiguous read of the entries that hold the topic's next rows. Returns `None` unless the topic's messages
/// are expected to make up at least half of those bytes.
fn plan_extent<S: Storage>(
    reader: &LogReader<S>,
    request: BlockRequest,
) -> Option<(Vec<Row>, ExtentRead<S>)> {
    let mut rows = reader.rows(request.topic.0, request.offset.0, ROWS_MAX).ok()?;
    let first = rows.first()?.place.index;
    let last = rows.last()?.place.index;
    let bytes = request.size.bytes();
    let entries = reader.plan_extent(first, last, bytes, 2 * bytes)?;
    rows.retain(|row| row.place.index <= entries.last());
    let messages: u64 = rows.iter().map(|row| u64::from(row.count)).sum();
    let expected = messages.saturating_mul(request.message_bytes as u64);
    (expected >= entries.bytes() as u64 / 2).then_some((rows, entries))
}

/// Extracts the messages of `rows` from `offset` on, stopping at the first gap.
fn runs_of(extent: &Extent, rows: &[Row], offset: Offset) -> Vec<Run> {
    let mut runs = Vec::new();
    let mut next = offset;
    let mut open: Option<OpenRecord> = None;
    for row in rows {
        // One permit covers the whole extent, so no run pins unaccounted memory.
        let same = open.take().filter(|record| record.place == row.place);
        open = same.or_else(|| OpenRecord::new(&extent.record(row.place)?, row, 0));
        let Some(record) = open.as_mut().filter(|_| row.base <= next.0) else {
            break;
        };
        let (run, _) = record.run_of(row);
        let run = run.part(next, u32::MAX, usize::MAX);
        next = Offset(row.end());
        runs.push(run);
    }
    runs
}

#[cfg(test)]
pub(crate) mod tests {
    use bytes::BytesMut;
    use millpond_protocol::{Message, Sequence};
    use millpond_queue::PUBLISH_FIXED_BYTES;
    use millpond_wal::sim::SimStorage;
    use millpond_wal::{Log, Options, RecordId};

    use super::*;
    use crate::bodies::read_record;
    use crate::config::MemoryConfig;
    use crate::resources::memory::{Class, MemoryBudget};

    pub const TOPIC: TopicId = TopicId(3);
    const MESSAGE_BYTES: usize = 1_000;
    const BYTES_MAX: usize = BlockSize::Whole.bytes_max();

    /// Builds a log of small segments, with one entry per batch.
    pub fn log(batches: impl IntoIterator<Item = (TopicId, u32)>) -> Log<SimStorage> {
        log_on(&SimStorage::new(1), batches)
    }

    pub fn log_on(
        storage: &SimStorage,
        batches: impl IntoIterator<Item = (TopicId, u32)>,
    ) -> Log<SimStorage> {
        let options = Options { segment_bytes: 1 << 20, ..Options::default() };
        let mut log = Log::open(storage.clone(), options).unwrap().log;
        log.replay(|_, _| Ok::<(), std::convert::Infallible>(())).unwrap();
        let mut next = std::collections::BTreeMap::new();
        for (topic, count) in batches {
            let base: &mut u64 = next.entry(topic).or_default();
            let mut messages = BytesMut::zeroed(PUBLISH_FIXED_BYTES);
            for nth in 0..u64::from(count) {
                Message::new(vec![(*base + nth) as u8; MESSAGE_BYTES])
                    .encode(Sequence(*base + nth + 1), &mut messages);
            }
            let mut group = log.new_group();
            group.push(1, 1, &[&messages]);
            let index = log.append_durable(group).unwrap().index;
            log.add_row(Row {
                topic: topic.0,
                base: *base,
                count,
                skip: 0,
                place: RecordId { index, record: 0 },
                stamp: 1,
            });
            log.set_applied(index);
            *base += u64::from(count);
        }
        while let Some(work) = log.seal_job() {
            log.install_sealed(work.run().unwrap()).unwrap();
        }
        log
    }

    fn request(offset: u64) -> BlockRequest {
        BlockRequest {
            topic: TOPIC,
            offset: Offset(offset),
            message_bytes: MESSAGE_BYTES,
            size: BlockSize::Whole,
            is_shared: false,
        }
    }

    fn permit() -> (MemoryBudget, Arc<Permit>) {
        let budget = MemoryBudget::new(&MemoryConfig::default());
        let share = budget.connection(None);
        let permit = budget.try_acquire(BYTES_MAX as u64, Class::Outbound, &share);
        (budget, Arc::new(permit.unwrap()))
    }

    #[test]
    fn a_dense_topic_is_read_in_one_extent_that_holds_its_permit_until_freed() {
        let log = log((0..40).map(|_| (TOPIC, 50)));
        let (budget, permit) = permit();
        let (end_tx, mut end) = oneshot::channel();
        assert!(plan_extent(&log.reader(), request(20)).is_some());
        let block = read(&log.reader(), request(20), permit, end_tx).unwrap();
        let last = block.runs.last().unwrap().end();
        assert_eq!(end.try_recv(), Ok(last));
        assert!(last.0 > 400, "most of a segment, {last}");
        let mut next = Offset(20);
        for run in &block.runs {
            assert_eq!(run.base, next);
            next = run.end();
        }
        let slice = block.runs[0].messages.slice(..10);
        drop(block);
        assert_eq!(budget.used(Class::Outbound), BYTES_MAX as u64);
        drop(slice);
        assert_eq!(budget.used(Class::Outbound), 0);
    }

    #[test]
    fn a_record_removed_after_its_lookup_is_reported_as_gone() {
        let mut log = log((0..40).map(|_| (TOPIC, 50)));
        let row = log.reader().find(TOPIC.0, 0).unwrap().unwrap();
        for _ in 0..2 {
            let work = log.snapshot_job(log.applied(), Vec::new(), Vec::new());
            log.install_snapshot(work.unwrap().run().unwrap()).unwrap();
        }
        log.remove_segments(&[log.segments()[0].id]).unwrap();
        let read = read_record(&log.reader(), &row, usize::MAX).map(drop);
        assert_eq!(read.unwrap_err(), BodyError::Gone(Offset(0)));
    }

    #[test]
    fn a_sparse_topic_is_read_record_by_record() {
        let log = log((0..40).map(|nth| if nth % 3 == 0 { (TOPIC, 1) } else { (TopicId(9), 20) }));
        assert!(plan_extent(&log.reader(), request(0)).is_none());
        let (_budget, permit) = permit();
        let (end_tx, mut end) = oneshot::channel();
        let block = read(&log.reader(), request(0), permit, end_tx).unwrap();
        assert!(!block.runs.is_empty());
        assert_eq!(end.try_recv(), Ok(block.runs.last().unwrap().end()));
    }
}
