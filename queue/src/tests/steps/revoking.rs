//! Seeks, purges and deletions that revoke many leases.

use super::*;
use crate::limits::REVOCATIONS_MAX;

/// Returns a subscription whose session 1 holds `MANY` leases, of first deliveries or of retries.
fn with_leases(of_retries: bool) -> (Rig, TopicId, SubscriptionId) {
    let mut rig = Rig::new();
    rig.is_large = true;
    let (mut rig, topic, sub) = with_retries(rig, if of_retries { MANY } else { 512 });
    if !of_retries {
        rig.publish(topic, MANY - 512);
    }
    rig.wait(5_000);
    rig.grant(1, MANY);
    assert_eq!(rig.run().len() as u64, MANY);
    (rig, topic, sub)
}

/// Applies a record. Returns its work, and adds the offsets of the leases that it reports as lost.
fn step(rig: &mut Rig, record: &Record<'_>, lost: &mut Vec<u64>) -> u64 {
    let work = rig.work_of(|rig| drop(rig.apply(record)));
    let before = lost.len();
    for effect in rig.take_effects() {
        if let Effect::LeasesLost { leases, .. } = effect {
            lost.extend(leases.iter().map(|lease| lease.offset.0));
        }
    }
    assert!((lost.len() - before) as u64 <= REVOCATIONS_MAX);
    work
}

#[test]
fn very_many_revoked_leases_are_reported_in_steps() {
    let topic = TopicId(1);
    let subscription = SubscriptionId(1);
    let to = StartPosition::Latest;
    let seek = Record::SubscriptionSeek { subscription, to };
    for (record, of_retries, ready) in [
        (seek.clone(), false, Some(0)),
        (Record::TopicPurge { topic }, true, Some(0)),
        (Record::TopicDelete { topic }, false, None),
        (Record::SubscriptionDelete { subscription }, false, None),
    ] {
        let (mut rig, ..) = with_leases(of_retries);
        let begin = rig.queue.plan_bulk(&record).unwrap();
        let mut lost = Vec::new();
        let mut steps = vec![step(&mut rig, &begin, &mut lost)];
        // A seek ends each lease in the step that skips its message.
        assert_eq!(rig.view(subscription).in_flight == 0, record != seek);
        rig.queue.check_invariants();
        let id = rig.queue.first_reset(topic).unwrap();
        while let Some(next) = rig.queue.bulk_step(id) {
            steps.push(step(&mut rig, &next, &mut lost));
        }
        if of_retries {
            assert_spread(&steps);
        }
        assert!(lost.into_iter().eq(0..MANY), "{record:?}");
        assert_complete(&rig, &record, ready);
    }
}

#[test]
fn a_revoked_lease_that_is_not_reported_yet_refuses_a_nack_and_is_gone_after_a_restart() {
    let (mut rig, topic, subscription) = with_leases(true);
    rig.apply(&rig.queue.plan_bulk(&Record::TopicPurge { topic }).unwrap());
    let refused = late(millpond_protocol::control::MessageState::Ready);
    assert_eq!(rig.nack(subscription, 1, MANY - 2, 2), refused);
    rig.queue = Queue::restore(rig.queue.options.clone(), rig.queue.chunks().into_iter()).unwrap();
    rig.apply(&Record::Start { recovery_epoch: 1 });
    let resumed = rig.queue.attach(SessionId(1), 101, rig.now).unwrap();
    assert!(resumed.leases.is_empty());
    rig.end(1);
    rig.consumer(subscription, 2, MANY);
    assert_eq!(rig.run(), []);
    assert_eq!(rig.view(subscription).backlog, 0);
    rig.queue.check_invariants();
}
