//! Tests of scattered reads, their layouts and the choice between them and read-ahead.

use std::collections::VecDeque;

use bytes::BytesMut;
use millpond_protocol::{Delivery, Message, Sequence};
use millpond_queue::PUBLISH_FIXED_BYTES;
use millpond_wal::sim::SimStorage;
use millpond_wal::storage::StorageFile;
use millpond_wal::{Log, Options, RecordId, Row};

use super::*;
use crate::bodies::readahead::ReadAhead;
use crate::bodies::resolve::DeliveryReader;
use crate::config::MemoryConfig;
use crate::resources::memory::MemoryBudget;
use crate::shard::io::DeliveryRun;

const TOPIC: TopicId = TopicId(3);
const BATCH: u64 = 300;
const CACHE_BYTES: usize = 4 << 20;

/// Returns the encoded message at `offset`. Most are small, and some are larger than a block.
fn message(offset: u64) -> BytesMut {
    let padding = match offset % 97 {
        50 => 3_000,
        rest => rest as usize * 2,
    };
    let mut encoded = BytesMut::new();
    Message::new(format!("<{offset}>{}", ".".repeat(padding))).encode(Sequence(1), &mut encoded);
    encoded
}

struct Store {
    storage: SimStorage,
    log: Log<SimStorage>,
    bodies: Bodies<SimStorage>,
}

impl Store {
    /// Writes `records` batches, each after one duplicate that gets no offset. The last segment stays open.
    fn new(records: u64, cache_bytes: usize) -> Self {
        Self::with_duplicate(records, cache_bytes, b"duplicate")
    }

    fn with_duplicate(records: u64, cache_bytes: usize, duplicate: &[u8]) -> Self {
        let options = Options { segment_bytes: 1 << 20, ..Options::default() };
        let storage = SimStorage::new(1);
        let mut log = Log::open(storage.clone(), options).unwrap().log;
        log.replay(|_, _| Ok::<(), std::convert::Infallible>(())).unwrap();
        for base in (0..records).map(|nth| nth * BATCH) {
            let mut body = BytesMut::zeroed(PUBLISH_FIXED_BYTES);
            Message::new(duplicate.to_vec()).encode(Sequence(1), &mut body);
            (base..base + BATCH).for_each(|offset| body.extend_from_slice(&message(offset)));
            let mut group = log.new_group();
            group.push(base + 1, 1, &[&body]);
            let index = log.append_durable(group).unwrap().index;
            log.add_row(Row {
                topic: TOPIC.0,
                base,
                count: BATCH as u32,
                skip: 1,
                place: RecordId { index, record: 0 },
                stamp: base + 1,
            });
            log.set_applied(index);
            while let Some(work) = log.seal_job() {
                log.install_sealed(work.run().unwrap()).unwrap();
            }
        }
        let bodies = Bodies::new(log.reader(), cache_bytes, 1);
        Self { storage, log, bodies }
    }

    /// Returns the file and the position of a message's payload.
    fn find(&self, offset: u64) -> (String, u64) {
        let wanted = format!("<{offset}>");
        let found = self.storage.list().unwrap().into_iter().find_map(|name| {
            let file = self.storage.open_read(&name).unwrap();
            let mut bytes = vec![0; file.len().unwrap() as usize];
            file.read_at(0, &mut bytes).unwrap();
            let mut windows = bytes.windows(wanted.len());
            let at = windows.position(|there| there == wanted.as_bytes())?;
            Some((name, at as u64))
        });
        found.unwrap()
    }

    fn corrupt(&self, offset: u64) {
        let (file, at) = self.find(offset);
        self.storage.corrupt(&file, at, 1).unwrap();
    }

    /// Reads all of `spans`, in as many calls as it takes, and checks every message.
    fn check(&self, spans: &[Span]) -> Result<(), BodyError> {
        let mut left = VecDeque::from(spans.to_vec());
        while !left.is_empty() {
            for (topic, run) in read(&self.bodies, left.make_contiguous(), 1 << 20)? {
                let span = left.front_mut().unwrap();
                assert_eq!((topic, run.base), (span.topic, span.offset));
                let expected: Vec<u8> = (run.base.0..run.end().0).flat_map(message).collect();
                assert_eq!(run.messages, expected, "at {}", run.base);
                assert_eq!(run.stamp.0, run.base.0 / BATCH * BATCH + 1);
                span.offset = run.end();
                span.count -= run.count;
                if span.count == 0 {
                    left.pop_front();
                }
            }
        }
        Ok(())
    }

    fn block_bytes(&self, offset: u64) -> Option<usize> {
        let blocks = self.bodies.layouts.find(one(offset), 0, Instant::now());
        blocks.map(|blocks| blocks.bytes())
    }
}

fn span(offset: u64, count: u32) -> Span {
    Span { topic: TOPIC, offset: Offset(offset), count }
}

fn one(offset: u64) -> Span {
    span(offset, 1)
}

/// Returns `count` different offsets below `end`, far apart from each other.
fn jittered(count: u64, end: u64) -> Vec<Span> {
    (0..count).map(|nth| one(nth * 7_919 % end)).collect()
}

fn first_record_is_corrupt() -> Result<(), BodyError> {
    Err(BodyError::Damaged { first: Offset(0), next: Offset(BATCH) })
}

#[test]
fn every_message_is_read_in_any_order_from_sealed_and_open_segments() {
    let store = Store::new(30, CACHE_BYTES);
    assert_eq!(store.log.segments().len(), 2);
    store.check(&jittered(30 * BATCH, 30 * BATCH)).unwrap();
    let across_records: Vec<_> = (0..100).map(|nth| span(nth * 83, 64)).collect();
    store.check(&across_records).unwrap();
}

#[test]
fn a_corrupt_index_does_not_affect_the_messages_of_earlier_segments() {
    let store = Store::new(60, CACHE_BYTES);
    assert_eq!(store.log.segments().len(), 3);
    let file = store.storage.open(&store.find(30 * BATCH).0).unwrap();
    file.write_at(0, &vec![0xff; file.len().unwrap() as usize]).unwrap();
    store.check(&[span(0, 64)]).unwrap();
    let lost = store.check(&[span(30 * BATCH, 64)]);
    assert!(matches!(lost, Err(BodyError::Damaged { .. })));
}

#[test]
fn a_second_read_of_a_record_touches_only_one_block() {
    let store = Store::new(1, CACHE_BYTES);
    store.check(&[one(0)]).unwrap();
    let (file, at) = store.find(200);
    store.storage.fail_reads(&file, 0..at - 1_024).unwrap();
    let after = at + 1_024..u64::MAX;
    store.storage.fail_reads(&file, after).unwrap();
    store.check(&[one(200)]).unwrap();
    assert!(matches!(store.check(&[one(0)]), Err(BodyError::Unreadable { .. })));
}

#[tokio::test]
async fn a_large_record_is_read_whole_only_once_however_many_messages_were_wanted() {
    let store = Store::with_duplicate(1, CACHE_BYTES, &vec![0; RECORD_BYTES_FREE]);
    let Err(BodyError::TooLarge { bytes }) = store.check(&[one(200)]) else {
        panic!("the record is too large to be read without a reservation");
    };
    let count = SPAN_MESSAGES_MAX + 1;
    store.bodies.read(TOPIC, Offset(0), count, bytes as usize).await.unwrap();
    store.check(&[one(200)]).unwrap();
    assert!(store.block_bytes(200).unwrap() <= 1 << 10);
    let runs = store.bodies.read(TOPIC, Offset(100), count, 64 << 10).await.unwrap();
    let expected: Vec<u8> = (100..100 + u64::from(count)).flat_map(message).collect();
    assert_eq!(runs[0].messages, expected);
}

/// Invariant I8, for bytes that change after their record was verified.
#[test]
fn a_message_that_is_corrupted_after_its_layout_was_made_is_never_served() {
    for offset in [0, 1, 50, 51, 150, BATCH - 1] {
        let store = Store::new(2, CACHE_BYTES);
        store.check(&[one(7), one(BATCH + 7)]).unwrap();
        store.corrupt(offset);
        let spans = [one(BATCH + 1), one(offset), one(BATCH + 2)];
        let before = read(&store.bodies, &spans, 1 << 20).unwrap();
        assert_eq!(before.len(), 1);
        assert_eq!(store.check(&spans), first_record_is_corrupt());
        assert_eq!(store.block_bytes(offset), None);
    }
}

/// Each message is intact by its own checksum, as after a write that the disk put in the wrong place.
#[test]
fn a_message_that_was_replaced_by_another_is_never_served() {
    let store = Store::new(1, CACHE_BYTES);
    store.check(&[one(0)]).unwrap();
    let (file, at) = store.find(100);
    let other = message(100 + 97);
    assert_eq!(other.len(), message(100).len());
    let fixed_bytes = other.windows(5).position(|there| there == b"<197>");
    let file = store.storage.open(&file).unwrap();
    file.write_at(at - fixed_bytes.unwrap() as u64, &other).unwrap();
    assert_eq!(store.check(&[one(100)]), first_record_is_corrupt());
}

#[test]
fn a_corrupt_record_gets_no_layout() {
    let store = Store::new(1, CACHE_BYTES);
    store.corrupt(200);
    assert_eq!(store.check(&[one(0)]), first_record_is_corrupt());
    assert_eq!(store.block_bytes(0), None);
}

#[test]
fn reads_follow_a_compacted_record_and_miss_a_removed_one() {
    let mut store = Store::new(30, CACHE_BYTES);
    let kept = 5 * BATCH;
    store.check(&[one(1), one(kept + 1)]).unwrap();
    let log = &mut store.log;
    for _ in 0..2 {
        let work = log.snapshot_job(log.applied(), Vec::new(), Vec::new());
        log.install_snapshot(work.unwrap().run().unwrap()).unwrap();
    }
    let mut live = millpond_wal::Kept::default();
    live.offsets.entry(TOPIC.0).or_default().push(kept..kept + 1);
    let work = log.pack_job(log.segments()[0].id, 1, live, u64::MAX);
    log.install_packed(work.unwrap().run().unwrap()).unwrap();
    store.check(&[one(kept + 2), one(kept + 200)]).unwrap();
    assert_eq!(store.check(&[one(2)]), Err(BodyError::Gone(Offset(2))));
}

#[test]
fn layouts_get_larger_blocks_before_any_is_dropped() {
    let cache_bytes = 48 << 10;
    let store = Store::new(30, cache_bytes);
    for base in (0..30).map(|nth| nth * BATCH) {
        store.check(&[one(base + 1)]).unwrap();
        assert!((1..=cache_bytes / 4).contains(&store.bodies.cache.bytes()));
    }
    assert!((0..30).all(|nth| store.block_bytes(nth * BATCH).is_some()));
    assert!(store.block_bytes(0) > Some(1_024));
    store.check(&jittered(2_000, 30 * BATCH)).unwrap();
}

#[test]
fn layouts_that_cannot_shrink_are_dropped_least_recently_used_first() {
    let cache_bytes = 12 << 10;
    let store = Store::new(30, cache_bytes);
    for base in (0..30).map(|nth| nth * BATCH) {
        store.check(&[one(base + 1)]).unwrap();
        assert!(store.bodies.cache.bytes() <= cache_bytes / 4);
        assert!(store.block_bytes(0).is_some());
    }
    assert_eq!(store.block_bytes(BATCH), None);
    store.check(&jittered(200, 30 * BATCH)).unwrap();
}

#[test]
fn idle_layouts_are_dropped_before_blocks_are_merged() {
    let store = Store::new(30, 48 << 10);
    store.check(&jittered(15, 15 * BATCH)).unwrap();
    let later = Instant::now() + Duration::from_secs(3_600);
    for base in (15..30).map(|nth| nth * BATCH) {
        let add = |run: &Run, origin| store.bodies.layouts.add(TOPIC, run, origin, later);
        read_rows(&store.bodies.reader, one(base), ReadSize::Bytes(usize::MAX), add).unwrap();
    }
    assert_eq!(store.block_bytes(0), None);
    assert!(store.block_bytes(15 * BATCH).unwrap() <= 1_024);
}

#[test]
fn a_call_stays_within_its_bytes_but_reads_at_least_one_message() {
    let store = Store::new(2, CACHE_BYTES);
    let spans = jittered(2 * BATCH, 2 * BATCH);
    store.check(&spans).unwrap();
    let runs = read(&store.bodies, &spans, 2_000).unwrap();
    assert!(runs.iter().map(|(_, run)| run.pinned).sum::<usize>() <= 2_000);
    let runs = read(&store.bodies, &[span(50, 9), one(0)], 1).unwrap();
    assert_eq!((runs.len(), &runs[0].1.messages[..]), (1, &message(50)[..]));
}

/// Reads deliveries, given as offset and delivery number, the way that one frame does.
async fn deliver(readahead: &mut ReadAhead<SimStorage>, deliveries: &[(u64, u32)]) {
    let run = |&(offset, delivery): &(u64, u32)| DeliveryRun {
        topic: TOPIC,
        offset: Offset(offset),
        count: 1,
        delivery: Delivery(delivery),
        attempt: delivery,
        elsewhere: None,
    };
    let mut pending: VecDeque<_> = deliveries.iter().map(run).collect();
    let mut reader = DeliveryReader::new(readahead);
    while let Some(run) = pending.pop_front() {
        let read = reader.read(&run, &pending, 1, 1 << 20).await;
        assert_eq!(read.ok().unwrap()[0].messages, message(run.offset.0));
    }
}

#[tokio::test]
async fn retries_neither_start_nor_discard_read_ahead() {
    let store = Store::new(30, CACHE_BYTES);
    let memory = MemoryBudget::new(&MemoryConfig::default());
    let share = memory.connection(None);
    let mut readahead = ReadAhead::new(store.bodies.clone(), memory, share);
    for offset in [900, 901, 902, 903] {
        deliver(&mut readahead, &[(offset, 2)]).await;
    }
    assert!(!readahead.holds_memory());
    for offset in [3_000, 3_001, 3_002] {
        deliver(&mut readahead, &[(offset, 1), (offset - 2_000, 2)]).await;
    }
    deliver(&mut readahead, &[(3_003, 1), (5, 2), (700, 3), (8_000, 2)]).await;
    assert!(readahead.holds_memory());
    assert!(readahead.is_next(TOPIC, Offset(3_004)));
}
