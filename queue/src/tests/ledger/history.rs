//! The history of finished messages: what it says, how long it lasts, and what it costs.

use millpond_protocol::call::{Explanation, MessageOutcome, Selection};

use super::*;
use crate::limits::{EARLIER_OUTCOMES_MAX, FAILURES_KEPT_MAX, REMOVED_RUNS_MAX, STEP_ROWS_MAX};
use crate::tests::snapshot::tables::Disk;
use crate::{BulkActionPlan, BulkActionRate, EditRecord, FinishedWindow, OffsetRun};

const HOUR_MS: u64 = 3_600_000;

impl Case {
    fn retaining() -> Self {
        let mut case = Self::new();
        case.retain(case.topic);
        case
    }

    /// Returns a large case in which `count` messages are leased, of which each even one is acked.
    fn alternating(count: u64) -> Self {
        let mut case = Self::retaining();
        case.rig.is_large = true;
        case.rig.publish(case.topic, count);
        case.rig.lease(case.sub, 1, 0, count as u32);
        let acks = Vec::from_iter((0..count).step_by(2).map(|offset| (offset, 1, 1)));
        case.rig.acks(case.sub, 1, &acks);
        case
    }

    fn explain(&self, offset: u64) -> Explanation {
        let queue = &self.rig.queue;
        let now = self.rig.now;
        queue.explain(self.sub, Offset(offset), now).unwrap()
    }

    /// Describes a message's outcomes, oldest first, or why it has none.
    pub(super) fn story(&self, offset: u64) -> String {
        let found = self.explain(offset);
        let earlier = found.earlier.into_iter();
        let earlier = earlier.map(|it| (it.outcome, it.by, it.history));
        let last = found.outcome.map(|it| (it, found.finished_by, found.history));
        let told = earlier.chain(last).map(|(outcome, by, history)| {
            let errors = history.iter().map(|attempt| format!("{}, ", attempt.error));
            let by = by.map_or_else(String::new, |name| format!(" by {name}"));
            format!("{}{}{by}", String::from_iter(errors), outcome.as_str())
        });
        Vec::from_iter(told.chain(found.no_history.map(|why| why.code))).join("; ")
    }

    fn by_operator(&mut self, record: &Record<'_>) -> Applied {
        let named = self.rig.queue.operator_record(record, "ops").unwrap();
        self.rig.apply(&named);
        let stepped = self.rig.queue.plan_bulk(record);
        self.rig.apply(stepped.as_ref().unwrap_or(record))
    }

    fn seek_as_operator(&mut self, to: StartPosition) -> Applied {
        let subscription = self.sub;
        self.by_operator(&Record::SubscriptionSeek { subscription, to })
    }

    pub(super) fn fail(&mut self, error: &str) {
        let delay_ms = Some(0);
        let code = 5;
        let reason = error.into();
        let nack = Settlement::Nack { delay_ms, code, reason };
        self.consume(1, Some(nack));
    }

    /// Lists all finished messages in pages of two.
    pub(super) fn finished(&self, outcome: Option<MessageOutcome>) -> Vec<u64> {
        let mut offsets = Vec::new();
        let mut next = Some(Offset(u64::MAX));
        while let Some(before) = next {
            let window = FinishedWindow { outcome, before, messages_max: 2, bytes_max: u64::MAX };
            let page = self.rig.queue.finished_messages(self.sub, window).unwrap();
            assert!(page.messages.len() <= 2 && page.next != next);
            offsets.extend(page.messages.iter().map(|message| message.offset.0));
            next = page.next;
        }
        offsets
    }

    pub(super) fn runs(&self) -> usize {
        let history = &self.rig.queue.subscriptions[&self.sub].history;
        history.retained.ends(0..u64::MAX).count()
    }
}

#[test]
fn an_acked_message_keeps_its_failures_its_consumer_and_its_time() {
    let mut case = Case::retaining();
    case.publish("a");
    case.fail("timeout");
    case.fail("refused");
    assert_eq!(case.explain(0).outcome, None);
    case.rig.wait(5_000);
    case.consume(1, None);
    let acked_at = case.rig.now;
    case.publish("b");
    case.consume(1, None);
    assert_eq!(case.story(0), "timeout, refused, acked by consumer-1");
    assert_eq!(case.story(1), "acked by consumer-1");
    let counts = [0, 1].map(|at| (case.explain(at).failures, case.explain(at).deliveries));
    assert_eq!(counts, [(2, 3), (0, 1)]);
    assert_eq!(case.explain(0).finished_at, Some(acked_at));
    assert!(case.rig.queue.pins_between(LogIndex(0), LogIndex(99)).next().is_none());

    let disk = Disk::default();
    disk.write(&mut case.rig.queue);
    let restored = disk.restore().explain(case.sub, Offset(0), case.rig.now);
    assert_eq!(restored, Some(case.explain(0)));
}

#[test]
fn each_way_to_finish_has_its_own_outcome() {
    let mut case = Case::with(Level::NEWEST, only_key("a").drop_expired(true));
    case.retain(case.topic);
    case.publish_dead("a");
    case.publish("ba");
    case.send(Message { key: "a".into(), ttl_ms: 10, ..Message::new("x") });
    case.publish("aa");
    case.rig.wait(2_000);
    case.settle_down();
    let queue = &case.rig.queue;
    let all = Collection::Subscription(case.sub);
    let cancel = queue.edit_record(all, Change::Cancel, &[Offset(2)], case.rig.now);
    case.by_operator(&cancel.unwrap());
    case.seek(0);
    case.settle_down();
    let stories = [0, 1, 2, 3].map(|offset| case.story(offset));
    let expected = ["dead by consumer-1", "filtered; filtered", "cancelled by ops", "expired"];
    assert_eq!(stories, expected);
    case.seek_as_operator(StartPosition::At(Offset(5)));
    assert_eq!(case.story(4), "skipped by ops");
    assert_eq!(case.story(3), "expired");
    assert_eq!(case.finished(None), [4, 3, 2, 1, 0]);
    assert_eq!(case.finished(Some(MessageOutcome::Skipped)), [4]);
}

#[test]
fn a_purged_or_dropped_message_keeps_only_its_outcome_and_only_for_the_retention() {
    let mut case = Case::retaining();
    case.publish("aaaa");
    case.consume(1, None);
    case.limit(2, OnLimit::Drop);
    case.settle_down();
    case.by_operator(&Record::TopicPurge { topic: case.topic });
    let stories = [0, 1, 2].map(|offset| case.story(offset));
    assert_eq!(stories, ["not_retained", "dropped", "purged by ops"]);
    assert!(case.finished(None).is_empty());
    case.rig.wait(HOUR_MS);
    assert_eq!(case.story(2), "not_retained");
}

#[test]
fn a_redrive_does_not_change_why_another_subscription_has_no_history() {
    let mut case = Case::retaining();
    let other = case.rig.sub(case.topic, "other");
    case.publish_dead("a");
    case.rig.consumer(other, 2, 0);
    case.consume_in(other, 2, 1, None);
    case.by_operator(&Record::TopicPurge { topic: case.topic });
    case.redrive(RedriveTarget::Subscription);
    case.consume(1, None);
    case.sub = other;
    assert_eq!(case.story(0), "not_retained");
}

#[test]
fn only_the_latest_runs_of_purged_messages_are_kept() {
    let mut case = Case::retaining();
    for _ in 0..=REMOVED_RUNS_MAX {
        case.rig.publish(case.topic, 2);
        case.rig.apply(&Record::TopicPurge { topic: case.topic });
    }
    assert_eq!([case.story(1), case.story(2)], ["not_retained", "purged"]);
}

#[test]
fn a_redriven_message_keeps_the_failures_of_each_run_apart() {
    let mut case = Case::retaining();
    case.publish("a");
    case.fail("first");
    case.consume(1, Some(reject()));
    case.redrive(RedriveTarget::Subscription);
    assert_eq!(case.story(0), "first, never, dead by consumer-1");
    assert!(case.finished(None).is_empty());
    case.fail("second");
    case.consume(1, None);
    let story = "first, never, dead by consumer-1; second, acked by consumer-1";
    assert_eq!(case.story(0), story);
    let found = case.explain(0);
    assert_eq!((found.failures, found.deliveries, found.redrives), (1, 2, 1));
}

#[test]
fn a_message_that_is_replayed_again_and_again_keeps_only_its_latest_runs() {
    let mut case = Case::retaining();
    case.publish("a");
    for nth in 0..=FAILURES_KEPT_MAX {
        case.seek(0);
        case.fail(&nth.to_string());
        case.consume(1, None);
    }
    let found = case.explain(0);
    assert_eq!(found.earlier.len(), EARLIER_OUTCOMES_MAX);
    assert_eq!(found.history[0].error, FAILURES_KEPT_MAX.to_string());
    assert_eq!(found.earlier[0].history.len(), 10);
}

#[test]
fn a_seek_keeps_the_failures_of_the_messages_that_it_skips() {
    let mut case = Case::retaining();
    case.publish("a");
    case.fail("timeout");
    case.seek(1);
    assert_eq!(case.story(0), "timeout, skipped");
}

#[test]
fn one_record_stores_consecutive_acks_as_one_run_which_a_replay_splits() {
    let mut case = Case::retaining();
    case.rig.publish(case.topic, 100);
    case.rig.lease(case.sub, 1, 0, 100);
    case.rig.acks(case.sub, 1, &[(0, 1, 10), (10, 1, 1), (11, 1, 89)]);
    assert_eq!(case.runs(), 1);
    case.seek(40);
    case.seek(60);
    assert_eq!(case.runs(), 3);
    let skipped = Vec::from_iter((40..60).rev());
    assert_eq!(case.finished(Some(MessageOutcome::Skipped)), skipped);
    assert_eq!(case.finished(None), Vec::from_iter((0..60).rev()));
    assert_eq!(case.story(59), "acked by consumer-1; skipped");
}

#[test]
fn a_history_needs_a_retention_and_ends_with_it() {
    let mut case = Case::new();
    case.publish("aaaa");
    case.consume(1, Some(nack()));
    case.consume(1, None);
    assert_eq!(case.story(1), "no_retention");
    let command = case.explain(1).no_history.unwrap().command.unwrap();
    assert_eq!(command, "millpond topic update t --history 1d");
    case.consume(1, Some(reject()));
    assert_eq!(case.story(2), "dead");
    case.retain(case.topic);
    case.consume(1, None);
    assert_eq!(case.story(1), "not_recorded");
    assert_eq!(case.story(3), "acked by consumer-1");
    case.update_topic(case.topic, |patch| patch.retention_ms = Some(0));
    assert_eq!((case.story(3), case.runs()), ("no_retention".into(), 0));
}

#[test]
fn a_message_that_was_finished_at_the_first_level_has_no_history() {
    let mut case = Case::with(Level::First, SubscriptionRules::new());
    case.retain(case.topic);
    case.publish("a");
    case.consume(1, None);
    case.rig.apply(&Record::Level(Level::NEWEST.number()));
    assert_eq!((case.story(0), case.runs()), ("not_recorded".into(), 0));
}

#[test]
fn the_history_goes_when_its_messages_are_trimmed_or_reclaimed_behind_a_stuck_one() {
    let mut case = Case::retaining();
    case.publish("aaaaaa");
    case.rig.lease(case.sub, 1, 0, 6);
    case.rig.acks(case.sub, 1, &[(0, 1, 1), (2, 1, 4)]);
    case.rig.end(1);
    case.rig.wait(HOUR_MS + 2_000);
    // Dispatch would reclaim all the others at once.
    let topic = case.topic;
    let first = Offset(1);
    case.rig.apply(&Record::Trim { topic, first });
    assert_eq!((case.story(0), case.runs()), ("not_retained".into(), 1));
    for (offset, count, runs) in [(4, 1, 1), (2, 2, 1), (5, 1, 0)] {
        let topic = case.topic;
        let offset = Offset(offset);
        let ranges = vec![OffsetRun { offset, count }];
        case.rig.apply(&Record::Reclaim { topic, ranges });
        assert_eq!(case.story(offset.0), "not_retained");
        assert_eq!(case.runs(), runs, "a run stays while a part of it does");
    }
}

#[test]
fn the_operator_of_a_bulk_action_is_named_by_each_of_its_steps_and_by_nothing_else() {
    let mut case = Case::retaining();
    case.publish("aaa");
    let collection = Collection::Subscription(case.sub);
    let plan = BulkActionPlan {
        topic: "t".into(),
        subscription: Some("s".into()),
        collection: collection.clone(),
        change: Change::Cancel,
        selection: Selection::all(),
        limit: None,
        rate: BulkActionRate::Unlimited,
    };
    let Applied::BulkAction(status) = case.by_operator(&EditRecord::StartBulkAction(plan).into())
    else {
        panic!("the bulk action was refused");
    };
    case.rig.edit(&collection, Change::Cancel, &[1]);
    for offset in [Offset(0), Offset(2)] {
        let queue = &case.rig.queue;
        let now = case.rig.now;
        let step = queue.step_record(status.job, &[offset], offset.next(), now);
        case.rig.apply(&step.unwrap());
    }
    let stories = [0, 1, 2].map(|offset| case.story(offset));
    assert_eq!(stories, ["cancelled by ops", "cancelled", "cancelled by ops"]);
    assert!(!case.rig.queue.history.has_operators());
}

#[test]
fn a_seek_over_many_gaps_writes_its_history_in_bounded_steps() {
    let count = 8 * STEP_ROWS_MAX as u64;
    let mut case = Case::alternating(count);
    let Applied::Continues(id) = case.seek_as_operator(StartPosition::Latest) else {
        panic!("the seek took one step");
    };
    while let Some(step) = case.rig.queue.bulk_step(id) {
        let before = case.runs();
        case.rig.apply(&step);
        assert!(case.runs() - before <= STEP_ROWS_MAX);
    }
    assert_eq!(case.story(count - 2), "acked by consumer-1");
    assert_eq!(case.story(count - 1), "skipped by ops");
    assert!(!case.rig.queue.history.has_operators());
}

#[test]
fn dropping_a_long_history_reads_only_its_ends() {
    let count = 16 * STEP_ROWS_MAX as u64;
    let mut case = Case::alternating(count);
    let odd = Vec::from_iter((1..count - 2).step_by(2).map(|offset| (offset, 1, 1)));
    case.rig.acks(case.sub, 1, &odd);
    Disk::default().write(&mut case.rig.queue);
    let topic = case.topic;
    let first = Offset(count - 3);
    let before = case.rig.queue.work();
    case.rig.apply(&Record::Trim { topic, first });
    let work = case.rig.queue.work() - before;
    assert!(work <= count / 2, "{work}");
    assert_eq!(case.finished(None), [count - 2, count - 3]);
    assert_eq!(case.runs(), 2);
}

#[test]
fn the_histories_of_many_subscriptions_are_dropped_over_several_entries() {
    let mut rig = Rig::large();
    let config = TopicConfig { retention_ms: HOUR_MS, ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    let subs = Vec::from_iter((0..200).map(|nth| rig.sub(topic, &format!("s{nth}"))));
    rig.publish(topic, 1);
    for &subscription in &subs {
        let to = StartPosition::Latest;
        rig.apply(&Record::SubscriptionSeek { subscription, to });
    }
    let left = |rig: &Rig| {
        let all = rig.queue.subscriptions.values();
        all.filter(|sub| !sub.history.is_empty()).count()
    };
    let first = Offset(1);
    rig.apply(&Record::Trim { topic, first });
    assert!((100..200).contains(&left(&rig)));
    (0..3).for_each(|_| _ = rig.publish(topic, 1));
    assert_eq!(left(&rig), 0);
}
