//! Sweeps: the order in which many overdue retries are delivered, and the timer that announces them.

use millpond_protocol::policy::SubscriptionPatch;

use super::*;
use crate::limits::RETRY_SWEEP_MIN;

const MANY: u64 = RETRY_SWEEP_MIN as u64;

fn nack_for(delay_ms: u64) -> Settlement {
    Settlement::Nack { delay_ms: Some(delay_ms), code: 0, reason: String::new() }
}

/// Has session 1 fail `count` messages, and leaves it no credit. The last offset is due in a second, and each one before
/// it a millisecond later.
fn failed_in_reverse(rig: &mut Rig, count: u64) -> SubscriptionId {
    let topic = rig.topic("t");
    let config = SubscriptionConfig { max_attempts: 100, max_deliveries: 100, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, count);
    rig.consumer(sub, 1, count);
    assert_eq!(rig.run().len() as u64, count);
    let nacks = (0..count).map(|at| (lease(at, 1), nack_for(1_000 + count - 1 - at)));
    assert_eq!(rig.settle_all(sub, 1, nacks), settled(count));
    sub
}

fn take(rig: &mut Rig, count: u64) -> Vec<u64> {
    rig.grant(1, count);
    rig.offsets()
}

#[test]
fn a_few_overdue_retries_leave_by_due_time_and_many_by_offset() {
    for (count, first) in [(MANY - 1, [MANY - 2, MANY - 3]), (MANY, [0, 1])] {
        let mut rig = Rig::new();
        failed_in_reverse(&mut rig, count);
        rig.wait(2_000);
        assert_eq!(take(&mut rig, 2), first);
    }
}

#[test]
fn a_sweep_leaves_out_what_is_not_due_and_ends_before_later_retries_are_delivered() {
    let mut rig = Rig::new();
    failed_in_reverse(&mut rig, 3 * MANY);
    rig.wait(1_000 + MANY - 1);
    assert_eq!(take(&mut rig, 1), [2 * MANY]);
    rig.wait(1_000);
    let rest = (2 * MANY + 1..3 * MANY).chain(0..1);
    let got: Vec<_> = (0..MANY).flat_map(|_| take(&mut rig, 1)).collect();
    assert_eq!(got, Vec::from_iter(rest));
}

#[test]
fn low_offsets_that_keep_failing_do_not_starve_high_ones() {
    let mut rig = Rig::new();
    let sub = failed_in_reverse(&mut rig, 4 * MANY);
    rig.wait(3_000);
    for round in 0..8 {
        rig.grant(1, MANY);
        let got = rig.run();
        let first = round % 4 * MANY;
        assert!(got.iter().map(|got| got.offset).eq(first..first + MANY));
        let nacks = got.iter().map(|got| (lease(got.offset, got.delivery), nack_for(0)));
        assert_eq!(rig.settle_all(sub, 1, nacks), settled(MANY));
    }
}

#[test]
fn a_sweep_forgets_a_retry_that_is_acknowledged_late_and_keeps_one_whose_lease_is_refused() {
    let mut rig = Rig::new();
    let sub = failed_in_reverse(&mut rig, MANY);
    rig.wait(2_000);
    rig.consumer(sub, 2, 2);
    let refused = rig.dispatch();
    rig.end(2);
    for proposal in &refused {
        rig.enact(proposal, &mut Vec::new());
    }
    assert_eq!(rig.ack(sub, 1, 2, 1), settled(1));
    assert_eq!(take(&mut rig, 3), [0, 1, 3]);
}

#[test]
fn retries_that_a_sweep_passed_as_expired_are_delivered_once_a_policy_revives_them() {
    let mut rig = Rig::new();
    let subscription = failed_in_reverse(&mut rig, MANY);
    let set_max_age = |rig: &mut Rig, max_age_ms| {
        let patch =
            SubscriptionPatch { max_age_ms: Some(max_age_ms), ..SubscriptionPatch::default() };
        rig.apply(&Record::SubscriptionUpdate { subscription, patch });
    };
    set_max_age(&mut rig, Some(1_000));
    rig.wait(3_000);
    rig.grant(1, 2);
    let is_lease = |proposal: &Proposal| matches!(proposal, Proposal::Lease { .. });
    assert!(!rig.dispatch().iter().any(is_lease));
    set_max_age(&mut rig, None);
    assert_eq!(rig.offsets(), [0, 1]);
}

#[test]
fn a_sweep_delivers_nothing_early_if_the_clock_goes_back() {
    let mut rig = Rig::new();
    failed_in_reverse(&mut rig, MANY);
    rig.grant(1, 1);
    let mut proposals = Vec::new();
    rig.queue.dispatch(rig.now.plus_ms(2_000), 1, &mut proposals);
    assert_eq!(proposals.len(), 1);
    rig.wait(1_000);
    assert_eq!(take(&mut rig, 5), [MANY - 1]);
}

#[test]
fn retries_wake_dispatch_only_while_a_consumer_could_take_them() {
    let mut rig = Rig::new();
    failed_in_reverse(&mut rig, 100);
    let last_due = rig.now.plus_ms(1_099);
    rig.wait(1_000);
    assert!(rig.offsets().is_empty());
    assert!(rig.queue.next_wakeup(rig.now) > Some(last_due));
    rig.grant(1, 100);
    assert_eq!(rig.offsets(), [99]);
    for offset in (0..99).rev() {
        rig.now = rig.queue.next_wakeup(rig.now).unwrap();
        assert_eq!(rig.now.plus_ms(offset), last_due);
        assert_eq!(rig.offsets(), [offset]);
    }
}
