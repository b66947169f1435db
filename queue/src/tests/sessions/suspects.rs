//! Blame for a lost session, and the delivery of suspected poison messages.

use super::*;

#[test]
fn a_lost_session_charges_its_only_started_message() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 3);
    rig.report_started(1, 1);
    rig.queue.detach(SessionId(1), rig.now);
    rig.run_for(10_100);
    assert_eq!(retry(&rig, sub, 0).failures, 1);
    assert_eq!(last_failure(&rig, sub, 0).kind, crate::FailureKind::SessionLost);
    assert_eq!((retry(&rig, sub, 1).failures, retry(&rig, sub, 1).releases), (0, 1));
}

#[test]
fn a_session_lost_during_shutdown_charges_nothing() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 1);
    rig.report_started(1, 1);
    rig.queue.detach(SessionId(1), rig.now);
    rig.queue.drain();
    rig.run_for(10_100);
    let retry = retry(&rig, sub, 0);
    assert_eq!((retry.failures, retry.releases), (0, 1));
}

/// Loses a session that has started `count` messages.
fn crash(rig: &mut Rig, session: u64, count: u64) {
    rig.report_started(session, count);
    rig.queue.detach(SessionId(session), rig.now);
    rig.run_for(20_000);
}

#[test]
fn suspects_need_two_losses_and_run_one_at_a_time_beside_other_messages() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 2);
    crash(&mut rig, 1, 2);
    rig.restart_from_snapshot();
    rig.consumer(sub, 2, 100);
    assert_eq!(rig.offsets(), [0, 1]);
    crash(&mut rig, 2, 2);
    rig.publish(rig.queue.topic_id("t").unwrap(), 2);
    rig.consumer(sub, 3, 100);
    assert_eq!(rig.offsets(), [0, 2, 3]);
    rig.ack(sub, 3, 0, 3);
    assert_eq!(rig.offsets(), [1]);
    crash(&mut rig, 3, 4);
    let blame = [1, 2, 3]
        .map(|offset| (retry(&rig, sub, offset).failures, retry(&rig, sub, offset).suspect));
    assert_eq!(blame, [(1, true), (0, false), (0, false)]);
}

#[test]
fn a_suspect_is_charged_even_if_its_session_ends_in_steps() {
    let mut rig = Rig::large();
    let many = crate::limits::LEASE_ENDINGS_MAX + 10;
    let topic = rig.topic("t");
    let sub = rig.sub_with(topic, "s", SubscriptionConfig { max_in_flight: 10_000, ..plain() });
    rig.publish_messages(
        topic,
        &vec![Message::new("x").delay(std::time::Duration::from_secs(35)); 5],
    );
    rig.publish(topic, 2);
    for session in [1, 2] {
        rig.consumer(sub, session, 2);
        assert_eq!(rig.offsets(), [5, 6]);
        crash(&mut rig, session, 2);
    }
    rig.publish(topic, many);
    rig.consumer(sub, 3, many);
    assert_eq!(rig.run().len() as u64, many);
    crash(&mut rig, 3, many);
    assert_eq!([4, 5, 6, 7].map(|offset| retry(&rig, sub, offset).failures), [0, 1, 0, 0]);
}
