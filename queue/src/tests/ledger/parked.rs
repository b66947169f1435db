//! Parked messages, which have died in a subscription without a dead-letter topic.

use millpond_protocol::call::EditResult;
use millpond_protocol::name::default_dead_letter;

use super::remembered::HOUR_MS;
use super::*;
use crate::tests::dead::hooks::hook_has_run;
use crate::{BulkOperation, BulkRecord, DeadLetterLink, QueueChange, SqsQueueRecord};

/// Returns the change that names an SQS queue's dead-letter topic, or returns to the default.
fn link(topic: Option<&str>) -> QueueChange {
    let link = topic.map(|topic| DeadLetterLink { topic: topic.into(), max_deliveries: 100 });
    QueueChange { dead_letter: Some(link), ..QueueChange::default() }
}

impl Case {
    /// Takes away the subscription's dead-letter topic, by making the default one lead back to its own.
    fn start_parking(&mut self) {
        self.rig.topic("spill");
        self.relink(Some("spill"));
        let create = SqsQueueRecord::Create {
            topic: default_dead_letter("t", "s"),
            subscription: "s".into(),
            change: link(Some("t")),
        };
        self.rig.apply(&Record::SqsQueue(Box::new(create)));
        self.relink(None);
    }

    /// Gives the subscription a dead-letter topic, and exceeds a limit of one message.
    fn overflow_to_dead_letters(&mut self) {
        self.relink(Some("spill"));
        self.limit(1, OnLimit::DeadLetter);
        self.publish("b");
    }

    fn relink(&mut self, topic: Option<&str>) {
        let update = SqsQueueRecord::Update { subscription: self.sub, change: link(topic) };
        self.rig.apply(&Record::SqsQueue(Box::new(update)));
        let linked = self.rig.view(self.sub).dead_letter;
        assert_eq!(linked, topic.unwrap_or_default());
    }
}

/// Returns a subscription that parks, with a redriven message whose offset the topic has removed.
fn with_returned() -> Case {
    let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
    case.publish_dead("a");
    case.redrive(RedriveTarget::Subscription);
    case.start_parking();
    assert_eq!(case.rig.queue.first_kept(case.topic), Offset(1));
    case
}

#[test]
fn a_message_that_runs_again_and_is_parked_stays_for_the_next_subscription() {
    for (is_retained, place) in [(false, 1), (true, 0)] {
        let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
        case.set_history(HOUR_MS);
        case.start_parking();
        if is_retained {
            case.retain(case.topic);
        }
        case.publish("a");
        case.consume(1, None);
        let subscription = case.sub;
        let all = Collection::Subscription(case.sub);
        case.rig.edit(&all, Change::RunAgain, &[0]);
        case.consume(1, Some(reject()));
        assert_eq!(case.rig.edit(&all, Change::RunAgain, &[place]), [EditResult::Dead]);
        case.rig.apply(&Record::SubscriptionDelete { subscription });
        case.pass(3 * HOUR_MS);
        assert_eq!(case.rig.queue.unclaimed_count(case.topic), 1);
    }
}

#[test]
fn a_hook_that_keeps_a_returned_message_as_its_copy_counts_a_success() {
    let mut case = with_returned();
    let counted = |case: &Case| {
        let counters = case.rig.queue.activity(case.sub, case.rig.now).unwrap().counters;
        (counters.acked, counters.dead)
    };
    let (acked, dead) = counted(&case);
    case.consume(1, Some(hook_has_run("on_dead")));
    assert_eq!(case.backlog_and_dead(), (0, 0));
    assert_eq!(counted(&case), (acked + 1, dead));
}

#[test]
fn a_limit_evicts_the_copy_of_a_parked_message_to_a_later_dead_letter_topic() {
    let mut case = with_returned();
    case.consume(1, Some(reject()));
    assert_eq!(case.backlog_and_dead(), (0, 1));
    case.overflow_to_dead_letters();
    case.settle_down();
    assert_eq!(case.rig.queue.first_kept(case.topic), Offset(2));
    assert_eq!(case.backlog_and_dead(), (1, 1));
    assert_eq!(case.rig.queue.dropped_by_limit(case.topic), 0);
    assert!(case.keeps_body(0));
    assert_eq!(case.ledger(), "3 = 1 unfinished + 2 dead_lettered");
}

#[test]
fn a_seek_replays_the_copy_of_a_parked_message_and_ends_its_death() {
    let mut case = with_returned();
    case.consume(1, Some(reject()));
    case.seek(0);
    assert_eq!(case.backlog_and_dead(), (1, 0));
    assert_eq!(case.consume(1, None), [1]);
}

#[test]
fn a_limit_evicts_a_parked_message_to_a_later_dead_letter_topic() {
    let mut case = Case::new();
    case.start_parking();
    case.publish_dead("a");
    case.overflow_to_dead_letters();
    case.settle_down();
    assert_eq!(case.rig.queue.first_kept(case.topic), Offset(1));
    assert_eq!(case.rig.dead_letters("t", "s").len(), 1);
    assert_eq!(case.backlog_and_dead(), (1, 1));
    assert_eq!(case.rig.queue.stats.counters.dead.values().sum::<u64>(), 1);
    assert!(case.keeps_body(0));
}

#[test]
fn a_message_that_is_parked_during_a_purge_in_steps_is_purged() {
    let mut case = with_returned();
    let begin = Record::Bulk(BulkRecord::Begin(BulkOperation::Purge(case.topic)));
    assert!(matches!(case.rig.apply(&begin), Applied::Continues(_)));
    let kill = Change::DeadLetter { operator: "ann".into() };
    let results = case.rig.edit(&Collection::Subscription(case.sub), kill, &[0]);
    assert_eq!(results, [EditResult::Changed]);
    case.settle_down();
    assert!(!case.rig.queue.has_bulk_operations());
    assert_eq!(case.rig.queue.topic_usage(case.topic).messages, 0);
    assert_eq!(case.backlog_and_dead(), (0, 0));
}
