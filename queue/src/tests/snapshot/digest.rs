//! Digests of the state: their slices, and what they notice.

use super::tables::Disk;
use super::*;
use crate::record::{DigestItem, DigestOwner};
use crate::{DigestPosition, DigestRecord};

/// Returns the hash and the start of each slice of a whole pass.
pub fn pass(queue: &Queue, cost_max: u32) -> Vec<(u64, DigestPosition)> {
    let mut slices = Vec::new();
    let mut next = Some(DigestPosition::START);
    while let Some(from) = next {
        let digest = queue.digest(&DigestRecord { from, cost_max });
        assert!(digest.next.is_none_or(|next| next > from));
        slices.push((digest.hash, from));
        next = digest.next;
    }
    slices
}

/// Returns a queue with retries, delayed messages, leases, a session and a producer.
fn busy(count: u64) -> (Rig, SubscriptionId) {
    busy_at(Level::NEWEST, count)
}

fn busy_at(level: Level, count: u64) -> (Rig, SubscriptionId) {
    let mut rig = Rig::at(level);
    rig.is_large = true;
    let sub = waits(&mut rig, count, |offset| 60_000 + offset);
    let topic = rig.queue.topic_id("t").unwrap();
    let mut delayed = Message::new("m");
    delayed.delay_ms = 60_000;
    rig.publish_messages(topic, &vec![delayed; 3]);
    rig.wait(2 * ROW_MS);
    rig.publish(topic, 2);
    (rig, sub)
}

#[test]
fn the_slices_cover_every_chunk_and_every_row_once() {
    let (rig, _) = busy(2 * PAGE);
    let queue = &rig.queue;
    let mut rows = 0;
    for table in queue.tables() {
        table.visit_rows(0, &mut |_, _| {
            rows += 1;
            true
        });
    }
    let index = queue.topics.values().map(|topic| topic.index.rows.len());
    let is_whole =
        |id: u64| !(crate::table::is_page(id) || crate::table::is_descriptor(id) || id >> 60 == 2);
    let chunks = queue.chunks().into_iter().filter(|(id, _)| is_whole(*id));
    assert!(rows > 256, "{rows}");
    assert_eq!(pass(queue, 1).len(), rows + index.sum::<usize>() + chunks.count());
}

#[test]
fn a_slice_reads_few_pages_and_its_hash_does_not_depend_on_where_the_rows_are() {
    let (mut rig, _) = busy(40 * PAGE);
    let in_memory = pass(&rig.queue, 1_024);
    let disk = Disk::default();
    disk.write(&mut rig.queue);
    assert_eq!(pass(&rig.queue, 1_024), in_memory);
    assert!(in_memory.len() > 5, "{in_memory:?}");
    for (hash, from) in in_memory {
        let cold = disk.restore();
        let cost_max = 1_024;
        let before = cold.table_usage().page_reads;
        assert_eq!(cold.digest(&DigestRecord { from, cost_max }).hash, hash);
        assert!(cold.table_usage().page_reads - before <= 8);
    }
}

#[test]
fn one_other_value_in_one_row_changes_exactly_its_slice() {
    let slices = |odd_ms: u64| {
        let mut rig = Rig::large();
        waits(&mut rig, 4 * PAGE, |offset| 60_000 + odd_ms * u64::from(offset == 800));
        pass(&rig.queue, 1)
    };
    let usual = slices(0);
    let odd = slices(1);
    let differing = Vec::from_iter(odd.iter().filter(|slice| !usual.contains(slice)));
    assert_eq!(differing.len(), 2, "the retry and its due time: {differing:?}");
}

/// Members of different releases compare their digests, so a change needs a new feature level.
#[test]
fn the_hashes_the_slices_and_the_record_never_change() {
    // The first slice has the level.
    for (level, first) in
        [(Level::Causes, 15_558_748_797_542_311_956), (Level::Tasks, 7_451_738_363_599_584_682)]
    {
        let (rig, _) = busy_at(level, 16);
        let hashes = Vec::from_iter(pass(&rig.queue, 256).into_iter().map(|(hash, _)| hash));
        let golden = [
            first,
            17_180_499_319_778_452_966,
            3_414_404_678_853_962_919,
            8_393_640_558_865_439_140,
            16_733_512_698_102_348_655,
        ];
        assert_eq!(hashes, golden, "{level:?}");
    }
    let (mut rig, _) = busy(16);
    let from = DigestPosition {
        owner: DigestOwner::Subscription(SubscriptionId(3)),
        item: DigestItem::Row(41, 5),
    };
    let record = Record::Digest(Box::new(DigestRecord { from, cost_max: 9 }));
    rig.apply(&record);
    let logged = rig.log.last().unwrap();
    assert_eq!(logged.kind, 64);
    assert_eq!(logged.bytes, [2, 3, 2, 41, 5, 9]);
}
