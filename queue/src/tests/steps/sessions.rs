//! The end of a session that holds many leases.

use super::*;
use crate::SESSION_GRACE_MS;
use crate::limits::LEASE_ENDINGS_MAX;

/// Returns a subscription whose session 1 holds `count` leases, of which it has started the first `started`.
fn with_leases(mut rig: Rig, count: u64, started: u64) -> (Rig, SubscriptionId) {
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, count);
    rig.consumer(sub, 1, count);
    assert_eq!(rig.run().len() as u64, count);
    rig.report_started(1, started);
    (rig, sub)
}

fn lose_session(rig: &mut Rig) {
    rig.queue.detach(SessionId(1), rig.now);
    rig.wait(SESSION_GRACE_MS);
}

/// Returns how many of a subscription's retries have been charged a failure, and how many were interrupted.
fn blamed(rig: &Rig, sub: SubscriptionId) -> (u64, u64) {
    let retries = rig.queue.subscriptions[&sub].retries.iter();
    retries.fold((0, 0), |(failed, interrupted), (_, retry)| {
        let has_failed = u64::from(retry.failures);
        let was_interrupted = u64::from(retry.was_interrupted);
        (failed + has_failed, interrupted + was_interrupted)
    })
}

#[test]
fn a_lost_session_ends_its_leases_in_steps_and_blames_as_one_record_would() {
    for (started, blame) in [(0, (0, 0)), (1, (1, 0)), (3, (0, 3)), (MANY, (0, MANY))] {
        let (mut rig, sub) = with_leases(Rig::large(), MANY, started);
        lose_session(&mut rig);
        assert_spread(&rig.rounds().0);
        assert!(rig.queue.sessions.is_empty());
        let view = rig.view(sub);
        assert_eq!((view.in_flight, view.backlog), (0, MANY));
        assert_eq!(blamed(&rig, sub), blame);
        let lost = rig.take_effects().into_iter().map(|effect| match effect {
            Effect::LeasesLost { leases, .. } => leases.len() as u64,
            _ => 0,
        });
        assert_eq!(lost.sum::<u64>(), MANY);
        rig.queue.check_invariants();
    }
}

#[test]
fn a_session_that_closes_in_steps_blames_nothing_and_leaves_other_sessions_alone() {
    let count = 3 * LEASE_ENDINGS_MAX;
    let (mut rig, sub) = with_leases(Rig::new(), count, 5);
    rig.publish(TopicId(1), 10);
    rig.consumer(sub, 2, 10);
    rig.run();
    assert!(!rig.queue.close_in_steps(SessionId(2), rig.now));
    assert!(rig.queue.close_in_steps(SessionId(1), rig.now));
    assert!(rig.queue.attach(SessionId(1), 101, rig.now).is_none());
    let logged = rig.log.len();
    rig.rounds();
    assert_eq!(rig.log.len() - logged, 3);
    let view = rig.view(sub);
    assert_eq!((view.in_flight, view.ready), (10, count));
    assert_eq!((blamed(&rig, sub), rig.take_effects()), ((0, 0), vec![]));
}

#[test]
fn a_session_can_resume_after_a_restart_between_the_steps_of_its_end() {
    let (mut rig, _) = with_leases(Rig::new(), 3 * LEASE_ENDINGS_MAX, 0);
    lose_session(&mut rig);
    let step = rig.dispatch();
    step.iter().for_each(|it| rig.enact(it, &mut Vec::new()));
    rig.apply(&Record::Start { recovery_epoch: 1 });
    let resumed = rig.queue.attach(SessionId(1), 101, rig.now).unwrap();
    assert_eq!(resumed.leases.len() as u64, 2 * LEASE_ENDINGS_MAX);
}
