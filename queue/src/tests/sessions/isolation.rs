//! The delivery of suspects to empty sessions, by the rules before `Level::Causes`.

use super::*;

#[test]
fn several_started_messages_become_suspects_and_are_isolated() {
    let mut rig = Rig::at(Level::Accounting);
    let sub = deliver(&mut rig, 4);
    rig.report_started(1, 2);
    rig.queue.detach(SessionId(1), rig.now);
    rig.run_for(10_100);
    assert_eq!(retry(&rig, sub, 0).failures + retry(&rig, sub, 1).failures, 0);
    rig.consumer(sub, 2, 100);
    assert_eq!(rig.offsets(), [0], "isolated");
    rig.ack(sub, 2, 0, 2);
    assert_eq!(rig.offsets(), [1], "isolated");
    rig.report_started(2, 2);
    rig.queue.detach(SessionId(2), rig.now);
    rig.run_for(10_100);
    assert_eq!(retry(&rig, sub, 1).failures, 1, "the one that kills its consumer is charged");
    rig.consumer(sub, 3, 100);
    assert_eq!(rig.offsets(), [2, 3]);
}

// A client that resumes releases the messages that were in transit when the connection broke.
#[test]
fn a_suspect_released_before_it_started_stays_a_suspect() {
    let mut rig = Rig::at(Level::Accounting);
    let sub = deliver(&mut rig, 3);
    rig.report_started(1, 3);
    rig.queue.detach(SessionId(1), rig.now);
    rig.run_for(10_100);
    rig.consumer(sub, 2, 100);
    assert_eq!(rig.offsets(), [0], "isolated");
    rig.queue.detach(SessionId(2), rig.now);
    rig.queue.attach(SessionId(2), 102, rig.now).unwrap();
    rig.report_started(2, 0);
    rig.settle(sub, 2, 0, 2, release());
    assert_eq!(rig.offsets().len(), 1, "isolated again");
    assert!(retry(&rig, sub, 0).suspect);
}

#[test]
fn a_suspect_waits_until_a_busy_session_is_empty() {
    let mut rig = Rig::at(Level::Accounting);
    let sub = deliver(&mut rig, 2);
    rig.report_started(1, 2);
    rig.queue.detach(SessionId(1), rig.now);
    rig.publish(rig.queue.topic_id("t").unwrap(), 4);
    rig.run_for(5_000);
    rig.consumer(sub, 2, 2);
    assert_eq!(rig.offsets(), [2, 3]);
    rig.run_for(6_000);
    rig.grant(2, 10);
    assert_eq!(rig.offsets(), [] as [u64; 0], "the session is drained first");
    rig.ack(sub, 2, 2, 1);
    assert_eq!(rig.offsets(), [] as [u64; 0]);
    rig.ack(sub, 2, 3, 1);
    assert_eq!(rig.offsets(), [0]);
    rig.ack(sub, 2, 0, 2);
    assert_eq!(rig.offsets(), [1]);
    rig.ack(sub, 2, 1, 2);
    assert_eq!(rig.offsets(), [4, 5]);
}

#[test]
fn draining_moves_on_from_a_session_that_never_empties() {
    let mut rig = Rig::at(Level::Accounting);
    let sub = deliver(&mut rig, 2);
    rig.report_started(1, 2);
    rig.queue.detach(SessionId(1), rig.now);
    rig.publish(rig.queue.topic_id("t").unwrap(), 100);
    rig.consumer(sub, 2, 1);
    rig.consumer(sub, 3, 2);
    assert_eq!(rig.offsets(), [2, 3, 4]);
    rig.run_for(10_100);
    // One handler keeps extending its lease, while the session has spare credit.
    rig.report_started(2, 1);
    rig.grant(2, 7);
    let mut held = vec![lease(3, 1), lease(4, 1)];
    for step in 0.. {
        assert!(step < 50, "eight minutes");
        rig.queue.extend(SessionId(2), lease(2, 1), rig.now).unwrap();
        rig.queue.renew(SessionId(3), rig.now);
        if !held.is_empty() {
            let done = held.remove(0);
            rig.ack(sub, 3, done.offset.0, done.delivery.0);
        }
        rig.grant(3, 1);
        let got = rig.run_for(10_000);
        let got = got.iter().map(|(_, got)| got);
        let got = got.filter(|got| got.session == 3);
        held.extend(got.map(|got| lease(got.offset, got.delivery)));
        if held.contains(&lease(0, 2)) {
            break;
        }
    }
    assert_eq!(held.len(), 1, "isolated: {held:?}");
}

#[test]
fn a_single_session_that_never_empties_is_drained_half_of_the_time() {
    let mut rig = Rig::at(Level::Accounting);
    let sub = deliver(&mut rig, 2);
    rig.report_started(1, 2);
    rig.queue.detach(SessionId(1), rig.now);
    let topic = rig.queue.topic_id("t").unwrap();
    rig.publish(topic, 1);
    rig.consumer(sub, 2, 1);
    assert_eq!(rig.offsets(), [2]);
    rig.report_started(2, 1);
    rig.run_for(10_100);
    // One handler keeps extending its lease, while the session has spare credit.
    rig.grant(2, 9);
    let mut fed = 0;
    for _ in 0..144 {
        let long = lease(2, 1);
        rig.queue.extend(SessionId(2), long, rig.now).unwrap();
        rig.publish(topic, 1);
        let got = rig.run_for(10_000);
        fed += u32::from(!got.is_empty());
        for (_, got) in &got {
            rig.ack(sub, 2, got.offset, got.delivery);
        }
        rig.grant(2, got.len() as u64);
    }
    assert!(fed >= 70, "in 24 minutes, {fed} times ten seconds");
    rig.ack(sub, 2, 2, 1);
    assert_eq!(rig.offsets(), [0], "isolated");
}

#[test]
fn a_suspect_occasionally_goes_to_a_stuck_consumer_if_no_other_empties() {
    let mut rig = Rig::at(Level::Accounting);
    let sub = deliver(&mut rig, 2);
    rig.report_started(1, 2);
    rig.queue.detach(SessionId(1), rig.now);
    rig.run_for(10_100);
    rig.consumer(sub, 2, 10);
    rig.consumer(sub, 3, 10);
    assert_eq!(rig.offsets(), [0, 1]);
    rig.report_started(3, 1);
    let mut got = Vec::new();
    for _ in 0..70 {
        rig.queue.renew(SessionId(2), rig.now);
        let long = lease(1, 2);
        rig.queue.extend(SessionId(3), long, rig.now).unwrap();
        let delivered = rig.run_for(10_000);
        got.extend(delivered.iter().map(|(_, got)| (got.session, got.offset)));
    }
    assert_eq!(got, [(2, 0)], "taken back after hold_max");
}

#[test]
fn a_suspect_goes_to_no_stuck_consumer_while_another_takes_messages() {
    let mut rig = Rig::at(Level::Accounting);
    let sub = deliver(&mut rig, 2);
    rig.report_started(1, 2);
    rig.queue.detach(SessionId(1), rig.now);
    rig.run_for(10_100);
    rig.consumer(sub, 2, 10);
    rig.consumer(sub, 3, 10);
    let got = rig.run();
    let got: Vec<_> = got.iter().map(|got| (got.session, got.offset)).collect();
    assert_eq!(got, [(2, 0), (3, 1)]);
    rig.ack(sub, 3, 1, 2);
    let got = wait_out_hold_max(&mut rig, 2);
    let got: Vec<_> = got.iter().map(|got| (got.session, got.offset)).collect();
    assert_eq!(got, [(3, 0)]);
}

#[test]
fn the_last_attempt_after_a_lost_session_is_isolated() {
    let mut rig = Rig::at(Level::Accounting);
    let topic = rig.topic("t");
    let config = SubscriptionConfig { max_attempts: 2, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, 3);
    rig.consumer(sub, 1, 1);
    rig.run();
    rig.report_started(1, 1);
    rig.queue.detach(SessionId(1), rig.now);
    rig.run_for(12_000);
    rig.consumer(sub, 2, 10);
    let got = rig.run();
    assert_eq!(got.len(), 1);
    assert_eq!((got[0].offset, got[0].attempt), (0, 2));
}
