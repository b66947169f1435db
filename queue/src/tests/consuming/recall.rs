//! Lagging consumers: recalls, and the limit on what they may buffer.

use super::*;
use crate::limits::{LAG_MS, RECALL_DELAY_MS, STALL_MS};

const SLOW: u64 = 1;
const FAST: u64 = 2;

/// Consumer `SLOW` holds 100 messages and has started one. Any counted delivery would be a message's last.
fn hoarding() -> (Rig, TopicId, SubscriptionId) {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let config = SubscriptionConfig { max_attempts: 1, max_deliveries: 1, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, 100);
    rig.consumer(sub, SLOW, 1_000);
    assert_eq!(rig.run().len(), 100);
    rig.report_started(SLOW, 1);
    (rig, topic, sub)
}

/// Waits, lets `session` renew, and returns the deliveries that follow.
fn renew_after(rig: &mut Rig, session: u64, ms: u64) -> Vec<Got> {
    assert_eq!(rig.run_for(ms), []);
    rig.queue.renew(SessionId(session), rig.now);
    let got = rig.run_for(RECALL_DELAY_MS + 1);
    got.into_iter().map(|(_, got)| got).collect()
}

fn offsets_of(got: &[Got], session: u64) -> Vec<u64> {
    let own = got.iter().filter(|got| got.session == session);
    own.map(|got| got.offset).collect()
}

#[test]
fn a_late_joiner_gets_the_surplus_and_nothing_is_counted() {
    let (mut rig, _, sub) = hoarding();
    rig.consumer(sub, FAST, 1_000);
    assert_eq!(renew_after(&mut rig, SLOW, LAG_MS / 2), []);
    let got = renew_after(&mut rig, SLOW, LAG_MS / 2);
    assert_eq!(offsets_of(&got, FAST), Vec::from_iter(2..100));
    assert!(got.iter().all(|got| (got.delivery, got.attempt) == (2, 1)));
    assert!(rig.dead_letters("t", "s").is_empty());

    rig.nack(sub, FAST, 2, 2);
    let letter = &rig.dead_letters("t", "s")[0].1;
    assert_eq!((letter.deliveries, letter.releases), (1, 0));
}

#[test]
fn the_next_message_is_recalled_only_after_a_stall() {
    let (mut rig, _, sub) = hoarding();
    rig.consumer(sub, FAST, 1_000);
    assert_eq!(renew_after(&mut rig, SLOW, LAG_MS).len(), 98);
    rig.report_started(FAST, 98);
    assert_eq!(renew_after(&mut rig, SLOW, LAG_MS), []);
    let got = renew_after(&mut rig, SLOW, STALL_MS);
    assert_eq!(offsets_of(&got, FAST), [1]);
}

#[test]
fn a_silent_consumer_has_nothing_recalled() {
    let (mut rig, _, sub) = hoarding();
    rig.consumer(sub, FAST, 1_000);
    assert_eq!(rig.run_for(5_000), []);
}

#[test]
fn nothing_is_recalled_unless_another_consumer_could_take_it() {
    let (mut rig, _, sub) = hoarding();
    assert_eq!(renew_after(&mut rig, SLOW, STALL_MS), []);
    rig.consumer(sub, FAST, 0);
    assert_eq!(renew_after(&mut rig, SLOW, STALL_MS), []);
    assert_eq!(rig.view(sub).in_flight, 100);
}

#[test]
fn a_consumer_keeps_the_batch_that_it_starts_after_a_pause() {
    let (mut rig, _, sub) = hoarding();
    rig.consumer(sub, FAST, 1_000);
    rig.wait(2 * STALL_MS);
    rig.report_started(SLOW, 2);
    assert_eq!(rig.run_for(RECALL_DELAY_MS / 2), []);
    rig.report_started(SLOW, 31);
    let got: Vec<_> = rig.run_for(LAG_MS).iter().map(|(_, got)| *got).collect();
    assert_eq!(offsets_of(&got, FAST), Vec::from_iter(61..100));
}

#[test]
fn a_lagging_consumer_is_served_last_and_at_its_own_pace() {
    let (mut rig, topic, sub) = hoarding();
    rig.consumer(sub, FAST, 108);
    renew_after(&mut rig, SLOW, LAG_MS);
    // It starts the message that it kept, and counts the recalled ones as started.
    rig.wait(2 * LAG_MS);
    rig.report_started(SLOW, 100);
    rig.publish(topic, 10);
    assert_eq!(offsets_of(&rig.run(), FAST).len(), 10);

    rig.publish(topic, 1_000);
    let mut started = 100;
    for expected in [1, 2, 4, 8, 16, 32, 64, 128] {
        assert_eq!(rig.run().len() as u64, expected);
        started += expected;
        rig.wait(20);
        rig.report_started(SLOW, started);
    }
    // It has caught up, so only its credit limits it.
    assert_eq!(rig.run().len() as u64, 1_000 - started);
}

#[test]
fn a_lone_consumer_is_limited_only_by_its_credit() {
    let (mut rig, topic, _) = hoarding();
    renew_after(&mut rig, SLOW, STALL_MS);
    rig.publish(topic, 1_000);
    assert_eq!(rig.run().len(), 900);
}

#[test]
fn a_consumer_that_never_starts_anything_gets_nothing_while_another_keeps_up() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 3_000);
    rig.consumer(sub, SLOW, 10_000);
    rig.run();
    rig.consumer(sub, FAST, 10_000);
    let mut moved = 0;
    for _ in 0..4 {
        moved += offsets_of(&renew_after(&mut rig, SLOW, STALL_MS), FAST).len() as u64;
        rig.report_started(FAST, moved);
    }
    assert_eq!(moved, 3_000);
    rig.publish(topic, 10);
    assert_eq!(offsets_of(&rig.run(), FAST).len(), 10);
}

#[test]
fn closing_a_session_uses_up_no_delivery() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let config = SubscriptionConfig { max_attempts: 1, max_deliveries: 1, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, 3);
    rig.consumer(sub, 1, 3);
    rig.run();
    rig.end(1);
    assert_eq!((rig.view(sub).dead, rig.view(sub).ready), (0, 3));
}
