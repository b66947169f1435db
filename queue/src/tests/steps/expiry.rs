//! Expiry that a new, moved or deleted subscription sets off among many messages with a TTL of their own.

use millpond_protocol::SubscriptionMode;

use super::*;

/// Returns a topic with `MANY` messages whose own TTL has passed. A stream subscription keeps them.
fn with_expired(ttl_ms: Option<u64>) -> (Rig, TopicId, SubscriptionId) {
    let mut rig = Rig::new();
    rig.is_large = true;
    let config = TopicConfig { ttl_ms, ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    let config = SubscriptionConfig { mode: SubscriptionMode::Stream, ..plain() };
    let stream = rig.sub_with(topic, "stream", config);
    rig.publish_like(topic, MANY, |message| message.ttl_ms = 1_000);
    rig.wait(5_000);
    rig.rounds();
    assert!(rig.queue.topics[&topic].expirations.is_empty());
    (rig, topic, stream)
}

#[test]
fn a_new_subscription_finds_the_expired_messages_in_steps_even_after_a_restart() {
    let (mut rig, topic, _) = with_expired(None);
    let before = rig.queue.work();
    let sub = rig.sub(topic, "s");
    assert!(rig.queue.work() - before < 4 * STEP_ROWS_MAX as u64);
    rig.queue = Queue::restore(rig.queue.options.clone(), rig.queue.chunks().into_iter()).unwrap();
    rig.apply(&Record::Start { recovery_epoch: 1 });
    rig.consumer(sub, 1, 100);
    let (rounds, got) = rig.rounds();
    assert_spread(&rounds);
    assert_eq!((got.len(), rig.view(sub).dead), (0, MANY));
    assert!(rig.queue.expiry_rescans.is_empty());
}

#[test]
fn a_stream_seek_reads_few_of_many_settings_at_once() {
    let (mut rig, topic, subscription) = with_expired(None);
    let to = StartPosition::Earliest;
    rig.apply(&Record::SubscriptionSeek { subscription, to });
    assert_eq!(rig.queue.topics[&topic].expirations.len(), 0);
    rig.apply(&Record::TopicDelete { topic });
    assert!(rig.queue.expiry_rescans.is_empty());
}

#[test]
fn deleting_the_last_subscription_reclaims_the_expired_messages_in_steps() {
    let (mut rig, topic, subscription) = with_expired(Some(2_000));
    rig.apply(&Record::SubscriptionDelete { subscription });
    assert_eq!(rig.queue.first_kept(topic).0, STEP_ROWS_MAX as u64);
    rig.rounds();
    assert_eq!(rig.queue.first_kept(topic).0, MANY);
}

#[test]
fn the_expiry_of_a_message_that_held_up_many_rows_trims_them_in_steps() {
    let mut rig = Rig::large();
    let config = TopicConfig { ttl_ms: Some(2_000), ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    rig.publish_like(topic, 1, |message| message.ttl_ms = 10_000);
    rig.publish_like(topic, MANY, |message| (message.delay_ms, message.ttl_ms) = (60_000, 120_000));
    rig.publish_like(topic, 1, |message| message.ttl_ms = 1_000_000);
    rig.wait(5_000);
    rig.rounds();
    // This leaves the delays of the messages in the middle, as their expiry does while the first is kept.
    let queue = &mut rig.queue;
    let state = queue.topics.get_mut(&topic).unwrap();
    state.reclaim(1, MANY + 1, &mut queue.dirty);
    rig.wait(5_000);
    assert_spread(&rig.rounds().0);
    assert_eq!(rig.queue.first_kept(topic).0, MANY + 1);
}
