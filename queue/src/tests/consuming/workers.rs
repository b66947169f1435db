//! Workers without a session: poison messages, renewals, outages, names and error texts.

use super::*;
use crate::LeaseKind::{Native, Visibility};
use crate::{Requester, SESSION_GRACE_MS, Settlement as Action, TIMED_LEASE_MS_MAX};

const RENEW: Action = Action::Extend { lease_ms: None };

fn with_messages(max_attempts: u32, count: usize) -> (Rig, SubscriptionId) {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let config = SubscriptionConfig { max_attempts, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.append(topic, &vec![Message::new("x"); count]).unwrap();
    (rig, sub)
}

/// Runs a worker that crashes whenever it gets offset 0. Returns the number of dead letters.
fn deaths_beside_poison(max_attempts: u32) -> usize {
    let (mut rig, sub) = with_messages(max_attempts, 10);
    for _ in 0..40 {
        let leases = rig.take_leases(sub, Native, 500);
        if leases.iter().all(|lease| lease.offset.0 > 0) {
            for lease in leases {
                assert_eq!(rig.act(sub, lease, Action::Ack), Ok(()));
            }
        }
        rig.run_for(1_000);
    }
    assert_eq!(rig.view(sub).backlog, 0);
    rig.dead_letters("t", "s").len()
}

#[test]
fn a_message_that_crashes_its_worker_dies_alone() {
    for max_attempts in 1..=3 {
        assert_eq!(deaths_beside_poison(max_attempts), 1);
    }
}

#[test]
fn a_message_is_a_suspect_until_a_handler_has_survived_it() {
    let (mut rig, sub) = with_messages(2, 1);
    let next = |rig: &mut Rig| {
        let lease = rig.take_leases(sub, Native, 500)[0];
        let flags = rig.queue.attempt_flags(sub, lease.offset);
        (lease, (flags.is_suspect, flags.is_last))
    };
    assert_eq!(next(&mut rig).1, (false, false));
    rig.run_for(2_000);
    for action in [Action::GiveBack, Action::Release { delay_ms: None }] {
        let (lease, flags) = next(&mut rig);
        assert_eq!(flags, (true, true));
        assert_eq!(rig.act(sub, lease, action), Ok(()));
    }
    assert_eq!(next(&mut rig).1, (false, true));
}

#[test]
fn a_renewal_has_the_length_of_its_take_also_after_a_restart() {
    let (mut rig, sub) = with_messages(5, 1);
    let lease = rig.take_leases(sub, Native, 3_600_000)[0];
    rig.wait(1_200_000);
    rig.restart_from_snapshot();
    assert_eq!(rig.act(sub, lease, RENEW), Ok(()));
    rig.wait(3_600_000 - 1);
    rig.run();
    assert_eq!(rig.view(sub).in_flight, 1);
    assert!(rig.queue.activity(sub, rig.now).unwrap().is_consumed);
    rig.run_for(2);
    assert_eq!(rig.view(sub).in_flight, 0);
    assert!(!rig.queue.activity(sub, rig.now).unwrap().is_consumed);
}

#[test]
fn the_last_renewal_gets_the_rest_of_twelve_hours() {
    let (mut rig, sub) = with_messages(5, 1);
    let lease = rig.take_leases(sub, Native, TIMED_LEASE_MS_MAX / 4 * 3)[0];
    rig.wait(TIMED_LEASE_MS_MAX / 2);
    assert_eq!(rig.act(sub, lease, RENEW), Ok(()));
    rig.wait(TIMED_LEASE_MS_MAX / 2 - 1_000);
    rig.run();
    let refused = rig.act(sub, lease, RENEW).unwrap_err();
    assert_eq!(refused.0, ErrorCode::InvalidPolicy);
}

#[test]
fn a_timed_lease_can_be_extended_after_an_outage_and_later_leases_end_on_time() {
    let outages: [fn(&mut Rig); 2] = [Rig::restart_from_snapshot, |rig| {
        rig.queue.grant_stall_grace(60_000, rig.now);
    }];
    for outage in outages {
        for (kind, extension) in [(Native, RENEW), (Visibility, Action::Hide { ms: 500 })] {
            let (mut rig, sub) = with_messages(5, 11);
            let kept = rig.take_leases(sub, kind, 500)[0];
            rig.wait(60_000);
            outage(&mut rig);
            assert_eq!(rig.take_leases(sub, Native, 500), [lease(10, 1)]);
            rig.run_for(600);
            assert_eq!(rig.view(sub).in_flight, 10);
            assert_eq!(rig.take(sub, Native, 1), []);
            rig.run_for(SESSION_GRACE_MS - 700);
            assert_eq!(rig.act(sub, kept, extension), Ok(()));
            rig.run_for(200);
            assert_eq!(rig.view(sub).in_flight, 1);
        }
    }
}

fn requester(consumer: Option<&str>) -> Requester {
    Requester { consumer: consumer.map(Into::into), token: Some("token".into()) }
}

fn take_as(rig: &mut Rig, sub: SubscriptionId, consumer: Option<&str>) -> LeaseName {
    let name = rig.queue.note_taker(sub, requester(consumer), rig.now);
    rig.wait_for(sub, 0, Native, 500, 0);
    let Some(Proposal::Take { record, .. }) = rig.dispatch().pop() else {
        panic!("no message is ready");
    };
    match rig.apply(&rig.queue.named(name, record)) {
        Applied::Taken(taken) => taken[0].lease,
        other => panic!("{other:?}"),
    }
}

fn nack(reason: &str) -> Action {
    Action::Nack { delay_ms: Some(0), code: 0, reason: reason.into() }
}

#[test]
fn a_failure_names_the_settler_or_else_the_taker_or_else_the_token() {
    let (mut rig, sub) = with_messages(5, 1);
    for (taker, settler) in [(Some("a"), Some("b")), (Some("a"), None), (None, None)] {
        let items = vec![(take_as(&mut rig, sub, taker), nack(""))];
        let by = requester(settler);
        let record = rig.queue.named_settlements(sub, by, items, rig.now);
        rig.apply(&record);
        rig.run_for(1);
    }
    take_as(&mut rig, sub, Some("c"));
    assert_eq!(rig.view(sub).consumers, 3);
    rig.restart_from_snapshot();
    rig.wait(1_000);
    let takers = rig.queue.takers(sub, 10, rig.now);
    assert_eq!((&*takers[0].name, takers[0].leases), ("c", 1));
    let lease_ms = Some(2 * SESSION_GRACE_MS);
    assert_eq!(rig.act(sub, lease(0, 4), Action::Extend { lease_ms }), Ok(()));
    rig.run_for(2 * SESSION_GRACE_MS + 1);
    let history = rig.queue.explain(sub, Offset(0), rig.now).unwrap().history;
    assert_eq!(Vec::from_iter(history.iter().map(|it| &*it.consumer)), ["b", "a", "token", "c"]);
}

#[test]
fn a_retry_keeps_the_exception_of_a_long_traceback() {
    let frames = "  File \"a.py\", line 1, in f\n    f()\n".repeat(10);
    let text = format!("Traceback (most recent call last):\n{frames}KeyError: 7\n");
    let (mut rig, sub) = with_messages(5, 1);
    let lease = rig.take_leases(sub, Native, 500)[0];
    assert_eq!(rig.act(sub, lease, nack(&text)), Ok(()));
    let history = rig.queue.explain(sub, Offset(0), rig.now).unwrap().history;
    assert_eq!(history[0].error, "KeyError: 7");
}
