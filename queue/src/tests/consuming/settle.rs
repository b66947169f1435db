//! Acks, nacks, rejects and releases, including late and repeated ones, and pause and seek.

use millpond_protocol::control::DeadReason;
use millpond_protocol::control::MessageState;
use millpond_protocol::policy::{Backoff, SubscriptionPatch};

use super::*;

#[test]
fn a_message_is_delivered_acknowledged_and_trimmed() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 3);
    rig.consumer(sub, 1, 10);
    assert_eq!(rig.offsets(), [0, 1, 2]);
    assert_eq!(rig.view(sub).in_flight, 3);
    assert_eq!(rig.acks(sub, 1, &[(0, 1, 3)]), settled(3));
    let view = rig.view(sub);
    assert_eq!((view.backlog, view.in_flight, view.floor), (0, 0, Offset(3)));
    assert_eq!(rig.queue.first_kept(topic), Offset(3));
    assert!(!rig.queue.is_live(topic, Offset(2)));
}

#[test]
fn acks_in_any_order_move_the_floor_when_the_gap_closes() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 5);
    rig.consumer(sub, 1, 10);
    rig.run();
    for (offset, floor) in [(3, 0), (1, 0), (0, 2), (4, 2), (2, 5)] {
        assert_eq!(rig.ack(sub, 1, offset, 1), settled(1));
        assert_eq!(rig.view(sub).floor, Offset(floor));
    }
}

#[test]
fn a_run_of_retries_is_leased_and_acknowledged_across_pages_and_gaps() {
    const COUNT: u32 = 530;
    let acked = 100;
    let later = 511;
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, COUNT.into());
    rig.open(sub, 1);
    rig.lease(sub, 1, 0, COUNT);
    rig.ack(sub, 1, acked, 1);
    for offset in (0..COUNT.into()).filter(|offset| *offset != acked) {
        let delay_ms = (offset == later).then_some(60_000);
        rig.settle(sub, 1, offset, 1, Settlement::Release { delay_ms });
    }
    rig.take_effects();
    rig.apply(&Record::Lease {
        subscription: sub,
        session: SessionId(1),
        ranges: vec![LeaseRange { offset: Offset(0), count: COUNT, delivery: Delivery(2) }],
    });
    let effects = rig.take_effects();
    let [Effect::LeasesLost { leases, .. }] = &effects[..] else {
        panic!("{effects:?}");
    };
    assert_eq!(leases[..], [lease(acked, 2), lease(later, 2)]);
    assert_eq!(rig.view(sub).in_flight, u64::from(COUNT) - 2);
    rig.acks(sub, 1, &[(0, 2, COUNT)]);
    let view = rig.view(sub);
    assert_eq!((view.backlog, view.in_flight, view.floor), (1, 0, Offset(later)));
    let waiting = rig.queue.subscriptions[&sub].retries.iter();
    assert!(waiting.map(|(offset, _)| offset).eq([later]));
}

#[test]
fn a_nacked_message_comes_again_after_its_backoff_and_not_before() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 10);
    rig.run();
    assert_eq!(rig.nack(sub, 1, 0, 1), settled(1));
    assert_eq!(rig.view(sub).scheduled, 1);
    let due = rig.view(sub).next_due.unwrap();
    assert_eq!(due, rig.now.plus_ms(1_000));
    assert_eq!(rig.queue.next_wakeup(rig.now), Some(rig.now), "the nack woke the subscription");
    assert_eq!(rig.offsets(), [] as [u64; 0]);
    rig.now = Timestamp(due.0 - 2);
    assert_eq!(rig.offsets(), [] as [u64; 0]);
    assert_eq!(rig.queue.next_wakeup(rig.now), Some(due));
    rig.now = due;
    let got = rig.run();
    assert_eq!((got[0].delivery, got[0].attempt), (2, 2));
}

#[test]
fn failures_lengthen_the_backoff_and_releases_do_not() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 100);
    for delivery in 1..=5 {
        rig.run();
        rig.settle(sub, 1, 0, delivery, release());
    }
    let mut waits = Vec::new();
    for delivery in 6..=8 {
        rig.run();
        rig.nack(sub, 1, 0, delivery);
        let due = rig.view(sub).next_due.unwrap();
        waits.push(due.ms_since(rig.now));
        rig.now = due;
    }
    assert_eq!(waits, [1_000, 2_000, 4_000]);
}

#[test]
fn a_nacks_own_delay_wins_and_is_clamped_to_thirty_days() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 2);
    rig.consumer(sub, 1, 100);
    rig.run();
    for (offset, delay_ms, wait) in [(0, 5, 5), (1, u64::MAX, 30 * 24 * 3_600_000)] {
        let nack = Settlement::Nack { delay_ms: Some(delay_ms), code: 0, reason: String::new() };
        rig.settle(sub, 1, offset, 1, nack);
        let due = rig.queue.subscriptions[&sub].retries.get(offset).unwrap().due();
        assert_eq!(due, Some(rig.now.plus_ms(wait)));
    }
}

#[test]
fn a_message_may_bring_its_own_attempts_and_first_wait() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    let mut message = Message::new("x");
    message.max_attempts = 2;
    message.backoff_initial_ms = 40;
    rig.publish_messages(topic, &[message]);
    rig.consumer(sub, 1, 100);
    rig.run();
    rig.nack(sub, 1, 0, 1);
    assert_eq!(rig.view(sub).next_due, Some(rig.now.plus_ms(40)));
    rig.wait(40);
    rig.run();
    rig.nack(sub, 1, 0, 2);
    assert_eq!(rig.dead_letters("t", "s")[0].1.failures, 2);
}

#[test]
fn a_changed_policy_applies_at_the_next_failure() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 100);
    rig.run();
    rig.nack(sub, 1, 0, 1);
    let patch = SubscriptionPatch {
        max_attempts: Some(1),
        backoff: Some(Backoff::Fixed { wait_ms: 7 }),
        ..Default::default()
    };
    rig.apply(&Record::SubscriptionUpdate { subscription: sub, patch });
    assert_eq!(rig.view(sub).dead, 0, "a policy change dead-letters nothing");
    rig.wait(1_000);
    rig.run();
    rig.nack(sub, 1, 0, 2);
    assert_eq!(rig.view(sub).dead, 1);
}

#[test]
fn a_late_ack_counts_while_the_message_waits() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 2);
    rig.consumer(sub, 1, 100);
    rig.run();
    rig.nack(sub, 1, 0, 1);
    assert_eq!(rig.ack(sub, 1, 0, 1), settled(1));
    rig.end(1);
    assert_eq!(rig.ack(sub, 1, 1, 1), settled(1), "its session may be over");
    assert_eq!(rig.view(sub).backlog, 0);
    rig.consumer(sub, 2, 100);
    rig.wait(10_000);
    assert_eq!(rig.offsets(), [] as [u64; 0]);
}

#[test]
fn a_late_ack_does_not_touch_a_newer_lease() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 1);
    rig.run();
    rig.end(1);
    rig.consumer(sub, 2, 1);
    assert_eq!(rig.run()[0].delivery, 2);
    assert_eq!(rig.ack(sub, 1, 0, 1), late(MessageState::Leased));
    assert_eq!(rig.view(sub).in_flight, 1);
    assert_eq!(rig.ack(sub, 2, 0, 2), settled(1));
}

#[test]
fn a_late_ack_counts_only_from_the_session_that_had_the_lease() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 2);
    rig.run();
    rig.nack(sub, 1, 0, 1);
    rig.wait(1_000);
    rig.run();
    let release = Settlement::Release { delay_ms: Some(9) };
    assert_eq!(rig.settle(sub, 1, 0, 2, release), settled(1));
    rig.open(sub, 2);
    assert_eq!(rig.ack(sub, 2, 0, 1), late(MessageState::Scheduled));
}

#[test]
fn an_ack_for_a_message_that_was_never_leased_is_refused() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    rig.open(sub, 1);
    assert_eq!(rig.ack(sub, 1, 0, 1), late(MessageState::Ready));
    assert_eq!(rig.ack(sub, 1, 7, 1), late(MessageState::Gone));
    assert_eq!(rig.view(sub).backlog, 1);
}

#[test]
fn a_stale_nack_changes_nothing() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 100);
    rig.run();
    rig.report_started(1, 1);
    rig.wait(20_000);
    rig.queue.renew(SessionId(1), rig.now);
    for _ in 0..20 {
        rig.wait(20_000);
        rig.queue.renew(SessionId(1), rig.now);
        rig.run();
    }
    let failures = |rig: &Rig| rig.queue.subscriptions[&sub].retries.get(0).unwrap().failures;
    assert_eq!(failures(&rig), 1, "the processing timeout was charged");
    assert_eq!(rig.nack(sub, 1, 0, 1), late(MessageState::Leased));
    assert_eq!(failures(&rig), 1);
}

#[test]
fn repeating_a_settlement_is_fine_and_another_one_is_late() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 4);
    rig.consumer(sub, 1, 100);
    rig.run();
    for _ in 0..2 {
        assert_eq!(rig.ack(sub, 1, 0, 1), settled(1));
        assert_eq!(rig.nack(sub, 1, 1, 1), settled(1));
        assert_eq!(rig.settle(sub, 1, 2, 1, reject()), settled(1));
        assert_eq!(rig.settle(sub, 1, 3, 1, Settlement::Release { delay_ms: Some(9) }), settled(1));
    }
    assert_eq!(rig.settle(sub, 1, 1, 1, reject()), late(MessageState::Scheduled));
    let retries = &rig.queue.subscriptions[&sub].retries;
    assert_eq!(retries.get(1).unwrap().failures, 1);
    assert_eq!(retries.get(3).unwrap().releases, 1);
    assert_eq!(rig.dead_letters("t", "s").len(), 1);
}

#[test]
fn refused_settlements_are_identified_by_their_ordinal() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 4);
    rig.consumer(sub, 1, 2);
    rig.run();
    let outcome = rig.acks(sub, 1, &[(0, 1, 1), (1, 9, 1), (1, 1, 2)]);
    let refusal = |ordinal, state| Refusal { ordinal, code: ErrorCode::LeaseLost, state };
    let refused = vec![refusal(1, MessageState::Leased), refusal(3, MessageState::Ready)];
    assert_eq!(outcome, Applied::Settled { count: 4, refused });
}

#[test]
fn waiting_retries_use_up_neither_credit_nor_max_in_flight() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let config = SubscriptionConfig { max_in_flight: 2, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, 6);
    rig.consumer(sub, 1, 100);
    for round in 0..3 {
        assert_eq!(rig.offsets(), [2 * round, 2 * round + 1]);
        rig.nack(sub, 1, 2 * round, 1);
        rig.nack(sub, 1, 2 * round + 1, 1);
    }
    assert_eq!(rig.view(sub).scheduled, 6);
}

#[test]
fn pause_stops_deliveries_and_charges_nothing() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 100);
    rig.apply(&Record::SubscriptionPause { subscription: sub });
    assert_eq!(rig.offsets(), [] as [u64; 0]);
    assert_eq!(rig.view(sub).stalled.as_deref(), Some("the subscription is paused"));
    rig.apply(&Record::SubscriptionResume { subscription: sub });
    assert_eq!(rig.run()[0].attempt, 1);
}

#[test]
fn seek_does_not_redeliver_dead_letters() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 3);
    rig.consumer(sub, 1, 3);
    rig.run();
    rig.sub(topic, "keeps");
    rig.acks(sub, 1, &[(0, 1, 1), (2, 1, 1)]);
    rig.settle(sub, 1, 1, 1, reject());
    rig.apply(&Record::SubscriptionSeek { subscription: sub, to: StartPosition::Earliest });
    rig.grant(1, 100);
    assert_eq!(rig.offsets(), [0, 2]);
}

// The delivery was sent, but the broker crashed before its lease was durable.
#[test]
fn an_ack_counts_although_the_lease_was_lost_in_a_crash() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 3);
    rig.open(sub, 1);
    assert_eq!(rig.ack(sub, 1, 0, 1), late(MessageState::Ready), "nothing crashed yet");
    rig.apply(&Record::Start { recovery_epoch: 1 });
    assert_eq!(rig.acks(sub, 1, &[(0, 1, 2)]), settled(2));
    assert_eq!(rig.view(sub).floor, Offset(2));
    assert_eq!(rig.ack(sub, 9, 2, 1), late(MessageState::Ready), "no such session");
    assert_eq!(rig.ack(sub, 1, 2, 2), late(MessageState::Ready), "a number never given");
    assert_eq!(rig.ack(sub, 1, 3, 1), late(MessageState::Gone), "no such message");
    rig.consumer(sub, (1 << 32) | 2, 10);
    assert_eq!(rig.offsets(), [2]);
    assert_eq!(rig.ack(sub, 1, 2, 1), late(MessageState::Leased), "a newer lease is untouched");
}

#[test]
fn a_messages_own_attempts_may_exceed_the_default_delivery_limit() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    let message = Message { max_attempts: 150, ..Message::new("x") };
    rig.publish_messages(topic, &[message]);
    rig.consumer(sub, 1, 1_000);
    while let [got] = rig.run()[..] {
        rig.nack(sub, 1, 0, got.delivery);
        rig.wait(600_000);
    }
    let (_, letter) = &rig.dead_letters("t", "s")[0];
    assert_eq!((letter.failures, letter.reason), (150, DeadReason::MaxAttempts));
}
