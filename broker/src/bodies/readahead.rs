//! Read-ahead for one consumer: the next bodies are read from disk while the current ones are being sent.
//!
//! It applies only to a consumer that reads one topic in offset order and misses the cache. Retries and consumers at
//! the tail read exactly what they need. A disk is fastest with several requests outstanding, so up to `BLOCKS_MAX`
//! blocks are being read or buffered beyond the one being sent. Each block takes a permit from the memory budget, and
//! read-ahead stops when none is available. Blocks are half size until the consumer has proved faster than the reads.
//!
//! A slow consumer gains little from read-ahead and would hold its memory for long, so it gets read-ahead only while
//! memory is plentiful.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use millpond_protocol::{Offset, TopicId};
use millpond_wal::storage::Storage;
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;

use super::backlog_readers::BacklogReader;
use super::block::{self, Block, BlockSize};
use super::{Bodies, BodyError, Run};
use crate::resources::memory::{Class, MemoryBudget, Permit, Share};

/// The maximum number of blocks being read or waiting to be sent.
const BLOCKS_MAX: usize = 3;
/// A consumer gets whole blocks after it has had to wait for this many. Every consumer waits for its first block.
const WAITS_BEFORE_WHOLE: usize = 8;
/// A consumer is slow if it has not read a whole block within this time.
const SLOW_AFTER: Duration = Duration::from_secs(1);
/// A slow consumer stops reading ahead when less memory than this is spare: enough for a fast one, plus one block.
const SLOW_STOPS_BELOW: u64 = ((BLOCKS_MAX + 2) * BlockSize::Whole.bytes_max()) as u64;
/// A slow consumer starts reading ahead only with this much spare. The gap is wider than its own read-ahead, so that
/// starting does not make it stop again.
const SLOW_STARTS_FROM: u64 =
    SLOW_STOPS_BELOW + ((BLOCKS_MAX + 1) * BlockSize::Whole.bytes_max()) as u64;

/// One consumer's read position, and the data read beyond it.
pub struct ReadAhead<S: Storage> {
    bodies: Bodies<S>,
    memory: MemoryBudget,
    share: Share,
    topic: TopicId,
    /// The offset after the last read. A read that starts here is sequential.
    end: Offset,
    /// When the last read ended.
    read_at: Instant,
    /// The end of a recent read that bypassed this reader. Sequential access may also begin there.
    bypassed_end: Option<(TopicId, Offset)>,
    stats: Arc<ReadStats>,
    /// The unread part of the current block.
    buffered: VecDeque<Run>,
    /// Covers the memory of the current block.
    permit: Option<Arc<Permit>>,
    /// The following blocks, in order.
    pending: Option<mpsc::Receiver<PendingBlock>>,
    speed: Speed,
    /// Set while the consumer's reads miss the cache.
    backlog: Option<BacklogReader>,
}

/// Distinguishes fast consumers from slow ones. A new consumer counts as slow.
struct Speed {
    /// Bytes read since `since`, less than a whole block.
    bytes: usize,
    since: Instant,
    fast_until: Instant,
}

impl Speed {
    fn new(now: Instant) -> Self {
        Self { bytes: 0, since: now, fast_until: now }
    }

    fn count(&mut self, bytes: usize, now: Instant) {
        self.bytes += bytes;
        if self.bytes >= BlockSize::Whole.bytes() {
            if now < self.since + SLOW_AFTER {
                self.fast_until = now + SLOW_AFTER;
            }
            self.bytes = 0;
            self.since = now;
        }
    }

    fn is_fast(&self, now: Instant) -> bool {
        now < self.fast_until
    }
}

/// Observations of the consumer's reads, shared with the prefetch task.
#[derive(Default)]
struct ReadStats {
    /// The average message size in the last read.
    message_bytes: AtomicUsize,
    /// How often the consumer had to wait for a block since its sequential reading began.
    waits: AtomicUsize,
}

/// The first offset of a block, and the task that reads it.
type PendingBlock = (Offset, AbortOnDropHandle<Result<Block, BodyError>>);

impl<S: Storage> ReadAhead<S> {
    pub fn new(bodies: Bodies<S>, memory: MemoryBudget, share: Share) -> Self {
        Self {
            bodies,
            memory,
            share,
            topic: TopicId(0),
            end: Offset(0),
            read_at: Instant::now(),
            bypassed_end: None,
            stats: Arc::default(),
            buffered: VecDeque::new(),
            permit: None,
            pending: None,
            speed: Speed::new(Instant::now()),
            backlog: None,
        }
    }

    /// Returns the underlying reader, for reads that should bypass read-ahead.
    pub fn bodies(&self) -> &Bodies<S> {
        &self.bodies
    }

    /// Returns true if a read at `offset` would continue the previous one.
    pub fn is_next(&self, topic: TopicId, offset: Offset) -> bool {
        (topic, offset) == (self.topic, self.end) || Some((topic, offset)) == self.bypassed_end
    }

    /// Notes that messages up to `end` were read without this reader.
    pub fn note_bypassed(&mut self, topic: TopicId, end: Offset) {
        self.bypassed_end = Some((topic, end));
    }

    /// Releases the read-ahead of a consumer that has stopped reading in order.
    pub fn release_if_unused(&mut self) {
        if self.holds_memory() && self.read_at.elapsed() > SLOW_AFTER {
            self.release();
        }
    }

    /// Like [`Bodies::read`], but reads ahead when access is sequential. Cancel-safe: buffered data stays buffered.
    pub async fn read(
        &mut self,
        topic: TopicId,
        offset: Offset,
        count: u32,
        bytes: usize,
    ) -> Result<Vec<Run>, BodyError> {
        if let Some(runs) = self.bodies.cached(topic, offset, count, bytes) {
            // The consumer has caught up with the cache, so the read-ahead is no longer needed.
            self.backlog = None;
            self.release();
            self.topic = topic;
            self.record_read(&runs);
            return Ok(runs);
        }
        if self.backlog.as_ref().is_none_or(|reader| reader.topic != topic) {
            self.backlog = Some(self.bodies.backlog_readers.join(topic));
        }
        // Random access, or too little memory: read exactly what was asked for.
        let is_sequential = topic == self.topic && offset == self.end;
        if !is_sequential || !self.may_read_ahead() {
            self.release();
            let runs = self.bodies.read(topic, offset, count, bytes).await?;
            self.topic = topic;
            self.record_read(&runs);
            return Ok(runs);
        }
        // Sequential access: serve from the current block, and fall back to a plain read if that yields nothing.
        if self.buffered.is_empty() {
            self.fetch(offset).await;
        }
        let runs = self.take(offset, count, bytes);
        if runs.is_empty() {
            self.release();
            let runs = self.bodies.read(topic, offset, count, bytes).await?;
            self.record_read(&runs);
            return Ok(runs);
        }
        self.record_read(&runs);
        Ok(runs)
    }

    fn may_read_ahead(&self) -> bool {
        let needed = if self.holds_memory() { SLOW_STOPS_BELOW } else { SLOW_STARTS_FROM };
        self.memory.spare_bytes(&self.share) >= needed || self.speed.is_fast(Instant::now())
    }

    fn record_read(&mut self, runs: &[Run]) {
        let bytes = runs.iter().map(|run| run.messages.len()).sum();
        self.read_at = Instant::now();
        self.speed.count(bytes, self.read_at);
        let Some(last) = runs.last() else { return };
        self.end = last.end();
        let message_bytes = last.messages.len() / (last.count as usize).max(1);
        self.stats.message_bytes.store(message_bytes, Ordering::Relaxed);
    }

    /// Waits for the block at `offset`, starting the prefetch task if necessary. A failed block is ignored, because it
    /// may have been requested before its messages existed.
    async fn fetch(&mut self, offset: Offset) {
        let pending = self.pending.get_or_insert_with(|| {
            let (blocks, pending) = mpsc::channel(BLOCKS_MAX - 1);
            let next = Prefetcher {
                bodies: self.bodies.clone(),
                memory: self.memory.clone(),
                share: self.share.clone(),
                topic: self.topic,
                stats: self.stats.clone(),
                blocks,
            };
            tokio::spawn(next.run(offset));
            pending
        });
        let is_not_requested = pending.is_empty();
        let block = match pending.recv().await {
            Some((at, task)) if at == offset => {
                if is_not_requested || !task.is_finished() {
                    self.stats.waits.fetch_add(1, Ordering::Relaxed);
                }
                task.await
            }
            _ => {
                self.pending = None;
                return;
            }
        };
        match block {
            Ok(Ok(Block { runs, paid: permit })) => {
                self.buffered = runs.into();
                self.permit = Some(permit);
            }
            _ => self.pending = None,
        }
    }

    /// Removes and returns buffered messages from `offset` on, within the limits.
    fn take(&mut self, offset: Offset, count: u32, bytes: usize) -> Vec<Run> {
        let mut runs = Vec::new();
        let mut next = offset;
        let mut left = count;
        let mut bytes_left = bytes;
        while left > 0 && bytes_left > 0 {
            let Some(front) = self.buffered.front_mut().filter(|front| front.base == next) else {
                break;
            };
            let part = front.part(next, left, bytes_left);
            if !runs.is_empty() && part.messages.len() > bytes_left {
                break;
            }
            let taken = part.count;
            if taken == 0 {
                break;
            }
            bytes_left = bytes_left.saturating_sub(part.messages.len());
            left -= taken;
            next = Offset(next.0 + u64::from(taken));
            if taken == front.count {
                self.buffered.pop_front();
            } else {
                front.drop_front(&part);
            }
            runs.push(part);
        }
        runs
    }

    /// Returns true if read-ahead is holding memory.
    pub fn holds_memory(&self) -> bool {
        self.permit.is_some() || self.pending.is_some()
    }

    /// Releases all read-ahead memory. The data is read again if it is needed.
    pub fn release(&mut self) {
        self.buffered.clear();
        self.permit = None;
        self.pending = None;
        self.stats.waits.store(0, Ordering::Relaxed);
    }
}

/// The task that requests one block after another, until the consumer goes away, a read fails or memory runs low.
struct Prefetcher<S: Storage> {
    bodies: Bodies<S>,
    memory: MemoryBudget,
    share: Share,
    topic: TopicId,
    stats: Arc<ReadStats>,
    blocks: mpsc::Sender<PendingBlock>,
}

impl<S: Storage> Prefetcher<S> {
    async fn run(self, mut offset: Offset) {
        while let Ok(slot) = self.blocks.reserve().await {
            let request = self.request(offset);
            let bytes = request.size.bytes_max() as u64;
            let permit = self.memory.try_acquire_optional(bytes, Class::Outbound, &self.share);
            let Some(permit) = permit.map(Arc::new) else {
                return;
            };
            let (end_tx, end) = oneshot::channel();
            let bodies = self.bodies.clone();
            let read = async move { bodies.read_block(request, permit, end_tx).await };
            slot.send((offset, AbortOnDropHandle::new(tokio::spawn(read))));
            // The next block starts where this one ends, which is usually known before the read finishes.
            match end.await {
                Ok(end) => offset = end,
                Err(_) => return,
            }
        }
    }

    fn request(&self, offset: Offset) -> block::BlockRequest {
        let is_fast = self.stats.waits.load(Ordering::Relaxed) >= WAITS_BEFORE_WHOLE;
        block::BlockRequest {
            topic: self.topic,
            offset,
            message_bytes: self.stats.message_bytes.load(Ordering::Relaxed),
            size: if is_fast { BlockSize::Whole } else { BlockSize::Half },
            is_shared: self.bodies.backlog_readers.has_several(self.topic),
        }
    }
}

#[cfg(test)]
mod tests {
    use millpond_wal::sim::SimStorage;

    use super::*;
    use crate::bodies::block::tests::{TOPIC, log};
    use crate::config::MemoryConfig;

    /// Reads until a new block is buffered, and returns its size.
    async fn next_block(readahead: &mut ReadAhead<SimStorage>) -> usize {
        while !readahead.buffered.is_empty() {
            readahead.read(TOPIC, readahead.end, 1, 1).await.unwrap();
        }
        readahead.read(TOPIC, readahead.end, 1, 1).await.unwrap();
        readahead.buffered.iter().map(|run| run.messages.len()).sum()
    }

    #[tokio::test]
    async fn slow_consumers_leave_read_ahead_memory_to_a_fast_one() {
        let log = log((0..100).map(|_| (TOPIC, 50)));
        let memory = MemoryBudget::new(&MemoryConfig::default());
        let bodies = Bodies::new(log.reader(), 0, 1);
        let consumer = || ReadAhead::new(bodies.clone(), memory.clone(), memory.connection(None));
        let mut slow: Vec<_> = (0..60).map(|_| consumer()).collect();
        for readahead in &mut slow {
            // Each starts fast, as it does while it fills its prefetch.
            readahead.speed.fast_until = Instant::now() + 60 * SLOW_AFTER;
            for _ in 0..2 {
                readahead.read(TOPIC, readahead.end, 1, 1).await.unwrap();
            }
        }
        let spare = || memory.spare_bytes(&memory.connection(None));
        assert!(spare() < BlockSize::Whole.bytes_max() as u64, "{}", spare());
        for readahead in &mut slow {
            readahead.speed.fast_until = Instant::now();
            let next = readahead.end;
            assert_eq!(readahead.read(TOPIC, next, 1, 1).await.unwrap()[0].base, next);
        }
        let released = async {
            while spare() < SLOW_STOPS_BELOW {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(20 * SLOW_AFTER, released).await.unwrap();

        let mut fast = consumer();
        fast.speed.fast_until += 60 * SLOW_AFTER;
        for _ in 0..2 {
            fast.read(TOPIC, fast.end, 1, 1).await.unwrap();
        }
        assert!(!fast.buffered.is_empty());
    }

    #[tokio::test]
    async fn a_backlog_is_shared_while_two_consumers_read_its_topic() {
        let other_topic = TopicId(9);
        let log = log((0..100).map(|nth| (if nth < 99 { TOPIC } else { other_topic }, 50)));
        let memory = MemoryBudget::new(&MemoryConfig::default());
        let bodies = Bodies::new(log.reader(), 0, 1);
        let consumer = || ReadAhead::new(bodies.clone(), memory.clone(), memory.connection(None));
        let is_shared = || bodies.backlog_readers.has_several(TOPIC);
        let mut first = consumer();
        let mut second = consumer();
        first.read(TOPIC, Offset(0), 1, 1).await.unwrap();
        second.read(other_topic, Offset(0), 1, 1).await.unwrap();
        assert!(!is_shared());
        second.read(TOPIC, Offset(0), 1, 1).await.unwrap();
        assert!(is_shared());
        assert!(next_block(&mut second).await > BlockSize::Half.bytes() / 2);
        drop(first);
        assert!(!is_shared());
    }

    #[test]
    fn a_consumer_is_fast_only_while_it_reads_a_block_a_second() {
        let start = Instant::now();
        let mut speed = Speed::new(start);
        speed.count(BlockSize::Half.bytes(), start);
        assert!(!speed.is_fast(start));
        speed.count(BlockSize::Half.bytes(), start);
        assert!(speed.is_fast(start));
        let later = start + 2 * SLOW_AFTER;
        speed.count(BlockSize::Whole.bytes(), later);
        assert!(!speed.is_fast(later));
    }

    /// On this single-threaded runtime, blocks are requested only while the consumer waits. It therefore waits for at
    /// least one block in four.
    #[tokio::test]
    async fn blocks_are_half_size_until_the_consumer_has_waited_for_many() {
        let log = log((0..600).map(|_| (TOPIC, 50)));
        let memory = MemoryBudget::new(&MemoryConfig::default());
        let share = memory.connection(None);
        let mut readahead = ReadAhead::new(Bodies::new(log.reader(), 0, 1), memory, share);
        for _ in 0..2 {
            readahead.read(TOPIC, Offset(0), 1, 1).await.unwrap();
            let mut halves = 0;
            while next_block(&mut readahead).await < BlockSize::Half.bytes() * 3 / 2 {
                halves += 1;
                assert!(halves <= 6 * WAITS_BEFORE_WHOLE, "the blocks never grew to whole size");
            }
            assert!(halves >= WAITS_BEFORE_WHOLE, "{halves}");
        }
    }
}
