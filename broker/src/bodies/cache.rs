//! The cache of recently published bodies. The shard thread fills it after each commit, and consumers read from it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::OnceLock;

use bytes::Bytes;
use millpond_protocol::{Offset, TopicId};
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::keys::{KeyIndex, MessageKeys};
use super::{Run, measure};
use crate::shard::io::AppendedBatch;

/// The minimum charge for a cached run, which covers its bookkeeping.
const RUN_BYTES_MIN: usize = 128;
/// A cached run notes the position of one in this many messages. Each message that a read steps over is a CPU cache miss.
const STRIDE: u32 = 4;
/// The key index may use this fraction of the cache.
const KEYS_DIVISOR: usize = 4;

/// A cache of the most recently accepted bodies. The oldest are evicted first.
pub struct Cache {
    /// The capacity in bytes.
    capacity: usize,
    contents: RwLock<CacheContents>,
    /// Lock this before `contents`.
    keys: Mutex<KeyIndex>,
}

#[derive(Default)]
struct CacheContents {
    topics: BTreeMap<TopicId, VecDeque<CachedRun>>,
    /// The topic and the charged size of every run, in insertion order. The oldest run is the first run of the first
    /// topic.
    order: VecDeque<(TopicId, usize)>,
    bytes: usize,
    /// The part of the capacity that record layouts use.
    lent_bytes: usize,
    /// The part of the capacity that the key index uses.
    key_bytes: usize,
}

struct CachedRun {
    run: Run,
    /// The position of every [`STRIDE`]th message, noted by the first read that starts inside the run. Without it,
    /// each retry would parse all the messages before its own.
    positions: OnceLock<Box<[u32]>>,
}

impl Cache {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            contents: RwLock::default(),
            keys: Mutex::new(KeyIndex::new(capacity / KEYS_DIVISOR)),
        }
    }

    /// Adds the messages accepted by one commit, then evicts down to the capacity.
    pub fn fill(&self, batches: impl IntoIterator<Item = AppendedBatch>, mode: CacheMode) {
        let mut contents = self.contents.write();
        for item in batches {
            // A shared buffer is at most twice the size of its records, so charge double.
            let (messages, bytes, pinned) = match mode {
                CacheMode::Buffer(group) => {
                    (item.messages.clone(), 2 * item.messages.len(), 2 * group)
                }
                CacheMode::Copy => {
                    let bytes = item.messages.len();
                    (Bytes::copy_from_slice(&item.messages), bytes, bytes)
                }
            };
            let run =
                Run { base: item.base, count: item.count, stamp: item.stamp, messages, pinned };
            let positions = (run.count / STRIDE) as usize * size_of::<u32>();
            contents.put(item.topic, run, bytes.max(RUN_BYTES_MIN) + positions);
        }
        contents.evict_to(self.capacity);
    }

    /// Sets the part of the capacity that record layouts use, and evicts bodies to make room for it.
    pub(super) fn lend(&self, bytes: usize) {
        let mut contents = self.contents.write();
        contents.lent_bytes = bytes;
        contents.evict_to(self.capacity);
    }

    /// Adds messages to the key index, and evicts bodies to make room for it.
    pub(crate) fn index_keys(&self, messages: impl Iterator<Item = MessageKeys>) {
        let mut keys = self.keys.lock();
        let before = keys.bytes();
        keys.add(messages);
        if keys.bytes() != before {
            let mut contents = self.contents.write();
            contents.key_bytes = keys.bytes();
            contents.evict_to(self.capacity);
        }
    }

    /// Returns the key index. The shard thread may wait until the guard is dropped.
    pub(crate) fn keys(&self) -> MutexGuard<'_, KeyIndex> {
        self.keys.lock()
    }

    pub(super) fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns the bytes currently charged to the cache, including those of record layouts and of the key index.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let contents = self.contents.read();
        contents.bytes + contents.lent_bytes + contents.key_bytes
    }

    pub(super) fn read(
        &self,
        topic: TopicId,
        offset: Offset,
        count: u32,
        bytes: usize,
    ) -> Option<Vec<Run>> {
        let contents = self.contents.read();
        let runs = contents.topics.get(&topic)?;
        if offset < runs.front()?.run.base {
            return None;
        }
        let at = runs.partition_point(|cached| cached.run.end() <= offset);
        let mut out = Vec::new();
        let mut next = offset;
        let mut left = count;
        let mut bytes_left = bytes;
        for cached in runs.range(at..) {
            if cached.run.base > next || left == 0 || bytes_left == 0 {
                break;
            }
            let part = cached.part(next, left, bytes_left);
            if !out.is_empty() && part.messages.len() > bytes_left {
                break;
            }
            next = Offset(part.base.0 + u64::from(part.count));
            left -= part.count;
            bytes_left = bytes_left.saturating_sub(part.messages.len());
            out.push(part);
        }
        (!out.is_empty()).then_some(out)
    }
}

impl CachedRun {
    /// Returns the same as [`Run::part`], but parses fewer than [`STRIDE`] messages before `offset`.
    fn part(&self, offset: Offset, count: u32, bytes: usize) -> Run {
        let run = &self.run;
        let strides = (offset.0 - run.base.0) as u32 / STRIDE;
        if strides == 0 {
            return run.part(offset, count, bytes);
        }
        let positions = self.positions.get_or_init(|| {
            let mut at = 0;
            let after_stride = |_| {
                at += measure(&run.messages[at..], STRIDE, usize::MAX).1;
                at as u32
            };
            (0..run.count / STRIDE).map(after_stride).collect()
        });
        let rest = Run {
            base: Offset(run.base.0 + u64::from(strides * STRIDE)),
            count: run.count - strides * STRIDE,
            messages: run.messages.slice(positions[strides as usize - 1] as usize..),
            ..*run
        };
        rest.part(offset, count, bytes)
    }
}

/// Whether the cache shares a commit group's buffer or copies the bodies out of it.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum CacheMode {
    /// Share the buffer of a group of this many bytes.
    Buffer(usize),
    /// Copy, so that a few small bodies do not keep the whole buffer alive.
    Copy,
}

/// Groups smaller than this are always copied.
const SHARE_BYTES_MIN: usize = 512 << 10;

impl CacheMode {
    /// Chooses the cheaper mode for a group of `bytes` in a buffer of `buffer_bytes`, of which `wanted_bytes` will be
    /// cached.
    ///
    /// A shared buffer stays alive as long as any of its bodies is cached. The cache's accounting therefore holds only
    /// if at least half of the buffer is used and most of the group is cached.
    #[must_use]
    pub fn of_group(bytes: usize, buffer_bytes: usize, wanted_bytes: usize) -> Self {
        if bytes >= SHARE_BYTES_MIN.max(buffer_bytes / 2) && wanted_bytes >= bytes / 4 * 3 {
            Self::Buffer(bytes)
        } else {
            Self::Copy
        }
    }
}

impl CacheContents {
    fn put(&mut self, topic: TopicId, run: Run, bytes: usize) {
        self.bytes += bytes;
        self.order.push_back((topic, bytes));
        let positions = OnceLock::new();
        let runs = self.topics.entry(topic).or_default();
        runs.push_back(CachedRun { run, positions });
    }

    fn evict_to(&mut self, capacity: usize) {
        while self.bytes > capacity.saturating_sub(self.lent_bytes + self.key_bytes) {
            self.evict();
        }
    }

    fn evict(&mut self) {
        let Some((topic, bytes)) = self.order.pop_front() else {
            self.bytes = 0;
            return;
        };
        self.bytes = self.bytes.saturating_sub(bytes);
        let Some(runs) = self.topics.get_mut(&topic) else {
            return;
        };
        runs.pop_front();
        if runs.is_empty() {
            self.topics.remove(&topic);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BytesMut;
    use millpond_protocol::message::MessageView;
    use millpond_protocol::{LogIndex, Message, Sequence, Timestamp};
    use millpond_queue::RecordId;

    fn batch(base: u64, payloads: &[&str]) -> AppendedBatch {
        let mut messages = BytesMut::new();
        for (n, payload) in payloads.iter().enumerate() {
            Message::new(payload.as_bytes().to_vec())
                .encode(Sequence(base + n as u64 + 1), &mut messages);
        }
        AppendedBatch {
            topic: TopicId(1),
            base: Offset(base),
            count: payloads.len() as u32,
            stamp: Timestamp(5),
            place: RecordId { index: LogIndex(1), record: 0 },
            messages: messages.freeze(),
            is_wanted: true,
        }
    }

    fn payloads(runs: &[Run]) -> Vec<String> {
        let mut out = Vec::new();
        for run in runs {
            let mut rest: &[u8] = &run.messages;
            while !rest.is_empty() {
                let (view, after) = MessageView::split(rest).unwrap();
                out.push(String::from_utf8(view.payload().to_vec()).unwrap());
                rest = after;
            }
        }
        out
    }

    #[test]
    fn a_group_that_is_mostly_not_cached_is_copied() {
        let group = 1 << 20;
        assert_eq!(CacheMode::of_group(group, 2 * group, group - 1_000), CacheMode::Buffer(group));
        assert_eq!(CacheMode::of_group(group, 2 * group, 1_000), CacheMode::Copy);
    }

    #[test]
    fn a_mostly_empty_buffer_is_not_shared() {
        let group = 768 << 10;
        assert_eq!(CacheMode::of_group(group, 1 << 20, group), CacheMode::Buffer(group));
        assert_eq!(CacheMode::of_group(group, 2 << 20, group), CacheMode::Copy);
    }

    #[test]
    fn runs_are_joined_from_any_offset() {
        let cache = Cache::new(1 << 20);
        cache.fill([batch(0, &["a", "b"]), batch(2, &["c", "d"])], CacheMode::Copy);
        let runs = cache.read(TopicId(1), Offset(1), 2, 1 << 20).unwrap();
        assert_eq!(payloads(&runs), ["b", "c"]);
        assert_eq!(runs[0].base, Offset(1));
    }

    #[test]
    fn every_message_of_a_long_run_is_found() {
        let texts: Vec<_> = (0..80).map(|n| n.to_string().repeat(n % 7 + 1)).collect();
        let texts: Vec<_> = texts.iter().map(String::as_str).collect();
        let cache = Cache::new(1 << 20);
        cache.fill([batch(5, &texts)], CacheMode::Copy);
        for nth in 0..texts.len() {
            let runs = cache.read(TopicId(1), Offset(5 + nth as u64), 3, 1 << 20);
            assert_eq!(payloads(&runs.unwrap()), texts[nth..(nth + 3).min(80)]);
        }
    }

    #[test]
    fn bodies_are_evicted_for_memory_that_is_lent() {
        let cache = Cache::new(RUN_BYTES_MIN * 4);
        cache.fill((0..4).map(|n| batch(n, &["x"])), CacheMode::Copy);
        cache.lend(RUN_BYTES_MIN);
        assert_eq!(cache.bytes(), RUN_BYTES_MIN * 4);
        assert!(cache.read(TopicId(1), Offset(0), 1, 1).is_none());
        assert!(cache.read(TopicId(1), Offset(1), 1, 1).is_some());
    }

    #[test]
    fn at_least_one_message_is_read_whatever_the_byte_limit() {
        let cache = Cache::new(1 << 20);
        cache.fill([batch(0, &["a", "b"])], CacheMode::Copy);
        assert_eq!(payloads(&cache.read(TopicId(1), Offset(0), 9, 1).unwrap()), ["a"]);
    }

    #[test]
    fn the_oldest_runs_are_evicted_to_stay_within_the_capacity() {
        let cache = Cache::new(RUN_BYTES_MIN * 2);
        cache.fill((0..5).map(|n| batch(n, &["x"])), CacheMode::Copy);
        assert!(cache.bytes() <= RUN_BYTES_MIN * 2);
        assert!(cache.read(TopicId(1), Offset(0), 1, 1).is_none());
        assert!(cache.read(TopicId(1), Offset(4), 1, 1).is_some());
    }
}
