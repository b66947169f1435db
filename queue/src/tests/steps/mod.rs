//! Work that is too much for one round. The tests count operations, and `tests/model` checks the results of the steps.

mod counts;
mod expiry;
mod resuming;
mod revoking;
mod sessions;
mod sorting;

use millpond_protocol::control::{DeadFilter, RedriveTarget};

use super::*;
use crate::limits::{DISPATCH_WORK_MAX, STEP_ROWS_MAX};
use crate::{BulkOperation, BulkRecord, CountedRedrive, EndedLeases, LetterCounts, SqsQueueRecord};

/// Several times as many messages as one step visits.
const MANY: u64 = 5 * STEP_ROWS_MAX as u64;

impl Rig {
    fn work_of(&mut self, action: impl FnOnce(&mut Self)) -> u64 {
        let before = self.queue.work();
        action(self);
        self.queue.work() - before
    }

    /// Runs rounds of one `dispatch` call each until there is nothing to do. Returns their work, and the deliveries.
    fn rounds(&mut self) -> (Vec<u64>, Vec<Got>) {
        let mut rounds = Vec::new();
        let mut got = Vec::new();
        while self.queue.next_wakeup(self.now).is_some_and(|at| at <= self.now) {
            rounds.push(self.work_of(|rig| {
                let mut proposals = Vec::new();
                rig.queue.dispatch(rig.now, 100_000, &mut proposals);
                proposals.iter().for_each(|it| rig.enact(it, &mut got));
            }));
        }
        (rounds, got)
    }

    fn publish_like(&mut self, topic: TopicId, count: u64, change: impl Fn(&mut Message)) {
        let mut message = Message::new("x");
        change(&mut message);
        self.publish_messages(topic, &vec![message; count as usize]);
    }

    /// Delivers `count` more messages to session 1, and settles each with `outcome`.
    fn settle_next(&mut self, sub: SubscriptionId, count: u64, outcome: &Settlement) {
        for _ in 0..count / 512 {
            self.grant(1, 512);
            for got in self.run() {
                self.settle(sub, 1, got.offset, got.delivery, outcome.clone());
            }
        }
    }
}

/// Asserts that the work was spread over rounds of which none did more than a few operations for each row of a step.
#[track_caller]
fn assert_spread(rounds: &[u64]) {
    let max = rounds.iter().max().unwrap();
    let total = rounds.iter().sum::<u64>();
    assert!(*max <= 16 * STEP_ROWS_MAX as u64 && 3 * max < total, "{rounds:?}");
}

/// Asserts that the operation of `record` has ended and left no pin. `ready` is the number of ready messages of
/// subscription 1, or `None` if that is deleted.
#[track_caller]
fn assert_complete(rig: &Rig, record: &Record<'_>, ready: Option<u64>) {
    assert!(!rig.queue.has_bulk_operations());
    let view = rig.queue.subscription_view(SubscriptionId(1), rig.now);
    assert_eq!(view.map(|view| view.ready), ready, "{record:?}");
    let mut pins = rig.queue.pins_between(LogIndex(0), LogIndex(u64::MAX));
    assert_eq!(pins.next(), None);
    rig.queue.check_invariants();
}

/// Returns a subscription with `count` waiting retries, and a consumer without credit.
fn with_retries(mut rig: Rig, count: u64) -> (Rig, TopicId, SubscriptionId) {
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, count);
    rig.consumer(sub, 1, 0);
    rig.settle_next(sub, count, &nack());
    (rig, topic, sub)
}

#[test]
fn seeks_purges_and_deletions_among_many_retries_take_bounded_steps() {
    let topic = TopicId(1);
    let subscription = SubscriptionId(1);
    let seek = |to| Record::SubscriptionSeek { subscription, to };
    let delete_queue = Box::new(SqsQueueRecord::Delete { subscription });
    for (record, ready) in [
        (seek(StartPosition::Latest), Some(0)),
        (Record::TopicPurge { topic }, Some(0)),
        (Record::TopicDelete { topic }, None),
        (Record::SubscriptionDelete { subscription }, None),
        (Record::SqsQueue(delete_queue), None),
    ] {
        let (mut rig, ..) = with_retries(Rig::large(), MANY);
        let begin = rig.queue.plan_bulk(&record).unwrap();
        let first = rig.work_of(|rig| drop(rig.apply(&begin)));
        assert_spread(&[vec![first], rig.rounds().0].concat());
        assert_complete(&rig, &record, ready);
    }
}

#[test]
fn a_seek_back_over_many_redriven_messages_takes_bounded_steps() {
    let mut rig = Rig::large();
    let config = TopicConfig { retention_ms: 3_600_000, ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    let subscription = rig.sub(topic, "s");
    rig.publish(topic, MANY);
    rig.consumer(subscription, 1, 0);
    rig.settle_next(subscription, MANY, &reject());
    rig.apply(&Record::Redrive {
        topic: rig.queue.dead_topic("t", "s").unwrap(),
        source_topic: "t",
        subscription: "s",
        filter: DeadFilter { limit: Some(MANY - 100), ..DeadFilter::default() },
        rate_per_s: None,
        target: RedriveTarget::Subscription,
    });
    assert_spread(&rig.rounds().0);
    let to = StartPosition::Earliest;
    let begin = rig.queue.plan_bulk(&Record::SubscriptionSeek { subscription, to });
    rig.apply(&begin.unwrap());
    assert_spread(&rig.rounds().0);
    let view = rig.view(subscription);
    assert_eq!((view.floor.0, view.ready, view.dead), (0, MANY - 100, 100));
    rig.queue.check_invariants();
}

#[test]
fn deliveries_after_a_seek_do_not_walk_through_the_retries_that_it_has_kept() {
    let (mut rig, topic, subscription) = with_retries(Rig::large(), MANY);
    rig.ack(subscription, 1, 1, 1);
    rig.apply(&Record::SubscriptionSeek { subscription, to: StartPosition::Earliest });
    rig.publish(topic, 1);
    rig.grant(1, 9);
    assert!(rig.work_of(|rig| assert_eq!(rig.offsets(), [1, MANY])) < 100);
    rig.queue.check_invariants();
}

#[test]
fn a_seek_in_steps_delivers_nothing_until_it_ends_even_after_a_restart() {
    let mut rig = Rig::with(Options { retry_bytes_max: 0, ..Options::default() });
    let topic = rig.topic("t");
    let subscription = rig.sub(topic, "s");
    rig.publish(topic, 30);
    rig.consumer(subscription, 1, 20);
    rig.run();
    (0..20).for_each(|offset| drop(rig.nack(subscription, 1, offset, 1)));
    let seek = |offset| {
        let to = StartPosition::At(Offset(offset));
        Record::SubscriptionSeek { subscription, to }
    };
    // The second must wait for the first, although it asks for no steps.
    let records = [rig.queue.plan_bulk(&seek(8)).unwrap(), seek(10)];
    let outcomes = records.map(|record| rig.apply(&record));
    let [Applied::Continues(first), Applied::Continues(_)] = outcomes else {
        panic!("{outcomes:?}");
    };
    rig.apply(&rig.queue.bulk_step(first).unwrap());
    rig.queue = Queue::restore(rig.queue.options.clone(), rig.queue.chunks().into_iter()).unwrap();
    rig.apply(&Record::Start { recovery_epoch: 1 });
    rig.end(1);
    rig.consumer(subscription, 2, 100);
    // The second seek voids the deliveries that are proposed between the two.
    assert!(rig.offsets().iter().all(|offset| *offset >= 20));
    assert_eq!(rig.view(subscription).in_flight, 10);
    rig.wait(1_000);
    assert_eq!(rig.offsets(), Vec::from_iter(10..20));
}

#[test]
fn a_small_operation_takes_one_record() {
    let (rig, topic, _) = with_retries(Rig::large(), 512);
    assert_eq!(rig.queue.plan_bulk(&Record::TopicPurge { topic }), None);
}

/// Returns a rig in which `MANY` delays have just ended, and a topic without any.
fn with_ended_delays() -> (Rig, SubscriptionId, TopicId) {
    let mut rig = Rig::new();
    rig.is_large = true;
    let topic = rig.topic("t");
    let other = rig.topic("other");
    let sub = rig.sub(topic, "s");
    rig.publish(other, 1);
    rig.publish_like(topic, MANY, |message| message.delay_ms = 1_000);
    rig.wait(1_000);
    (rig, sub, other)
}

#[test]
fn very_many_delays_that_end_at_once_hold_up_no_other_record() {
    let (mut rig, sub, other) = with_ended_delays();
    assert!(rig.work_of(|rig| _ = rig.publish(other, 1)) < 2 * DISPATCH_WORK_MAX);
    assert_eq!(rig.work_of(|rig| _ = rig.publish(other, 1)), 0);
    rig.consumer(sub, 1, 1_000);
    // A lease of a message whose delay no record has ended yet is granted.
    rig.lease(sub, 1, MANY - 1, 1);
    assert_eq!(rig.view(sub).in_flight, 1);
    let (rounds, got) = rig.rounds();
    assert_spread(&rounds);
    assert!(got.len() > 900 && rig.take_effects().is_empty());
    rig.publish(other, 1);
    assert_eq!(rig.queue.topics[&TopicId(1)].delays.len(), 0);
    rig.queue.check_invariants();
}

#[test]
fn delays_that_end_on_a_quiet_broker_are_not_left_to_the_next_record() {
    let (mut rig, _, other) = with_ended_delays();
    assert_spread(&rig.rounds().0);
    assert!(rig.work_of(|rig| _ = rig.publish(other, 1)) < 2 * DISPATCH_WORK_MAX);
    assert_eq!(rig.queue.topics[&TopicId(1)].delays.len(), 0);
}

#[test]
fn an_ack_that_releases_very_many_rows_trims_them_in_steps() {
    let mut rig = Rig::new();
    rig.is_large = true;
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish_like(topic, MANY, |message| message.max_attempts = 3);
    rig.consumer(sub, 1, 0);
    rig.lease(sub, 1, 0, MANY as u32);
    rig.acks(sub, 1, &[(1, 1, MANY as u32 - 1), (0, 1, 1)]);
    assert_eq!(rig.queue.first_kept(topic).0, STEP_ROWS_MAX as u64);
    rig.rounds();
    assert_eq!(rig.queue.first_kept(topic).0, MANY);
}

#[test]
fn very_many_messages_with_settings_are_reclaimed_in_steps() {
    let mut rig = Rig::new();
    rig.is_large = true;
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish_like(topic, MANY + 1, |message| message.ttl_ms = 1_000_000);
    rig.consumer(sub, 1, 0);
    rig.lease(sub, 1, 0, MANY as u32 + 1);
    rig.acks(sub, 1, &[(1, 1, MANY as u32)]);
    let ranges = rig.queue.unneeded_between(topic, Offset(0), Offset(MANY + 1), 1);
    rig.apply(&Record::Reclaim { topic, ranges });
    assert_eq!(rig.queue.topics[&topic].reclaimed.len(), STEP_ROWS_MAX as u64);
    rig.rounds();
    let state = &rig.queue.topics[&topic];
    assert_eq!((state.reclaimed.len(), state.expirations.len()), (MANY, 1));
}

#[test]
fn one_dispatch_ends_after_a_bounded_amount_of_work() {
    let (mut rig, ..) = with_retries(Rig::large(), MANY);
    rig.wait(5_000);
    rig.grant(1, MANY);
    let (rounds, got) = rig.rounds();
    assert!(got.len() >= 10_000, "{}", got.len());
    assert!(rounds.iter().all(|work| *work <= 5 * DISPATCH_WORK_MAX), "{rounds:?}");
}

#[test]
fn the_bytes_of_the_records_are_fixed_for_ever() {
    let topic = TopicId(3);
    let sub = SubscriptionId(5);
    let id = Timestamp(7);
    let low = Offset(8);
    let high = Offset(9);
    let begin = BulkRecord::Begin;
    let range = |offset| LeaseRange { offset, count: 2, delivery: Delivery(1) };
    let leases = EndedLeases {
        session: SessionId(6),
        is_clean: false,
        released: vec![range(low)],
        suspects: vec![range(high)],
    };
    let redrive = CountedRedrive {
        topic,
        source_topic: "t".to_owned(),
        subscription: "s".to_owned(),
        filter: DeadFilter::default(),
        rate_per_s: Some(7),
        target: RedriveTarget::Topic,
        counts: LetterCounts { matching: 9, redrivable: 8 },
    };
    let operation = BulkOperation::Purge(topic);
    let records: [(_, &[u8]); 12] = [
        (begin(BulkOperation::Seek(sub, StartPosition::At(low))), &[0, 0, 5, 2, 8]),
        (begin(BulkOperation::Purge(topic)), &[0, 1, 3]),
        (begin(BulkOperation::DeleteTopic(topic)), &[0, 2, 3]),
        (begin(BulkOperation::DeleteSubscription(sub)), &[0, 3, 5]),
        (begin(BulkOperation::DeleteSqsQueue(sub)), &[0, 4, 5]),
        (BulkRecord::Step { id, low, high }, &[1, 7, 8, 9]),
        (BulkRecord::EndDelays { topic }, &[2, 3]),
        (BulkRecord::Trim { topic }, &[3, 3]),
        (BulkRecord::RestoreExpirations { topic }, &[4, 3]),
        (BulkRecord::EndLeases(Box::new(leases)), &[5, 6, 0, 1, 8, 2, 1, 1, 9, 2, 1]),
        (BulkRecord::Redrive(Box::new(redrive)), &[6, 3, 1, b't', 1, b's', 0, 0, 0, 1, 7, 1, 9, 8]),
        (BulkRecord::Confirmed { operation, position: 9, has_steps: true }, &[7, 1, 3, 9, 1]),
    ];
    for (record, bytes) in records {
        assert_eq!(Record::decode(45, bytes), Ok(Record::Bulk(record)));
    }
}
