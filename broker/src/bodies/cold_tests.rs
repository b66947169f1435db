//! Counts the disk reads of cold backlogs whose topics are interleaved, under a model of the page cache.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use bytes::BytesMut;
use millpond_protocol::{Message, Sequence};
use millpond_wal::sim::{SimFile, SimStorage};
use millpond_wal::storage::{BLOCK_BYTES, Map, StorageFile};
use millpond_wal::{Kept, Log, Options, PackOutcome};
use parking_lot::Mutex;

use super::*;

const TOPICS: u32 = 20;
/// The most that the modelled disk reads in one request, and that its kernel reads for one hint.
const REQUEST_PAGES_MAX: usize = 256;

#[derive(Default)]
struct PageCache {
    pages: BTreeSet<(String, u64)>,
    /// The requests to the disk. One covers consecutive pages that are not cached.
    reads: u64,
    /// The reads that no hint had started, for which a reader waited.
    waits: u64,
}

#[derive(Clone)]
struct ColdStorage(SimStorage, Arc<Mutex<PageCache>>);

struct ColdFile {
    file: SimFile,
    name: String,
    cache: Arc<Mutex<PageCache>>,
}

impl ColdStorage {
    fn wrap(&self, name: &str, file: io::Result<SimFile>) -> io::Result<ColdFile> {
        let file = file?;
        let name = name.to_owned();
        let cache = self.1.clone();
        Ok(ColdFile { file, name, cache })
    }
}

impl ColdFile {
    /// Caches the pages of a range, and returns the number of reads that this takes.
    fn load(&self, range: Range<u64>) -> u64 {
        let mut cache = self.cache.lock();
        let page = BLOCK_BYTES as u64;
        let mut reads = 0;
        let mut is_reading = false;
        for nth in (range.start / page..range.end.div_ceil(page)).take(REQUEST_PAGES_MAX) {
            let is_missing = cache.pages.insert((self.name.clone(), nth));
            reads += u64::from(is_missing && !is_reading);
            is_reading = is_missing;
        }
        cache.reads += reads;
        reads
    }
}

#[rustfmt::skip]
impl Storage for ColdStorage {
    type File = ColdFile;

    fn create(&self, name: &str) -> io::Result<ColdFile> { self.wrap(name, self.0.create(name)) }
    fn open(&self, name: &str) -> io::Result<ColdFile> { self.wrap(name, self.0.open(name)) }
    fn open_read(&self, name: &str) -> io::Result<ColdFile> { self.wrap(name, self.0.open_read(name)) }
    fn list(&self) -> io::Result<Vec<String>> { self.0.list() }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> { self.0.rename(from, to) }
    fn remove(&self, name: &str) -> io::Result<()> { self.0.remove(name) }
    fn sync_dir(&self) -> io::Result<()> { self.0.sync_dir() }
}

#[rustfmt::skip]
impl StorageFile for ColdFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let reads = self.load(offset..offset + buf.len() as u64);
        self.cache.lock().waits += reads;
        self.file.read_at(offset, buf)
    }

    fn will_need(&self, range: Range<u64>) { self.load(range); }
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> { self.file.write_at(offset, data) }
    fn write_durable_at(&self, offset: u64, data: &[u8]) -> io::Result<()> { self.file.write_durable_at(offset, data) }
    fn read_uncached_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> { self.file.read_uncached_at(offset, buf) }
    fn sync_data(&self) -> io::Result<()> { self.file.sync_data() }
    fn preallocate(&self, bytes: u64) -> io::Result<()> { self.file.preallocate(bytes) }
    fn set_len(&self, bytes: u64) -> io::Result<()> { self.file.set_len(bytes) }
    fn len(&self) -> io::Result<u64> { self.file.len() }
    fn map(&self) -> io::Result<Option<Map>> { Ok(None) }
}

/// A log in which the topics took turns to publish single messages of 200 bytes.
struct Backlog {
    cache: Arc<Mutex<PageCache>>,
    log: Log<ColdStorage>,
    /// The number of messages in each topic.
    depth: u64,
}

impl Backlog {
    /// Writes sealed segments and an open one, with `per_commit` messages in each entry.
    fn new(topics: u32, depth: u64, per_commit: usize) -> Self {
        let options = Options { segment_bytes: 16 << 20, ..Options::default() };
        let storage = ColdStorage(SimStorage::new(1), Arc::default());
        let mut log = Log::open(storage.clone(), options).unwrap().log;
        log.replay(|_, _| Ok::<(), std::convert::Infallible>(())).unwrap();
        let turn = |offset| (0..topics).map(move |topic| (topic, offset));
        for commit in Vec::from_iter((0..depth).flat_map(turn)).chunks(per_commit) {
            let mut group = log.new_group();
            for &(topic, offset) in commit {
                group.push(1, 1, &[&[0; PUBLISH_FIXED_BYTES], &message(topic, offset)]);
            }
            let index = log.append_durable(group).unwrap().index;
            for (record, &(topic, base)) in (0..).zip(commit) {
                let place = millpond_wal::RecordId { index, record };
                let count = 1;
                let skip = 0;
                let stamp = 1;
                log.add_row(Row { topic, base, count, skip, place, stamp });
            }
            log.set_applied(index);
            while let Some(work) = log.seal_job() {
                log.install_sealed(work.run().unwrap()).unwrap();
            }
        }
        *storage.1.lock() = PageCache::default();
        let cache = storage.1;
        Self { cache, log, depth }
    }

    /// Packs the first segment, and empties the cache again.
    fn pack(&mut self) {
        let log = &mut self.log;
        for _ in 0..2 {
            let work = log.snapshot_job(log.applied(), Vec::new(), Vec::new());
            log.install_snapshot(work.unwrap().run().unwrap()).unwrap();
        }
        let all = |topic| (topic, Vec::from_iter(std::iter::once(0..self.depth)));
        let kept = Kept { offsets: (0..TOPICS).map(all).collect(), ..Kept::default() };
        let work = log.pack_job(log.segments()[0].id, 1, kept, u64::MAX);
        let outcome = log.install_packed(work.unwrap().run().unwrap()).unwrap();
        assert!(matches!(outcome, PackOutcome::Packed { .. }));
        *self.cache.lock() = PageCache::default();
    }

    /// Reads and checks some messages of a topic, with up to `count` in each call.
    fn read(&self, topic: u32, mut offsets: Range<u64>, count: u64) {
        while !offsets.is_empty() {
            let count = count.min(offsets.end - offsets.start) as u32;
            let reader = self.log.reader();
            let first = Offset(offsets.start);
            for run in read_log(&reader, TopicId(topic), first, count, 256 << 10).unwrap() {
                assert_eq!(run.messages, message(topic, offsets.next().unwrap()));
            }
        }
    }

    /// Checks the reads for every 1,000 messages of so many whole topics.
    fn assert_reads(&self, topics: u32, reads_max: u64) {
        let reads = self.cache.lock().reads * 1_000 / (u64::from(topics) * self.depth);
        assert!((1..=reads_max).contains(&reads), "{reads} per 1,000");
    }
}

fn message(topic: u32, offset: u64) -> BytesMut {
    let mut encoded = BytesMut::new();
    Message::new(format!("{topic:100}{offset:100}")).encode(Sequence(1), &mut encoded);
    encoded
}

#[test]
fn workers_that_take_single_jobs_from_all_topics_share_large_reads() {
    let backlog = Backlog::new(TOPICS, 300, 1);
    for offset in 0..backlog.depth {
        (0..TOPICS).for_each(|topic| backlog.read(topic, offset..offset + 1, 1));
    }
    backlog.assert_reads(TOPICS, 20);
}

#[test]
fn a_search_that_walks_back_through_each_topic_makes_large_reads() {
    let backlog = Backlog::new(TOPICS, 300, 1);
    for slice in [284..300, 252..284, 188..252, 60..188, 0..60] {
        (0..TOPICS).for_each(|topic| backlog.read(topic, slice.clone(), 2_048));
    }
    backlog.assert_reads(TOPICS, 20);
}

#[test]
fn one_topic_of_a_busy_log_is_drained_with_large_reads() {
    let backlog = Backlog::new(TOPICS, 2_000, 16);
    backlog.read(3, 0..backlog.depth, 1);
    backlog.assert_reads(1, 20);
}

#[test]
fn packed_topics_are_drained_one_after_another_with_large_reads() {
    let mut backlog = Backlog::new(TOPICS, 250, 1);
    backlog.pack();
    (0..TOPICS).for_each(|topic| backlog.read(topic, 0..backlog.depth, 1));
    backlog.assert_reads(TOPICS, 20);
}

#[test]
fn a_rare_topic_reads_only_its_own_pages_and_does_not_wait_for_each() {
    let backlog = Backlog::new(100, 50, 1);
    backlog.read(3, 0..backlog.depth, backlog.depth);
    let cache = backlog.cache.lock();
    // The index of the sealed segment is read ahead, with the rest of its chunk and the next one.
    assert!(cache.pages.len() <= 50 + 2 * REQUEST_PAGES_MAX);
    assert!(cache.waits <= 20, "{} waits", cache.waits);
}
