//! Operators' commands on follow-ups and parts: none starts a follow-up early, and some reach its parts.

use millpond_protocol::call::{BulkActionStatus, MessageOutcome, Selection};
use millpond_protocol::control::DeadFilter;

use super::*;
use crate::{BulkActionPlan, BulkActionRate};
use EditResult::{Changed, NotDelayed, PartsForbidden, WaitsForParts};

impl Flows {
    /// Runs a bulk action over all jobs of a queue, with a restart before its first step.
    fn edit_all(&mut self, line: Line, change: Change, limits: &TokenLimits) -> BulkActionStatus {
        let plan = BulkActionPlan {
            topic: line.name.to_owned(),
            subscription: Some("run".to_owned()),
            collection: Collection::Subscription(line.sub),
            change,
            selection: Selection::all(),
            limit: None,
            rate: BulkActionRate::Unlimited,
        };
        let Applied::BulkAction(status) =
            self.operate(&EditRecord::StartBulkAction(plan).into(), limits)
        else {
            panic!("the bulk action was refused");
        };
        self.rig.restart_from_snapshot();
        self.settle();
        self.rig.queue.bulk_action_status(status.job).unwrap()
    }

    fn redrive_all(&mut self, line: Line, limits: &TokenLimits) {
        let record = Record::Redrive {
            topic: self.rig.queue.dead_topic(line.name, "run").unwrap(),
            source_topic: line.name,
            subscription: "run",
            filter: DeadFilter::default(),
            rate_per_s: None,
            target: RedriveTarget::Subscription,
        };
        self.operate(&record, limits);
        self.settle();
    }
}

#[test]
fn no_new_due_time_starts_a_waiting_follow_up() {
    let mut flows = Flows::new();
    let home = flows.home;
    flows.start_with(1);
    flows.rig.publish_delayed(home.topic, 1);
    for change in [Change::RunNow, Change::Reschedule(flows.rig.now)] {
        assert_eq!(flows.edit(home, change.clone(), 0), WaitsForParts);
        let delayed = Collection::Delayed(home.topic);
        assert_eq!(flows.edit_in(delayed, change, 0), NotDelayed);
    }
    let status = flows.edit_all(home, Change::RunNow, &TokenLimits::default());
    assert_eq!((status.changed, status.skipped), (1, 1));
    assert_eq!(flows.work_off(home, &[]), [1]);
}

#[test]
fn no_other_subscription_gets_a_waiting_follow_up() {
    let mut flows = Flows::new();
    let home = flows.line("kept", retaining(), SubscriptionRules::new());
    let work = flows.work;
    let beside = |flows: &mut Flows, name| Line { sub: flows.rig.sub(home.topic, name), ..home };
    let earlier = beside(&mut flows, "earlier");
    flows.start(after(home, vec![job(work), job(home)]));
    let later = beside(&mut flows, "later");
    for line in [earlier, later] {
        assert_eq!(flows.work_off(line, &[]), [1]);
        flows.seek(line, StartPosition::Earliest);
        assert_eq!(flows.work_off(line, &[]), [1]);
    }
    assert_eq!(flows.counts(home, 0), "0 of 2", "only `run` runs the part");
    assert_eq!(flows.edit(earlier, Change::RunAgain, 0), WaitsForParts);
    flows.delete(home);
    flows.seek(earlier, StartPosition::Earliest);
    let other = beside(&mut flows, "other");
    let again = flows.recreate(home);
    for line in [again, earlier, other] {
        assert_eq!(flows.work_off(line, &[]), [1]);
    }
}

#[test]
fn a_replayed_part_is_unfinished_again_before_its_follow_up_is_judged() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    let kept = flows.line("kept", retaining(), SubscriptionRules::new());
    let parts = [vec![job(kept); 40], vec![job(work)]].concat();
    flows.start(partial(after(home, parts)));
    flows.seek(kept, StartPosition::Latest);
    assert_eq!(flows.counts(home, 0), "0 of 41, 40 removed");
    let last = flows.take(work)[0];
    flows.seek(kept, StartPosition::Earliest);
    flows.ack(work, last);
    assert!(flows.is_waiting(home, 0));
    assert_eq!(flows.counts(home, 0), "1 of 41");
    flows.work_off(kept, &[]);
    assert_eq!(flows.work_off(home, &[]), [0]);
}

#[test]
fn redriving_a_follow_up_repeats_only_what_failed() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    let inner = after(home, vec![job(work); 20]);
    flows.start(within(DAY_MS, after(home, vec![inner, job(work), job(work)])));
    let failing = Vec::from_iter((3..15).chain([21]));
    flows.work_off(work, &failing);
    assert_eq!(flows.error(home, 1), "12 of 20 parts died");
    assert_eq!(flows.error(home, 0), "2 of 3 parts died");
    flows.pass(2 * DAY_MS);
    flows.redrive(home, 0);
    // The cascade takes several steps, and survives a restart between them.
    flows.round();
    flows.rig.restart_from_snapshot();
    flows.pass(DAY_MS / 2);
    assert!(flows.is_waiting(home, 0) && flows.is_waiting(home, 1));
    assert_eq!(flows.work_off(work, &[]), failing);
    assert_eq!(flows.work_off(home, &[]), [0, 1]);
}

#[test]
fn the_redrive_of_parts_waits_for_room_in_their_topic() {
    let mut flows = Flows::new();
    let home = flows.home;
    let small = flows.line("small", holding(2), SubscriptionRules::new());
    flows.start(after(home, vec![job(small); 2]));
    flows.work_off(small, &[0, 1]);
    flows.rig.append(small.topic, &[Message::new("x")]).unwrap();
    flows.redrive(home, 0);
    assert_eq!(flows.counts(home, 0), "0 of 2, 1 dead");
    flows.edit(small, Change::Cancel, 2);
    flows.pass(1_000);
    assert_eq!(flows.counts(home, 0), "0 of 2");
    assert_eq!(flows.work_off(small, &[]), [0, 1]);
    assert_eq!(flows.work_off(home, &[]), [0]);
}

#[test]
fn cancelling_a_follow_up_cancels_its_unfinished_parts() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    let parts =
        vec![after(home, vec![job(work); 20]), within(1, after(home, vec![job(work)])), job(work)];
    flows.start(after(home, parts));
    flows.pass(1);
    let running = flows.take(work);
    flows.ack(work, running[0]);
    assert_eq!(flows.edit(home, Change::Cancel, 0), Changed);
    flows.round();
    assert!(flows.rig.view(work.sub).backlog > 0, "one step is not enough");
    flows.rig.restart_from_snapshot();
    assert_eq!(flows.counts(home, 1), "1 of 20, 19 removed");
    assert_eq!(flows.counts(home, 0), "0 of 3, 1 dead, 2 removed");
    assert_eq!([home, work].map(|it| flows.rig.view(it.sub).backlog), [0, 0]);
    let join = flows.send(Some((work, running[1])), vec![joining(job(work))]);
    assert_eq!(join.unwrap_err().code, ErrorCode::LeaseLost);
    let part = flows.rig.queue.explain(work.sub, Offset(19), flows.rig.now).unwrap();
    assert_eq!(part.outcome, Some(MessageOutcome::Cancelled));
    assert_eq!(part.finished_by.as_deref(), Some("ops"));
}

#[test]
fn a_cancel_needs_the_right_to_every_topic_that_it_reaches() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.start(after(home, vec![after(home, vec![job(work)])]));
    flows.start(after(home, vec![job(home)]));
    let limited = token(&["admin:home", "read:work"]);
    let full = token(&["admin:*"]);
    let collection = Collection::Subscription(home.sub);
    let queue = &flows.rig.queue;
    let check = |at, limits| queue.check_reach(&collection, &Change::Cancel, &[Offset(at)], limits);
    let error = check(0, &limited).unwrap_err();
    assert!(error.code == ErrorCode::Unauthorized && error.message.contains("\"work\""));
    assert!(check(0, &full).is_ok() && check(2, &limited).is_ok());

    // A record without rights reaches nothing.
    let record = queue.edit_record(collection.clone(), Change::Cancel, &[Offset(2)], flows.rig.now);
    let Applied::Edited(results) = flows.rig.apply(&record.unwrap()) else {
        panic!("the edit was refused");
    };
    assert_eq!(results[0].result, PartsForbidden);

    let status = flows.edit_all(home, Change::Cancel, &limited);
    assert_eq!((status.changed, status.skipped), (2, 2));
    assert!(flows.is_waiting(home, 0) && flows.rig.view(work.sub).backlog == 1);
    flows.edit_all(home, Change::Cancel, &full);
    assert_eq!(flows.rig.view(work.sub).backlog, 0);
    assert!(flows.rig.queue.groups.rights.is_empty());
}

#[test]
fn a_cancel_leaves_a_part_that_joins_in_a_topic_beyond_its_rights() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.start(after(home, vec![job(home)]));
    let lease = flows.take(home)[0];
    let collection = Collection::Subscription(home.sub);
    let now = flows.rig.now;
    let cancel = (flows.rig.queue).edit_record(collection, Change::Cancel, &[Offset(0)], now);
    flows.operate(&cancel.unwrap(), &token(&["admin:home"]));
    let joins = vec![joining(job(work)), joining(job(home))];
    flows.send(Some((home, lease)), joins).unwrap();
    assert_eq!(flows.counts(home, 0), "1 of 3, 1 removed");
    assert_eq!(flows.work_off(work, &[]), [0]);
}

#[test]
fn a_bulk_redrive_skips_a_follow_up_whose_parts_it_may_not_reach() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.start_with(1);
    flows.work_off(work, &[0]);
    flows.redrive_all(home, &token(&["admin:home"]));
    assert_eq!([home, work].map(|it| flows.state(it, 0)), [MessageState::Dead; 2]);
    flows.redrive_all(home, &TokenLimits::default());
    assert_eq!(flows.work_off(work, &[]), [0]);
    assert_eq!(flows.work_off(home, &[]), [0]);
}
