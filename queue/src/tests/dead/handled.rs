//! Reclaiming the dead letters that the dead-letter topic's own subscriptions have handled.

use super::*;

#[test]
fn a_handled_dead_letter_is_reclaimed_after_an_unclaimed_one() {
    let mut rig = Rig::new();
    let (topic, sub) = two_dead(&mut rig);
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let handler = latest(&mut rig, "handler", plain());
    let mode = millpond_protocol::SubscriptionMode::Stream;
    let stream = latest(&mut rig, "stream", SubscriptionConfig { mode, ..plain() });
    two_more_dead(&mut rig, topic, sub);
    rig.consumer(handler, 2, 100);
    assert_eq!(rig.offsets(), [2, 3]);
    rig.acks(handler, 2, &[(2, 1, 2)]);
    rig.run();
    assert_eq!(dead_letter_offsets(&rig), [0, 1, 2, 3], "the stream has not read it");
    rig.consumer(stream, 3, 100);
    assert_eq!(rig.offsets(), [2, 3]);
    rig.apply(&Record::Commit { subscription: stream, session: SessionId(3), next: Offset(3) });
    rig.run();
    assert_eq!(dead_letter_offsets(&rig), [0, 1, 3]);
    assert!(!rig.queue.is_live(topic, Offset(3)), "its body is reclaimed too");
    assert!(rig.queue.is_live(topic, Offset(4)));
    let all = rig.sub(dead, "all");
    assert_eq!(rig.view(all).backlog, 3, "holes are not counted");
    rig.apply(&Record::SubscriptionDelete { subscription: all });
    rig.apply(&Record::SubscriptionDelete { subscription: stream });
    rig.run();
    redrive_all(&mut rig);
    assert_eq!(rig.offsets(), [0, 1], "handled dead letters are not redriven");
    assert_eq!(rig.queue.first_kept(dead), Offset(4));
}

#[test]
fn a_handled_dead_letter_is_not_redriven_while_an_earlier_one_waits() {
    let mut rig = Rig::new();
    let (topic, sub) = two_dead(&mut rig);
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let handler = rig.sub(dead, "handler");
    two_more_dead(&mut rig, topic, sub);
    rig.consumer(handler, 2, 100);
    assert_eq!(rig.offsets(), [0, 1, 2, 3]);
    rig.nack(handler, 2, 0, 1);
    rig.ack(handler, 2, 1, 1);
    let target = RedriveTarget::Subscription;
    let bulk_action = redrive(&mut rig, DeadFilter::default(), None, target);
    let proposed = rig.dispatch();
    rig.ack(handler, 2, 2, 1);
    for proposal in proposed {
        rig.enact(&proposal, &mut Vec::new());
    }
    assert_eq!(rig.offsets(), [0, 4], "the first and the last letter");
    let view = rig.queue.redrive_view(bulk_action).unwrap();
    assert_eq!((view.total, view.done, view.finished), (4, 2, true));
    assert_eq!(rig.queue.bulk_action_status(bulk_action).unwrap().skipped, 2);
}

#[test]
fn a_handled_dead_letter_is_reclaimed_after_a_parked_one() {
    let mut rig = Rig::new();
    let (topic, sub) = two_dead(&mut rig);
    let [one, other] = ["one", "other"].map(|name| latest(&mut rig, name, config(1)));
    two_more_dead(&mut rig, topic, sub);
    rig.consumer(one, 2, 100);
    rig.consumer(other, 3, 100);
    assert_eq!(rig.run().len(), 4);
    rig.nack(one, 2, 2, 1);
    rig.ack(one, 2, 3, 1);
    rig.acks(other, 3, &[(2, 1, 2)]);
    rig.run();
    assert_eq!(dead_letter_offsets(&rig), [0, 1, 2]);
    rig.apply(&Record::SubscriptionDelete { subscription: one });
    rig.run();
    assert_eq!(dead_letter_offsets(&rig), [0, 1], "the remaining subscription has handled it");
}

#[test]
fn a_handled_dead_letter_is_kept_for_retention_and_after_a_seek_back() {
    let mut rig = Rig::new();
    let (topic, sub) = two_dead(&mut rig);
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let handler = latest(&mut rig, "handler", plain());
    two_more_dead(&mut rig, topic, sub);
    rig.apply(&Record::TopicUpdate {
        topic: dead,
        patch: millpond_protocol::policy::TopicPatch {
            retention_ms: Some(60_000),
            ..Default::default()
        },
    });
    rig.consumer(handler, 2, 100);
    assert_eq!(rig.offsets(), [2, 3]);
    rig.acks(handler, 2, &[(2, 1, 2)]);
    rig.run_for(59_000);
    assert_eq!(dead_letter_offsets(&rig), [0, 1, 2, 3]);
    rig.wait(2_000);
    let proposed = rig.dispatch();
    assert!(!proposed.is_empty(), "they are old enough");
    seek(&mut rig, handler, 3);
    for proposal in proposed {
        rig.enact(&proposal, &mut Vec::new());
    }
    assert_eq!(dead_letter_offsets(&rig), [0, 1, 3], "the seek needs one again");
    let got = rig.run();
    assert_eq!(got.iter().map(|got| got.offset).collect::<Vec<_>>(), [3]);
    rig.ack(handler, 2, 3, got[0].delivery);
    rig.run_for(59_000);
    assert_eq!(dead_letter_offsets(&rig), [0, 1, 3], "it counts from the ack");
    rig.run_for(2_000);
    assert_eq!(dead_letter_offsets(&rig), [0, 1]);
}

#[test]
fn merged_index_rows_only_delay_reclaiming_a_handled_dead_letter() {
    let mut rig = Rig::large();
    let (topic, sub) = two_dead(&mut rig);
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let handler = latest(&mut rig, "handler", plain());
    two_more_dead(&mut rig, topic, sub);
    let retention_ms = 10 * 24 * 3_600_000;
    let old_at = rig.now.plus_ms(retention_ms);
    rig.apply(&Record::TopicUpdate {
        topic: dead,
        patch: millpond_protocol::policy::TopicPatch {
            retention_ms: Some(retention_ms),
            ..Default::default()
        },
    });
    let skip = Record::SubscriptionSeek { subscription: handler, to: StartPosition::Latest };
    rig.apply(&skip);
    for _ in 0..2_046 {
        rig.wait(ROW_MS);
        rig.publish(dead, 1);
    }
    rig.apply(&skip);
    rig.now = old_at;
    let proposed = rig.dispatch();
    // The next index row triggers a merge of old rows.
    rig.publish(dead, 1);
    for proposal in proposed {
        rig.enact(&proposal, &mut Vec::new());
    }
    assert_eq!(dead_letter_offsets(&rig), [0, 1, 2, 3]);
    rig.run_for(1_000_000);
    assert_eq!(dead_letter_offsets(&rig), [0, 1]);
}

#[test]
fn a_handled_dead_letter_is_not_kept_for_replay_beyond_the_limit() {
    let mut rig = Rig::new();
    let (topic, sub) = two_dead(&mut rig);
    let handler = latest(&mut rig, "handler", plain());
    two_more_dead(&mut rig, topic, sub);
    rig.apply(&Record::TopicUpdate {
        topic: rig.queue.dead_topic("t", "s").unwrap(),
        patch: millpond_protocol::policy::TopicPatch {
            retention_ms: Some(60_000),
            max_messages: Some(Some(1)),
            ..Default::default()
        },
    });
    rig.consumer(handler, 2, 100);
    assert_eq!(rig.offsets(), [2, 3]);
    rig.acks(handler, 2, &[(2, 1, 2)]);
    rig.run();
    assert_eq!(dead_letter_offsets(&rig), [0, 1, 3]);
}

#[test]
fn many_handled_dead_letters_are_reclaimed_in_batches() {
    let mut rig = Rig::new();
    let (topic, sub) = two_dead(&mut rig);
    let handler = latest(&mut rig, "handler", plain());
    let many = 2 * crate::limits::EXPIRE_MAX + 5;
    rig.publish(topic, many);
    rig.apply(&Record::Damaged {
        topic,
        ranges: vec![crate::OffsetRun { offset: Offset(3), count: many as u32 }],
    });
    assert_eq!(rig.view(sub).dead, 2 + many);
    // Handle them all at once.
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    seek(&mut rig, handler, 2 + many);
    let before = rig.log.len();
    rig.run();
    assert_eq!(dead_letter_offsets(&rig), [0, 1]);
    assert_eq!(rig.log.len() - before, 3, "records");
    assert_eq!(rig.queue.first_kept(dead), Offset(0));
}
