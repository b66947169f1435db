//! The cost of failures, retries and redrives, counted in table operations, lease ranges and log bytes.

use millpond_protocol::control::{DeadFilter, RedriveTarget};

use super::*;
use crate::limits::RETRY_SWEEP_READ_MAX;

const PREFETCH: u64 = 1_000;

/// Returns a rig in which session 1 has failed `count` messages once, and has no credit left.
fn failed(count: u64, config: SubscriptionConfig) -> (Rig, SubscriptionId) {
    let (mut rig, sub) = just_failed(count, config);
    // As after any long wait, the rows are in pages.
    rig.queue.snapshot();
    (rig, sub)
}

/// Returns the rig of [`failed`] before its snapshot.
fn just_failed(count: u64, config: SubscriptionConfig) -> (Rig, SubscriptionId) {
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, count);
    rig.consumer(sub, 1, 0);
    for _ in 0..count / PREFETCH {
        rig.grant(1, PREFETCH);
        let got = rig.run();
        let nacks = got.iter().map(|got| (lease(got.offset, 1), nack()));
        assert_eq!(rig.settle_all(sub, 1, nacks), settled(PREFETCH));
    }
    (rig, sub)
}

/// Delivers and acknowledges `count` messages. Returns the number of lease ranges, and the operations per message.
fn drain(rig: &mut Rig, sub: SubscriptionId, count: u64) -> (u64, f64) {
    let before = rig.queue.work();
    let mut ranges = 0;
    for _ in 0..count / PREFETCH {
        rig.grant(1, PREFETCH);
        for proposal in rig.dispatch() {
            rig.enact(&proposal, &mut Vec::new());
            if let Proposal::Lease { ranges: leased, .. } = proposal {
                let acks = leased.iter().map(|it| (it.offset.0, it.delivery.0, it.count));
                rig.acks(sub, 1, &Vec::from_iter(acks));
                ranges += leased.len() as u64;
            }
        }
    }
    assert_eq!(rig.view(sub).backlog, 0);
    (ranges, (rig.queue.work() - before) as f64 / count as f64)
}

#[test]
fn overdue_jittered_retries_are_delivered_in_long_runs() {
    // More than one pass can read into a sweep.
    let count = (RETRY_SWEEP_READ_MAX as u64).next_multiple_of(PREFETCH) + 7 * PREFETCH;
    let (mut rig, sub) = failed(count, SubscriptionConfig::default());
    rig.wait(2_000);
    let (ranges, operations) = drain(&mut rig, sub, count);
    assert!(ranges < count / 50, "{ranges} ranges");
    assert!(operations < 5.2, "{operations} operations per retry");
}

#[test]
fn a_dead_letter_costs_few_operations_from_its_death_to_its_ack() {
    const COUNT: u64 = 10 * PREFETCH;
    let config = SubscriptionConfig { max_attempts: 1, ..plain() };
    let (mut rig, sub) = just_failed(COUNT, config);
    let before_snapshot = rig.queue.work();
    rig.queue.snapshot();
    let snapshot_work = rig.queue.work() - before_snapshot;
    rig.apply(&Record::Redrive {
        topic: rig.queue.dead_topic("t", "s").unwrap(),
        source_topic: "t",
        subscription: "s",
        filter: DeadFilter::default(),
        rate_per_s: None,
        target: RedriveTarget::Subscription,
    });
    rig.run();
    let (ranges, _) = drain(&mut rig, sub, COUNT);
    let operations = (rig.queue.work() - snapshot_work) as f64 / COUNT as f64;
    assert_eq!(ranges, COUNT / PREFETCH);
    assert!(operations < 27.0, "{operations} operations per message");
}

#[test]
fn equal_nacks_are_logged_once() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 100);
    rig.consumer(sub, 1, 100);
    rig.run();
    let nacks = (0..100).map(|offset| (lease(offset, 1), nack()));
    assert_eq!(rig.settle_all(sub, 1, nacks), settled(100));
    let logged = rig.log.last().unwrap();
    assert_eq!(logged.kind, crate::kind::SettleGroups);
    assert!(logged.bytes.len() < 64, "{}", logged.bytes.len());
}

#[test]
fn nacks_that_differ_only_in_their_delays_share_a_group_and_keep_their_delays() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 50);
    rig.consumer(sub, 1, 100);
    rig.run();
    let delay_of = |offset: u64| 5_000 - 100 * offset;
    let nacks = (0..50).map(|offset| {
        let nack =
            Settlement::Nack { delay_ms: Some(delay_of(offset)), code: 5, reason: "no".into() };
        (lease(offset, 1), nack)
    });
    assert_eq!(rig.settle_all(sub, 1, nacks), settled(50));
    assert!(rig.log.last().unwrap().bytes.len() < 64 + 2 * 50);
    let retries = &rig.queue.subscriptions[&sub].retries;
    for offset in 0..50 {
        let due = retries.get(offset).and_then(|retry| retry.due());
        assert_eq!(due.unwrap().ms_since(rig.now), delay_of(offset));
    }
}

#[test]
fn settlements_share_a_group_only_if_their_outcomes_and_histories_are_equal() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 7);
    rig.consumer(sub, 1, 100);
    rig.run();
    rig.settle_all(sub, 1, [3, 4].map(|offset| (lease(offset, 1), nack())));
    rig.wait(2_000);
    assert_eq!(rig.offsets(), [3, 4]);
    let nacks = [(2, 1), (0, 1), (1, 1), (3, 2), (4, 2), (5, 1)];
    let nacks = nacks.map(|(offset, delivery)| (lease(offset, delivery), nack()));
    let items = nacks.into_iter().chain([(lease(6, 1), reject())]);
    assert_eq!(rig.settle_all(sub, 1, items), settled(7));
    let logged = rig.log.last().unwrap();
    let Ok(Record::SettleGroups(record)) = Record::decode(logged.kind, &logged.bytes) else {
        panic!("the settlements must be grouped");
    };
    let groups = record.groups.iter();
    let shapes = groups.map(|group| (group.ranges.len(), group.history.len()));
    assert_eq!(Vec::from_iter(shapes), [(2, 1), (1, 2), (1, 1), (1, 1)]);
}
