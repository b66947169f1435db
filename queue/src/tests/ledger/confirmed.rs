//! Purges, deletions and seeks that keep to the count of their preview.

use super::*;
use crate::{BulkOperation, BulkRecord};

impl Case {
    /// Previews and admits an operation, and returns the record that would be logged for it.
    fn confirm(&self, record: Record<'static>, has_steps: bool) -> Record<'static> {
        let queue = &self.rig.queue;
        let counted = queue.arrival_position(&record).unwrap();
        queue.admit_confirmed(&record, counted).unwrap();
        let begin = Record::Bulk(BulkRecord::Begin(record.operation().unwrap()));
        let record = if has_steps { begin } else { record };
        queue.plan_confirmed(&record, counted).unwrap_or(record)
    }

    fn removals(&self) -> [Record<'static>; 4] {
        let topic = self.topic;
        let subscription = self.sub;
        [
            Record::TopicPurge { topic },
            Record::TopicDelete { topic },
            Record::SubscriptionDelete { subscription },
            Record::SubscriptionSeek { subscription, to: StartPosition::Latest },
        ]
    }

    fn backlog_left(&self) -> u64 {
        let view = self.rig.queue.subscription_view(self.sub, self.rig.now);
        view.map_or(0, |it| it.backlog)
    }
}

#[test]
fn a_confirmed_operation_is_refused_if_a_message_is_redriven_after_its_admission() {
    for nth in 0..4 {
        for has_steps in [false, true] {
            for target in [None, Some(RedriveTarget::Subscription), Some(RedriveTarget::Topic)] {
                let mut case = Case::new();
                case.publish_dead("a");
                case.publish("b");
                let confirmed = case.confirm(case.removals()[nth].clone(), has_steps);
                if let Some(target) = target {
                    case.redrive(target);
                }
                let outcome = case.rig.apply(&confirmed);
                case.settle_down();
                let expected = target.map_or((None, 0), |_| (Some(ErrorCode::NotEmpty), 2));
                assert_eq!((code(&outcome), case.backlog_left()), expected, "{confirmed:?}");
            }
        }
    }
}

#[test]
fn a_confirmed_purge_spares_a_later_dead_letter_from_level_8_on() {
    for (level, left) in [(Level::Holds, 0), (Level::Successors, 1)] {
        let mut case = Case::with(level, SubscriptionRules::new());
        let purge = Record::TopicPurge { topic: case.dead_topic() };
        let confirmed = case.confirm(purge.clone(), false);
        assert_eq!(confirmed == purge, level == Level::Holds, "0.7.0 can read only this record");
        case.publish_dead("a");
        case.rig.apply(&confirmed);
        assert_eq!(case.backlog_and_dead(), (0, left));
    }
}

#[test]
fn a_confirmed_purge_does_not_wait_behind_another_operation() {
    let mut case = Case::new();
    case.publish("a");
    let confirmed = case.confirm(Record::TopicPurge { topic: case.topic }, false);
    let seek = BulkOperation::Seek(case.sub, StartPosition::Earliest);
    case.rig.apply(&Record::Bulk(BulkRecord::Begin(seek)));
    assert_eq!(code(&case.rig.apply(&confirmed)), Some(ErrorCode::NotEmpty));
    case.settle_down();
    assert_eq!(case.backlog_left(), 1);
}

#[test]
fn a_redrive_waits_for_the_last_step_of_a_purge() {
    let mut case = Case::new();
    case.publish_dead("a");
    case.publish("b");
    let confirmed = case.confirm(Record::TopicPurge { topic: case.topic }, true);
    let Applied::Continues(id) = case.rig.apply(&confirmed) else {
        panic!("the purge has steps");
    };
    dead::redrive_all(&mut case.rig);
    let is_step = |it: &&Proposal| matches!(it, Proposal::Log(Record::Bulk(_)));
    for proposal in case.rig.dispatch().iter().filter(|it| !is_step(it)) {
        case.rig.enact(proposal, &mut Vec::new());
    }
    while let Some(step) = case.rig.queue.bulk_step(id) {
        case.rig.apply(&step);
    }
    case.pass(1_000);
    assert_eq!(case.backlog_and_dead(), (1, 0));
}

#[test]
fn a_confirmed_seek_of_a_stream_skips_only_what_was_counted() {
    let mut case = Case::new();
    let config = SubscriptionConfig { mode: SubscriptionMode::Stream, ..plain() };
    let topic = case.topic;
    let start = StartPosition::Earliest;
    let create = Record::SubscriptionCreate { topic, name: "stream", config, start };
    let Applied::SubscriptionCreated(subscription) = case.rig.apply(&create) else {
        panic!("the name is free");
    };
    case.publish_dead("a");
    let seek = Record::SubscriptionSeek { subscription, to: StartPosition::Latest };
    let confirmed = case.confirm(seek, false);
    case.publish("b");
    assert_eq!(code(&case.rig.apply(&confirmed)), None);
    assert_eq!(case.rig.view(subscription).floor, Offset(1));
}
