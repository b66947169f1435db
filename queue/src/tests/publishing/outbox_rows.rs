//! The rows of an outbox, which are recognized after their idempotency window.

use millpond_protocol::hot::AckKind::{self, Appended, Repeat};
use millpond_protocol::message::send_id::{OutboxRow, with_outbox_row};

use super::claims::acks;
use super::*;

const YEAR_MS: u64 = 366 * 86_400_000;

fn row(table: u32, row: &str, key: &str) -> Message {
    with_outbox_row(Message::new("x").with_idempotency_key(key), OutboxRow { table, row })
}

/// Publishes as a relay that has just started.
fn relay(rig: &mut Rig, topic: TopicId, rows: &[Message]) -> Vec<(u64, AckKind)> {
    let (producer, epoch, _) = rig.open_producer(topic, None);
    let messages = &batch(rows, 1..);
    let publish = PublishRecord::without_producer(topic, rows.len() as u32, messages);
    let record = rig.queue.admit_keyed(PublishRecord { producer, epoch, ..publish }, rig.now);
    acks(&rig.apply(&record.unwrap()))
}

#[test]
fn a_row_is_a_repeat_at_any_age_but_a_new_row_may_reuse_its_key() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let rows = [row(0, "1", "k"), row(0, "2", "k")];
    assert_eq!(relay(&mut rig, topic, &rows), [(0, Appended), (0, Repeat)]);
    rig.wait(YEAR_MS);
    rig.restart_from_snapshot();
    assert_eq!(relay(&mut rig, topic, &rows), [(0, Repeat), (0, Repeat)]);
    assert_eq!(relay(&mut rig, topic, &[row(0, "3", "k")]), [(1, Appended)]);
}

#[test]
fn a_busy_table_forgets_only_its_own_oldest_rows() {
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    let quiet = [row(1, "quiet", "quiet")];
    relay(&mut rig, topic, &quiet);
    let busy = Vec::from_iter((0..10_001).map(|id| row(2, "", &id.to_string())));
    for round in busy.chunks(1_000) {
        relay(&mut rig, topic, round);
    }
    assert_eq!(rig.queue.topics[&topic].claims.outbox.offsets.len(), 10_001);
    rig.wait(YEAR_MS);
    assert_eq!(relay(&mut rig, topic, &quiet), [(0, Repeat)]);
    assert_eq!(relay(&mut rig, topic, &busy[..2]), [(10_002, Appended), (2, Repeat)]);
}
