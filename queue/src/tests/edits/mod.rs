//! Operators' edits of messages and dead letters, by offset and as bulk actions.

mod engine;

use millpond_protocol::SubscriptionMode;
use millpond_protocol::call::{
    BulkActionState, BulkActionStatus, Counted, Edit, EditAction, EditResult, PendingState,
    Selection,
};
use millpond_protocol::control::{DeadFilter, DeadReason, RedriveTarget};

use super::*;
use crate::{BulkActionPlan, BulkActionRate, CandidateRow, Change, Collection, EditRecord, Search};
use EditResult::{Changed, Finished, Leased, NotDelayed, NotFound};

const HOUR_MS: u64 = 3_600_000;

#[test]
fn a_due_time_is_at_most_366_days_ahead() {
    const DAY_MS: u64 = 24 * HOUR_MS;
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let message = Message { delay_ms: 366 * DAY_MS, ..Message::new("x") };
    let outcome = rig.try_publish(topic, &[message]);
    assert!(matches!(outcome, Applied::Published { .. }), "{outcome:?}");
    let may_reschedule = |ms| {
        let edit = Edit::reschedule_at(rig.now.plus_ms(ms));
        let delayed = Collection::Delayed(topic);
        let change = rig.queue.resolve_change(&delayed, &edit, "", rig.now);
        change.is_ok()
    };
    assert!(may_reschedule(366 * DAY_MS));
    assert!(!may_reschedule(366 * DAY_MS + 1));
}

impl Rig {
    pub(super) fn publish_delayed(&mut self, topic: TopicId, count: usize) {
        let message = Message { delay_ms: HOUR_MS, ..Message::new("x") };
        self.publish_messages(topic, &vec![message; count]);
    }

    /// Applies an edit, checks that its preview was right, and returns the results.
    pub(super) fn edit(
        &mut self,
        collection: &Collection,
        change: Change,
        offsets: &[u64],
    ) -> Vec<EditResult> {
        let offsets: Vec<_> = offsets.iter().copied().map(Offset).collect();
        let preview = self.queue.preview_edit(collection, &change, &offsets, self.now).unwrap();
        let record = self.queue.edit_record(collection.clone(), change, &offsets, self.now);
        assert_eq!(self.apply(&record.unwrap()), Applied::Edited(preview.clone()));
        preview.iter().map(|edited| edited.result).collect()
    }

    fn bulk_action_record(&mut self, record: impl Into<Record<'static>>) -> BulkActionStatus {
        match self.apply(&record.into()) {
            Applied::BulkAction(status) => *status,
            other => panic!("{other:?}"),
        }
    }

    fn next_step_record(&self, bulk_action: u64) -> Option<Record<'static>> {
        let step = self.queue.next_step(bulk_action)?;
        let found = self.queue.select(&step.search, step.offsets_max, self.now);
        let offsets: Vec<_> = found.candidates.iter().map(|one| one.offset).collect();
        self.queue.step_record(bulk_action, &offsets, found.next, self.now).ok()
    }

    fn finish_bulk_action(&mut self, bulk_action: u64) -> BulkActionStatus {
        while let Some(step) = self.next_step_record(bulk_action) {
            self.bulk_action_record(step);
        }
        self.queue.bulk_action_status(bulk_action).unwrap()
    }

    pub(super) fn listed(
        &self,
        collection: &Collection,
        selection: Selection,
    ) -> Vec<(u64, PendingState)> {
        let offsets = self.queue.offsets_of(collection);
        let search = Search { collection: collection.clone(), selection, change: None, offsets };
        let found = self.queue.select(&search, 100, self.now).candidates.into_iter();
        found
            .map(|one| match one.row {
                CandidateRow::Pending(message) => (one.offset.0, message.state),
                CandidateRow::Dead(_) => panic!("a dead letter among messages"),
            })
            .collect()
    }

    /// Creates topic `t` with subscription `s`, whose first `count` messages an operator has dead-lettered.
    fn with_dead_letters(&mut self, count: u64) -> (TopicId, SubscriptionId, Collection) {
        let topic = self.topic("t");
        let sub = self.sub(topic, "s");
        self.publish(topic, count);
        self.edit(&Collection::Subscription(sub), by_operator(), &Vec::from_iter(0..count));
        let dead = Collection::DeadLetters {
            topic: self.queue.dead_topic("t", "s").unwrap(),
            source_topic: "t".into(),
            subscription: "s".into(),
        };
        (topic, sub, dead)
    }
}

fn plan(collection: &Collection, change: Change, selection: Selection) -> BulkActionPlan {
    BulkActionPlan {
        topic: "t".into(),
        subscription: Some("s".into()),
        collection: collection.clone(),
        change,
        selection,
        limit: None,
        rate: BulkActionRate::Unlimited,
    }
}

fn by_operator() -> Change {
    Change::DeadLetter { operator: "ops".into() }
}

/// Returns a subscription in which 0 is retrying, 1 leased, 2 acknowledged, 3 ready and 4 delayed.
fn one_of_each(rig: &mut Rig) -> (SubscriptionId, Collection) {
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 4);
    rig.publish_delayed(topic, 1);
    rig.consumer(sub, 1, 3);
    assert_eq!(rig.offsets(), [0, 1, 2]);
    rig.nack(sub, 1, 0, 1);
    rig.ack(sub, 1, 2, 1);
    (sub, Collection::Subscription(sub))
}

#[test]
fn messages_are_listed_by_state_and_last_failure() {
    use PendingState::{Delayed, Ready, Retrying};
    let mut rig = Rig::new();
    let (_, all) = one_of_each(&mut rig);
    let expected = [(0, Retrying), (1, PendingState::Leased), (3, Ready), (4, Delayed)];
    assert_eq!(rig.listed(&all, Selection::all()), expected);
    for one in expected {
        assert_eq!(rig.listed(&all, Selection::all().state(one.1)), [one]);
    }
    assert_eq!(rig.listed(&all, Selection::all().code(5)), [(0, Retrying)]);
    assert_eq!(rig.listed(&all, Selection::all().code(0)), []);
    assert_eq!(rig.listed(&Collection::Delayed(TopicId(1)), Selection::all()), [(4, Delayed)]);
}

#[test]
fn cancel_finishes_every_waiting_message_without_a_dead_letter() {
    let mut rig = Rig::new();
    let (sub, all) = one_of_each(&mut rig);
    let results = rig.edit(&all, Change::Cancel, &[5, 0, 1, 2, 3, 4, 0]);
    assert_eq!(results, [Changed, Leased, Finished, Changed, Changed, NotFound]);
    rig.ack(sub, 1, 1, 1);
    rig.grant(1, 10);
    assert_eq!(rig.run_for(2 * HOUR_MS), []);
    assert_eq!((rig.view(sub).backlog, rig.view(sub).dead), (0, 0));
}

#[test]
fn run_now_delivers_retries_and_delayed_messages_once_with_their_counters() {
    let mut rig = Rig::new();
    let (sub, all) = one_of_each(&mut rig);
    assert_eq!(
        rig.edit(&all, Change::RunNow, &[0, 1, 3, 4]),
        [Changed, Leased, NotDelayed, Changed]
    );
    rig.grant(1, 10);
    let got = rig.run();
    let attempts: Vec<_> = got.iter().map(|got| (got.offset, got.attempt)).collect();
    assert_eq!(attempts, [(0, 2), (4, 1), (3, 1)]);
    rig.ack(sub, 1, 1, 1);
    for got in got {
        rig.ack(sub, 1, got.offset, got.delivery);
    }
    assert_eq!(rig.run_for(2 * HOUR_MS), []);
}

#[test]
fn a_rescheduled_message_is_not_delivered_before_its_new_time() {
    let mut rig = Rig::new();
    let (sub, all) = one_of_each(&mut rig);
    rig.ack(sub, 1, 1, 1);
    let later = Change::Reschedule(rig.now.plus_ms(2 * HOUR_MS));
    assert_eq!(rig.edit(&all, later, &[0, 3, 4]), [Changed; 3]);
    assert_eq!([0, 3].map(|offset| rig.reasons(sub, offset).remove(0)), ["backoff", "delayed"]);
    assert_eq!(rig.view(sub).scheduled, 3);
    rig.grant(1, 10);
    assert_eq!(rig.run_for(2 * HOUR_MS - 1), []);
    rig.wait(2);
    assert_eq!(rig.offsets(), [0, 3, 4]);
}

#[test]
fn a_topics_cancel_holds_for_later_subscriptions_and_seeks_but_not_for_streams() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let first = rig.sub(topic, "first");
    let stream = SubscriptionConfig { mode: SubscriptionMode::Stream, ..plain() };
    let stream = rig.sub_with(topic, "stream", stream);
    rig.publish(topic, 1);
    rig.publish_delayed(topic, 2);
    let delayed = Collection::Delayed(topic);
    assert_eq!(rig.edit(&delayed, Change::Cancel, &[0, 1, 3]), [NotDelayed, Changed, NotFound]);
    assert_eq!(rig.edit(&delayed, Change::RunNow, &[1, 2]), [Finished, Changed]);
    rig.queue = Queue::restore(Options::default(), rig.queue.chunks().into_iter()).unwrap();
    rig.apply(&Record::Start { recovery_epoch: 1 });
    let second = rig.sub(topic, "second");
    let seek = Record::SubscriptionSeek { subscription: first, to: StartPosition::Earliest };
    assert_eq!(rig.queue.impact(&seek, rig.now).replayed, 0);
    rig.apply(&seek);
    for (session, sub, expected) in
        [(1, first, &[2, 0][..]), (2, second, &[0, 2]), (3, stream, &[0, 1, 2])]
    {
        rig.consumer(sub, session, 10);
        assert_eq!(rig.offsets(), expected);
    }
    rig.apply(&Record::TopicPurge { topic });
    assert!(rig.queue.edits.cancelled(topic).is_none());
}

#[test]
fn a_topics_reschedule_also_moves_a_subscriptions_own_due_time() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let early = rig.sub(topic, "early");
    let other = rig.sub(topic, "other");
    rig.publish_delayed(topic, 2);
    rig.edit(&Collection::Subscription(early), Change::RunNow, &[0, 1]);
    rig.consumer(early, 1, 1);
    assert_eq!(rig.offsets(), [0]);
    let later = Change::Reschedule(rig.now.plus_ms(2 * HOUR_MS));
    assert_eq!(rig.edit(&Collection::Delayed(topic), later, &[0, 1]), [Leased, Changed]);
    rig.ack(early, 1, 0, 1);
    rig.grant(1, 10);
    assert_eq!(rig.run_for(2 * HOUR_MS - 1), []);
    assert_eq!((rig.view(other).ready, rig.view(other).scheduled), (1, 1));
    rig.wait(2);
    assert_eq!((rig.offsets(), rig.view(other).ready), (vec![1], 2));
}

#[test]
fn an_operators_dead_letter_keeps_the_history_and_counts_no_attempt() {
    let mut rig = Rig::new();
    let (_, all) = one_of_each(&mut rig);
    let record = rig.queue.edit_record(all.clone(), by_operator(), &[Offset(0)], rig.now);
    let Ok(Record::Edit(record)) = record else { panic!() };
    let EditRecord::Edit { items, .. } = *record else { panic!() };
    let history: Vec<_> =
        items[0].history.iter().map(|item| (&*item.consumer, item.code)).collect();
    assert_eq!(history, [("consumer-1", 5), ("ops", 5)]);
    assert_eq!(rig.edit(&all, by_operator(), &[0, 1, 4]), [Changed, Leased, Changed]);
    let letters = rig.dead_letters("t", "s").into_iter();
    let letters = letters.map(|(_, letter)| (letter.reason, letter.failures, letter.place.index.0));
    let index = rig.log.len() as u64;
    assert_eq!(
        Vec::from_iter(letters),
        [(DeadReason::Rejected, 1, index), (DeadReason::Rejected, 0, index)]
    );
}

#[test]
fn a_bulk_action_resumes_from_a_snapshot_and_ends_where_the_topic_did() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 600);
    rig.consumer(sub, 1, 1);
    assert_eq!(rig.offsets(), [0]);
    let cancel = plan(&Collection::Subscription(sub), Change::Cancel, Selection::all());
    let bulk_action = rig.bulk_action_record(EditRecord::StartBulkAction(cancel)).job;
    rig.publish(topic, 5);
    let step = rig.next_step_record(bulk_action).unwrap();
    let status = rig.bulk_action_record(step.clone());
    assert_eq!(
        (status.state, status.changed, status.skipped, status.percent),
        (BulkActionState::Running, 255, 1, 42)
    );
    assert_eq!(rig.bulk_action_record(step), status, "a repeated step changes nothing");
    rig.queue = Queue::restore(Options::default(), rig.queue.chunks().into_iter()).unwrap();
    let status = rig.finish_bulk_action(bulk_action);
    assert_eq!(
        (status.state, status.changed, rig.view(sub).backlog),
        (BulkActionState::Finished, 599, 6)
    );
}

#[test]
fn a_bulk_action_keeps_to_its_count_after_a_snapshot() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let all = Collection::Subscription(rig.sub(topic, "s"));
    rig.publish(topic, 4);
    let mut counted = Counted::new(all.count_owner());
    counted.push(Offset(1));
    counted.push(Offset(3));
    let mut selection = Selection::all();
    selection.counted = Some(counted);
    let elsewhere = plan(&Collection::Delayed(topic), Change::Cancel, selection.clone());
    assert!(rig.queue.bound_by_count(elsewhere).is_err());
    let cancel = rig.queue.bound_by_count(plan(&all, Change::Cancel, selection)).unwrap();
    let bulk_action = rig.bulk_action_record(EditRecord::StartBulkAction(cancel)).job;
    rig.queue = Queue::restore(Options::default(), rig.queue.chunks().into_iter()).unwrap();
    assert_eq!(rig.finish_bulk_action(bulk_action).changed, 2);
    assert_eq!(rig.listed(&all, Selection::all()), [0, 2].map(|at| (at, PendingState::Ready)));
}

#[test]
fn a_step_skips_a_message_that_no_longer_matches_and_a_cancelled_bulk_action_changes_nothing() {
    let mut rig = Rig::new();
    let (sub, all) = one_of_each(&mut rig);
    let retrying = plan(&all, Change::Cancel, Selection::all().state(PendingState::Retrying));
    let bulk_action = rig.bulk_action_record(EditRecord::StartBulkAction(retrying)).job;
    let step = rig.next_step_record(bulk_action).unwrap();
    rig.edit(&all, Change::RunNow, &[0]);
    let status = rig.bulk_action_record(step);
    assert_eq!((status.changed, status.skipped), (0, 1));

    let bulk_action = rig
        .bulk_action_record(EditRecord::StartBulkAction(plan(
            &all,
            Change::Cancel,
            Selection::all(),
        )))
        .job;
    let step = rig.next_step_record(bulk_action).unwrap();
    rig.bulk_action_record(EditRecord::CancelBulkAction { bulk_action });
    assert_eq!(
        (rig.bulk_action_record(step).state, rig.view(sub).backlog),
        (BulkActionState::Cancelled, 4)
    );
}

#[test]
fn running_and_finished_bulk_actions_are_limited() {
    let mut rig = Rig::new();
    let (_, all) = one_of_each(&mut rig);
    let start =
        Record::from(EditRecord::StartBulkAction(plan(&all, Change::RunNow, Selection::all())));
    for _ in 0..64 {
        rig.bulk_action_record(start.clone());
    }
    assert_eq!(code(&rig.apply(&start)), Some(ErrorCode::LimitReached));
    for bulk_action in 2..=70 {
        rig.bulk_action_record(EditRecord::CancelBulkAction { bulk_action });
        rig.bulk_action_record(start.clone());
    }
    assert_eq!(rig.finish_bulk_action(1).state, BulkActionState::Finished);
    assert_eq!(rig.queue.list_bulk_actions(&Default::default()).len(), 63 + 64);
}

#[test]
fn dead_letters_are_redriven_up_to_a_limit_and_purged_in_steps() {
    let mut rig = Rig::new();
    let (_, sub, dead) = rig.with_dead_letters(300);
    let redrive = plan(&dead, Change::Redrive(RedriveTarget::Subscription), Selection::all());
    let bulk_action = rig
        .bulk_action_record(EditRecord::StartBulkAction(BulkActionPlan {
            limit: Some(3),
            ..redrive
        }))
        .job;
    assert_eq!((rig.finish_bulk_action(bulk_action).changed, rig.view(sub).ready), (3, 3));
    assert_eq!(rig.queue.redrive_view(bulk_action).map(|view| view.done), Some(3));

    let purge = Record::DeadPurge {
        topic: rig.queue.dead_topic("t", "s").unwrap(),
        source_topic: "t",
        subscription: "s",
        filter: DeadFilter::default(),
    };
    let bulk_action = rig.bulk_action_record(rig.queue.stepped_purge(&purge).unwrap()).job;
    assert_eq!((rig.finish_bulk_action(bulk_action).changed, rig.view(sub).dead), (297, 0));
    assert_eq!(rig.queue.stepped_purge(&purge), None);
}

#[test]
fn an_edited_copy_reaches_only_the_failed_subscription_and_only_once() {
    let mut rig = Rig::new();
    let (topic, sub, _) = rig.with_dead_letters(2);
    let other = rig.sub(topic, "other");
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let mut resend = |offset, target| {
        rig.publish(topic, 1);
        let letter = (dead, Offset(offset));
        rig.apply(&EditRecord::Resent { topic, letter, target }.into())
    };
    assert_eq!(resend(0, RedriveTarget::Subscription), Applied::Resent(Offset(2)));
    assert_eq!(code(&resend(0, RedriveTarget::Topic)), Some(ErrorCode::OffsetOutOfRange));
    assert_eq!(resend(1, RedriveTarget::Topic), Applied::Resent(Offset(4)));
    rig.consumer(sub, 1, 10);
    assert_eq!((rig.offsets(), rig.view(sub).dead), (vec![2, 4], 0));
    rig.consumer(other, 2, 10);
    assert_eq!(rig.offsets(), [4]);
}

#[test]
fn a_bulk_action_leaves_the_messages_that_would_expire_before_their_new_time() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    let short_lived = Message { ttl_ms: 60_000, ..Message::new("x") };
    rig.publish_messages(topic, &[Message::new("x"), short_lived]);
    let later = Change::Reschedule(rig.now.plus_ms(HOUR_MS));
    let plan = plan(&Collection::Subscription(sub), later, Selection::all());
    let bulk_action = rig.bulk_action_record(EditRecord::StartBulkAction(plan)).job;
    let step = rig.next_step_record(bulk_action).unwrap();
    rig.bulk_action_record(step.clone());
    let status = rig.bulk_action_record(step);
    assert_eq!((status.changed, status.skipped), (1, 1));
    rig.consumer(sub, 1, 10);
    assert_eq!(rig.offsets(), [1]);
}

#[test]
fn handled_dead_letters_count_as_skipped() {
    let mut rig = Rig::new();
    let (_, _, letters) = rig.with_dead_letters(2);
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let reader = Collection::Subscription(rig.sub(dead, "reader"));
    rig.edit(&reader, Change::Cancel, &[1]);
    let target = RedriveTarget::Subscription;
    let plain = rig.apply(&Record::Redrive {
        topic: dead,
        source_topic: "t",
        subscription: "s",
        filter: DeadFilter::default(),
        rate_per_s: None,
        target,
    });
    assert!(matches!(plain, Applied::Redrive(view) if view.total == 2));
    let plan = plan(&letters, Change::Redrive(target), Selection::all());
    let bulk_action = rig.bulk_action_record(EditRecord::StartBulkAction(plan)).job;
    let status = rig.finish_bulk_action(bulk_action);
    assert_eq!((status.changed, status.skipped), (1, 1));
}

#[test]
fn a_handled_dead_letter_is_not_resent() {
    let mut rig = Rig::new();
    rig.with_dead_letters(2);
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let handler = rig.sub(dead, "handler");
    rig.consumer(handler, 1, 10);
    assert_eq!(rig.offsets(), [0, 1]);
    rig.ack(handler, 1, 1, 1);
    let destination =
        |offset| rig.queue.resend_destination(dead, Offset(offset), RedriveTarget::Subscription);
    assert!(destination(0).is_ok());
    let refusal = destination(1).unwrap_err();
    assert!(refusal.message.contains("has been handled"), "{refusal}");
}

#[test]
fn plain_purges_have_slots_of_their_own() {
    let mut rig = Rig::new();
    let (_, _, dead) = rig.with_dead_letters(20);
    let paced = Record::from(EditRecord::StartBulkAction(BulkActionPlan {
        rate: BulkActionRate::PerSecond(1),
        ..plan(&dead, Change::Purge, Selection::all())
    }));
    let request = Record::DeadPurge {
        topic: rig.queue.dead_topic("t", "s").unwrap(),
        source_topic: "t",
        subscription: "s",
        filter: DeadFilter::default(),
    };
    for start in [paced, rig.queue.stepped_purge(&request).unwrap()] {
        for _ in 0..64 {
            rig.bulk_action_record(start.clone());
        }
        assert_eq!(code(&rig.apply(&start)), Some(ErrorCode::LimitReached));
    }
    assert_eq!(rig.finish_bulk_action(128).changed, 20);
}

#[test]
fn an_edit_of_delayed_messages_is_limited_by_the_number_of_subscriptions() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    for nth in 0..20 {
        rig.sub(topic, &format!("s{nth}"));
    }
    let delayed = Collection::Delayed(topic);
    assert_eq!(rig.edit(&delayed, Change::Cancel, &Vec::from_iter(0..500)).len(), 500);
    let offsets = Vec::from_iter((0..501).map(Offset));
    let preview = rig.queue.preview_edit(&delayed, &Change::Cancel, &offsets, rig.now);
    let record = rig.queue.edit_record(delayed, Change::Cancel, &offsets, rig.now);
    for refusal in [preview.unwrap_err(), record.unwrap_err()] {
        assert_eq!(refusal.code, ErrorCode::TooLarge);
        assert!(refusal.message.contains("at most 500"), "{refusal}");
    }
}

#[test]
fn edits_that_make_no_sense_are_refused() {
    let rig = Rig::new();
    let delayed = Collection::Delayed(TopicId(1));
    let month = 30 * 24 * HOUR_MS;
    let resolve = |edit: Edit| {
        rig.queue.resolve_change(&delayed, &edit, "ops", rig.now).map_err(|error| error.code)
    };
    let after = |ms| Edit::reschedule_in(std::time::Duration::from_millis(ms));
    assert_eq!(resolve(after(month)), Ok(Change::Reschedule(rig.now.plus_ms(month))));
    assert_eq!(resolve(after(u64::MAX)), Err(ErrorCode::InvalidPolicy));
    for action in
        [EditAction::Reschedule, EditAction::DeadLetter, EditAction::Purge, EditAction::Unknown]
    {
        assert_eq!(resolve(action.into()), Err(ErrorCode::Malformed));
    }
    let too_many =
        rig.queue.edit_record(delayed.clone(), Change::Cancel, &[Offset(0); 1_001], rig.now);
    assert_eq!(too_many.unwrap_err().code, ErrorCode::TooLarge);
}

#[test]
fn edit_records_have_these_bytes() {
    let items = || vec![crate::EditItem { offset: Offset(7), history: Vec::new() }];
    let dead = Collection::DeadLetters {
        topic: TopicId(2),
        source_topic: "t".into(),
        subscription: "s".into(),
    };
    let start = BulkActionPlan {
        limit: Some(8),
        rate: BulkActionRate::PerSecond(9),
        ..plan(&dead, Change::Purge, Selection::all().code(6))
    };
    let edit = |collection, change| EditRecord::Edit { collection, change, items: items() };
    let golden: [(EditRecord, &[u8]); 8] = [
        (
            edit(Collection::Delayed(TopicId(2)), Change::Reschedule(Timestamp(5))),
            &[0, 0, 2, 1, 5, 1, 7, 0],
        ),
        (
            edit(Collection::Subscription(SubscriptionId(3)), by_operator()),
            b"\0\x01\x03\x03\x03ops\x01\x07\0",
        ),
        (
            EditRecord::StartBulkAction(start),
            b"\x01\x01t\x01\x01s\x02\x02\x01t\x01s\x05\x06\x01\x03\x03\x01\x01\x06\x01\x08\x01\x09",
        ),
        (
            EditRecord::BulkActionStep { bulk_action: 4, items: items(), next: Offset(8) },
            &[2, 4, 1, 7, 0, 8],
        ),
        (EditRecord::CancelBulkAction { bulk_action: 4 }, &[3, 4]),
        (EditRecord::AddressNext(SubscriptionId(4)), &[7, 4]),
        (
            EditRecord::BulkActionStepSkipping {
                bulk_action: 4,
                items: items(),
                expiring: vec![Offset(6)],
                next: Offset(8),
            },
            &[5, 4, 1, 7, 0, 1, 6, 8],
        ),
        (
            EditRecord::Resent {
                topic: TopicId(1),
                letter: (TopicId(2), Offset(7)),
                target: RedriveTarget::Topic,
            },
            &[4, 1, 2, 7, 1],
        ),
    ];
    for (record, bytes) in golden {
        assert_eq!(Record::decode(80, bytes), Ok(record.into()));
    }
}

/// The checked-in snapshot has a running bulk action and a cancelled message. Its bytes are part of data format 7.
#[test]
fn a_stored_bulk_action_and_a_stored_cancellation_are_restored() {
    let mut rig = Rig::at(Level::First);
    let topic = rig.topic("t");
    rig.sub(topic, "s");
    rig.publish_delayed(topic, 3);
    let delayed = Collection::Delayed(topic);
    rig.edit(&delayed, Change::Cancel, &[1]);
    let bulk_action =
        EditRecord::StartBulkAction(plan(&delayed, Change::RunNow, Selection::default()));
    rig.bulk_action_record(bulk_action);
    let line = |(id, bytes): &(u64, Bytes)| {
        let hex: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{id:016x} {}\n", hex.concat())
    };
    let chunks = rig.queue.chunks();
    let text: String = chunks.iter().map(line).collect();
    assert_eq!(text, include_str!("../snapshot/edits.txt"));
    let restored = Queue::restore(Options::default(), chunks.into_iter()).unwrap();
    assert_eq!(restored.running_bulk_actions().count(), 1);
    assert_eq!(restored.topic_view(topic).unwrap().delayed, 2);
}

#[test]
fn a_delay_that_has_ended_is_not_listed_even_before_the_next_record() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish_delayed(topic, 1);
    let search = Search {
        collection: Collection::Subscription(sub),
        selection: Selection::default(),
        change: None,
        offsets: 0..1,
    };
    let found = rig.queue.select(&search, 1, rig.now.plus_ms(2 * HOUR_MS));
    let CandidateRow::Pending(message) = &found.candidates[0].row else {
        panic!("a dead letter among messages");
    };
    assert_eq!((message.state, message.due), (PendingState::Ready, None));
}
