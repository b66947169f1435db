//! When a follow-up runs, when it dies, and how it shows while it waits.

use millpond_protocol::call::{PendingState, Selection};
use millpond_protocol::control::DeadReason;
use millpond_protocol::policy::{OnLimit, SubscriptionPatch};

use super::*;
use crate::{BulkOperation, BulkRecord, TaskView};

#[test]
fn a_follow_up_runs_once_after_its_last_part() {
    for has_tasks in [false, true] {
        let mut flows = Flows::new();
        let home = flows.home;
        let work = flows.work;
        if has_tasks {
            flows.register(home);
            flows.register(work);
        }
        flows.start_with(3);
        for (done, lease) in flows.take(work).into_iter().enumerate() {
            assert_eq!(flows.counts(home, 0), format!("{done} of 3"));
            assert!(flows.is_waiting(home, 0) && flows.take(home).is_empty());
            flows.ack(work, lease);
        }
        assert_eq!(flows.work_off(home, &[]), [0]);
        assert_eq!(flows.counts(home, 0), "3 of 3");
    }
}

#[test]
fn a_waiting_worker_gets_follow_ups_two_commits_after_their_last_parts() {
    let mut flows = Flows::on(Rig::new());
    let home = flows.home;
    let work = flows.work;
    flows.register(home);
    flows.start_with(1);
    flows.start_with(1);
    let parts = flows.take(work);
    flows.rig.wait_for(home.sub, 0, LeaseKind::Native, HOUR_MS, HOUR_MS);
    flows.settle();
    for lease in parts {
        flows.ack(work, lease);
    }

    // The broker commits the proposals of one round together.
    let mut commits = 0;
    while flows.rig.taken.is_empty() {
        assert!(flows.round(), "the take waits in vain");
        commits += 1;
    }
    assert_eq!((commits, flows.rig.taken[0].1.len()), (2, 2));
}

#[test]
fn a_follow_up_without_parts_runs_at_once() {
    let mut flows = Flows::new();
    flows.start_with(0);
    assert_eq!(flows.work_off(flows.home, &[]), [0]);
}

#[test]
fn a_waiting_follow_up_is_delayed_until_its_deadline_and_holds_up_no_other_job() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.register(home);
    flows.rig.set_rules(home.sub, SubscriptionRules::new().max_retrying(1));
    let sent = flows.rig.now.next();
    flows.start(within(DAY_MS, after(home, vec![job(work)])));
    flows.start_with(1);
    flows.pass(HOUR_MS);
    let queue = &flows.rig.queue;
    let now = flows.rig.now;
    let counts = queue.state_counts(home.topic, Some(home.sub), now);
    assert_eq!((counts.ready, counts.delayed, counts.retrying), (0, 2, 0));
    let view = flows.rig.view(home.sub);
    assert_eq!((queue.runnable(&view, now), view.oldest_ready_ms), (0, None));
    let late = TaskView { late_after_ms: Some(1), ..TaskView::default() };
    let tasks = queue.task_statuses(home.sub, &late, now);
    let task = tasks.iter().find(|it| it.task.is_some()).unwrap();
    assert_eq!((task.delayed, task.retrying, task.problems.len()), (2, 0, 0));
    let explanation = queue.explain(home.sub, Offset(0), now).unwrap();
    assert_eq!(explanation.due, Some(sent.plus_ms(DAY_MS)));
    assert_eq!(explanation.parts.unwrap().deadline, sent.plus_ms(DAY_MS));
    let part_of = queue.explain(work.sub, Offset(0), now).unwrap().part_of.unwrap();
    let id = queue.message_id((home.topic, Offset(0))).to_string();
    assert_eq!((part_of.id, &*part_of.topic), (id, "home"));
    let listed = flows.rig.listed(&Collection::Subscription(home.sub), Selection::all());
    assert_eq!(listed, [0, 1].map(|at| (at, PendingState::Delayed)));
    flows.rig.append(home.topic, &[job(home).message]).unwrap();
    assert_eq!(flows.work_off(home, &[]), [2]);
}

#[test]
fn retries_and_late_acks_count_a_part_once() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.start_with(2);
    let [first, second] = flows.take(work)[..] else {
        panic!("both parts are ready");
    };
    flows.ack(work, first);
    flows.ack(work, first);
    // The worker of the other part is killed, and the next one fails.
    flows.pass(2 * HOUR_MS);
    flows.pass(HOUR_MS);
    let retried = flows.take(work)[0];
    assert!(flows.rig.act(work.sub, second, Action::Ack).is_err());
    let delay_ms = Some(0);
    let code = 1;
    let reason = "again".to_owned();
    let nack = Action::Nack { delay_ms, code, reason };
    flows.rig.act(work.sub, retried, nack).unwrap();
    assert_eq!(flows.edit(work, Change::RunAgain, 0), EditResult::Changed);
    assert_eq!(flows.counts(home, 0), "1 of 2");
    let page = flows.list(home, 0, &ListParts::new("")).unwrap();
    assert_eq!(page.parts[1].error.as_deref(), Some("again"));
    assert!(flows.take(home).is_empty());
    // A later run that fails leaves the part a success.
    assert_eq!(flows.work_off(work, &[0]), [0, 1]);
    assert_eq!(flows.counts(home, 0), "2 of 2");
    assert_eq!(flows.work_off(home, &[]), [0]);
}

#[test]
fn a_failed_part_makes_the_follow_up_a_dead_letter_that_a_hook_gets() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    let topic = flows.rig.queue.dead_topic("home", "run").unwrap();
    let sub = flows.rig.sub(topic, "on_dead");
    flows.start_with(4);
    flows.edit(work, Change::Cancel, 3);
    let leases = flows.take(work);
    flows.reject(work, leases[0]);
    flows.ack(work, leases[1]);
    assert!(flows.is_waiting(home, 0), "it is judged when the last part ends");
    flows.ack(work, leases[2]);
    assert_eq!(flows.error(home, 0), "1 of 4 parts died, 1 was removed");
    assert_eq!(flows.counts(home, 0), "2 of 4, 1 dead, 1 removed");
    assert!(flows.take(home).is_empty());
    let hook = Line { topic, sub, ..home };
    assert_eq!(flows.take(hook).len(), 1);
    assert_eq!(flows.counts(hook, 0), "2 of 4, 1 dead, 1 removed");
}

#[test]
fn a_task_shows_the_error_of_its_newest_dead_follow_up() {
    let mut flows = Flows::new();
    let home = flows.home;
    flows.register(home);
    for parts in [1, 2] {
        flows.start_with(parts);
        flows.work_off(flows.work, &[0, 1, 2]);
    }
    let last_failure = |flows: &mut Flows| {
        flows.settle();
        let tasks = flows.rig.queue.task_statuses(home.sub, &TaskView::default(), flows.rig.now);
        let failure = tasks.into_iter().find_map(|task| task.last_failure);
        failure.map(|it| (it.offset.0, it.error))
    };
    assert_eq!(last_failure(&mut flows), Some((1, "2 of 2 parts died".to_owned())));
    let letters = flows.dead_letters(home);
    let redrive = Change::Redrive(millpond_protocol::control::RedriveTarget::Subscription);
    assert_eq!(flows.rig.queue.parts_reached(&letters, &redrive, &[Offset(0), Offset(1)]), 3);
    flows.edit_in(letters, Change::Purge, 1);
    assert_eq!(last_failure(&mut flows), Some((0, "1 of 1 part died".to_owned())));
}

#[test]
fn at_its_deadline_a_follow_up_dies_and_its_parts_go_on() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.start(within(2 * HOUR_MS, after(home, vec![job(work); 3])));
    flows.rig.run_for(2 * HOUR_MS - 1_000);
    assert!(flows.is_waiting(home, 0));
    flows.rig.run_for(1_000);
    assert_eq!(flows.error(home, 0), "3 of 3 parts were unfinished after 2h");
    assert_eq!(flows.work_off(work, &[]), [0, 1, 2]);
    assert_eq!(flows.counts(home, 0), "3 of 3");
    assert!(flows.take(home).is_empty());
    flows.redrive(home, 0);
    assert_eq!(flows.work_off(home, &[]), [0]);
}

#[test]
fn a_partial_follow_up_runs_after_a_failure_or_at_its_deadline() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    let tree = partial(within(HOUR_MS, after(home, vec![job(work)])));
    flows.start(tree.clone());
    flows.work_off(work, &[0]);
    flows.start(tree);
    assert_eq!(flows.work_off(home, &[]), [0]);
    flows.pass(HOUR_MS);
    assert_eq!(flows.work_off(home, &[]), [1]);
}

#[test]
fn a_follow_up_learns_of_every_way_in_which_its_parts_can_go() {
    let removed = "9 of 9 parts were removed";
    let begin = |operation| Record::Bulk(BulkRecord::Begin(operation));
    for way in 0..8 {
        let mut flows = Flows::new();
        let Line { topic, sub, .. } = flows.work;
        let subscription = sub;
        let to = StartPosition::Latest;
        flows.start_with(9);
        flows.rig.apply(&match way {
            0 => Record::TopicPurge { topic },
            1 => Record::TopicDelete { topic },
            2 => Record::SubscriptionDelete { subscription },
            3 => Record::SubscriptionSeek { subscription, to },
            4 => begin(BulkOperation::Purge(topic)),
            5 => begin(BulkOperation::DeleteTopic(topic)),
            6 => begin(BulkOperation::DeleteSubscription(sub)),
            _ => begin(BulkOperation::Seek(sub, to)),
        });
        flows.rig.restart_from_snapshot();
        // The topic keeps the parts of a deleted subscription until it is purged.
        if matches!(way, 2 | 6) {
            assert!(flows.is_waiting(flows.home, 0));
            flows.rig.apply(&Record::TopicPurge { topic });
        }
        assert_eq!(flows.error(flows.home, 0), removed, "way {way}");
    }
    let evicting = |on_limit| TopicConfig { on_limit, ..holding(1) };
    let expiring = TopicConfig { ttl_ms: Some(1_000), ..TopicConfig::default() };
    for (config, drops, error) in [
        (evicting(OnLimit::Drop), false, removed),
        (evicting(OnLimit::DeadLetter), false, "9 of 9 parts died"),
        (expiring.clone(), true, removed),
        (expiring, false, "9 of 9 parts died"),
    ] {
        let mut flows = Flows::new();
        let line = flows.line("line", config, SubscriptionRules::new().drop_expired(drops));
        flows.start(after(flows.home, vec![job(line); 9]));
        flows.rig.append(line.topic, &[Message::new("x")]).unwrap();
        flows.pass(60_000);
        assert_eq!(flows.error(flows.home, 0), error);
    }
}

#[test]
fn a_follow_up_that_outlives_its_max_age_dies_and_waits_again_when_redriven() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    let patch =
        SubscriptionPatch { max_age_ms: Some(Some(HOUR_MS)), ..SubscriptionPatch::default() };
    let subscription = home.sub;
    flows.rig.apply(&Record::SubscriptionUpdate { subscription, patch });
    flows.start_with(1);
    flows.pass(2 * HOUR_MS);
    assert_eq!(flows.rig.dead_letters("home", "run")[0].1.reason, DeadReason::MaxAge);
    flows.redrive(home, 0);
    assert!(flows.is_waiting(home, 0));
    flows.work_off(work, &[]);
    assert_eq!(flows.work_off(home, &[]), [0]);
}

#[test]
fn nested_follow_ups_run_once_each_from_the_inside_out() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    let inner = after(home, vec![job(work); 2]);
    flows.start(after(home, vec![inner.clone(), job(work), inner]));
    assert!(flows.take(home).is_empty());
    flows.work_off(work, &[]);
    let inner = flows.take(home);
    assert_eq!(Vec::from_iter(inner.iter().map(|it| it.offset.0)), [1, 2]);
    flows.ack(home, inner[0]);
    assert!(flows.is_waiting(home, 0));
    flows.ack(home, inner[1]);
    assert_eq!(flows.work_off(home, &[]), [0]);
}

#[test]
fn a_restart_at_any_point_neither_starts_nor_strands_a_follow_up() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.send(None, vec![after(home, vec![job(work); 2])]).unwrap();
    flows.start(within(DAY_MS, after(home, vec![after(home, vec![])])));
    flows.rig.restart_from_snapshot();
    let taken = flows.take(home);
    assert_eq!(Vec::from_iter(taken.iter().map(|it| it.offset.0)), [2]);
    for lease in flows.take(work) {
        assert!(flows.is_waiting(home, 0));
        flows.ack(work, lease);
        flows.rig.restart_from_snapshot();
    }
    flows.rig.apply(&Record::Restored);
    flows.settle();
    assert_eq!(flows.state(home, 0), MessageState::Ready);
    assert!(flows.is_waiting(home, 1));
    flows.rig.run_for(DAY_MS);
    assert_eq!(flows.state(home, 1), MessageState::Dead);
}
