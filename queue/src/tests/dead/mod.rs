//! Dead letters: creating, finding, redriving and purging them.

mod redrives;

mod handled;
pub(super) mod hooks;

use std::time::Instant;

use millpond_protocol::control::{DeadFilter, DeadReason, RedriveTarget};
use millpond_protocol::policy::OnLimit;

use super::*;
use crate::state::topic::ROW_MS;

fn config(max_attempts: u32) -> SubscriptionConfig {
    SubscriptionConfig { max_attempts, ..plain() }
}

/// Creates a topic with three messages, of which the first two are dead-lettered.
fn two_dead(rig: &mut Rig) -> (TopicId, SubscriptionId) {
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 3);
    rig.consumer(sub, 1, 100);
    rig.run();
    rig.settle(sub, 1, 0, 1, reject());
    rig.settle(sub, 1, 1, 1, reject());
    rig.ack(sub, 1, 2, 1);
    (topic, sub)
}

pub(super) fn redrive_all(rig: &mut Rig) {
    let target = RedriveTarget::Subscription;
    redrive(rig, DeadFilter::default(), None, target);
}

pub(super) fn redrive(
    rig: &mut Rig,
    filter: DeadFilter,
    rate: Option<u32>,
    target: RedriveTarget,
) -> u64 {
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let outcome = rig.apply(&Record::Redrive {
        topic: dead,
        source_topic: "t",
        subscription: "s",
        filter,
        rate_per_s: rate,
        target,
    });
    match outcome {
        Applied::Redrive(view) => view.job,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_dead_letter_topic_stays_within_its_limit() {
    let mut rig = Rig::new();
    let config =
        TopicConfig { max_messages: Some(1), on_limit: OnLimit::Drop, ..Default::default() };
    rig.topic_with("t.s.dead", config);
    let (_, sub) = two_dead(&mut rig);
    rig.run();
    assert_eq!(rig.dead_letters("t", "s").len(), 1);
    assert_eq!(rig.view(sub).dead, 1);
}

#[test]
fn a_limit_does_not_count_holes_in_a_dead_letter_topic() {
    for (max_messages, max_bytes) in [(Some(3), None), (None, Some(3 * 17))] {
        let mut rig = Rig::new();
        let config =
            TopicConfig { max_messages, max_bytes, on_limit: OnLimit::Drop, ..Default::default() };
        rig.topic_with("t.s.dead", config);
        let topic = rig.topic("t");
        let sub = rig.sub(topic, "s");
        rig.consumer(sub, 1, 100);
        rig.publish(topic, 3);
        for got in rig.run() {
            rig.settle(sub, 1, got.offset, got.delivery, reject());
            // Give each message its own index row, so that its size is exact.
            rig.wait(ROW_MS);
        }
        let last = DeadFilter { offsets: vec![Offset(2)], ..Default::default() };
        redrive(&mut rig, last, None, RedriveTarget::Subscription);
        for got in rig.run() {
            rig.ack(sub, 1, got.offset, got.delivery);
        }
        two_more_dead(&mut rig, topic, sub);
        rig.run();
        assert_eq!(dead_letter_offsets(&rig), [1, 3, 4]);
    }
}

#[test]
fn a_message_dead_lettered_again_after_a_trim_keeps_its_size() {
    let mut rig = Rig::new();
    let (topic, sub) = two_dead(&mut rig);
    // Start a new index row, so that the first messages' row is dropped.
    rig.wait(ROW_MS);
    rig.publish(topic, 1);
    for got in rig.run() {
        rig.ack(sub, 1, got.offset, got.delivery);
    }
    redrive_all(&mut rig);
    for got in rig.run() {
        rig.settle(sub, 1, got.offset, got.delivery, reject());
    }
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let bytes = rig.queue.topic_view(dead).unwrap().bytes;
    assert_eq!(bytes, 2 * 17, "the two letters that were redriven are gone");
}

#[test]
fn a_queue_subscription_is_created_with_a_dead_letter_topic() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    assert_eq!(rig.view(sub).dead_letter, "t.s.dead");
    assert!(rig.queue.topic_id("t.s.dead").is_some());
}

#[test]
fn a_message_is_dead_lettered_with_its_history_after_max_attempts() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub_with(topic, "s", config(3));
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 100);
    for delivery in 1..=3 {
        rig.run();
        rig.report_started(1, u64::from(delivery));
        rig.wait(250);
        rig.nack(sub, 1, 0, delivery);
        rig.wait(600_000);
        rig.queue.renew(SessionId(1), rig.now);
    }
    let letters = rig.dead_letters("t", "s");
    let (offset, letter) = &letters[0];
    assert_eq!((*offset, letter.source, letter.source_offset), (0, topic, Offset(0)));
    assert_eq!(letter.reason, DeadReason::MaxAttempts);
    assert_eq!((letter.failures, letter.deliveries, letter.releases), (3, 3, 0));
    assert!(rig.queue.record_is_pinned(letter.place));
    let logged = rig.log.iter().find(|logged| logged.record_id == letter.place).unwrap();
    let Ok(Record::SettleGroups(record)) = Record::decode(logged.kind, &logged.bytes) else {
        panic!("the dead letter must point to its last settlement");
    };
    let items = record.groups;
    assert_eq!(items[0].history.len(), 3, "this failure included");
    assert_eq!(items[0].history[0].consumer, "consumer-1");
    assert_eq!(items[0].history[0].duration_ms, 250);
    assert!(items[0].begun_at.is_some());
    assert!(rig.queue.is_live(topic, Offset(0)), "its body stays");
    assert_eq!(rig.view(sub).backlog, 0);
}

#[test]
fn many_releases_end_at_max_deliveries() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let config = SubscriptionConfig { max_deliveries: 4, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 100);
    for delivery in 1..=4 {
        assert_eq!(rig.run().len(), 1);
        rig.settle(sub, 1, 0, delivery, release());
    }
    let letters = rig.dead_letters("t", "s");
    assert_eq!(letters[0].1.reason, DeadReason::MaxDeliveries);
    assert_eq!((letters[0].1.failures, letters[0].1.releases), (0, 4));
}

#[test]
fn a_message_that_fails_in_a_dead_letter_topic_is_parked() {
    let mut rig = Rig::new();
    two_dead(&mut rig);
    let dead = rig.queue.topic_id("t.s.dead").unwrap();
    let sub = rig.sub_with(dead, "readers", config(1));
    assert_eq!(rig.view(sub).dead_letter, "");
    rig.consumer(sub, 2, 100);
    assert_eq!(rig.offsets(), [0, 1]);
    rig.nack(sub, 2, 0, 1);
    rig.ack(sub, 2, 1, 1);
    let view = rig.view(sub);
    assert_eq!((view.dead, view.backlog), (1, 0));
    assert!(rig.queue.dead_letter_at(dead, Offset(0)).is_some());
    assert_eq!(rig.queue.first_kept(dead), Offset(0));
}

#[test]
fn a_cycle_of_dead_letter_topics_is_refused() {
    let mut rig = Rig::new();
    let a = rig.topic("a");
    let b = rig.topic("b");
    rig.sub(b, "s");
    let create = |topic, dead: &str| Record::SubscriptionCreate {
        topic,
        name: "x",
        config: SubscriptionConfig { dead_letter: Some(dead.into()), ..plain() },
        start: StartPosition::Earliest,
    };
    for (topic, dead) in [(a, "a"), (rig.queue.topic_id("b.s.dead").unwrap(), "b")] {
        let outcome = rig.apply(&create(topic, dead));
        assert_eq!(code(&outcome), Some(ErrorCode::DeadLetterCycle));
    }
}

#[test]
fn the_dead_letter_topic_cannot_change_while_it_holds_dead_letters() {
    let mut rig = Rig::new();
    let (_, subscription) = two_dead(&mut rig);
    let mut move_to = |name: &str| {
        let patch = millpond_protocol::policy::SubscriptionPatch {
            dead_letter: Some(name.into()),
            ..Default::default()
        };
        code(&rig.apply(&Record::SubscriptionUpdate { subscription, patch }))
    };
    assert_eq!(move_to("errors"), Some(ErrorCode::NotEmpty));
    assert_eq!(move_to("t.s.dead"), None, "the topic is unchanged");
    assert_eq!(rig.queue.topic_id("errors"), None);
}

#[test]
fn deleting_a_subscription_keeps_its_dead_letters() {
    let mut rig = Rig::new();
    let (topic, sub) = two_dead(&mut rig);
    rig.apply(&Record::SubscriptionDelete { subscription: sub });
    assert_eq!(rig.dead_letters("t", "s").len(), 2);
    assert!(rig.queue.is_live(topic, Offset(1)));
    rig.apply(&Record::TopicDelete { topic });
    assert_eq!(rig.dead_letters("t", "s").len(), 2);
    assert!(rig.queue.is_live(topic, Offset(1)), "bodies outlive their topic");
    assert!(!rig.queue.is_live(topic, Offset(2)));
}

#[test]
fn deleting_a_subscription_deletes_its_unused_dead_letter_topic() {
    let mut rig = Rig::new();
    let (topic, subscription) = two_dead(&mut rig);
    redrive_all(&mut rig);
    for got in rig.run() {
        rig.ack(subscription, 1, got.offset, got.delivery);
    }
    rig.apply(&Record::SubscriptionDelete { subscription });
    assert_eq!(rig.queue.topic_id("t.s.dead"), None, "nothing is left");
    for name in ["limited", "moved", "new", "read"] {
        rig.sub(topic, name);
    }
    rig.apply(&Record::SubscriptionUpdate {
        subscription: rig.queue.subscription_id(topic, "moved").unwrap(),
        patch: millpond_protocol::policy::SubscriptionPatch {
            dead_letter: Some("errors".into()),
            ..Default::default()
        },
    });
    rig.apply(&Record::TopicUpdate {
        topic: rig.queue.topic_id("t.limited.dead").unwrap(),
        patch: millpond_protocol::policy::TopicPatch {
            max_messages: Some(Some(1)),
            ..Default::default()
        },
    });
    let read = rig.queue.topic_id("t.read.dead").unwrap();
    rig.sub(read, "reader");
    rig.apply(&Record::TopicDelete { topic });
    let left = rig.queue.topics(None, 10).into_iter();
    let left: Vec<_> = left.map(|topic| topic.name).collect();
    assert_eq!(left, ["errors", "t.limited.dead", "t.read.dead"]);
}

#[test]
fn removing_the_last_orphaned_dead_letter_deletes_its_topic() {
    let mut rig = Rig::new();
    let (_, subscription) = two_dead(&mut rig);
    rig.apply(&Record::SubscriptionDelete { subscription });
    let first = DeadFilter { limit: Some(1), ..Default::default() };
    redrive(&mut rig, first, None, RedriveTarget::Topic);
    rig.run();
    assert_eq!(dead_letter_offsets(&rig), [1]);
    let purged = rig.apply(&Record::DeadPurge {
        topic: rig.queue.topic_id("t.s.dead").unwrap(),
        source_topic: "t",
        subscription: "s",
        filter: DeadFilter::default(),
    });
    assert_eq!(purged, Applied::Purged { count: 1 });
    assert_eq!(rig.queue.topic_id("t.s.dead"), None);
}

#[test]
fn orphaned_dead_letters_are_found_in_a_topic_of_any_name() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let [sub, _] = ["s", "other"].map(|name| {
        let dead_letter = Some("errors".into());
        let config = SubscriptionConfig { dead_letter, ..plain() };
        rig.sub_with(topic, name, config)
    });
    rig.publish(topic, 2);
    rig.consumer(sub, 1, 100);
    rig.run();
    rig.settle(sub, 1, 1, 1, reject());
    rig.apply(&Record::SubscriptionDelete { subscription: sub });
    assert_eq!(rig.queue.dead_topic("t", "s"), rig.queue.topic_id("errors"));
    assert_eq!(dead_letter_offsets(&rig), [0]);
    assert_eq!(rig.queue.dead_topic("t", "never"), None);
    let mode = millpond_protocol::SubscriptionMode::Stream;
    for config in [plain(), SubscriptionConfig { mode, ..plain() }] {
        let subscription = rig.sub_with(topic, "s", config);
        assert_eq!(dead_letter_offsets(&rig), [0], "the subscription was recreated");
        rig.apply(&Record::SubscriptionDelete { subscription });
    }
    redrive(&mut rig, DeadFilter::default(), None, RedriveTarget::Topic);
    rig.run();
    let default = rig.queue.topic_id("t.s.dead");
    assert_eq!(rig.queue.dead_topic("t", "s"), default, "none is left");
}

#[test]
fn purging_a_topic_spares_the_bodies_of_dead_letters() {
    let mut rig = Rig::new();
    let (topic, sub) = two_dead(&mut rig);
    rig.publish(topic, 2);
    rig.run();
    assert_eq!(rig.apply(&Record::TopicPurge { topic }), Applied::Purged { count: 2 });
    assert_eq!(rig.view(sub).backlog, 0);
    assert!(rig.queue.is_live(topic, Offset(0)));
    assert!(!rig.queue.is_live(topic, Offset(3)));
    assert_eq!(rig.publish(topic, 1), 5, "offsets go on");
}

#[test]
fn a_purge_does_not_count_dead_letters_already_removed() {
    let mut rig = Rig::new();
    two_dead(&mut rig);
    let last = DeadFilter { offsets: vec![Offset(1)], ..Default::default() };
    redrive(&mut rig, last, None, RedriveTarget::Subscription);
    assert_eq!(rig.offsets(), [1]);
    let topic = rig.queue.topic_id("t.s.dead").unwrap();
    let purged = rig.apply(&Record::TopicPurge { topic });
    assert_eq!(purged, Applied::Purged { count: 1 });
    assert_eq!(rig.queue.counters().purged, 1);
}

#[test]
fn a_corrupt_body_is_dead_lettered_as_damaged() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 3);
    rig.consumer(sub, 1, 1);
    rig.run();
    rig.apply(&Record::Damaged {
        topic,
        ranges: vec![crate::OffsetRun { offset: Offset(0), count: 2 }],
    });
    let reasons: Vec<_> = rig.dead_letters("t", "s").iter().map(|(_, l)| l.reason).collect();
    assert_eq!(reasons, [DeadReason::Damaged; 2]);
    rig.grant(1, 5);
    assert_eq!(rig.offsets(), [2]);
}

#[test]
fn a_finished_redriven_message_pins_nothing() {
    for target in [RedriveTarget::Subscription, RedriveTarget::Topic] {
        let mut rig = Rig::new();
        let (topic, sub) = two_dead(&mut rig);
        redrive(&mut rig, DeadFilter::default(), None, target);
        for got in rig.run() {
            rig.ack(sub, 1, got.offset, got.delivery);
        }
        for offset in 0..rig.queue.topics[&topic].next {
            assert!(!rig.queue.is_live(topic, Offset(offset)), "{offset} {target:?}");
        }
        // Repeat with a message that is redriven to its topic and then to its subscription.
        rig.publish(topic, 1);
        for (target, _) in [(RedriveTarget::Topic, 0), (RedriveTarget::Subscription, 1)] {
            for got in rig.run() {
                rig.settle(sub, 1, got.offset, got.delivery, reject());
            }
            redrive(&mut rig, DeadFilter::default(), None, target);
        }
        for got in rig.run() {
            rig.ack(sub, 1, got.offset, got.delivery);
        }
        for offset in 0..rig.queue.topics[&topic].next {
            assert!(!rig.queue.is_live(topic, Offset(offset)), "{offset} {target:?}");
        }
    }
}

// Messages redriven twice wait below the topic's first offset, which every ack advances.
#[test]
#[allow(clippy::disallowed_methods)] // It is about time.
fn an_ack_does_not_scan_all_waiting_redriven_messages() {
    const WAITING: u64 = 20_000;
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, WAITING);
    let targets = [RedriveTarget::Topic, RedriveTarget::Subscription];
    for (first, target) in [0, WAITING].into_iter().zip(targets) {
        rig.apply(&Record::Damaged {
            topic,
            ranges: vec![crate::OffsetRun { offset: Offset(first), count: WAITING as u32 }],
        });
        redrive(&mut rig, DeadFilter::default(), None, target);
        rig.run();
    }
    rig.open(sub, 1);
    let new = rig.publish(topic, 1_000);
    rig.lease(sub, 1, new, 1_000);
    let start = Instant::now();
    for offset in new..new + 1_000 {
        assert_eq!(rig.ack(sub, 1, offset, 1), settled(1));
        assert_eq!(rig.queue.first_kept(topic), Offset(offset + 1));
    }
    assert!(start.elapsed().as_secs() < 5, "{:?}", start.elapsed());
}

fn seek(rig: &mut Rig, sub: SubscriptionId, offset: u64) {
    rig.apply(&Record::SubscriptionSeek {
        subscription: sub,
        to: StartPosition::At(Offset(offset)),
    });
}

#[test]
fn many_other_dead_letters_do_not_hide_orphaned_ones() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let busy = rig.sub(topic, "busy");
    let config = SubscriptionConfig { dead_letter: Some("errors".into()), ..plain() };
    let subscription = rig.sub_with(topic, "s", config);
    let many = 1_000_u32;
    rig.publish(topic, many.into());
    rig.apply(&Record::Damaged {
        topic,
        ranges: vec![crate::OffsetRun { offset: Offset(0), count: many }],
    });
    rig.apply(&Record::SubscriptionDelete { subscription });
    assert_eq!(rig.view(busy).dead, u64::from(many));
    assert_eq!(rig.queue.dead_topic("t", "s"), rig.queue.topic_id("errors"));
}

#[test]
fn the_hole_left_by_a_removed_dead_letter_is_never_delivered() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 6);
    rig.consumer(sub, 1, 100);
    for got in rig.run() {
        rig.settle(sub, 1, got.offset, 1, reject());
    }
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let stream =
        SubscriptionConfig { mode: millpond_protocol::SubscriptionMode::Stream, ..plain() };
    let stream = rig.sub_with(dead, "stream", stream);
    let old = rig.sub(dead, "old");
    rig.consumer(old, 2, 100);
    assert_eq!(rig.offsets(), [0, 1, 2, 3, 4, 5]);
    rig.acks(old, 2, &[(0, 1, 6)]);
    let filter = |offsets: &[u64]| DeadFilter {
        offsets: offsets.iter().copied().map(Offset).collect(),
        ..Default::default()
    };
    redrive(&mut rig, filter(&[1, 2]), None, RedriveTarget::Subscription);
    rig.run();
    rig.apply(&Record::DeadPurge {
        topic: dead,
        source_topic: "t",
        subscription: "s",
        filter: filter(&[3]),
    });
    rig.consumer(stream, 3, 100);
    assert_eq!(rig.offsets(), [0, 4, 5], "a stream that is behind skips the holes");
    let new = rig.sub(dead, "new");
    assert_eq!(rig.view(new).backlog, 3);
    rig.consumer(new, 4, 100);
    assert_eq!(rig.offsets(), [0, 4, 5], "a new subscription skips the holes");
    seek(&mut rig, old, 0);
    assert_eq!(rig.offsets(), [0, 4, 5], "a seek back skips the holes");
    rig.apply(&Record::Commit { subscription: stream, session: SessionId(3), next: Offset(1) });
    assert_eq!(rig.view(stream).floor, Offset(4));
}

#[test]
fn dead_letters_before_the_start_of_every_subscription_are_kept() {
    for mode in
        [millpond_protocol::SubscriptionMode::Queue, millpond_protocol::SubscriptionMode::Stream]
    {
        let mut rig = Rig::new();
        let (topic, sub) = two_dead(&mut rig);
        let dead = rig.queue.dead_topic("t", "s").unwrap();
        rig.apply(&Record::SubscriptionCreate {
            topic: dead,
            name: "latest",
            config: SubscriptionConfig { mode, ..plain() },
            start: StartPosition::Latest,
        });
        assert_eq!(rig.dead_letters("t", "s").len(), 2);
        redrive(&mut rig, DeadFilter::default(), None, RedriveTarget::Subscription);
        for got in rig.run() {
            rig.settle(sub, 1, got.offset, got.delivery, reject());
        }
        // The redriven dead letters no longer block trimming.
        assert_eq!(rig.queue.first_kept(dead), Offset(2));
        assert_eq!(rig.dead_letters("t", "s").len(), 2);
        assert!(rig.queue.is_live(topic, Offset(1)));
        let SubscriptionConfig { mode, .. } = plain();
        let all = rig.sub_with(dead, "all", SubscriptionConfig { mode, ..plain() });
        rig.consumer(all, 2, 100);
        assert_eq!(rig.offsets(), [2, 3]);
        rig.acks(all, 2, &[(2, 1, 2)]);
        assert_eq!(
            rig.dead_letters("t", "s").len(),
            2,
            "the other subscription has not finished them"
        );
    }
}

#[test]
fn an_evicting_limit_removes_unclaimed_dead_letters() {
    let mut rig = Rig::new();
    two_dead(&mut rig);
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    rig.apply(&Record::SubscriptionCreate {
        topic: dead,
        name: "latest",
        config: plain(),
        start: StartPosition::Latest,
    });
    rig.apply(&Record::TopicUpdate {
        topic: dead,
        patch: millpond_protocol::policy::TopicPatch {
            max_messages: Some(Some(1)),
            on_limit: Some(millpond_protocol::policy::OnLimit::Drop),
            ..Default::default()
        },
    });
    rig.run();
    assert_eq!(rig.queue.first_kept(dead), Offset(1));
    assert_eq!(rig.dead_letters("t", "s").len(), 1);
}

#[test]
fn unclaimed_dead_letters_do_not_block_publishing() {
    let mut rig = Rig::new();
    two_dead(&mut rig);
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    rig.apply(&Record::SubscriptionCreate {
        topic: dead,
        name: "latest",
        config: plain(),
        start: StartPosition::Latest,
    });
    rig.apply(&Record::TopicUpdate {
        topic: dead,
        patch: millpond_protocol::policy::TopicPatch {
            max_messages: Some(Some(3)),
            ..Default::default()
        },
    });
    let latest = rig.queue.subscription_id(dead, "latest").unwrap();
    rig.consumer(latest, 2, 100);
    for offset in 2..7 {
        assert_eq!(rig.publish(dead, 1), offset, "its consumer has caught up");
        assert_eq!(rig.offsets(), [offset]);
        rig.ack(latest, 2, offset, 1);
    }
    assert_eq!(rig.dead_letters("t", "s").len(), 2);
    rig.publish(dead, 3);
    let outcome = rig.try_publish(dead, &[Message::new("x")]);
    assert_eq!(code(&outcome), Some(ErrorCode::BacklogLimit));
}

/// Creates a subscription of the dead-letter topic that starts at its end.
fn latest(rig: &mut Rig, name: &str, config: SubscriptionConfig) -> SubscriptionId {
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let outcome = rig.apply(&Record::SubscriptionCreate {
        topic: dead,
        name,
        config,
        start: StartPosition::Latest,
    });
    match outcome {
        Applied::SubscriptionCreated(id) => id,
        other => panic!("{other:?}"),
    }
}

/// Publishes and dead-letters two more messages.
fn two_more_dead(rig: &mut Rig, topic: TopicId, sub: SubscriptionId) {
    rig.publish(topic, 2);
    for got in rig.run() {
        rig.settle(sub, 1, got.offset, got.delivery, reject());
    }
}

fn dead_letter_offsets(rig: &Rig) -> Vec<u64> {
    let letters = rig.dead_letters("t", "s").into_iter();
    letters.map(|(offset, _)| offset).collect()
}
