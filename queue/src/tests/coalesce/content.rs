//! Sends of one coalesce key that differ in their content, of which the newest must run.

use millpond_protocol::message::send_id::with_first_offset;

use super::siblings::{NONE, failure, offsets};
use super::*;

fn price(cents: u32) -> Message {
    Message::new(cents.to_string()).with_coalesce_key("k")
}

#[test]
fn the_newest_payload_runs_in_the_place_of_the_first() {
    let other = || Message::new("other");
    for rules in layouts() {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let sub = rig.ruled_sub(topic, "s", rules);
        rig.append_keyed(topic, &[other(), price(100), other(), other()]);
        assert_eq!(rig.send_coalescing(topic, price(200)), (4, true));
        assert_eq!(rig.send_coalescing(topic, price(100)), (5, true));
        rig.restart_from_snapshot();
        assert_eq!(rig.work_off(sub), [0, 5, 2, 3]);
        for old in [1, 4] {
            assert_eq!(rig.queue.replacement_in(topic, None, Offset(old)), Some(Offset(5)));
        }
    }
}

#[test]
fn a_send_that_differs_only_in_its_ids_is_a_repeat() {
    let (mut rig, topic, _) = with_subscription();
    let later = || price(1).delay(60 * SECOND);
    rig.send_coalescing(topic, later());
    rig.restart_from_snapshot();
    let traced = later().with_idempotency_key("i").header("Traceparent", "t");
    assert_eq!(rig.send_coalescing(topic, traced), (0, false));
    assert_eq!(rig.send_coalescing(topic, later().header("tenant", "b")), (1, true));
}

#[test]
fn a_payload_that_returns_within_one_commit_is_not_lost() {
    let (mut rig, topic, sub) = with_subscription();
    rig.send_coalescing(topic, price(1));
    let outcome = rig.append_keyed(topic, &[price(1), price(2), price(1), price(1)]);
    assert_eq!(placed(&outcome), [(0, false), (1, true), (2, true), (2, false)]);

    let batches = [1, 1, 2, 1, 1].map(|cents| batch(&[price(cents)], 1..));
    let records = batches.each_ref().map(|bytes| rig.admit_coalescing(topic, bytes));
    let outcomes = records.map(|record| placed(&rig.apply(&record))[0]);
    assert_eq!(outcomes, [(2, false), (2, false), (3, true), (4, true), (4, false)]);
    assert_eq!(rig.send_coalescing(topic, price(1)), (4, false));
    assert_eq!(rig.work_off(sub), [4]);
}

#[test]
fn sends_for_the_same_time_run_once_and_cannot_postpone_that_for_ever() {
    let (mut rig, topic, sub) = with_subscription();
    let due_in = |cents, ms| price(cents).delay(Duration::from_millis(ms));
    for (cents, ms) in [(1, 60_000), (2, 60_600), (3, 60_100), (4, 61_200)] {
        rig.send_coalescing(topic, due_in(cents, ms));
    }
    rig.wait(60_500);
    assert_eq!(rig.work_off(sub), NONE);
    rig.wait(200);
    assert_eq!(rig.work_off(sub), [2]);
    rig.wait(600);
    assert_eq!(rig.work_off(sub), [3]);
}

#[test]
fn a_job_that_returns_after_a_purge_yields_to_newer_ones() {
    let (mut rig, topic, sub) = with_subscription();
    let returned = [with_first_offset(price(1), 7), with_first_offset(price(2), 8)];
    assert_eq!(placed(&rig.append_keyed(topic, &returned)), [(0, true), (1, true)]);
    assert_eq!(rig.send_coalescing(topic, with_first_offset(price(0), 6)), (1, false));
    assert_eq!(rig.send_coalescing(topic, price(3)), (2, true));
    assert_eq!(rig.send_coalescing(topic, with_first_offset(price(2), 9)), (2, false));

    // It is stored if the newer job has started, but then takes the place of neither its run nor its retry.
    let running = rig.take_granted(sub, 1);
    assert_eq!(offsets(&running), [2]);
    rig.act(sub, running[0], failure(Some(10_000))).unwrap();
    assert_eq!(rig.send_coalescing(topic, with_first_offset(price(2), 9)), (3, true));
    assert_eq!(rig.work_off(sub), [3]);
    rig.wait(10_000);
    assert_eq!(rig.work_off(sub), [2]);
}

#[test]
fn a_job_that_returns_after_a_purge_does_not_run_after_a_newer_one() {
    let (mut rig, topic, sub) = with_subscription();
    assert_eq!(rig.send_coalescing(topic, price(300)), (0, true));
    let running = rig.take_granted(sub, 1);
    assert_eq!(rig.send_coalescing(topic, with_first_offset(price(100), 7)), (1, true));
    rig.act(sub, running[0], Action::Ack).unwrap();
    assert_eq!(rig.work_off(sub), NONE);
    assert_eq!(rig.queue.replacement_in(topic, None, Offset(1)), Some(Offset(0)));
}
