//! Dispatch: ordering, fairness, credit, and the cost of finding ready messages.

use super::*;

#[test]
fn nothing_is_proposed_twice() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 3);
    rig.consumer(sub, 1, 2);
    let first = rig.dispatch();
    assert_eq!(first.len(), 1);
    rig.grant(1, 5);
    let second = rig.dispatch();
    let mut got = Vec::new();
    for proposal in first.iter().chain(&second) {
        rig.enact(proposal, &mut got);
    }
    assert_eq!(got.iter().map(|got| got.offset).collect::<Vec<_>>(), [0, 1, 2]);
    assert_eq!(rig.dispatch(), []);
    assert_eq!(rig.queue.subscriptions[&sub].dispatch.count, 0);
}

#[test]
fn a_seek_does_not_reuse_the_delivery_number_of_a_pending_proposal() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 10);
    let in_transit = rig.dispatch();
    assert_eq!(in_transit.len(), 1);
    rig.apply(&Record::SubscriptionSeek { subscription: sub, to: StartPosition::At(Offset(0)) });
    assert_ne!(rig.dispatch(), in_transit);
}

#[test]
fn due_retries_are_at_most_half_while_new_messages_wait() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 20);
    rig.consumer(sub, 1, 10);
    rig.run();
    for offset in [3, 1, 0, 2, 4, 5, 6, 7, 8, 9] {
        rig.nack(sub, 1, offset, 1);
    }
    rig.wait(2_000);
    rig.grant(1, 4);
    assert_eq!(rig.offsets(), [3, 1, 10, 11], "by (due, offset), then by offset");
    for expected in [0, 12, 2, 13] {
        rig.grant(1, 1);
        assert_eq!(rig.offsets(), [expected], "retries and new messages alternate");
    }
    rig.grant(1, 100);
    assert_eq!(rig.offsets().len(), 12);
}

#[test]
fn consumers_take_turns_within_their_credit() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 30);
    rig.consumer(sub, 1, 100);
    rig.consumer(sub, 2, 100);
    rig.consumer(sub, 3, 2);
    let got = rig.run();
    let of = |session| got.iter().filter(|got| got.session == session).count();
    assert_eq!(got.len(), 30);
    assert_eq!(of(3), 2);
    assert!(of(1).abs_diff(of(2)) <= 8, "{} and {}", of(1), of(2));
}

#[test]
fn byte_credit_assumes_the_average_size_until_messages_are_sent() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    let messages: Vec<_> = (0..10).map(|_| Message::new(vec![0; 84])).collect();
    rig.publish_messages(topic, &messages);
    rig.open(sub, 1);
    let credit = ConsumerCredit { credit: Credit { max_messages: 100, max_bytes: 350 }, begun: 0 };
    rig.queue.credit(SessionId(1), credit, rig.now);
    assert_eq!(rig.offsets(), [0, 1, 2, 3]);
    rig.queue.sent(SessionId(1), 4, 50);
    assert_eq!(rig.offsets(), [4, 5, 6]);
}

#[test]
fn a_dropped_delivery_uses_no_credit_and_is_not_counted_as_started() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 12);
    rig.consumer(sub, 1, 6);
    assert_eq!(rig.offsets(), [0, 1, 2, 3, 4, 5]);
    let damaged = LeaseRange { offset: Offset(2), count: 2, delivery: Delivery(1) };
    rig.queue.dropped(SessionId(1), &[damaged]);
    assert_eq!(rig.offsets(), [6, 7], "dropped messages return their credit");
    // The consumer has received 0, 1, 4, 5, 6 and 7, and has started the first four.
    rig.report_started(1, 4);
    let leases = &rig.queue.subscriptions[&sub].leases;
    let begun = (0..8).filter(|&offset| leases.get(offset).unwrap().started_at.is_some());
    assert_eq!(begun.collect::<Vec<_>>(), [0, 1, 4, 5]);
}

#[test]
fn a_held_or_draining_queue_delivers_nothing() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 1);
    rig.queue.hold_leases(Some("the disk is full"));
    assert_eq!(rig.offsets(), [] as [u64; 0]);
    assert_eq!(rig.view(sub).stalled.as_deref(), Some("the disk is full"));
    rig.queue.hold_leases(None);
    rig.queue.drain();
    assert_eq!(rig.offsets(), [] as [u64; 0]);
    let wakeup = rig.queue.next_wakeup(rig.now);
    assert!(wakeup.is_none_or(|at| at > rig.now), "it does not spin");
}

#[test]
fn dispatch_does_not_visit_idle_subscriptions() {
    let mut rig = Rig::new();
    for n in 0..50 {
        let topic = rig.topic(&format!("t{n}"));
        let sub = rig.sub(topic, "s");
        rig.consumer(sub, n, 10);
    }
    rig.run();
    assert!(rig.queue.scheduler.runnable.is_empty());
    rig.publish(rig.queue.topic_id("t7").unwrap(), 1);
    assert_eq!(rig.queue.scheduler.runnable.len(), 1);
    assert_eq!(rig.run().len(), 1);
}

#[test]
fn subscriptions_take_turns() {
    let mut rig = Rig::new();
    let mut subs = Vec::new();
    for n in 0..3 {
        let topic = rig.topic(&format!("t{n}"));
        let sub = rig.sub(topic, "s");
        rig.publish(topic, 3_000);
        rig.consumer(sub, n + 1, 10_000);
        subs.push(sub);
    }
    let mut out = Vec::new();
    assert!(rig.queue.dispatch(rig.now, 3_072, &mut out), "there is more");
    let mut sessions: Vec<_> = out
        .iter()
        .map(|proposal| match proposal {
            Proposal::Lease { session, .. } => session.0,
            other => panic!("{other:?}"),
        })
        .collect();
    sessions.sort_unstable();
    assert_eq!(sessions, [1, 2, 3]);
}

/// Runs one dispatch, and returns the number of deliveries and of overlay lookups.
fn lookups(rig: &mut Rig, sub: SubscriptionId) -> (u64, u64) {
    let lookups = |rig: &Rig| rig.queue.subscriptions[&sub].dispatch.lookups.get();
    let before = lookups(rig);
    let out = rig.dispatch();
    let after = lookups(rig);
    let mut got = Vec::new();
    for proposal in out.iter().filter(|p| matches!(p, Proposal::Lease { .. })) {
        rig.enact(proposal, &mut got);
    }
    (got.len() as u64, after - before)
}

const MANY: u64 = 2_000;

/// Creates `MANY` waiting messages that alternate with acknowledged ones, and 50 consumers.
fn storm(rig: &mut Rig, of: fn(u64) -> Message) -> SubscriptionId {
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    let messages: Vec<_> = (0..2 * MANY).map(of).collect();
    rig.publish_messages(topic, &messages);
    rig.consumer(sub, 100, 2 * MANY);
    for Got { offset, delivery, .. } in rig.run() {
        if offset % 2 == 1 {
            rig.ack(sub, 100, offset, delivery);
        } else {
            rig.nack(sub, 100, offset, delivery);
        }
    }
    rig.end(100);
    for session in 1..=50 {
        rig.consumer(sub, session, MANY / 50);
    }
    sub
}

fn delayed(offset: u64) -> Message {
    let mut message = Message::new("x");
    message.delay_ms = if offset.is_multiple_of(2) { 5_000 } else { 0 };
    message
}

#[test]
fn retries_due_at_once_take_few_lookups_each() {
    let mut rig = Rig::large();
    let sub = storm(&mut rig, |_| Message::new("x"));
    rig.wait(5_000);
    let (given, lookups) = lookups(&mut rig, sub);
    assert_eq!(given, MANY);
    assert!(lookups < 8 * MANY, "{lookups}");
    rig.queue.check_invariants();
}

#[test]
fn delayed_messages_due_at_once_take_few_lookups_each() {
    for is_recorded in [false, true] {
        let mut rig = Rig::large();
        let sub = storm(&mut rig, delayed);
        rig.wait(10_000);
        if is_recorded {
            rig.topic("another");
        }
        let (given, lookups) = lookups(&mut rig, sub);
        assert_eq!(given, MANY);
        assert!(lookups < 8 * MANY, "{lookups}");
        rig.queue.check_invariants();
    }
}

#[test]
fn a_run_of_delayed_messages_is_skipped_in_one_step() {
    use crate::state::topic::delays::LOOKUPS;
    const RUN: u64 = 3_000;
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish_messages(topic, &vec![delayed(0); RUN as usize]);
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 1);
    let before = LOOKUPS.get();
    assert_eq!(rig.dispatch().len(), 1);
    let queue = &mut rig.queue;
    let sub = queue.subscriptions.get_mut(&sub).unwrap();
    sub.mark_skipped_ready(RUN, &queue.topics[&topic], &mut queue.dirty);
    let lookups = LOOKUPS.get() - before;
    assert!(lookups < 10, "{lookups}");
}

#[test]
fn a_suspect_that_no_session_has_room_for_is_examined_once_per_pass() {
    const BUSY: u64 = 50;
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, BUSY + 1);
    for session in [100, 101] {
        rig.consumer(sub, session, BUSY + 1);
        rig.run();
        rig.report_started(session, BUSY + 1);
        rig.queue.detach(SessionId(session), rig.now);
        rig.run_for(20_000);
    }
    // Each session gets the one suspect that it may hold, which leaves one over.
    (1..=BUSY).for_each(|session| rig.consumer(sub, session, 1));
    assert_eq!(rig.run().len() as u64, BUSY);
    (1..=BUSY).for_each(|session| rig.report_started(session, 1));
    rig.publish(topic, BUSY);
    (1..=BUSY).for_each(|session| rig.grant(session, 2));
    let (given, lookups) = lookups(&mut rig, sub);
    assert_eq!(given, BUSY);
    assert!(lookups < 5, "{lookups}");
}

#[test]
fn a_large_expired_backlog_is_not_rescanned() {
    const OLD: u64 = 20_000;
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, OLD);
    rig.wait(60_000);
    rig.publish(topic, 20);
    rig.apply(&Record::SubscriptionUpdate {
        subscription: sub,
        patch: millpond_protocol::policy::SubscriptionPatch {
            max_age_ms: Some(Some(30_000)),
            ..Default::default()
        },
    });
    rig.consumer(sub, 1, 10);
    assert_eq!(lookups(&mut rig, sub).0, 10);
    assert_eq!(rig.queue.subscriptions[&sub].ready_set.len(), OLD);
    rig.grant(1, 10);
    let (given, lookups) = lookups(&mut rig, sub);
    assert_eq!(given, 10);
    assert!(lookups < 100, "{lookups}");
    rig.log.clear();
    rig.queue = queue_at(Options::default(), Level::NEWEST);
}

#[test]
fn expired_messages_are_scanned_once_and_hide_no_earlier_delayed_one() {
    const OLD: u64 = crate::limits::SCAN_MAX + 500;
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    let mut late = Message::new("x");
    late.delay_ms = 3_600_000;
    rig.publish_messages(topic, &[late]);
    let mut old = Message::new("x");
    old.ttl_ms = 1_000;
    rig.publish_messages(topic, &vec![old; OLD as usize]);
    rig.wait(5_000);
    rig.publish(topic, 12);
    rig.consumer(sub, 1, 3);
    assert_eq!(lookups(&mut rig, sub).0, 3);
    assert_eq!(rig.queue.subscriptions[&sub].ready_set.len(), OLD);
    for most in [crate::limits::SCAN_MAX + 100, 600, 100] {
        rig.grant(1, 3);
        let (given, lookups) = lookups(&mut rig, sub);
        assert_eq!(given, 3);
        assert!(lookups < most, "{lookups}");
    }
    // The delayed message becomes due at an offset below all the expired ones.
    rig.wait(3_600_000);
    rig.consumer(sub, 2, 1);
    let out = rig.dispatch();
    let is_it = |proposal: &Proposal| matches!(proposal, Proposal::Lease { ranges, .. } if ranges[0].offset == Offset(0));
    assert!(out.iter().any(is_it));
    rig.log.clear();
    rig.queue = queue_at(Options::default(), Level::NEWEST);
}
