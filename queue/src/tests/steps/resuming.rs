//! Resuming a session that holds many leases.

use super::*;
use crate::SESSION_GRACE_MS;

const SESSION: SessionId = SessionId(1);

/// Returns a subscription of `2 * MANY` messages. Session 1 holds `MANY` of them, in runs of `run`, and session 2 the
/// others. None is started.
fn with_runs(run: u64) -> (Rig, SubscriptionId, Vec<LeaseName>) {
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 2 * MANY);
    (1..=2).for_each(|session| drop(rig.open(sub, session)));
    for nth in 0..2 * MANY / run {
        rig.lease(sub, 1 + nth % 2, nth * run, run as u32);
    }
    let held = (0..2 * MANY).filter(|offset| (offset / run).is_multiple_of(2));
    (rig, sub, held.map(|offset| lease(offset, 1)).collect())
}

/// Resumes session 1, and calls `between` after each step but the last. Returns the work of the steps, and the leases.
fn resume(rig: &mut Rig, mut between: impl FnMut(&mut Rig)) -> (Vec<u64>, Vec<LeaseName>) {
    let mut steps = Vec::new();
    let mut before = rig.queue.work();
    let attached = rig.queue.begin_attach(SESSION, 101, rig.now);
    let mut leases = attached.unwrap().leases;
    let mut listed = 0;
    loop {
        let is_done = rig.queue.list_leases(SESSION, &mut leases, rig.now);
        steps.push(rig.queue.work() - before);
        assert!(leases.len() - listed <= STEP_ROWS_MAX, "{steps:?}");
        if is_done {
            return (steps, leases);
        }
        between(rig);
        before = rig.queue.work();
        listed = leases.len();
    }
}

fn clocked(rig: &Rig) -> Vec<(Timestamp, u64)> {
    let clocks = rig.queue.sessions[&SESSION].live.clocks.iter();
    let each = clocks.flat_map(|clock| (clock.first..clock.end).map(|at| (clock.at, at)));
    each.collect()
}

#[test]
fn very_many_leases_are_listed_in_steps_and_keep_their_first_clocks() {
    for run in [1, MANY] {
        let (mut rig, _, held) = with_runs(run);
        let clocks = Vec::from_iter(held.iter().map(|lease| (rig.now, lease.offset.0)));
        for _ in 0..2 {
            let (steps, leases) = resume(&mut rig, |_| {});
            assert_spread(&steps);
            assert!(leases == held && clocked(&rig) == clocks);
            rig.wait(1_000);
        }
    }
}

#[test]
fn a_resume_that_starts_again_after_any_step_loses_no_lease_and_no_clock() {
    let (mut rig, _, held) = with_runs(4);
    let (steps, _) = resume(&mut rig, |_| {});
    let clocks = clocked(&rig);
    for taken in 0..=steps.len() {
        rig.wait(100);
        rig.queue.begin_attach(SESSION, 101, rig.now).unwrap();
        (0..taken).for_each(|_| _ = rig.queue.list_leases(SESSION, &mut Vec::new(), rig.now));
        rig.queue.detach(SESSION, rig.now);
        assert!(resume(&mut rig, |_| {}).1 == held && clocked(&rig) == clocks);
    }
}

#[test]
fn an_extension_between_the_steps_keeps_the_clocks_in_order() {
    let (mut rig, _, held) = with_runs(MANY);
    resume(&mut rig, |_| {});
    rig.wait(1_000);
    resume(&mut rig, |rig| {
        rig.queue.extend(SESSION, held[0], rig.now).unwrap();
    });
    let clocks = clocked(&rig);
    assert!(clocks.is_sorted_by_key(|(at, _)| *at));
    assert_eq!(clocks.last(), Some(&(rig.now, held[0].offset.0)));
}

#[test]
fn a_lease_that_is_applied_between_the_steps_is_listed_once() {
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, MANY + 10);
    rig.consumer(sub, 1, MANY);
    rig.run();
    rig.grant(1, 10);
    let mut proposals = rig.dispatch();
    assert!(!proposals.is_empty());
    let (_, leases) = resume(&mut rig, |rig| {
        proposals.drain(..).for_each(|it| rig.enact(&it, &mut Vec::new()));
    });
    assert!(leases.iter().map(|it| it.offset.0).eq(0..MANY + 10));
}

#[test]
fn a_session_is_not_lost_while_it_waits_for_its_list_unless_it_disconnects() {
    let (mut rig, sub, held) = with_runs(MANY);
    rig.end(2);
    let lease_ms = rig.queue.subscriptions[&sub].config.lease_ms;
    let (_, leases) = resume(&mut rig, |rig| {
        rig.wait(lease_ms);
        rig.rounds();
    });
    rig.rounds();
    assert!(leases == held);
    assert_eq!(rig.view(sub).in_flight, MANY);

    rig.queue.begin_attach(SESSION, 101, rig.now).unwrap();
    assert!(!rig.queue.list_leases(SESSION, &mut Vec::new(), rig.now));
    rig.queue.detach(SESSION, rig.now);
    rig.wait(SESSION_GRACE_MS);
    rig.rounds();
    assert!(rig.queue.sessions.is_empty());
}
