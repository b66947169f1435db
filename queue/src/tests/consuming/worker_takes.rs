//! Takes over many subscriptions: sharing, waiting, and the blame for a lost worker.

use millpond_protocol::call::WORKER_LOST_ERROR;

use super::*;
use crate::{LeaseKind, Settlement as Action, TIMED_LEASE_MS_MAX, TakePart, Taker, WorkerTake};

/// Creates a topic and a subscription for each backlog. Messages get one attempt.
fn with_backlogs(rig: &mut Rig, backlogs: &[u64]) -> Vec<SubscriptionId> {
    let create = |(index, backlog): (usize, &u64)| {
        let topic = rig.topic(&format!("t{index}"));
        let sub = rig.sub_with(topic, "s", SubscriptionConfig { max_attempts: 1, ..plain() });
        (0..*backlog).for_each(|_| _ = rig.publish(topic, 1));
        sub
    };
    backlogs.iter().enumerate().map(create).collect()
}

fn request(id: u64, subs: &[SubscriptionId], count: u32, until: Timestamp) -> WorkerTake {
    let taker =
        Taker { id, count: 1_000, bytes: 1 << 20, kind: LeaseKind::Native, lease_ms: 500, until };
    let parts = subs.iter().map(|&subscription| TakePart { subscription, taker, running: 0 });
    WorkerTake { choices: Default::default(), count, suspects: 1, parts: parts.collect() }
}

fn take(rig: &mut Rig, take: WorkerTake) -> Vec<LeaseName> {
    rig.queue.add_worker_take(take.parts[0].taker.id, take);
    rig.run();
    rig.taken.drain(..).flat_map(|(_, taken)| taken).map(|message| message.lease).collect()
}

fn in_flight(rig: &Rig, subs: &[SubscriptionId]) -> Vec<u64> {
    subs.iter().map(|sub| rig.view(*sub).in_flight).collect()
}

#[test]
fn slots_go_to_the_subscriptions_that_run_the_fewest_and_can_fill_them() {
    let mut rig = Rig::new();
    let subs = with_backlogs(&mut rig, &[20, 20, 20, 1, 0, 20]);
    rig.apply(&Record::SubscriptionPause { subscription: subs[5] });
    let mut wanted = request(1, &subs, 13, rig.now);
    (wanted.parts[0].running, wanted.parts[1].taker.count) = (4, 2);
    take(&mut rig, wanted);
    assert_eq!(in_flight(&rig, &subs), [3, 2, 7, 1, 0, 0]);
}

#[test]
fn subscriptions_take_turns_when_they_outnumber_the_slots() {
    let mut rig = Rig::new();
    let subs = with_backlogs(&mut rig, &[10; 5]);
    for id in 0..5 {
        let wanted = request(id, &subs, 2, rig.now);
        take(&mut rig, wanted);
    }
    assert_eq!(in_flight(&rig, &subs), [2; 5]);
}

#[test]
fn a_waiting_take_ends_once_and_leaves_nothing_behind() {
    let mut rig = Rig::new();
    let subs = with_backlogs(&mut rig, &[0; 3]);
    for id in 1..=4 {
        let wanted = request(id, &subs, 2, rig.now.plus_ms(100));
        assert_eq!(take(&mut rig, wanted), []);
    }
    assert!(rig.queue.cancel_worker_take(2));
    for topic in ["t0", "t2"] {
        rig.publish(rig.queue.topic_id(topic).unwrap(), 2);
    }
    rig.run_for(200);
    let ended: Vec<_> = rig.taken.iter().map(|(id, taken)| (*id, taken.len())).collect();
    assert_eq!(ended, [(1, 2), (3, 2), (4, 0)]);
    assert!(rig.queue.scheduler.worker_takes.open.is_empty());
    assert!(!subs.iter().any(|sub| rig.queue.subscriptions[sub].has_consumers()));
}

#[test]
fn only_a_suspect_is_charged_and_other_messages_pass_it() {
    let mut rig = Rig::new();
    let subs = with_backlogs(&mut rig, &[2]);
    let next = |rig: &mut Rig, suspects| {
        take(rig, WorkerTake { suspects, ..request(1, &subs, 9, rig.now) })
    };
    for delivery in [1, 2] {
        assert_eq!(next(&mut rig, 0), [lease(0, delivery), lease(1, delivery)]);
        rig.run_for(1_000);
        rig.restart_from_snapshot();
    }
    rig.publish(rig.queue.topic_id("t0").unwrap(), 1);
    assert_eq!(next(&mut rig, 1), [lease(0, 3)]);
    assert_eq!(next(&mut rig, 0), [lease(2, 1)]);
    rig.run_for(1_000);
    for (suspects, survivor) in [(1, lease(1, 3)), (0, lease(2, 2))] {
        assert_eq!(next(&mut rig, suspects), [survivor]);
        assert_eq!(rig.act(subs[0], survivor, Action::Ack), Ok(()));
    }
    assert_eq!((rig.view(subs[0]).backlog, rig.dead_letters("t0", "s").len()), (0, 1));
}

#[test]
fn a_lease_that_runs_out_names_a_lost_worker_unless_it_could_not_be_renewed() {
    for (lease_ms, error) in [(500, WORKER_LOST_ERROR), (TIMED_LEASE_MS_MAX, "")] {
        let mut rig = Rig::new();
        let subs = with_backlogs(&mut rig, &[1]);
        for _ in 0..3 {
            let mut wanted = request(1, &subs, 1, rig.now);
            wanted.suspects = 1;
            wanted.parts[0].taker.lease_ms = lease_ms;
            assert_eq!(take(&mut rig, wanted).len(), 1);
            rig.run_for(lease_ms + 500);
        }
        rig.restart_from_snapshot();
        let letters = rig.dead_letters("t0", "s");
        assert_eq!(letters[0].1.errors, [std::sync::Arc::<str>::from(error)]);
    }
}

#[test]
fn the_first_lost_lease_is_not_charged() {
    let mut rig = Rig::new();
    let wanted = request(1, &with_backlogs(&mut rig, &[1]), 1, rig.now);
    take(&mut rig, wanted);
    rig.run_for(1_000);
    assert!(rig.dead_letters("t0", "s").is_empty());
}
