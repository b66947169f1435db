//! Reclaiming finished messages out of order.

use millpond_protocol::SubscriptionMode;
use millpond_protocol::policy::TopicPatch;

use super::*;
use crate::OffsetRun;

fn reclaim(rig: &mut Rig, topic: TopicId, ranges: Vec<OffsetRun>) {
    assert_eq!(rig.apply(&Record::Reclaim { topic, ranges }), Applied::Done);
}

fn run(offset: u64, count: u32) -> OffsetRun {
    OffsetRun { offset: Offset(offset), count }
}

/// Returns which of the topic's first ten messages can be reclaimed.
fn unneeded(rig: &Rig, topic: TopicId) -> Vec<OffsetRun> {
    rig.queue.unneeded_between(topic, Offset(0), Offset(10), usize::MAX)
}

/// Creates ten messages, of which the only subscription has finished 2, 3, 4 and 7.
fn with_holes() -> (Rig, TopicId, SubscriptionId) {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 10);
    rig.consumer(sub, 1, 100);
    rig.run();
    rig.acks(sub, 1, &[(2, 1, 3), (7, 1, 1)]);
    (rig, topic, sub)
}

#[test]
fn finished_messages_are_reclaimed_permanently() {
    let (mut rig, topic, sub) = with_holes();
    assert_eq!(unneeded(&rig, topic), [run(2, 3), run(7, 1)]);
    reclaim(&mut rig, topic, vec![run(0, 10)]);
    assert_eq!(unneeded(&rig, topic), []);
    assert!(rig.queue.is_reclaimed(topic, Offset(2), Offset(5)));
    assert!(!rig.queue.is_reclaimed(topic, Offset(2), Offset(6)));
    rig.apply(&Record::SubscriptionSeek { subscription: sub, to: StartPosition::At(Offset(0)) });
    assert_eq!(rig.view(sub).backlog, 6);
}

#[test]
fn a_needed_message_is_not_reclaimed_even_if_proposed() {
    let (mut rig, topic, sub) = with_holes();
    let proposed = unneeded(&rig, topic);
    rig.apply(&Record::SubscriptionSeek { subscription: sub, to: StartPosition::At(Offset(3)) });
    reclaim(&mut rig, topic, proposed);
    // The seek has finished the messages below its target, and needs the rest again.
    assert_eq!(rig.queue.first_kept(topic), Offset(3));
    assert!(!rig.queue.is_reclaimed(topic, Offset(3), Offset(4)));
    rig.grant(1, 200);
    assert_eq!(rig.offsets(), [3, 4, 7]);
}

#[test]
fn a_new_subscription_skips_reclaimed_messages() {
    let (mut rig, topic, sub) = with_holes();
    reclaim(&mut rig, topic, vec![run(0, 10)]);
    // This holds even after the subscription that finished them is deleted.
    rig.apply(&Record::SubscriptionDelete { subscription: sub });
    let stream = SubscriptionConfig { mode: SubscriptionMode::Stream, ..plain() };
    let queue = rig.sub(topic, "queue");
    let stream = rig.sub_with(topic, "stream", stream);
    assert_eq!(rig.view(queue).backlog, 6);
    assert_eq!(rig.view(stream).backlog, 6);
    rig.consumer(queue, 2, 100);
    assert_eq!(rig.offsets(), [0, 1, 5, 6, 8, 9]);
    rig.consumer(stream, 3, 100);
    assert_eq!(rig.offsets(), [0, 1, 5, 6, 8, 9]);
    rig.apply(&Record::Commit { subscription: stream, session: SessionId(3), next: Offset(2) });
    assert_eq!(rig.view(stream).floor, Offset(5));
}

#[test]
fn messages_beyond_the_limit_are_not_kept_for_replay() {
    let (mut rig, topic, _) = with_holes();
    let patch = TopicPatch { retention_ms: Some(3_600_000), ..TopicPatch::default() };
    rig.apply(&Record::TopicUpdate { topic, patch });
    assert_eq!(unneeded(&rig, topic), []);
    let patch = TopicPatch { max_messages: Some(Some(6)), ..TopicPatch::default() };
    rig.apply(&Record::TopicUpdate { topic, patch });
    assert_eq!(unneeded(&rig, topic), [run(2, 2)]);
}

#[test]
fn a_dead_message_keeps_its_body() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 4);
    rig.consumer(sub, 1, 100);
    rig.run();
    rig.acks(sub, 1, &[(1, 1, 1)]);
    rig.settle(sub, 1, 2, 1, reject());
    assert_eq!(unneeded(&rig, topic), [run(1, 1)]);
}

#[test]
fn messages_reclaimed_out_of_order_keep_no_overrides() {
    let mut rig = Rig::new();
    let config = TopicConfig { max_messages: Some(3), ..Default::default() };
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.consumer(sub, 1, 2_000);
    let [mut later, mut own] = [Message::new("x"), Message::new("x")];
    later.delay_ms = 3_600_000;
    own.max_attempts = 3;
    own.ttl_ms = 3_600_000;
    rig.publish_messages(topic, &[later]);
    for offset in 1..=1_000 {
        rig.publish_messages(topic, std::slice::from_ref(&own));
        assert_eq!(rig.offsets(), [offset]);
        rig.ack(sub, 1, offset, 1);
    }
    reclaim(&mut rig, topic, vec![run(1, 1_000)]);
    let topic = &rig.queue.topics[&topic];
    assert_eq!((topic.overrides.len(), topic.expirations.len()), (0, 0));
}

#[test]
fn the_bodies_within_bounds_are_those_that_are_stored_there_even_for_a_deleted_topic() {
    let (mut rig, topic, sub) = with_holes();
    rig.settle(sub, 1, 5, 1, reject());
    reclaim(&mut rig, topic, vec![run(0, 10)]);
    let within = |rig: &Rig, first, end| rig.queue.bodies_within(|_| first..end);
    // The dead letter has an offset in its own topic, but no body there.
    let all = [(topic, Offset(0)..Offset(10))];
    assert_eq!(within(&rig, 0, u64::MAX), all);
    assert_eq!(within(&rig, 2, 5), []);
    assert_eq!(within(&rig, 20, u64::MAX), []);

    rig.apply(&Record::TopicDelete { topic });
    assert_eq!(within(&rig, 0, 5), []);
    let pinned = [(topic, Offset(5)..Offset(u64::MAX))];
    assert_eq!(within(&rig, 5, u64::MAX), pinned);
}
