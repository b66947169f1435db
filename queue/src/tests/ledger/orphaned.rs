//! The finished messages of a deleted subscription, which nothing lists and so no one could erase.

use millpond_protocol::call::{MessageOutcome, PurgeFinished};

use super::remembered::HOUR_MS;
use super::*;
use crate::limits::STEP_ROWS_MAX;

impl Case {
    fn delete_and_forget(&mut self, subscription: SubscriptionId) {
        self.rig.apply(&Record::SubscriptionDelete { subscription });
        self.forget_orphans();
    }

    fn forget_orphans(&mut self) {
        while let Some(record) = self.rig.queue.continue_forgetting() {
            self.rig.apply(&record);
        }
        self.settle_down();
    }

    fn bodies<const N: usize>(&self) -> [bool; N] {
        std::array::from_fn(|offset| self.keeps_body(offset as u64))
    }

    fn add_other(&mut self) -> SubscriptionId {
        let other = subscribe(&mut self.rig, self.topic, "other", SubscriptionRules::new());
        self.rig.consumer(other, 2, 0);
        other
    }
}

#[test]
fn a_deletion_frees_the_finished_messages_and_keeps_the_others() {
    let mut case = Case::with_history();
    case.publish("abc");
    case.consume(1, None);
    case.rig.grant(1, 2);
    case.rig.run();
    case.rig.ack(case.sub, 1, 2, 1);
    case.delete_and_forget(case.sub);
    assert_eq!(case.bodies(), [false, true, false]);
    let again = subscribe(&mut case.rig, case.topic, "s", SubscriptionRules::new());
    assert_eq!(case.rig.view(again).backlog, 1);
}

#[test]
fn a_deletion_below_level_8_frees_them_only_with_the_upgrade() {
    let mut case = Case::with(Level::Holds, SubscriptionRules::new());
    case.set_history(HOUR_MS);
    case.publish("ab");
    case.consume(1, None);
    case.delete_and_forget(case.sub);
    case.sub = case.add_other();
    case.consume_in(case.sub, 2, 1, None);
    assert_eq!(case.bodies(), [true, true]);
    case.rig.apply(&Record::Level(Level::Successors.number()));
    case.forget_orphans();
    assert_eq!(case.bodies(), [false, true]);
    assert_eq!(case.finished(None), [1]);
}

#[test]
fn a_retention_and_a_dead_letter_keep_the_messages_of_a_deleted_subscription() {
    let mut case = Case::with_history();
    case.publish_dead("a");
    case.retain(case.topic);
    case.publish("b");
    case.consume(1, None);
    case.delete_and_forget(case.sub);
    assert_eq!(case.bodies(), [true, true]);
    let other = case.add_other();
    assert_eq!(case.consume_in(other, 2, 1, None), [1]);
}

#[test]
fn another_subscription_keeps_its_own_history_however_many_runs_that_has() {
    let mut case = Case::with_history();
    case.rig.is_large = true;
    case.publish("a");
    case.consume(1, None);
    let other = case.add_other();
    let count = STEP_ROWS_MAX as u64;
    case.rig.publish(case.topic, count);
    case.consume(count, None);
    case.consume_in(other, 2, count, None);
    case.delete_and_forget(case.sub);
    assert_eq!(case.bodies(), [false, true]);
    assert_eq!(case.rig.queue.remembered().messages, count);
    case.delete_and_forget(other);
    assert_eq!(case.rig.queue.remembered().messages, 0);
}

#[test]
fn an_erased_message_goes_with_the_subscription_that_had_yet_to_finish_it() {
    let mut case = Case::with_history();
    let other = case.add_other();
    case.publish("a");
    case.consume(1, None);
    let call = PurgeFinished::new("t", "s", &[MessageOutcome::Acked]);
    let crate::Erasure { subscription, offsets, before, .. } =
        case.rig.queue.plan_erasure(case.sub, &call).unwrap();
    case.rig.apply(&Record::EraseFinished { subscription, offsets, before });
    assert_eq!(case.bodies(), [true]);
    case.delete_and_forget(other);
    assert_eq!(case.bodies(), [false]);
}
