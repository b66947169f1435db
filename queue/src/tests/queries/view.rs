//! The figures that topic and subscription views report.

use super::*;
use crate::limits::DUE_TIMES_READ_MAX;
use crate::{Change, Collection};

const HOUR: u64 = 3_600_000;

fn delayed(delay_ms: u64) -> Message {
    Message { delay_ms, ..Message::new("x") }
}

fn pinned(rig: &Rig, subs: [SubscriptionId; 3]) -> [u64; 3] {
    subs.map(|sub| rig.view(sub).pinned_bytes)
}

#[test]
fn pinned_bytes_count_messages_that_no_other_subscription_needs() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let subs = ["a", "b", "c"].map(|name| rig.sub(topic, name));
    rig.publish(topic, 10);
    let bytes = rig.queue.topic_view(topic).unwrap().bytes;
    assert_eq!(pinned(&rig, subs), [0; 3], "each is kept by three");
    for (session, sub) in (1..).zip(subs) {
        rig.consumer(sub, session, 100);
    }
    rig.run();
    for (session, (sub, acked)) in (1..).zip(subs.into_iter().zip([2, 5, 6])) {
        rig.acks(sub, session, &[(0, 1, acked)]);
    }
    assert_eq!(pinned(&rig, subs), [bytes * 3 / 10, 0, 0]);
    rig.acks(subs[0], 1, &[(2, 1, 6)]);
    assert_eq!(pinned(&rig, subs), [0, bytes / 10, 0]);
    rig.acks(subs[1], 2, &[(5, 1, 5)]);
    assert_eq!(pinned(&rig, subs), [0, 0, bytes * 2 / 10]);
}

#[test]
fn a_topic_is_read_soon_while_it_has_a_consumer_or_a_short_backlog() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    assert!(!rig.queue.is_read_soon(topic, u64::MAX), "there is no subscription");
    let subs = ["a", "b"].map(|name| rig.sub(topic, name));
    rig.publish(topic, 10);
    let bytes = rig.queue.topic_view(topic).unwrap().bytes;
    assert!(rig.queue.is_read_soon(topic, bytes));
    rig.publish(topic, 10);
    assert!(!rig.queue.is_read_soon(topic, bytes));

    rig.consumer(subs[1], 1, 100);
    assert!(rig.queue.is_read_soon(topic, 0));
    rig.run();
    rig.acks(subs[1], 1, &[(0, 1, 20)]);
    rig.end(1);
    rig.publish(topic, 5);
    assert!(rig.queue.is_read_soon(topic, bytes), "one has caught up");
    assert!(!rig.queue.is_read_soon(topic, 0));

    let by = crate::Requester { consumer: None, token: None };
    rig.queue.note_consumer(subs[0], &by, rig.now);
    rig.publish(topic, 1);
    assert!(rig.queue.is_read_soon(topic, 0), "between two takes");
    rig.run_for(1_000);
    rig.publish(topic, 1);
    assert!(!rig.queue.is_read_soon(topic, 0));
}

#[test]
fn subscriptions_of_several_topics_are_listed_up_to_a_limit() {
    let mut rig = Rig::new();
    let topics = ["t", "u"].map(|name| rig.topic(name));
    let subs = topics.map(|topic| ["a", "b"].map(|name| rig.sub(topic, name)));
    rig.publish(topics[0], 3);
    let all: Vec<_> = subs.into_iter().flatten().map(|sub| rig.view(sub)).collect();
    for limit in 0..6 {
        let listed = rig.queue.subscriptions(topics, rig.now, limit);
        assert_eq!(listed, all[..limit.min(4)]);
    }
}

#[test]
fn the_oldest_ready_message_counts_when_a_younger_one_came_due() {
    // The first message is either still delayed, or has become due and been delivered.
    for first_ms in [24 * HOUR, 1_000] {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let sub = rig.sub(topic, "s");
        rig.publish_messages(topic, &[delayed(first_ms)]);
        rig.wait(1_000);
        rig.consumer(sub, 1, 1);
        rig.run();
        rig.publish(topic, 1);
        rig.wait(5 * HOUR);
        rig.publish_messages(topic, &[delayed(60_000)]);
        rig.wait(60_000);
        // The next record moves the delayed message to `ready_set`.
        rig.publish(topic, 1);
        assert_eq!(rig.view(sub).ready, 3);
        assert!(rig.view(sub).oldest_ready_ms >= Some(5 * HOUR));
    }
}

#[test]
fn a_delayed_message_is_no_older_than_one_that_was_ready_before_it() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish_messages(topic, &[delayed(2 * HOUR)]);
    rig.wait(HOUR);
    rig.publish(topic, 1);
    assert_eq!(rig.view(sub).oldest_ready_ms, Some(0));
    rig.wait(HOUR);
    assert_eq!(rig.view(sub).oldest_ready_ms, Some(HOUR));
}

#[test]
fn only_the_due_times_of_a_subscriptions_own_messages_count() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish_messages(topic, &[delayed(3 * HOUR)]);
    rig.wait(HOUR);
    rig.publish_messages(topic, &[delayed(HOUR)]);
    rig.apply(&Record::SubscriptionCreate {
        topic,
        name: "late",
        config: plain(),
        start: StartPosition::Latest,
    });
    let late = rig.queue.subscription_id(topic, "late").unwrap();
    rig.publish_messages(topic, &[delayed(2 * HOUR)]);
    rig.wait(2 * HOUR);
    let ages = [sub, late].map(|sub| rig.view(sub).oldest_ready_ms);
    assert_eq!(ages, [Some(HOUR), Some(0)]);
}

#[test]
fn the_oldest_ready_message_is_found_after_many_leased_or_delayed_ones() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    let pairs = (0..200).flat_map(|_| [delayed(24 * HOUR), delayed(1_000)]);
    rig.publish_messages(topic, &pairs.collect::<Vec<_>>());
    rig.wait(1_000);
    rig.consumer(sub, 1, 400);
    assert_eq!(rig.run().len(), 200);
    rig.publish(topic, 1);
    rig.wait(5 * HOUR);
    rig.publish_messages(topic, &[delayed(60_000)]);
    rig.wait(60_000);
    assert_eq!(rig.view(sub).oldest_ready_ms, Some(5 * HOUR + 60_000));
}

#[test]
fn a_message_that_died_before_it_was_due_is_not_counted_as_scheduled() {
    let mut rig = Rig::new();
    // Admission refuses such a message, but an older log may hold one.
    rig.is_legacy = true;
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    let message = Message { delay_ms: 2_000, ttl_ms: 1_000, ..Message::new("x") };
    rig.publish_messages(topic, &[Message::new("x"), message]);
    rig.wait(1_000);
    rig.run();
    let view = rig.view(sub);
    assert_eq!((view.backlog, view.ready, view.scheduled, view.dead), (1, 1, 0, 1));
}

#[test]
fn a_delayed_message_before_the_start_is_not_counted_as_scheduled() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    rig.sub(topic, "s");
    let message = Message { delay_ms: 2_000, ..Message::new("x") };
    rig.publish_messages(topic, &[message]);
    rig.apply(&Record::SubscriptionCreate {
        topic,
        name: "late",
        config: plain(),
        start: StartPosition::Latest,
    });
    let late = rig.queue.subscription_id(topic, "late").unwrap();
    rig.publish(topic, 1);
    let view = rig.view(late);
    assert_eq!((view.backlog, view.ready, view.scheduled), (1, 1, 0));
    assert_eq!(view.next_due, None, "it will not get it");
}

#[test]
fn a_message_counts_as_ready_from_the_moment_its_visibility_timeout_ends() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let subscription = rig.sub(topic, "s");
    rig.publish(topic, 3);
    for (offset, count, lease_ms) in [(0, 2, 0), (2, 1, 1_000)] {
        let range = crate::LeaseRange { offset: Offset(offset), count, delivery: Delivery(1) };
        rig.apply(&Record::Take(crate::TakeRecord {
            subscription,
            kind: crate::LeaseKind::Visibility,
            lease_ms,
            ranges: vec![range],
        }));
    }
    let info = rig.queue.queue_info(subscription, rig.now).unwrap();
    assert_eq!((info.ready, info.not_visible), (2, 1));
}

#[test]
fn a_message_is_ready_since_its_due_time_also_after_a_restart() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish_messages(topic, &[delayed(24 * HOUR)]);
    let due = rig.now.plus_ms(24 * HOUR);
    assert_eq!(rig.queue.topics[&topic].ready_since(0), Some(due));
    rig.wait(25 * HOUR);
    assert_eq!(rig.view(sub).oldest_ready_ms, Some(HOUR));
    // Any record ends the delay.
    rig.publish(topic, 1);
    rig.restart_from_snapshot();
    assert_eq!(rig.view(sub).oldest_ready_ms, Some(HOUR));
}

#[test]
fn the_earliest_of_more_due_times_than_a_query_reads_is_found_and_followed() {
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    let many = DUE_TIMES_READ_MAX + 4_000;
    rig.publish_messages(topic, &vec![delayed(9 * HOUR); many as usize]);
    rig.publish_messages(topic, &[delayed(2 * HOUR), delayed(HOUR)]);
    rig.wait(10 * HOUR);
    rig.run();
    while rig.queue.topics[&topic].delays.len() > 0 {
        rig.apply(&Record::Bulk(crate::BulkRecord::EndDelays { topic }));
    }
    let hours = |rig: &Rig| rig.view(sub).oldest_ready_ms.map(|ms| ms / HOUR);
    assert_eq!([hours(&rig), hours(&rig)], [Some(1), Some(9)]);
    for (offset, age) in [(many + 1, 8), (many, 1)] {
        rig.edit(&Collection::Subscription(sub), Change::Cancel, &[offset]);
        assert_eq!(hours(&rig), Some(age));
    }
}

#[test]
fn counts_are_exact_beside_very_many_delays_of_which_some_have_ended_early() {
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish_messages(topic, &vec![delayed(HOUR); 10]);
    for _ in 0..101 {
        rig.publish_messages(topic, &vec![delayed(24 * HOUR); 1_000]);
    }
    let messages = Collection::Subscription(sub);
    let cancelled = Vec::from_iter((0..200).map(|nth| nth * 500));
    rig.edit(&messages, Change::Cancel, &cancelled);
    rig.edit(&messages, Change::RunNow, &[1, 5_001, 5_002]);
    rig.publish(topic, 100);
    rig.restart_from_snapshot();
    for (ms, ready) in [(0, 103), (HOUR, 111), (24 * HOUR, 100_910)] {
        let now = rig.now.plus_ms(ms);
        let work = rig.queue.work();
        let counts = rig.queue.state_counts(topic, Some(sub), now);
        assert_eq!((counts.ready, counts.delayed), (ready, 100_910 - ready));
        assert!(rig.queue.work() - work < 2_000);
        let view = rig.queue.subscription_view(sub, now).unwrap();
        assert_eq!(rig.queue.runnable(&view, now), ready.min(100_000));
    }
    assert_eq!(rig.queue.delayed_count(topic, rig.now), 101_010 - 200);
}

#[test]
fn a_cancelled_delay_is_not_the_next_one_due() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    rig.publish_messages(topic, &[delayed(HOUR), delayed(2 * HOUR)]);
    let due = rig.now.plus_ms(2 * HOUR);
    rig.edit(&Collection::Subscription(sub), Change::Cancel, &[1]);
    assert_eq!(rig.view(sub).next_due, Some(due));
}

#[test]
fn without_a_subscription_a_delay_that_is_over_counts_as_ready() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    rig.publish_messages(topic, &[delayed(HOUR), delayed(2 * HOUR)]);
    let counts = rig.queue.state_counts(topic, None, rig.now.plus_ms(HOUR));
    assert_eq!((counts.ready, counts.delayed), (1, 1));
}
