//! Bulk actions: the steps that dispatch proposes, those that need the log, and actions that run while the level is raised.

use super::*;
use crate::MoveState;

const REDRIVE: Change = Change::Redrive(RedriveTarget::Subscription);

impl Rig {
    pub(in crate::tests) fn reload(&mut self) {
        self.queue = Queue::restore(Options::default(), self.queue.chunks().into_iter()).unwrap();
        self.apply(&Record::Start { recovery_epoch: 2 });
    }
}

#[test]
fn a_redrive_takes_offsets_a_failure_and_a_slow_rate_together() {
    let mut rig = Rig::new();
    let (_, sub, dead) = rig.with_dead_letters(5);
    let selection = Selection::all().code(0).only_offsets([4, 1, 1, 9].map(Offset));
    let rate = BulkActionRate::PerHour(60);
    let started = rig.bulk_action_record(EditRecord::StartBulkAction(BulkActionPlan {
        rate,
        ..plan(&dead, REDRIVE, selection)
    }));
    assert_eq!(started.total, 2);
    rig.run_for(59_000);
    assert_eq!(rig.view(sub).ready, 1);
    rig.run_for(2_000);
    assert_eq!(rig.queue.running_bulk_actions().count(), 0);
    rig.consumer(sub, 1, 10);
    assert_eq!(rig.offsets(), [1, 4]);
}

#[test]
fn a_restart_does_not_speed_up_a_slow_bulk_action() {
    let mut rig = Rig::new();
    let (_, sub, dead) = rig.with_dead_letters(9);
    rig.bulk_action_record(EditRecord::StartBulkAction(BulkActionPlan {
        rate: BulkActionRate::PerDay(3),
        ..plan(&dead, REDRIVE, Selection::all())
    }));
    for hours in 1..=23 {
        rig.run_for(3_599_000);
        assert_eq!(rig.view(sub).ready, 1 + (hours - 1) / 8, "{hours}");
        rig.reload();
    }
}

#[test]
fn a_step_is_proposed_after_the_leases_of_its_round() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 5);
    let cancel = plan(&Collection::Subscription(sub), Change::Cancel, Selection::all());
    let bulk_action = rig.bulk_action_record(EditRecord::StartBulkAction(cancel)).job;
    rig.consumer(sub, 1, 2);
    assert_eq!(rig.offsets(), [0, 1]);
    let status = rig.queue.bulk_action_status(bulk_action).unwrap();
    assert_eq!((status.changed, status.skipped), (3, 2));
}

#[test]
fn a_step_that_tests_contents_waits_for_the_owner_of_the_log_and_keeps_its_rate() {
    let mut rig = Rig::new();
    let (_, sub, dead) = rig.with_dead_letters(2);
    let rate = BulkActionRate::PerSecond(1);
    let selection = Selection::all().search("x");
    let bulk_action = rig
        .bulk_action_record(EditRecord::StartBulkAction(BulkActionPlan {
            rate,
            ..plan(&dead, REDRIVE, selection)
        }))
        .job;
    rig.run();
    assert!(rig.queue.bulk_actions_to_read().eq([bulk_action]) && rig.view(sub).dead == 2);
    rig.bulk_action_record(rig.next_step_record(bulk_action).unwrap());
    rig.run_for(900);
    assert_eq!(rig.queue.bulk_actions_to_read().count(), 0);
    rig.run_for(200);
    assert!(rig.queue.bulk_actions_to_read().eq([bulk_action]));
}

#[test]
fn a_redrive_by_failure_is_counted_before_its_record_is_applied() {
    let mut rig = Rig::new();
    let (_, _, dead) = rig.with_dead_letters(50);
    let start = EditRecord::StartBulkAction(plan(&dead, REDRIVE, Selection::all().code(0))).into();
    let mut survey = rig.queue.survey(&start).unwrap();
    while !survey.is_complete() {
        rig.queue.continue_survey(&mut survey, 7, rig.now);
    }
    let started = rig.bulk_action_record(survey.counted_redrive(&start).unwrap());
    rig.reload();
    assert_eq!(rig.queue.bulk_action_status(started.job).unwrap().total, 50);
}

#[test]
fn bulk_actions_of_every_kind_finish_after_the_level_is_raised() {
    for restarts in [false, true] {
        // A redrive of 15 of 20 dead letters, a move of 20 messages to their topic and a cancel of 20 others are running.
        let name = "edits::engine::bulk_actions_of_every_kind_finish_after_the_level_is_raised";
        let mut rig = Rig::before_raise(Level::Accounting, name);
        let [sub, moved] = [("t", "s"), ("from", "q")].map(|(topic, name)| {
            rig.queue.subscription_id(rig.queue.topic_id(topic).unwrap(), name).unwrap()
        });
        let views = |queue: &Queue| (queue.redrive_view(1), queue.moves(moved));
        let before = views(&rig.queue);
        assert_eq!(before.1[0].moved, 5);
        rig.apply(&Record::Level(Level::NEWEST.number()));
        if restarts {
            rig.reload();
        }
        assert_eq!((views(&rig.queue), rig.queue.running_bulk_actions().count()), (before, 3));
        rig.run_for(3_000);
        let bulk_actions = rig.queue.list_bulk_actions(&Default::default());
        let results = Vec::from_iter(
            bulk_actions.iter().map(|bulk_action| (bulk_action.state, bulk_action.changed)),
        );
        assert_eq!(results, [15, 20, 20].map(|count| (BulkActionState::Finished, count)));
        assert_eq!(rig.queue.moves(moved)[0].state, MoveState::Completed);
        assert_eq!((rig.view(sub).ready, rig.view(sub).dead), (35, 5));
    }
}
