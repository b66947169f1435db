//! Prefetched messages that a consumer has not started do not die with it.

use millpond_protocol::control::DeadReason;

use super::*;

/// Returns a subscription with `count` messages that allows three deliveries.
fn backlog(rig: &mut Rig, count: u64, hold_max_ms: u64) -> SubscriptionId {
    let topic = rig.topic("t");
    let config = SubscriptionConfig { max_attempts: 3, max_deliveries: 3, hold_max_ms, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, count);
    sub
}

/// Runs a consumer that acknowledges its messages in order, and crashes before it starts one for which `crashes` holds.
/// That gets the number of messages so far, and the offset.
fn live(rig: &mut Rig, sub: SubscriptionId, session: u64, crashes: impl Fn(usize, u64) -> bool) {
    rig.consumer(sub, session, 1_000);
    let mut received = rig.run();
    let mut done = 0;
    while let Some(&Got { offset, delivery, .. }) = received.get(done)
        && !crashes(done, offset)
    {
        done += 1;
        rig.report_started(session, done as u64);
        rig.ack(sub, session, offset, delivery);
        received.extend(rig.run());
    }
    rig.queue.detach(SessionId(session), rig.now);
    rig.run_for(10_100);
}

#[test]
fn a_crash_loop_kills_none_of_the_messages_that_it_has_not_reached() {
    let mut rig = Rig::new();
    let sub = backlog(&mut rig, 30, 60_000);
    for session in 1..=15 {
        live(&mut rig, sub, session, |done, _| done == 1);
    }
    assert_eq!(rig.view(sub).dead, 0);
}

#[test]
fn a_message_that_crashes_its_consumer_before_the_start_is_reported_dies_alone() {
    // The shorter `hold_max` passes before the broker knows of the crash.
    for (hold_max_ms, sessions) in [(60_000, 7), (1_000, 12)] {
        let mut rig = Rig::new();
        let sub = backlog(&mut rig, 10, hold_max_ms);
        for session in 1..=sessions {
            live(&mut rig, sub, session, |_, offset| offset == 4);
        }
        let letters = rig.dead_letters("t", "s");
        let reasons = Vec::from_iter(letters.iter().map(|(_, letter)| letter.reason));
        assert_eq!(reasons, [DeadReason::MaxDeliveries]);
        assert!(rig.queue.subscriptions[&sub].dead.contains(4));
        assert_eq!(rig.view(sub).backlog, 0);
    }
}

#[test]
fn a_consumer_that_starts_nothing_within_hold_max_kills_nothing() {
    let mut rig = Rig::new();
    let sub = backlog(&mut rig, 2, 60_000);
    rig.consumer(sub, 1, 1_000);
    for _ in 0..10 {
        wait_out_hold_max(&mut rig, 1);
    }
    assert_eq!(rig.view(sub).dead, 0);
}
