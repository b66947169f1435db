//! However a job returns, it is still part of its group.

use super::*;
use EditResult::{Changed, Finished, PartsForbidden, Unfinished, WaitsForParts};

const TO_TOPIC: Change = Change::Redrive(RedriveTarget::Topic);

impl Flows {
    /// Returns the result of each listed part.
    fn latest_results(&mut self, line: Line, offset: u64) -> Vec<Option<String>> {
        self.settle();
        let mut call = ListParts::new("");
        call.results = true;
        let parts = self.list(line, offset, &call).unwrap().parts;
        parts.into_iter().map(|part| part.result).collect()
    }

    fn ack_all_with(&mut self, line: Line, json: &str) {
        for lease in self.take(line) {
            self.ack_with(line, lease, json);
        }
    }

    /// Checks that nothing is left of the groups once their history is over.
    fn expect_no_rows(&mut self) {
        (0..2).for_each(|_| self.pass(31 * DAY_MS));
        assert_eq!(self.rows(), 0);
    }
}

fn json(texts: &[&str]) -> Vec<Option<String>> {
    texts.iter().map(|it| Some((*it).to_owned())).collect()
}

#[test]
fn a_replayed_follow_up_waits_for_the_parts_that_return_with_it() {
    let mut flows = Flows::new();
    let kept = flows.line("kept", retaining(), SubscriptionRules::new());
    flows.start(after(kept, vec![job(kept); 2]));
    flows.seek(kept, StartPosition::Latest);
    // It is skipped before the first replay, and has succeeded before the second.
    for result in ["1", "2"] {
        flows.seek(kept, StartPosition::Earliest);
        assert!(flows.is_waiting(kept, 0));
        flows.ack_all_with(kept, result);
        assert_eq!(flows.latest_results(kept, 0), json(&[result; 2]));
        assert_eq!(flows.work_off(kept, &[]), [0]);
    }
    assert_eq!(flows.counts(kept, 0), "2 of 2");
}

#[test]
fn the_latest_successful_result_is_read() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.start_with(1);
    flows.ack_all_with(work, "1");
    flows.edit(work, Change::RunAgain, 0);
    assert_eq!(flows.latest_results(home, 0), json(&["1"]));
    flows.work_off(work, &[0]);
    assert_eq!(flows.latest_results(home, 0), json(&["1"]));
    flows.work_off(home, &[]);
    // The follow-up's retry reaches the run that has died.
    flows.edit(home, Change::RunAgain, 0);
    assert!(flows.is_waiting(home, 0));
    flows.ack_all_with(work, "2");
    assert_eq!(flows.latest_results(home, 0), json(&["2"]));
    flows.edit(work, Change::RunAgain, 0);
    flows.work_off(work, &[]);
    assert_eq!(flows.latest_results(home, 0), [None]);
    assert_eq!(flows.counts(home, 0), "1 of 1");
}

#[test]
fn copies_take_the_places_of_a_dead_part_and_of_its_follow_up() {
    type Copy = fn(&mut Flows, Line, u64);
    let ways: [Copy; 3] = [
        |flows, line, at| _ = flows.resend(line, at, RedriveTarget::Subscription),
        |flows, line, at| _ = flows.resend(line, at, RedriveTarget::Topic),
        |flows, line, at| assert_eq!(flows.edit_dead(line, TO_TOPIC, at), Changed),
    ];
    for (nth, copy) in ways.into_iter().enumerate() {
        let mut flows = Flows::new();
        let home = flows.home;
        let work = flows.work;
        let sub = flows.rig.sub(home.topic, "other");
        flows.start_with(2);
        flows.work_off(work, &[0, 1]);
        copy(&mut flows, work, 0);
        copy(&mut flows, home, 0);
        flows.rig.restart_from_snapshot();
        assert!(flows.is_waiting(home, 1));
        assert_eq!(flows.work_off(Line { sub, ..home }, &[]), NONE);
        assert_eq!(flows.edit(home, Change::RunAgain, 0), WaitsForParts);
        flows.ack_all_with(work, "7");
        assert_eq!(flows.work_off(home, &[1]), [1]);

        // It moves on with each copy, and its parts name it by its present ID.
        ways[(nth + 1) % 3](&mut flows, home, 1);
        assert_eq!(flows.counts(home, 2), "2 of 2");
        let queue = &flows.rig.queue;
        let body = queue.body_of(home.topic, Offset(2));
        let part_of = queue.part_of(work.sub, Offset(2)).unwrap();
        assert_eq!(part_of.id, queue.message_id(body).to_string());
        assert_eq!(flows.latest_results(home, body.1.0), json(&["7"; 2]));
        assert_eq!(flows.work_off(home, &[]), [2]);
        flows.work_off(Line { sub, ..home }, &[]);
        flows.expect_no_rows();
    }
}

#[test]
fn no_other_subscription_gets_the_copy_of_a_follow_up_that_died_in_its_own_run() {
    let ways: [fn(&mut Flows); 2] = [
        |flows| _ = flows.resend(flows.home, 0, RedriveTarget::Topic),
        |flows| assert_eq!(flows.edit_dead(flows.home, TO_TOPIC, 0), Changed),
    ];
    for copy in ways {
        let mut flows = Flows::on(Rig::new());
        let home = flows.home;
        let work = flows.work;
        let other = Line { sub: flows.rig.sub(home.topic, "other"), ..home };
        flows.start_with(1);
        flows.work_off(work, &[]);
        assert_eq!(flows.work_off(home, &[0]), [0]);
        flows.edit(work, Change::RunAgain, 0);
        copy(&mut flows);
        assert!(flows.is_waiting(home, 1));
        assert_eq!(flows.work_off(other, &[]), NONE);
        flows.work_off(work, &[]);
        assert_eq!(flows.work_off(home, &[]), [1]);
        assert_eq!(flows.work_off(other, &[]), NONE);
    }
}

#[test]
fn a_subscription_that_is_created_again_takes_over_its_groups() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.start(partial(after(home, vec![job(work); 3])));
    let leases = flows.take(work);
    flows.ack_with(work, leases[0], "1");
    // This part is left as a copy, because its topic no longer has its offset.
    flows.reject(work, leases[1]);
    flows.settle();
    flows.redrive(work, 1);
    flows.delete(work);
    assert!(flows.is_waiting(home, 0));
    flows.delete(home);
    flows.pass(30 * DAY_MS);
    let home = flows.recreate(home);
    let work = flows.recreate(work);
    flows.rig.restart_from_snapshot();
    assert!(flows.is_waiting(home, 0));
    let leases = flows.take(work);
    flows.ack_with(work, leases[0], "2");
    flows.send(Some((work, leases[1])), vec![joining(job(work))]).unwrap();
    flows.delete(work);
    let work = flows.recreate(work);
    flows.ack_all_with(work, "3");
    assert_eq!(flows.counts(home, 0), "4 of 4");
    assert_eq!(flows.latest_results(home, 0)[0].as_deref(), Some("1"));
    assert_eq!(flows.work_off(home, &[]), [0]);
    flows.expect_no_rows();
}

#[test]
fn a_replayed_part_is_still_awaited_while_its_subscription_is_deleted() {
    let mut flows = Flows::new();
    let home = flows.home;
    let kept = flows.line("kept", retaining(), SubscriptionRules::new());
    flows.start(partial(after(home, vec![job(kept)])));
    flows.seek(kept, StartPosition::Latest);
    flows.seek(kept, StartPosition::Earliest);
    flows.settle();
    flows.delete(kept);
    assert!(flows.is_waiting(home, 0));
    let kept = flows.recreate(kept);
    assert_eq!(flows.work_off(kept, &[]), [0]);
    assert_eq!(flows.work_off(home, &[]), [0]);
}

#[test]
fn dead_letters_and_a_retried_follow_up_outlast_their_subscription() {
    let mut flows = Flows::new();
    let home = flows.home;
    flows.start(after(home, vec![job(home)]));
    flows.work_off(home, &[1]);
    flows.delete(home);
    assert_eq!(flows.edit_dead(home, TO_TOPIC, 1), Changed);
    let home = flows.recreate(home);
    assert_eq!(flows.edit_dead(home, TO_TOPIC, 0), Changed);
    assert!(flows.is_waiting(home, 3));
    assert_eq!(flows.work_off(home, &[3]), [2, 3]);
    flows.redrive(home, 3);
    flows.delete(home);
    let home = flows.recreate(home);
    assert_eq!(flows.counts(home, 4), "1 of 1");
    assert_eq!(flows.work_off(home, &[]), [4]);
    flows.expect_no_rows();
}

#[test]
fn the_second_dead_letter_of_a_follow_up_does_not_start_it_early() {
    let mut flows = Flows::new();
    let kept = flows.line("kept", retaining(), SubscriptionRules::new());
    flows.start(after(kept, vec![job(kept)]));
    assert_eq!(flows.work_off(kept, &[1]), [1]);
    flows.delete(kept);
    let kept = flows.recreate(kept);
    assert_eq!(flows.work_off(kept, &[1]), [1]);
    // The follow-up now has the dead letters 1 and 3.
    let letters = flows.dead_letters(kept);
    assert_eq!(flows.edit_in(letters.clone(), TO_TOPIC, 1), Changed);
    for change in [TO_TOPIC, Change::Redrive(RedriveTarget::Subscription)] {
        assert_eq!(flows.edit_in(letters.clone(), change, 3), WaitsForParts);
    }
    assert!(flows.is_waiting(kept, 2));
    assert_eq!(flows.work_off(kept, &[]), [1, 2]);
}

#[test]
fn the_parts_of_a_deleted_subscription_end_when_their_topic_gives_them_up() {
    let ways: [fn(&mut Flows); 4] = [
        |flows| _ = flows.edit(flows.home, Change::Cancel, 0),
        |flows| _ = flows.rig.apply(&Record::TopicPurge { topic: flows.work.topic }),
        |flows| _ = flows.rig.apply(&Record::TopicDelete { topic: flows.work.topic }),
        |flows| {
            let sub = flows.rig.sub(flows.work.topic, "other");
            flows.work_off(Line { sub, ..flows.work }, &[]);
        },
    ];
    for give_up in ways {
        let mut flows = Flows::new();
        flows.start_with(1);
        flows.delete(flows.work);
        assert_eq!(flows.counts(flows.home, 0), "0 of 1");
        give_up(&mut flows);
        assert_eq!(flows.counts(flows.home, 0), "0 of 1, 1 removed");
    }
}

#[test]
fn a_dead_part_can_join_for_as_long_as_it_has_its_dead_letter() {
    // The second group is older than the upgrade.
    for level in [Level::NEWEST, Level::Outages] {
        let mut flows = Flows::on(Rig::at(level));
        let home = flows.home;
        let work = flows.work;
        flows.start(partial(after(home, vec![job(work); 30])));
        flows.work_off(work, &[28, 29]);
        flows.work_off(home, &[]);
        flows.rig.apply(&Record::Level(Level::NEWEST.number()));
        (0..2).for_each(|_| flows.pass(30 * DAY_MS));
        flows.redrive(work, 28);
        let lease = Some((work, flows.take(work)[0]));
        flows.send(lease, vec![joining(job(work))]).unwrap();
        assert_eq!(flows.work_off(work, &[]), [30]);
        flows.edit_dead(work, Change::Purge, 29);
        flows.expect_no_rows();
    }
}

#[test]
fn a_cancel_reaches_the_parts_of_a_follow_up_that_has_ended() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.start(after(home, vec![within(1, after(home, vec![job(work)]))]));
    flows.start(partial(within(1, after(home, vec![job(work)]))));
    flows.pass(1);
    assert_eq!(flows.work_off(home, &[]), [2]);
    for offset in [0, 2] {
        assert_eq!(flows.edit(home, Change::Cancel, offset), Changed);
    }
    assert_eq!(flows.work_off(work, &[]), NONE);
    assert_eq!(flows.state(home, 0), MessageState::Dead);
    assert_eq!(flows.edit(home, Change::Cancel, 2), Finished);
}

#[test]
fn a_retry_reaches_the_dead_parts_of_a_follow_up_that_is_not_dead() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.start(partial(after(home, vec![job(work); 2])));
    assert_eq!(flows.edit(home, Change::RunAgain, 0), Unfinished);
    let leases = flows.take(work);
    flows.reject(work, leases[0]);
    let collection = Collection::Subscription(home.sub);
    let now = flows.rig.now;
    let record = (flows.rig.queue).edit_record(collection, Change::RunAgain, &[Offset(0)], now);
    let outcome = flows.operate(&record.unwrap(), &token(&["admin:home"]));
    assert!(matches!(outcome, Applied::Edited(it) if it[0].result == PartsForbidden));
    assert_eq!(flows.edit(home, Change::RunAgain, 0), Changed);
    assert_eq!(flows.work_off(work, &[0]), [0]);
    flows.ack(work, leases[1]);
    assert_eq!(flows.work_off(home, &[]), [0]);
    assert_eq!(flows.edit(home, Change::RunAgain, 0), Changed);
    assert!(flows.is_waiting(home, 0));
    assert_eq!(flows.work_off(work, &[]), [0]);
    assert_eq!(flows.work_off(home, &[]), [0]);
}

#[test]
fn a_retry_leaves_out_a_part_that_an_operator_has_removed() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.start_with(3);
    let leases = flows.take(work);
    flows.reject(work, leases[0]);
    flows.edit_dead(work, Change::Purge, 0);
    flows.reject(work, leases[1]);
    flows.ack_with(work, leases[2], "2");
    assert_eq!(flows.error(home, 0), "2 of 3 parts died", "the removal alone starts nothing");
    flows.redrive(home, 0);
    flows.work_off(work, &[1]);
    assert_eq!(flows.error(home, 0), "1 of 2 parts died");
    flows.redrive(home, 0);
    flows.ack_all_with(work, "1");
    assert_eq!(flows.latest_results(home, 0), json(&["1", "2"]));
    assert_eq!(flows.work_off(home, &[]), [0]);
    flows.expect_no_rows();
}
