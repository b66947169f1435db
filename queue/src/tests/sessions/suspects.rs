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

/// Returns a subscription without sessions, whose two messages are suspects.
fn two_suspects(rig: &mut Rig) -> SubscriptionId {
    let sub = deliver(rig, 2);
    crash(rig, 1, 2);
    rig.consumer(sub, 2, 2);
    assert_eq!(rig.offsets(), [0, 1]);
    crash(rig, 2, 2);
    sub
}

#[test]
fn a_suspect_released_before_it_started_stays_a_suspect() {
    let mut rig = Rig::new();
    let sub = two_suspects(&mut rig);
    rig.consumer(sub, 3, 100);
    assert_eq!(rig.offsets(), [0]);
    rig.queue.detach(SessionId(3), rig.now);
    rig.queue.attach(SessionId(3), 103, rig.now).unwrap();
    rig.report_started(3, 0);
    rig.settle(sub, 3, 0, 3, release());
    assert_eq!(rig.offsets().len(), 1, "one at a time");
    assert!(retry(&rig, sub, 0).suspect);
}

#[test]
fn a_session_gets_no_second_suspect_after_a_restart() {
    let mut rig = Rig::new();
    let sub = two_suspects(&mut rig);
    rig.consumer(sub, 3, 100);
    assert_eq!(rig.offsets(), [0]);
    rig.restart_from_snapshot();
    rig.queue.attach(SessionId(3), 103, rig.now).unwrap();
    rig.report_started(3, 0);
    assert_eq!(rig.offsets(), [] as [u64; 0]);
    rig.ack(sub, 3, 0, 3);
    assert_eq!(rig.offsets(), [1]);
}

#[test]
fn a_suspect_goes_to_no_stuck_consumer_while_another_takes_messages() {
    let mut rig = Rig::new();
    let sub = two_suspects(&mut rig);
    rig.consumer(sub, 3, 10);
    rig.consumer(sub, 4, 10);
    let placed = |got: &Got| (got.session, got.offset);
    assert_eq!(Vec::from_iter(rig.run().iter().map(placed)), [(3, 0), (4, 1)]);
    rig.report_started(4, 1);
    rig.ack(sub, 4, 1, 3);
    // Session 3 stays alive, but starts nothing.
    let again = (0..70).find_map(|_| {
        rig.queue.renew(SessionId(3), rig.now);
        rig.run_for(1_000).first().map(|(_, got)| placed(got))
    });
    assert_eq!(again, Some((4, 0)));
}

#[test]
fn the_last_attempt_after_a_lost_session_shares_its_session_with_no_other() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub_with(topic, "s", SubscriptionConfig { max_attempts: 2, ..plain() });
    rig.publish(topic, 2);
    rig.consumer(sub, 1, 1);
    rig.consumer(sub, 2, 1);
    assert_eq!(rig.offsets(), [0, 1]);
    rig.report_started(2, 1);
    rig.queue.detach(SessionId(2), rig.now);
    crash(&mut rig, 1, 1);
    rig.consumer(sub, 3, 10);
    assert_eq!(Vec::from_iter(rig.run().iter().map(|got| got.attempt)), [2]);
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

/// Runs consumers that work on all their messages at once, until none is left. A batch with the offset `poison` crashes its
/// consumer, and so do the first two batches. Returns the sizes of the acked batches, and the number of crashes.
fn work_in_batches(rig: &mut Rig, sub: SubscriptionId, poison: Option<u64>) -> (Vec<usize>, u64) {
    let mut sizes = Vec::new();
    let mut crashes = 0;
    let mut started = 0;
    rig.consumer(sub, 1, 10_000);
    while rig.view(sub).backlog > 0 {
        let session = crashes + 1;
        let batch = rig.run();
        started += batch.len() as u64;
        if batch.is_empty() {
            rig.wait(60_000);
        } else if crashes < 2 || batch.iter().any(|got| Some(got.offset) == poison) {
            crash(rig, session, std::mem::take(&mut started));
            crashes += 1;
            rig.consumer(sub, session + 1, 10_000);
        } else {
            sizes.push(batch.len());
            rig.report_started(session, started);
            let acks = Vec::from_iter(batch.iter().map(|got| (got.offset, got.delivery, 1)));
            rig.acks(sub, session, &acks);
        }
    }
    (sizes, crashes)
}

#[test]
fn the_allowance_of_suspects_doubles_with_each_acked_batch() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 100);
    assert_eq!(work_in_batches(&mut rig, sub, None), (vec![1, 2, 4, 8, 16, 32, 37], 2));
}

#[test]
fn only_the_poison_message_of_a_batch_dies_whatever_the_limits() {
    for (max_attempts, max_deliveries) in [(1, 100), (2, 100), (2, 6)] {
        for poison in [0, 1, 20, 45, 63] {
            let mut rig = Rig::large();
            let topic = rig.topic("t");
            let config = SubscriptionConfig { max_attempts, max_deliveries, ..plain() };
            let sub = rig.sub_with(topic, "s", config);
            rig.publish(topic, 64);
            let (sizes, crashes) = work_in_batches(&mut rig, sub, Some(poison));
            assert_eq!(sizes.iter().sum::<usize>(), 63, "{poison} of {max_deliveries}");
            assert_eq!(rig.view(sub).dead, 1);
            assert!(crashes <= 12, "{poison} has caused {crashes} crashes");
        }
    }
}
