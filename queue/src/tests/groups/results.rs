//! The listing of parts, their results, and when a group is forgotten.

use millpond_protocol::call::{MessageOutcome, PartFilter, PartState, PurgeFinished};

use super::*;
use crate::limits::GROUP_RECHECK_MS;

impl Flows {
    /// Returns the result of each part of the first follow-up, or the reason why it is gone.
    fn results(&mut self) -> Vec<Result<Option<String>, String>> {
        self.settle();
        let mut call = ListParts::new("");
        call.results = true;
        let parts = self.list(self.home, 0, &call).unwrap().parts.into_iter();
        Vec::from_iter(parts.map(|it| it.result_error.map_or(Ok(it.result), Err)))
    }

    /// Acknowledges the next jobs, each with its offset as its result.
    fn return_offsets(&mut self, line: Line) {
        for lease in self.take(line) {
            self.ack_with(line, lease, &lease.offset.to_string());
        }
    }

    fn erase(&mut self, line: Line, offset: u64) {
        let outcome = self.rig.apply(&Record::EraseFinished {
            subscription: line.sub,
            offsets: vec![Offset(offset)],
            before: self.rig.now.next(),
        });
        assert_eq!(outcome, Applied::Purged { count: 1 });
    }
}

fn returned(json: &str) -> Result<Option<String>, String> {
    Ok(Some(json.to_owned()))
}

#[test]
fn parts_are_listed_in_the_order_of_adding_by_page_and_by_state() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.start(after(home, [work, home, work, work].map(job).into()));
    flows.edit(work, Change::Cancel, 2);
    flows.work_off(work, &[1]);
    let mut call = ListParts::new("");
    let page = flows.list(home, 0, &call).unwrap();
    let rows = page.parts.iter();
    let rows = Vec::from_iter(rows.map(|it| (&*it.topic, it.state, it.error.as_deref())));
    let expected = [
        ("work", PartState::Succeeded, None),
        ("home", PartState::Unfinished, None),
        ("work", PartState::Dead, Some("broken")),
        ("work", PartState::Removed, None),
    ];
    assert_eq!((rows, page.next), (expected.into(), None));
    let id = flows.rig.queue.message_id((work.topic, Offset(1)));
    assert_eq!(page.parts[2].id, id.to_string());
    assert_eq!(page.parts[2].task.as_deref(), Some("task"));

    call.limit = 1;
    call.state = Some(PartFilter::Failed);
    for (from, index, next) in [(0, 2, Some(3)), (3, 3, None)] {
        call.from = from;
        let page = flows.list(home, 0, &call).unwrap();
        assert_eq!((page.parts[0].index, page.parts.len(), page.next), (index, 1, next));
    }
    call.from = u64::MAX;
    assert_eq!(flows.list(home, 0, &call).unwrap().parts, []);
    assert_eq!(flows.list(work, 0, &call).unwrap_err().code, ErrorCode::OffsetOutOfRange);
    for limit in [0, 1_001] {
        call.limit = limit;
        assert_eq!(flows.list(home, 0, &call).unwrap_err().code, ErrorCode::Malformed);
    }
}

#[test]
fn a_listing_needs_the_right_to_read_every_topic_in_it() {
    let mut flows = Flows::new();
    flows.start_with(1);
    let id = (flows.home.topic, Offset(0));
    let call = ListParts::new("");
    let list = |scopes: &[&str]| flows.rig.queue.list_parts(id, &call, &token(scopes));
    assert!(list(&["read:home", "read:work"]).is_ok());
    for (scope, missing) in [("admin:home", "\"work\""), ("read:work", "\"home\"")] {
        let error = list(&[scope]).unwrap_err();
        assert!(error.code == ErrorCode::Unauthorized && error.message.contains(missing));
    }
}

#[test]
fn a_page_of_large_results_ends_at_about_a_mebibyte() {
    let mut flows = Flows::on(Rig::large());
    let home = flows.home;
    let work = flows.work;
    flows.start_with(30);
    for _ in 0..3 {
        for lease in flows.take(work) {
            flows.ack_with(work, lease, &"1".repeat(60_000));
        }
    }
    let mut call = ListParts::new("");
    assert_eq!(flows.list(home, 0, &call).unwrap().parts[29].result, None);
    call.results = true;
    assert_eq!(flows.list(home, 0, &call).unwrap().next, Some(18));
}

#[test]
fn results_outlast_the_history_of_their_parts() {
    for history_ms in [0, HOUR_MS] {
        let mut flows = Flows::new();
        let home = flows.home;
        let work = flows.work;
        flows.set_history(work, history_ms);
        flows.start(after(home, vec![job(work), job(work), job(home)]));
        flows.return_offsets(work);
        flows.pass(6 * DAY_MS);
        flows.rig.restart_from_snapshot();
        assert!(!flows.rig.queue.remembers(work.topic, Offset(0)));
        let last = flows.take(home)[0];
        flows.ack(home, last);
        assert_eq!(flows.take(home)[0].offset, Offset(0));
        assert_eq!(flows.results(), [returned("0"), returned("1"), Ok(None)]);
    }
}

#[test]
fn erasing_or_purging_a_part_takes_its_result_and_says_so() {
    let mut flows = Flows::new();
    let work = flows.work;
    flows.start_with(2);
    flows.return_offsets(work);
    flows.erase(work, 0);
    let results = flows.results();
    assert!(results[0].as_ref().is_err_and(|it| it.contains("removed on request")));
    assert_eq!(results[1], returned("1"));
    flows.rig.apply(&Record::TopicPurge { topic: work.topic });
    assert!(flows.results()[1].as_ref().is_err_and(|it| it.contains("purged")));
    assert_eq!(flows.counts(flows.home, 0), "2 of 2");
}

#[test]
fn an_erasure_finds_the_results_that_have_outlasted_their_history() {
    let mut flows = Flows::new();
    let work = flows.work;
    flows.start_with(4);
    let leases = flows.take(work);
    flows.ack_with(work, leases[1], "1");
    flows.ack_with(work, leases[2], "2");
    flows.pass(3 * DAY_MS);
    flows.pass(HOUR_MS);
    let lease = flows.take(work)[0];
    flows.ack_with(work, lease, "0");
    let selected = |flows: &Flows, change: fn(&mut PurgeFinished)| {
        let mut call = PurgeFinished::new("work", "run", &[MessageOutcome::Acked]);
        change(&mut call);
        let erasure = flows.rig.queue.plan_erasure(work.sub, &call).unwrap();
        Vec::from_iter(erasure.offsets.iter().map(|offset| offset.0))
    };
    assert_eq!(selected(&flows, |_| ()), [0, 1, 2]);
    assert_eq!(selected(&flows, |it| it.offset = Some(Offset(1))), [1]);
    assert_eq!(selected(&flows, |it| it.tasks = Some(vec!["other".to_owned()])), NONE);
    flows.erase(work, 1);
    assert_eq!(selected(&flows, |_| ()), [0, 2]);
    let results = flows.results();
    assert!(results[1].is_err() && results[2] == returned("2"));
}

#[test]
fn a_group_is_kept_while_its_follow_up_is_dead_or_in_the_history() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    let parts = (0..40).map(|key| with_key(&key.to_string(), job(work)));
    flows.start(after(home, parts.collect()));
    flows.return_offsets(work);
    flows.work_off(work, &[39]);
    flows.pass(30 * DAY_MS);
    assert_eq!(flows.counts(home, 0), "39 of 40, 1 dead");
    flows.redrive(home, 0);
    flows.work_off(work, &[]);
    flows.work_off(home, &[]);
    flows.pass(DAY_MS - HOUR_MS);
    assert_eq!(flows.results()[9], returned("9"));
    flows.pass(DAY_MS);
    assert!(flows.list(home, 0, &ListParts::new("")).is_err());
    flows.pass(GROUP_RECHECK_MS);
    assert_eq!(flows.rows(), 0);
    assert_eq!(flows.rig.queue.groups.next_due(), None);
}

#[test]
fn kept_groups_share_the_steps_that_check_them_again() {
    let mut flows = Flows::new();
    for _ in 0..10 {
        flows.start_with(0);
        flows.work_off(flows.home, &[]);
        flows.pass(10);
    }
    // Each has its first check at a time of its own.
    flows.pass(GROUP_RECHECK_MS - 200);
    for _ in 0..30 {
        flows.pass(10);
    }
    let agenda = &flows.rig.queue.groups.agenda;
    let mut times = Vec::from_iter(agenda.keys(..).map(|(at, _)| at));
    assert_eq!(times.len(), 10);
    times.dedup();
    assert!(times.len() <= 2, "{times:?}");
}

#[test]
fn a_group_goes_with_its_erased_follow_up() {
    let mut flows = Flows::new();
    flows.start_with(2);
    flows.return_offsets(flows.work);
    flows.work_off(flows.home, &[]);
    flows.erase(flows.home, 0);
    flows.settle();
    assert_eq!(flows.rows(), 0);
}

#[test]
fn the_group_of_a_deleted_follow_up_goes_with_its_last_part() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.start_with(1);
    flows.rig.apply(&Record::TopicDelete { topic: home.topic });
    let lease = flows.take(work)[0];
    flows.send(Some((work, lease)), vec![joining(job(work))]).unwrap();
    assert_eq!(flows.work_off(work, &[]), [1]);
    assert_eq!(flows.rows(), 0);
}

#[test]
fn a_removed_part_cannot_be_read_in_a_topic_without_a_history() {
    let mut flows = Flows::new();
    let work = flows.work;
    let patch = Default::default();
    let rules = Rules::Topic(millpond_protocol::rules::TopicRules::new().history_ms(0));
    let topic = work.topic;
    let update = Record::TopicUpdate { topic, patch }.with_rules(rules);
    flows.rig.apply(&update.unwrap());
    flows.start_with(2);
    let leases = flows.take(work);
    flows.ack_with(work, leases[1], "1");
    flows.erase(work, 1);
    assert_eq!(flows.rig.queue.removed_runs(topic, 0..2, 9).pop(), Some(1..2));
}

#[test]
fn a_removed_part_cannot_be_read_after_its_subscription_was_created_again() {
    for level in [Level::Holds, Level::Successors] {
        let mut flows = Flows::on(Rig::at(level));
        let work = flows.work;
        flows.start_with(3);
        let leases = flows.take(work);
        flows.ack_with(work, leases[0], "0");
        flows.ack_with(work, leases[1], "1");
        // The third part succeeds as a copy, at offset 3.
        flows.reject(work, leases[2]);
        flows.edit_dead(work, Change::Redrive(RedriveTarget::Topic), 2);
        let copy = flows.take(work)[0];
        flows.ack_with(work, copy, "2");
        flows.delete(work);
        let work = flows.recreate(work);
        flows.erase(work, 0);
        flows.erase(work, 3);
        flows.settle();
        let remembers = |at| flows.rig.queue.remembers(work.topic, Offset(at));
        // From level 8 on, the deletion itself frees every finished part.
        assert_eq!(remembers(1), level < Level::Successors);
        assert_eq!([0, 2, 3].map(remembers), [false; 3]);
    }
}
