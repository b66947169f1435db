//! Messages that nothing keeps any more, behind one that must stay.

use millpond_protocol::call::{MessageOutcome, PurgeFinished, Selection};

use super::remembered::HOUR_MS;
use super::*;
use crate::state::subscription::ledger::Cause;
use crate::{BulkActionPlan, BulkActionRate, EditRecord, SpentSearch};

impl Case {
    /// Returns a case whose message 0 is due in a month, and whose message 1 is ready.
    fn behind_reminder(history_ms: u64) -> Self {
        let mut case = Self::with(Level::NEWEST, SubscriptionRules::new());
        case.set_history(history_ms);
        case.send(Message { delay_ms: 30 * 24 * HOUR_MS, ..Message::new("reminder") });
        case.publish("a");
        case
    }

    fn remove_acked(&mut self, subscription: SubscriptionId) {
        let call = PurgeFinished::new("t", "s", &[MessageOutcome::Acked]);
        let erasure = self.rig.queue.plan_erasure(subscription, &call).unwrap();
        let outcome = self.rig.apply(&Record::EraseFinished {
            subscription,
            offsets: erasure.offsets,
            before: erasure.before,
        });
        assert_eq!(outcome, Applied::Purged { count: 1 });
    }

    /// Returns whether message 1 is out of the reach of reads and searches.
    fn is_hidden(&self) -> bool {
        let queue = &self.rig.queue;
        let found = queue.stored_slice(self.topic, Offset(1), 9).messages;
        let is_hidden = queue.removed_runs(self.topic, 0..2, 9).pop() == Some(1..2);
        assert_eq!(found.len(), if is_hidden { 1 } else { 2 });
        is_hidden
    }

    /// Does the queue's part of a pass of erasure.
    fn search_spent(&mut self) {
        let mut search = SpentSearch::default();
        let began = self.rig.now;
        while !search.is_done {
            for (topic, ranges) in self.rig.queue.search_spent(&mut search, began) {
                let record = Record::Reclaim { topic, ranges: ranges.clone() };
                self.rig.apply(&record);
                assert!(!self.rig.queue.awaits_reclaim(topic, &ranges, began));
            }
        }
    }

    fn is_replayed(&mut self) -> bool {
        self.seek(0);
        !self.rig.queue.subscriptions[&self.sub].is_finished(1)
    }
}

#[test]
fn a_removed_message_is_gone_at_once() {
    let mut case = Case::behind_reminder(HOUR_MS);
    case.consume(1, None);
    case.remove_acked(case.sub);
    assert!(case.is_hidden() && !case.is_replayed());
}

#[test]
fn a_message_is_gone_when_its_history_ends_but_stays_in_a_topic_without_one() {
    for (history_ms, is_gone) in [(HOUR_MS, true), (0, false)] {
        let mut case = Case::behind_reminder(history_ms);
        case.consume(1, None);
        case.pass(HOUR_MS - 1_000);
        assert!(!case.is_hidden());
        case.pass(HOUR_MS);
        assert_eq!((case.is_hidden(), !case.is_replayed()), (is_gone, is_gone));
    }
}

#[test]
fn the_error_that_has_opened_a_breaker_goes_once_that_has_closed() {
    let mut case = Case::with(Level::NEWEST, SubscriptionRules::new().breaker_codes([5]));
    let topic = case.topic;
    let ranges = Vec::new();
    let has_error_after_pass = |case: &mut Case| {
        let ranges = ranges.clone();
        case.rig.apply(&Record::Reclaim { topic, ranges });
        case.rig.queue.subscriptions[&case.sub].flow.opened_by.is_some()
    };
    case.publish("a");
    case.fail("timeout");
    assert!(has_error_after_pass(&mut case));
    for _ in 0..4 {
        case.publish("b");
        case.rig.wait(HOUR_MS);
        case.consume(1, None);
    }
    assert!(!has_error_after_pass(&mut case));
}

#[test]
fn a_retention_keeps_a_removed_message_until_it_ends() {
    let mut case = Case::behind_reminder(1_000);
    case.retain(case.topic);
    case.consume(1, None);
    case.remove_acked(case.sub);
    case.pass(HOUR_MS - 1_000);
    assert!(!case.is_hidden());
    case.pass(2_000);
    assert!(case.is_hidden() && !case.is_replayed());
}

#[test]
fn a_dead_letter_keeps_its_message_until_it_is_purged() {
    let mut case = Case::behind_reminder(HOUR_MS);
    case.consume(1, Some(reject()));
    case.pass(2 * HOUR_MS);
    assert!(!case.is_hidden());
    let topic = case.dead_topic();
    case.rig.apply(&Record::TopicPurge { topic });
    case.settle_down();
    assert!(case.is_hidden());
}

#[test]
fn another_subscription_keeps_a_message_until_it_removes_it_too_or_is_deleted() {
    for is_deleted in [false, true] {
        let mut case = Case::behind_reminder(HOUR_MS);
        let other = subscribe(&mut case.rig, case.topic, "other", SubscriptionRules::new());
        case.consume(1, None);
        if is_deleted {
            case.pass(2 * HOUR_MS);
            assert!(!case.is_hidden());
            let subscription = other;
            case.rig.apply(&Record::SubscriptionDelete { subscription });
            case.settle_down();
        } else {
            case.rig.consumer(other, 2, 0);
            case.consume_in(other, 2, 1, None);
            case.remove_acked(case.sub);
            assert!(!case.is_hidden());
            case.remove_acked(other);
        }
        assert!(case.is_hidden());
    }
}

#[test]
fn a_message_is_gone_when_the_last_subscription_passes_it_without_remembering_it() {
    for cause in [Cause::NotAddressed, Cause::Dropped, Cause::Purged] {
        let mut case = Case::behind_reminder(HOUR_MS);
        let other = subscribe(&mut case.rig, case.topic, "other", SubscriptionRules::new());
        case.consume(1, None);
        case.pass(2 * HOUR_MS);
        assert!(!case.is_hidden());
        case.rig.queue.finish(other, 1..2, cause);
        case.settle_down();
        assert!(case.is_hidden(), "{cause:?}");
        // No record has finished the message, so a replay of the log would give another state.
        case.rig.is_large = true;
    }
}

#[test]
fn a_copy_and_its_earlier_forms_go_when_it_is_removed_or_its_history_ends() {
    for is_removed in [false, true] {
        let mut case = Case::behind_reminder(HOUR_MS);
        for _ in 0..2 {
            case.consume(1, Some(reject()));
            case.redrive(RedriveTarget::Topic);
        }
        assert_eq!(case.consume(1, None), [3]);
        assert_eq!(case.rig.queue.removed_runs(case.topic, 0..4, 9), []);
        if is_removed {
            case.remove_acked(case.sub)
        } else {
            case.pass(2 * HOUR_MS)
        }
        let queue = &case.rig.queue;
        assert_eq!(queue.removed_runs(case.topic, 0..4, 9).pop(), Some(1..4));
        assert!(queue.is_reclaimed(case.topic, Offset(1), Offset(4)));
    }
}

#[test]
fn a_copy_that_has_died_outlasts_its_history_and_can_be_redriven() {
    let mut case = Case::behind_reminder(HOUR_MS);
    case.consume(1, Some(reject()));
    case.redrive(RedriveTarget::Topic);
    case.consume(1, Some(reject()));
    case.pass(2 * HOUR_MS);
    case.redrive(RedriveTarget::Subscription);
    assert_eq!(case.rig.queue.body_of(case.topic, Offset(2)).1, Offset(1));
    assert_eq!(case.consume(1, Some(reject())), [2]);
    case.pass(2 * HOUR_MS);
    let topic = case.dead_topic();
    case.rig.apply(&Record::TopicPurge { topic });
    case.settle_down();
    assert!(case.rig.queue.is_reclaimed(case.topic, Offset(1), Offset(3)));
}

#[test]
fn one_pass_reclaims_a_copy_and_its_body_in_a_topic_without_a_history() {
    let mut case = Case::behind_reminder(0);
    case.consume(1, Some(reject()));
    case.redrive(RedriveTarget::Topic);
    case.consume(1, None);
    case.search_spent();
    assert!(case.rig.queue.is_reclaimed(case.topic, Offset(1), Offset(3)));
}

#[test]
fn a_pass_erases_what_an_ended_bulk_action_has_looked_for() {
    let mut case = Case::new();
    let filter = |conditions: &[&str]| Filter::new(conditions).unwrap();
    let selection = Selection::all().search("ada").error_contains("ada");
    let plan = BulkActionPlan {
        topic: "t".to_owned(),
        subscription: Some("s".to_owned()),
        collection: Collection::Subscription(case.sub),
        change: Change::Cancel,
        selection: selection.filter(filter(&["millpond-task=mail", "@key=ada"])),
        limit: None,
        rate: BulkActionRate::Unlimited,
    };
    case.rig.apply(&EditRecord::StartBulkAction(plan).into());
    case.rig.apply(&Record::TopicDelete { topic: case.topic });
    case.search_spent();
    let erased = Selection::all().search("(erased)").error_contains("(erased)");
    let status = case.rig.queue.bulk_action_status(1).unwrap();
    assert_eq!(status.selection, erased.filter(filter(&["millpond-task=mail"])));
}
