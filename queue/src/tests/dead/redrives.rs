//! Redrives: their targets, rate and filters.

use super::*;

#[test]
fn a_redriven_message_restarts_in_its_own_subscription_only() {
    let mut rig = Rig::new();
    let (topic, sub) = two_dead(&mut rig);
    let other = rig.sub(topic, "other");
    let bulk_action = redrive(&mut rig, DeadFilter::default(), None, RedriveTarget::Subscription);
    let got = rig.run();
    assert_eq!(got.iter().map(|got| got.offset).collect::<Vec<_>>(), [0, 1]);
    assert!(got.iter().all(|got| (got.attempt, got.delivery) == (1, 2)));
    let view = rig.queue.redrive_view(bulk_action).unwrap();
    assert_eq!((view.total, view.done, view.finished), (2, 2, true));
    assert_eq!(rig.dead_letters("t", "s").len(), 0);
    assert_eq!(rig.view(sub).floor, Offset(3), "the ack floor does not move back");
    assert_eq!(rig.view(other).backlog, 0);
    assert!(rig.queue.is_live(topic, Offset(0)));
    rig.ack(sub, 1, 0, 2);
    assert!(!rig.queue.is_live(topic, Offset(0)));
    rig.settle(sub, 1, 1, 2, reject());
    let letters = rig.dead_letters("t", "s");
    assert_eq!((letters[0].0, letters[0].1.redrives, letters[0].1.failures), (2, 1, 1));
}

#[test]
fn a_message_redriven_to_its_topic_is_new_for_every_subscription() {
    let mut rig = Rig::new();
    let (topic, sub) = two_dead(&mut rig);
    let other = rig.sub(topic, "other");
    redrive(&mut rig, DeadFilter::default(), None, RedriveTarget::Topic);
    assert_eq!(rig.offsets(), [3, 4]);
    assert_eq!(rig.view(other).backlog, 2);
    assert_eq!(rig.queue.body_of(topic, Offset(3)), (topic, Offset(0)));
    rig.settle(sub, 1, 3, 1, reject());
    assert_eq!(rig.dead_letters("t", "s")[0].1.body, (topic, Offset(0)));
}

#[test]
fn a_redrive_keeps_its_pace_and_stops_half_way_without_a_loss() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 100);
    rig.consumer(sub, 1, 1_000);
    rig.run();
    for offset in 0..100 {
        rig.settle(sub, 1, offset, 1, reject());
    }
    let bulk_action =
        redrive(&mut rig, DeadFilter::default(), Some(20), RedriveTarget::Subscription);
    let got = rig.run_for(2_000);
    assert!((38..=44).contains(&got.len()), "about 20 a second: {}", got.len());
    let Applied::Redrive(view) = rig.apply(&Record::RedriveCancel { bulk_action }) else {
        panic!();
    };
    assert!(view.finished && view.cancelled);
    assert_eq!(rig.run_for(5_000).len(), 0);
    assert_eq!(rig.dead_letters("t", "s").len() + got.len(), 100);
}

#[test]
fn a_filter_selects_dead_letters_by_offset_reason_and_limit() {
    let mut rig = Rig::new();
    two_dead(&mut rig);
    let filter = DeadFilter { reason: Some(DeadReason::MaxAge), ..Default::default() };
    let bulk_action = redrive(&mut rig, filter, None, RedriveTarget::Subscription);
    assert!(rig.queue.redrive_view(bulk_action).unwrap().finished, "there is none");
    let filter = DeadFilter { offsets: vec![Offset(1)], ..Default::default() };
    redrive(&mut rig, filter, None, RedriveTarget::Subscription);
    assert_eq!(rig.offsets(), [1]);
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let purged = rig.apply(&Record::DeadPurge {
        topic: dead,
        source_topic: "t",
        subscription: "s",
        filter: DeadFilter { limit: Some(5), ..Default::default() },
    });
    assert_eq!(purged, Applied::Purged { count: 1 });
    assert!(rig.dead_letters("t", "s").is_empty());
}

#[test]
fn filter_offsets_may_be_unordered_and_repeated() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 6);
    rig.consumer(sub, 1, 100);
    rig.run();
    for offset in 0..6 {
        rig.settle(sub, 1, offset, 1, reject());
    }
    let filter = DeadFilter { offsets: [4, 1, 4, 9, 2].map(Offset).to_vec(), ..Default::default() };
    let bulk_action = redrive(&mut rig, filter, None, RedriveTarget::Subscription);
    assert_eq!(rig.queue.redrive_view(bulk_action).unwrap().total, 3);
    assert_eq!(rig.offsets(), [1, 2, 4]);
    let view = rig.queue.redrive_view(bulk_action).unwrap();
    assert!((view.finished, view.done) == (true, 3), "{view:?}");
    let purged = rig.apply(&Record::DeadPurge {
        topic: rig.queue.dead_topic("t", "s").unwrap(),
        source_topic: "t",
        subscription: "s",
        filter: DeadFilter {
            offsets: [5, 0, 5, 3].map(Offset).to_vec(),
            limit: Some(2),
            ..Default::default()
        },
    });
    assert_eq!(purged, Applied::Purged { count: 2 });
    let left = rig.dead_letters("t", "s");
    assert!(left.iter().map(|(offset, _)| *offset).eq([5]), "{left:?}");
}
