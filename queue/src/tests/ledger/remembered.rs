//! Recently finished messages: how long they stay, what can be done with them, and when they give way.

use millpond_protocol::call::EditResult;
use millpond_protocol::rules::TopicRules;

use super::*;
use crate::limits::STEP_ROWS_MAX;
use crate::tests::snapshot::tables::Disk;

pub(super) const HOUR_MS: u64 = 3_600_000;
const ACKED: &str = "acked by consumer-1";

impl Case {
    pub(super) fn with_history() -> Self {
        let mut case = Self::new();
        case.set_history(HOUR_MS);
        case
    }

    pub(super) fn set_history(&mut self, ms: u64) {
        let topic = self.topic;
        let patch = TopicPatch::default();
        let rules = Rules::Topic(TopicRules::new().history_ms(ms));
        let update = Record::TopicUpdate { topic, patch }.with_rules(rules);
        assert_eq!(self.rig.apply(&update.unwrap()), Applied::Done);
    }

    /// Lets time pass. The consumer must hold no lease.
    pub(super) fn pass(&mut self, ms: u64) {
        self.rig.wait(ms);
        self.settle_down();
    }

    /// Returns the offsets that a search examines.
    fn searched(&self) -> Vec<u64> {
        let queue = &self.rig.queue;
        let mut offsets = Vec::new();
        let mut rest = queue.stored_by(self.topic, self.rig.now);
        while let Some(part) = rest {
            let slice = queue.stored_slice(self.topic, part.last, 2);
            offsets.extend(slice.messages.iter().rev().map(|it| it.offset.0));
            rest = slice.rest;
        }
        offsets
    }

    pub(super) fn keeps_body(&self, offset: u64) -> bool {
        let queue = &self.rig.queue;
        let first = Offset(offset);
        let end = Offset(offset + 1);
        let is_live = queue.live_between(self.topic, first, end) > 0;
        assert!(!is_live || !queue.is_reclaimed(self.topic, first, end));
        let spared = queue.unreclaimed_runs(self.topic, 0..offset + 1);
        assert!(!is_live || spared.iter().any(|run| run.contains(&offset)));
        is_live
    }
}

#[test]
fn a_history_keeps_a_finished_message_for_its_time_and_outside_the_topic() {
    let mut case = Case::with_history();
    case.publish("ab");
    case.fail("timeout");
    case.consume(2, None);
    case.pass(HOUR_MS / 2);
    case.publish("c");
    case.consume(1, None);
    case.pass(HOUR_MS / 2 - 1_000);
    assert_eq!(case.rig.queue.first_kept(case.topic), Offset(3));
    assert_eq!(case.rig.queue.topic_usage(case.topic).messages, 0);
    assert_eq!(case.story(0), "timeout, acked by consumer-1");
    assert_eq!([case.finished(None), case.searched()], [[2, 1, 0]; 2]);
    assert!(case.keeps_body(0));

    let disk = Disk::default();
    disk.write(&mut case.rig.queue);
    case.pass(2_000);
    assert_eq!((case.story(0), case.runs()), ("not_retained".into(), 1));
    assert_eq!([case.finished(None), case.searched()], [[2]; 2]);
    assert!(!case.keeps_body(0) && case.keeps_body(2));
    disk.write(&mut case.rig.queue);
    assert_eq!(disk.restore().remembered().messages, 1);

    case.pass(HOUR_MS / 2);
    assert_eq!((case.runs(), case.searched()), (0, vec![]));
}

#[test]
fn a_retention_counts_from_the_finish_of_a_late_or_redriven_message() {
    let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
    case.retain(case.topic);
    case.publish_dead("a");
    case.publish("b");
    case.pass(3 * HOUR_MS);
    case.redrive(RedriveTarget::Subscription);
    case.consume(2, None);
    case.pass(HOUR_MS - 1_000);
    assert_eq!([case.story(0), case.story(1)], [ACKED; 2]);
    assert!(case.keeps_body(0));
    case.pass(2_000);
    assert_eq!((case.story(1), case.runs()), ("not_retained".into(), 0));
    assert!(!case.keeps_body(0) && !case.keeps_body(1));
}

#[test]
fn the_last_subscription_to_finish_a_message_starts_its_time_again() {
    let mut case = Case::with_history();
    let slow = subscribe(&mut case.rig, case.topic, "slow", SubscriptionRules::new());
    case.rig.consumer(slow, 2, 0);
    case.publish("a");
    case.consume(1, None);
    case.pass(HOUR_MS / 2);
    case.consume_in(slow, 2, 1, None);
    case.pass(HOUR_MS - 1_000);
    assert_eq!(case.story(0), ACKED);
}

#[test]
fn a_new_subscription_gets_no_finished_message_because_of_a_history() {
    let mut case = Case::with_history();
    case.publish("abc");
    case.rig.lease(case.sub, 1, 0, 3);
    case.rig.acks(case.sub, 1, &[(0, 1, 1), (2, 1, 1)]);
    let new = subscribe(&mut case.rig, case.topic, "new", SubscriptionRules::new());
    case.rig.consumer(new, 2, 10);
    assert_eq!(case.rig.offsets(), [1]);
    case.rig.ack(new, 2, 1, 1);
    case.rig.ack(case.sub, 1, 1, 1);
    case.publish("d");
    case.rig.offsets();
    case.rig.ack(new, 2, 3, 1);
    let (_, entered) = case.rig.queue.entered_by(case.topic, Offset(2)).unwrap();
    assert_eq!(Vec::from_iter(entered), ["s"]);
}

#[test]
fn compaction_spares_a_finished_message_behind_a_waiting_one_until_it_is_forgotten() {
    let mut case = Case::with_history();
    case.publish("abc");
    case.rig.lease(case.sub, 1, 0, 3);
    case.rig.acks(case.sub, 1, &[(1, 1, 2)]);
    case.rig.end(1);
    let unneeded = |case: &Case| {
        let queue = &case.rig.queue;
        let runs = queue.unneeded_between(case.topic, Offset(0), Offset(3), 9);
        Vec::from_iter(runs.iter().map(|run| (run.offset.0, run.count)))
    };
    assert!(unneeded(&case).is_empty() && case.keeps_body(2));
    case.pass(HOUR_MS + 1_000);
    let queue = &case.rig.queue;
    assert!(queue.is_reclaimed(case.topic, Offset(1), Offset(3)) && case.keeps_body(0));
}

#[test]
fn a_remembered_message_runs_again_and_keeps_its_body_meanwhile() {
    let mut case = Case::with_history();
    case.publish("a");
    case.consume(1, None);
    let all = Collection::Subscription(case.sub);
    let results = case.rig.edit(&all, Change::RunAgain, &[0]);
    assert_eq!(results, [EditResult::Changed]);
    case.pass(2 * HOUR_MS);
    assert!(case.keeps_body(0));
    assert_eq!(case.consume(1, None), [0]);
    assert_eq!(case.story(0), ACKED);
}

#[test]
fn the_limit_of_a_topic_ends_no_history() {
    for on_limit in [OnLimit::RefusePublish, OnLimit::DeadLetter, OnLimit::Drop] {
        let mut case = Case::with_history();
        case.limit(16, on_limit);
        for _ in 0..50 {
            case.publish("a");
            case.consume(1, None);
            case.settle_down();
        }
        case.publish(&"a".repeat(16));
        case.settle_down();
        assert_eq!(case.rig.queue.remembered().messages, 50);
        assert!(case.story(0) == ACKED && case.keeps_body(0));
    }
}

#[test]
fn a_purge_or_the_removal_of_the_rule_ends_a_history() {
    for is_purge in [true, false] {
        let mut case = Case::with_history();
        case.publish("a");
        case.consume(1, None);
        if is_purge {
            _ = case.rig.apply(&Record::TopicPurge { topic: case.topic })
        } else {
            case.set_history(0)
        }
        assert!(!case.keeps_body(0));
        assert_eq!((case.runs(), case.searched()), (0, vec![]));
    }
}

#[test]
fn a_purge_counts_each_message_whose_history_it_ends() {
    let mut case = Case::with_history();
    case.publish("abc");
    case.consume(2, None);
    let purge = Record::TopicPurge { topic: case.topic };
    let impact = case.rig.queue.impact(&purge, case.rig.now);
    assert_eq!((impact.removed, impact.dropped), (3, 1));
    assert_eq!(case.rig.apply(&purge), Applied::Purged { count: 3 });
}

#[test]
fn a_history_that_replaces_a_retention_keeps_what_was_remembered() {
    let mut case = Case::new();
    case.retain(case.topic);
    case.publish("a");
    case.pass(HOUR_MS / 2);
    case.consume(1, None);
    let topic = case.topic;
    let retention_ms = Some(0);
    let patch = TopicPatch { retention_ms, ..TopicPatch::default() };
    let rules = Rules::Topic(TopicRules::new().history_ms(HOUR_MS));
    let update = Record::TopicUpdate { topic, patch }.with_rules(rules);
    assert_eq!(case.rig.apply(&update.unwrap()), Applied::Done);
    assert_eq!(case.story(0), ACKED);
}

#[test]
fn the_oldest_messages_of_all_topics_give_way_first() {
    let mut case = Case::with_history();
    let other = case.rig.topic("other");
    let sub = case.rig.sub(other, "s");
    case.rig.consumer(sub, 2, 0);
    let first = std::mem::replace(&mut case.topic, other);
    case.set_history(HOUR_MS);
    for (topic, sub, session) in [(first, case.sub, 1), (other, sub, 2), (first, case.sub, 1)] {
        case.rig.publish(topic, 4);
        case.consume_in(sub, session, 4, None);
        case.pass(HOUR_MS / 10);
    }
    let half = case.rig.queue.remembered().bytes / 2;
    for record in case.rig.queue.forget_oldest(half) {
        case.rig.apply(&record);
    }
    assert_eq!(case.searched(), [3, 2]);
    case.topic = first;
    assert_eq!(case.searched(), [7, 6, 5, 4]);
}

#[test]
fn topics_that_are_busy_together_lose_their_oldest_messages_together() {
    let mut case = Case::with_history();
    let other = case.rig.topic("other");
    let sub = case.rig.sub(other, "s");
    case.rig.consumer(sub, 2, 0);
    let first = std::mem::replace(&mut case.topic, other);
    case.set_history(HOUR_MS);
    for _ in 0..10 {
        for (topic, sub, session) in [(first, case.sub, 1), (other, sub, 2)] {
            case.rig.publish(topic, 1);
            case.consume_in(sub, session, 1, None);
            case.pass(100);
        }
    }
    let half = case.rig.queue.remembered().bytes / 2;
    for record in case.rig.queue.forget_oldest(half) {
        case.rig.apply(&record);
    }
    for topic in [first, other] {
        case.topic = topic;
        assert!((4..=6).contains(&case.searched().len()));
    }
}

#[test]
fn a_shortage_spares_messages_that_their_retention_keeps_anyway() {
    let mut case = Case::with_history();
    case.retain(case.topic);
    case.publish("ab");
    case.pass(HOUR_MS / 2);
    case.consume(2, None);
    let queue = &case.rig.queue;
    assert!(queue.forget_oldest(u64::MAX).is_empty());
    assert!(queue.forget_share(case.topic, 1).is_none());
    case.pass(HOUR_MS * 3 / 4);
    assert_eq!(case.rig.queue.forget_oldest(u64::MAX).len(), 1);
}

#[test]
fn the_references_of_remembered_messages_are_released_in_steps() {
    let count = STEP_ROWS_MAX as u64 + 10;
    let mut case = Case::with_history();
    case.rig.is_large = true;
    case.rig.publish(case.topic, count);
    case.consume(count, Some(reject()));
    case.redrive(RedriveTarget::Topic);
    case.pass(HOUR_MS / 2);
    case.rig.lease(case.sub, 1, count, count as u32);
    case.rig.acks(case.sub, 1, &[(count, 1, count as u32)]);
    case.pass(HOUR_MS / 2 + 1_000);
    assert_eq!(case.story(count), ACKED);
    assert!(case.keeps_body(0), "the copy refers to it");

    case.rig.wait(HOUR_MS);
    let topic = case.topic;
    let keep = u64::MAX;
    case.rig.apply(&Record::ForgetFinished { topic, keep });
    assert_eq!(case.rig.queue.remembered().messages, 10);
    case.settle_down();
    assert!(!case.rig.queue.has_references(topic) && !case.keeps_body(count - 1));
}

#[test]
fn a_dead_letter_that_is_read_late_has_a_history() {
    let mut case = Case::new();
    let dead = case.dead_topic();
    case.retain(dead);
    case.publish_dead("ab");
    case.pass(2 * HOUR_MS);
    case.sub = subscribe(&mut case.rig, dead, "reader", SubscriptionRules::new());
    case.rig.consumer(case.sub, 2, 0);
    case.rig.lease(case.sub, 2, 0, 2);
    for offset in [1, 0] {
        case.rig.ack(case.sub, 2, offset, 1);
        case.settle_down();
    }
    assert_eq!(case.finished(None), [1, 0]);
    assert!(case.keeps_body(1) && case.rig.dead_letters("t", "s").is_empty());
    case.pass(HOUR_MS + 1_000);
    assert!(!case.keeps_body(1));
}

#[test]
fn a_message_keeps_its_own_attempts_for_as_long_as_it_can_run_again() {
    let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
    case.set_history(HOUR_MS);
    case.send(Message { max_attempts: 3, ttl_ms: 1_000, ..Message::new("x") });
    case.consume(1, None);
    case.pass(2_000);
    let run_again = |case: &mut Case| {
        let all = Collection::Subscription(case.sub);
        let results = case.rig.edit(&all, Change::RunAgain, &[0]);
        assert_eq!(results, [EditResult::Changed]);
        let explanation = case.rig.queue.explain(case.sub, Offset(0), case.rig.now);
        assert_eq!(explanation.unwrap().max_attempts, 3);
    };
    run_again(&mut case);

    // Its dead letter outlasts the history, which remembers it anew after the redrive.
    case.consume(1, Some(reject()));
    case.pass(3 * HOUR_MS);
    assert!(case.rig.queue.topics[&case.topic].overrides.is_empty());
    case.redrive(RedriveTarget::Subscription);
    case.consume(1, None);
    run_again(&mut case);
    case.consume(1, None);
    case.pass(3 * HOUR_MS);
    assert!(case.rig.queue.topics[&case.topic].overrides.is_empty());
}
