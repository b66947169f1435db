//! Stream subscriptions: the active consumer, commits and seeks.

use millpond_protocol::SubscriptionMode;

use super::*;

fn stream(rig: &mut Rig) -> (TopicId, SubscriptionId) {
    let topic = rig.topic("t");
    let config = SubscriptionConfig { mode: SubscriptionMode::Stream, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, 5);
    (topic, sub)
}

fn commit(rig: &mut Rig, subscription: SubscriptionId, session: u64, next: u64) -> Applied {
    rig.apply(&Record::Commit { subscription, session: SessionId(session), next: Offset(next) })
}

#[test]
fn one_consumer_reads_in_order_and_the_others_stand_by() {
    let mut rig = Rig::new();
    let (_, sub) = stream(&mut rig);
    assert!(matches!(rig.open(sub, 1), Applied::SessionOpened { active: true, .. }));
    assert!(matches!(rig.open(sub, 2), Applied::SessionOpened { active: false, .. }));
    rig.grant(1, 3);
    rig.grant(2, 3);
    let got = rig.run();
    assert!(got.iter().all(|got| got.session == 1 && got.delivery == 0));
    assert_eq!(got.iter().map(|got| got.offset).collect::<Vec<_>>(), [0, 1, 2]);
    assert_eq!(code(&commit(&mut rig, sub, 2, 1)), Some(ErrorCode::NotActive));
    assert_eq!(commit(&mut rig, sub, 1, 2), Applied::Committed { next: Offset(2) });
    assert_eq!(commit(&mut rig, sub, 1, 1), Applied::Committed { next: Offset(2) });
    assert_eq!(code(&commit(&mut rig, sub, 1, 9)), Some(ErrorCode::OffsetOutOfRange));
    rig.take_effects();
    rig.end(1);
    let active = Effect::Active { session: SessionId(2), from: Offset(2) };
    assert_eq!(rig.take_effects(), [active]);
    assert_eq!(rig.offsets(), [2, 3, 4]);
}

#[test]
fn a_standby_takes_over_when_the_active_one_does_not_come_back() {
    let mut rig = Rig::new();
    let (_, sub) = stream(&mut rig);
    rig.consumer(sub, 1, 10);
    rig.consumer(sub, 2, 10);
    rig.run_for(100_000);
    assert_eq!(rig.queue.subscriptions[&sub].active, Some(SessionId(1)), "it need not renew");
    rig.queue.detach(SessionId(1), rig.now);
    rig.run_for(9_000);
    assert_eq!(rig.queue.subscriptions[&sub].active, Some(SessionId(1)));
    let got = rig.run_for(2_000);
    assert_eq!(got.len(), 5);
    assert!(got.iter().all(|(_, got)| got.session == 2));
}

#[test]
fn a_resumed_stream_reads_on_from_the_committed_offset() {
    let mut rig = Rig::new();
    let (_, sub) = stream(&mut rig);
    rig.consumer(sub, 1, 10);
    assert_eq!(rig.offsets(), [0, 1, 2, 3, 4]);
    commit(&mut rig, sub, 1, 3);
    rig.queue.detach(SessionId(1), rig.now);
    let attached = rig.queue.attach(SessionId(1), 101, rig.now).unwrap();
    assert_eq!((attached.position, attached.active), (Offset(3), true));
    rig.report_started(1, 0);
    assert_eq!(rig.offsets(), [3, 4]);
}

#[test]
fn committed_messages_go_and_delays_do_not_reorder_a_stream() {
    let mut rig = Rig::new();
    let (topic, sub) = stream(&mut rig);
    let mut delayed = Message::new("x");
    delayed.delay_ms = 60_000;
    rig.publish_messages(topic, &[delayed, Message::new("y")]);
    rig.consumer(sub, 1, 10);
    assert_eq!(rig.offsets(), [0, 1, 2, 3, 4, 5, 6]);
    commit(&mut rig, sub, 1, 6);
    assert_eq!(rig.queue.first_kept(topic), Offset(6));
}

#[test]
fn seek_moves_the_reader() {
    let mut rig = Rig::new();
    let (topic, sub) = stream(&mut rig);
    rig.consumer(sub, 1, 100);
    rig.run();
    rig.apply(&Record::SubscriptionSeek { subscription: sub, to: StartPosition::At(Offset(2)) });
    assert_eq!(rig.offsets(), [2, 3, 4]);
    assert_eq!(rig.queue.first_kept(topic), Offset(2));
}

#[test]
fn settlements_and_commits_are_for_their_modes() {
    let mut rig = Rig::new();
    let (topic, sub) = stream(&mut rig);
    rig.consumer(sub, 1, 1);
    assert_eq!(code(&rig.ack(sub, 1, 0, 1)), Some(ErrorCode::WrongMode));
    let queue = rig.sub(topic, "q");
    rig.consumer(queue, 2, 1);
    assert_eq!(code(&commit(&mut rig, queue, 2, 1)), Some(ErrorCode::WrongMode));
}

/// Each dispatched dead letter uses memory until it has been sent.
#[test]
fn dead_letters_are_dispatched_only_as_fast_as_they_are_sent() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    rig.sub(topic, "s");
    rig.publish(topic, 1_000);
    rig.apply(&Record::Damaged {
        topic,
        ranges: vec![crate::OffsetRun { offset: Offset(0), count: 1_000 }],
    });
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let config = SubscriptionConfig { mode: SubscriptionMode::Stream, ..plain() };
    let sub = rig.sub_with(dead, "reader", config);
    rig.consumer(sub, 1, u64::MAX);
    assert_eq!(rig.offsets(), Vec::from_iter(0..256));
    assert!(rig.offsets().is_empty(), "it does not read");
    rig.queue.sent(SessionId(1), 200, 20_000);
    assert_eq!(rig.offsets(), Vec::from_iter(256..456));
}

/// A consumer may have unlimited credit, and this call blocks the shard.
#[test]
fn stream_deliveries_dropped_by_a_seek_are_not_scanned() {
    let mut rig = Rig::new();
    let (_, sub) = stream(&mut rig);
    rig.consumer(sub, 1, 5);
    let most = crate::LeaseRange { offset: Offset(0), count: u32::MAX, delivery: Delivery(0) };
    assert_eq!(rig.queue.unreadable(SessionId(1), &[most; 1_000]), None);
}

#[test]
fn the_last_commit_outlives_a_restart_but_not_a_seek() {
    let mut rig = Rig::new();
    let (_, sub) = stream(&mut rig);
    let last_commit = |rig: &Rig| rig.queue.stream_history(sub, rig.now).unwrap().committed;
    rig.consumer(sub, 1, 10);
    commit(&mut rig, sub, 1, 2);
    commit(&mut rig, sub, 1, 1);
    rig.restart_from_snapshot();
    assert_eq!(last_commit(&rig), Offset(2));
    rig.apply(&Record::SubscriptionSeek { subscription: sub, to: StartPosition::At(Offset(4)) });
    // A client confirms a seek in this way.
    commit(&mut rig, sub, 1, 4);
    assert_eq!(last_commit(&rig), Offset(0));
}
