//! Send IDs, which tell a repeated request from another send with the same key.

use millpond_protocol::hot::AckKind::{self, Appended, Repeat};
use millpond_protocol::message::SEND_ID_HEADER;

use super::claims::acks;
use super::*;

fn send(rig: &mut Rig, topic: TopicId, message: &Message, id: &str) -> (u64, AckKind) {
    acks(&rig.append_keyed(topic, &[message.clone().header(SEND_ID_HEADER, id)]))[0]
}

/// Returns a topic with a subscription that session 1 consumes.
fn consumed(rig: &mut Rig) -> (TopicId, SubscriptionId) {
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.open(sub, 1);
    (topic, sub)
}

fn finish(rig: &mut Rig, sub: SubscriptionId, offset: u64) {
    rig.lease(sub, 1, offset, 1);
    assert_eq!(rig.ack(sub, 1, offset, 1), settled(1));
}

#[test]
fn only_another_send_of_a_key_is_reported_as_a_repeat() {
    let mut rig = Rig::new();
    let (topic, sub) = consumed(&mut rig);
    let message = Message::new("x").with_idempotency_key("k");
    assert_eq!(send(&mut rig, topic, &message, "a"), (0, Appended));
    rig.restart_from_snapshot();
    assert_eq!(send(&mut rig, topic, &message, "a"), (0, Appended));
    for _ in 0..2 {
        assert_eq!(send(&mut rig, topic, &message, "b"), (0, Repeat));
    }
    assert_eq!(rig.view(sub).backlog, 1);
}

#[test]
fn a_repeated_request_does_not_store_a_finished_unique_job_again() {
    let mut rig = Rig::new();
    let (topic, sub) = consumed(&mut rig);
    let job = Message::new("x").with_unique_key("k");
    for (offset, id) in [(0, "a"), (1, "b")] {
        assert_eq!(send(&mut rig, topic, &job, id), (offset, Appended));
        finish(&mut rig, sub, offset);
    }
    assert_eq!(send(&mut rig, topic, &job, "a"), (0, Appended));
}

#[test]
fn a_send_id_lasts_for_an_hour_and_only_with_its_key() {
    let mut rig = Rig::new();
    let (topic, sub) = consumed(&mut rig);
    let [job, other] = ["k", "l"].map(|key| Message::new("x").with_unique_key(key));
    send(&mut rig, topic, &job, "a");
    finish(&mut rig, sub, 0);
    assert_eq!(send(&mut rig, topic, &other, "a"), (1, Appended));
    rig.wait(3_600_000);
    assert_eq!(send(&mut rig, topic, &job, "a"), (2, Appended));
}

#[test]
fn a_producer_that_copies_a_send_id_stores_a_new_job() {
    let mut rig = Rig::new();
    let (topic, sub) = consumed(&mut rig);
    let job = Message::new("x").with_unique_key("k");
    send(&mut rig, topic, &job, "a");
    finish(&mut rig, sub, 0);
    let (producer, epoch, _) = rig.open_producer(topic, None);
    let messages = &batch(&[job.header(SEND_ID_HEADER, "a")], 1..);
    let publish =
        PublishRecord { producer, epoch, ..PublishRecord::without_producer(topic, 1, messages) };
    let record = rig.queue.admit_keyed(publish, rig.now).unwrap();
    assert_eq!(acks(&rig.apply(&record)), [(1, Appended)]);
}
