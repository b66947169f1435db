//! The libraries' `on_dead` hook, which rejects each dead letter in order to keep it.

use millpond_protocol::control::{KEEP_CODE, RejectKind};

use super::*;

pub(in crate::tests) fn hook_has_run(name: &str) -> Settlement {
    Settlement::Reject {
        kind: RejectKind::Rejected,
        code: KEEP_CODE,
        reason: format!("the hook {name} has run"),
    }
}

/// Returns the dead-letter topic and the subscription of a hook that has one attempt, and is running for two dead letters.
fn running_hook(rig: &mut Rig) -> (TopicId, SubscriptionId) {
    two_dead(rig);
    let dead = rig.queue.topic_id("t.s.dead").unwrap();
    let hook = rig.sub_with(dead, "on_dead", config(1));
    rig.consumer(hook, 2, 100);
    assert_eq!(rig.offsets(), [0, 1]);
    (dead, hook)
}

/// Returns the counts of successes, failures and deaths.
fn counted(rig: &Rig, sub: SubscriptionId) -> (u64, u64, u64) {
    let counters = rig.queue.activity(sub, rig.now).unwrap().counters;
    (counters.acked, counters.failed, counters.dead)
}

#[test]
fn a_hook_that_works_keeps_the_dead_letters_and_counts_no_failure() {
    let mut rig = Rig::new();
    let (dead, hook) = running_hook(&mut rig);
    rig.settle(hook, 2, 0, 1, hook_has_run("on_dead"));
    rig.settle(hook, 2, 1, 1, hook_has_run("onDead"));
    assert_eq!((rig.view(hook).dead, counted(&rig, hook)), (0, (2, 0, 0)));
    assert_eq!(rig.queue.stats.counters.dead.values().sum::<u64>(), 2);

    rig.restart_from_snapshot();
    assert_eq!(rig.view(hook).dead, 0);
    assert_eq!(rig.dead_letters("t", "s").len(), 2);
    assert_eq!(rig.queue.first_kept(dead), Offset(0));
    redrive_all(&mut rig);
    assert_eq!(rig.view(hook).dead, 0);
}

#[test]
fn the_code_keeps_a_dead_letter_whatever_the_reason() {
    let mut rig = Rig::new();
    let (_, hook) = running_hook(&mut rig);
    for (offset, code) in [(0, KEEP_CODE), (1, 7)] {
        let kind = RejectKind::Rejected;
        let reason = "done".to_owned();
        rig.settle(hook, 2, offset, 1, Settlement::Reject { kind, code, reason });
    }
    assert_eq!(counted(&rig, hook), (1, 1, 1));
}

#[test]
fn a_hook_that_fails_has_dead_letters_of_its_own() {
    let mut rig = Rig::new();
    let (_, subscription) = running_hook(&mut rig);
    rig.settle(subscription, 2, 0, 1, hook_has_run("on_dead"));
    rig.nack(subscription, 2, 1, 1);
    assert_eq!(counted(&rig, subscription), (1, 1, 1));
    assert_eq!(rig.view(subscription).dead, 1);
    rig.restart_from_snapshot();
    assert_eq!(rig.view(subscription).dead, 1);

    let to = StartPosition::Earliest;
    rig.apply(&Record::SubscriptionSeek { subscription, to });
    let view = rig.view(subscription);
    assert_eq!((view.dead, view.backlog), (0, 2));
}
