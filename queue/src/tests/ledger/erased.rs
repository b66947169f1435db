//! Erasing the history of selected messages: what goes, and what must not change.

use millpond_protocol::call::MessageOutcome::{self, Acked, Cancelled, Dead, Purged, Skipped};
use millpond_protocol::call::{EditResult, PurgeFinished};

use super::remembered::HOUR_MS;
use super::*;
use crate::Erasure;
use crate::limits::STEP_ROWS_MAX;
use crate::tests::snapshot::tables::Disk;

impl Case {
    fn erasure(&self, outcomes: &[MessageOutcome]) -> Erasure {
        let call = PurgeFinished::new("t", "s", outcomes);
        self.rig.queue.plan_erasure(self.sub, &call).unwrap()
    }

    fn erase(&mut self, erasure: Erasure) -> u64 {
        match self.rig.apply(&Record::EraseFinished {
            subscription: erasure.subscription,
            offsets: erasure.offsets,
            before: erasure.before,
        }) {
            Applied::Purged { count } => count,
            other => panic!("{other:?}"),
        }
    }

    fn edit_own(&mut self, change: Change, offsets: &[u64]) -> Vec<EditResult> {
        self.rig.edit(&Collection::Subscription(self.sub), change, offsets)
    }
}

#[test]
fn an_erased_message_frees_its_body_and_leaves_its_neighbors_and_the_ledger() {
    let mut case = Case::with_history();
    case.publish("abc");
    case.consume(3, None);
    let disk = Disk::default();
    let ledger = case.rig.queue.ledger(case.sub);
    disk.write(&mut case.rig.queue);
    let mut erasure = case.erasure(&[Acked]);
    erasure.offsets = vec![Offset(1), Offset(1), Offset(99)];
    assert_eq!([case.erase(erasure.clone()), case.erase(erasure)], [1, 0]);
    assert_eq!(case.finished(None), [2, 0]);
    assert_eq!(case.story(1), "not_retained");
    assert!(case.keeps_body(0) && !case.keeps_body(1));
    assert_eq!(case.rig.queue.ledger(case.sub), ledger);
    disk.write(&mut case.rig.queue);
    assert_eq!(disk.restore().remembered().messages, 2);
}

#[test]
fn an_offset_selects_only_its_own_message() {
    let mut case = Case::with_history();
    case.publish("abc");
    case.consume(3, None);
    let mut call = PurgeFinished::new("t", "s", &[Acked]);
    call.offset = Some(Offset(1));
    for count in [1, 0] {
        let erasure = case.rig.queue.plan_erasure(case.sub, &call).unwrap();
        assert_eq!((erasure.next, case.erase(erasure)), (None, count));
    }
    assert_eq!(case.finished(None), [2, 0]);
}

#[test]
fn neither_a_seek_nor_an_edit_brings_back_an_erased_cancelled_message() {
    let mut case = Case::with_history();
    case.retain(case.topic);
    case.publish("ab");
    case.fail("timeout");
    case.edit_own(Change::Cancel, &[1]);
    case.consume(1, None);
    assert_eq!(case.erase(case.erasure(&[Cancelled])), 1);
    assert_eq!(case.finished(None), [0]);
    assert_eq!(case.erase(case.erasure(&[Acked])), 1);
    assert!(case.finished(None).is_empty() && case.erasure(&[Skipped]).offsets.is_empty());
    assert_eq!([case.story(0), case.story(1)], ["not_retained"; 2]);
    assert_eq!(case.edit_own(Change::RunAgain, &[0, 1]), [EditResult::NotRetained; 2]);

    // The retention still promises a replay of the acked one.
    let subscription = case.sub;
    let to = StartPosition::Earliest;
    case.rig.apply(&Record::SubscriptionSeek { subscription, to });
    assert!(case.rig.queue.subscriptions[&case.sub].is_finished(1));
    assert_eq!(case.consume(1, None), [0]);
    assert_eq!(case.story(0), "acked by consumer-1");
    case.pass(3 * HOUR_MS);
    assert_eq!(case.runs(), 0);
}

#[test]
fn a_message_that_runs_again_after_its_selection_is_not_erased() {
    let mut case = Case::with_history();
    case.publish("abc");
    case.consume(3, None);
    let erasure = case.erasure(&[Acked]);
    case.edit_own(Change::RunAgain, &[0, 1]);
    assert_eq!(case.consume(1, None), [0]);
    assert_eq!(case.erase(erasure), 1);
    assert_eq!(case.finished(None), [0]);
    assert!(case.keeps_body(1));
}

#[test]
fn another_subscription_keeps_its_history_of_an_erased_message() {
    let mut case = Case::with_history();
    let other = subscribe(&mut case.rig, case.topic, "other", SubscriptionRules::new());
    case.rig.consumer(other, 2, 0);
    case.publish("a");
    case.consume(1, None);
    case.consume_in(other, 2, 1, None);
    assert_eq!(case.erase(case.erasure(&[Acked])), 1);
    assert!(case.finished(None).is_empty() && case.keeps_body(0));
    case.sub = other;
    assert_eq!(case.finished(None), [0]);
}

#[test]
fn a_long_run_is_erased_in_steps_and_leaves_no_row() {
    let mut case = Case::with_history();
    let step = STEP_ROWS_MAX as u64;
    case.rig.is_large = true;
    case.rig.publish(case.topic, step + 10);
    case.rig.lease(case.sub, 1, 0, step as u32 + 10);
    case.rig.acks(case.sub, 1, &[(0, 1, step as u32 + 10)]);
    let topic = case.topic;
    let keep = step + 7;
    case.rig.apply(&Record::ForgetFinished { topic, keep });
    for expected in [(Some(Offset(step + 3)), step), (None, 7)] {
        let erasure = case.erasure(&[Acked]);
        assert_eq!((erasure.next, case.erase(erasure)), expected);
    }
    assert_eq!((case.runs(), case.rig.queue.remembered().messages), (0, 0));
}

#[test]
fn nothing_is_erased_without_valid_outcomes() {
    let refusal = |outcomes: &[MessageOutcome]| {
        let case = Case::with(Level::NEWEST, SubscriptionRules::new());
        let call = PurgeFinished::new("t", "s", outcomes);
        case.rig.queue.plan_erasure(case.sub, &call).unwrap_err().to_string()
    };

    assert!(refusal(&[Dead, Purged]).contains("one or more"));
    assert!(refusal(&[Purged]).contains("one or more"));
    assert!(refusal(&[]).contains("one or more"));
}
