//! Idempotency keys and unique keys. The model has the properties; these are the cases that it does not reach.

use millpond_protocol::hot::AckKind::{self, Appended, Duplicate, Repeat};
use millpond_protocol::rules::{SubscriptionRules, TopicRules};

use super::*;
use crate::{ClaimRecord, KeyCheck, KeyedPublish, Loss, QueueRules, SqsQueueRecord, kind};

const HOUR_MS: u64 = 3_600_000;

/// Returns a message for each letter of `keys`, with that key. A dot stands for a message without one.
pub(super) fn keyed(keys: &str) -> Vec<Message> {
    let message = |key| match key {
        b'.' => Message::new("x"),
        _ => Message::new("x").with_idempotency_key([key]),
    };
    keys.bytes().map(message).collect()
}

/// Returns the offset and the kind of ack of each message.
pub(super) fn acks(outcome: &Applied) -> Vec<(u64, AckKind)> {
    let (Applied::Keyed { rows, .. } | Applied::Published { rows, .. }) = outcome else {
        panic!("{outcome:?}");
    };
    let each = rows
        .iter()
        .flat_map(|row| (row.offset.0..).take(row.count as usize).map(|at| (at, row.kind)));
    each.collect()
}

impl Rig {
    pub(in crate::tests) fn append_keyed(
        &mut self,
        topic: TopicId,
        messages: &[Message],
    ) -> Applied {
        let bytes = batch(messages, 1..);
        let publish = PublishRecord::without_producer(topic, messages.len() as u32, &bytes);
        match self.queue.admit_keyed(publish, self.now) {
            Ok(record) => self.apply(&record),
            Err(error) => Applied::Error(error),
        }
    }

    /// Replays the log without its entry `lost`, and returns the queue with the outcome of the last record.
    pub(in crate::tests) fn replay_without(&self, lost: usize) -> (Queue, Applied) {
        let mut whole = Queue::default();
        let mut queue = Queue::default();
        let mut outcome = Applied::Done;
        for (number, logged) in self.log.iter().enumerate() {
            if number == lost {
                let index = logged.record_id.index;
                queue.skip_lost_entries(&Loss {
                    from: index,
                    to: index,
                    appended: None,
                    messages_max: 100,
                });
            } else {
                let topics = Vec::from_iter(whole.topics.keys().map(|id| (*id, ProducerKey(0))));
                if let (true, Record::Hint(hint)) = (number > lost, whole.recovery_hint(&topics)) {
                    queue.apply_recovery_hint(logged.timestamp, &hint);
                }
                let record = Record::decode(logged.kind, &logged.bytes).unwrap();
                outcome = queue.apply(logged.record_id, logged.timestamp, &record, &mut Vec::new());
            }
            replay(&mut whole, logged);
        }
        queue.check_invariants();
        (queue, outcome)
    }
}

#[test]
fn repeats_in_the_middle_split_a_batch_into_runs() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    rig.append_keyed(topic, &keyed("ab"));
    let outcome = rig.append_keyed(topic, &keyed("bc.acd"));
    let expected =
        [(1, Repeat), (2, Appended), (3, Appended), (0, Repeat), (2, Repeat), (4, Appended)];
    assert_eq!(acks(&outcome), expected);
    let runs = outcome.appended().iter().map(|run| (run.base.0, run.count, run.skip));
    assert_eq!(Vec::from_iter(runs), [(2, 2, 1), (4, 1, 5)]);
    assert_eq!((rig.queue.counters().key_repeats, rig.queue.counters().published), (3, 5));
}

#[test]
fn a_resend_without_the_key_never_gets_the_new_kind_of_ack() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let (producer, epoch, _) = rig.open_producer(topic, Some("p"));
    let with = batch(&keyed("aa"), 1..);
    let without = batch(&keyed(".."), 1..);
    let publish = |messages| PublishRecord {
        topic,
        producer,
        epoch,
        previous: Sequence(0),
        count: 2,
        messages,
    };
    for expected in [[(0, Appended), (0, Repeat)], [(0, Duplicate), (0, Repeat)]] {
        let record = rig.queue.admit_keyed(publish(&with), rig.now).unwrap();
        assert_eq!(acks(&rig.apply(&record)), expected);
    }
    assert_eq!(acks(&rig.offer(publish(&without))), [(0, Duplicate), (0, Duplicate)]);
}

#[test]
fn a_refused_publish_claims_nothing_and_a_repeat_needs_no_room() {
    let mut rig = Rig::new();
    let config = TopicConfig { max_messages: Some(2), ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    assert_eq!(code(&rig.append_keyed(topic, &keyed("abc"))), Some(ErrorCode::TooLarge));
    assert_eq!(
        acks(&rig.append_keyed(topic, &keyed("cbc"))),
        [(0, Appended), (1, Appended), (0, Repeat)]
    );
    assert_eq!(acks(&rig.append_keyed(topic, &keyed("b"))), [(1, Repeat)]);

    rig.apply(&Record::TopicPurge { topic });
    let (producer, epoch, _) = rig.open_producer(topic, Some("p"));
    let messages = &batch(&keyed("a"), 1..);
    let stale = PublishRecord { topic, producer, epoch, previous: Sequence(0), count: 1, messages };
    let record = rig.queue.admit_keyed(stale, rig.now).unwrap();
    rig.open_producer(topic, Some("p"));
    assert_eq!(code(&rig.apply(&record)), Some(ErrorCode::ProducerFenced));
    assert_eq!(acks(&rig.append_keyed(topic, &keyed("ab"))), [(2, Appended), (1, Repeat)]);
}

#[test]
fn only_the_stored_messages_of_a_batch_get_delays_and_lanes() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let create = Record::SubscriptionCreate {
        topic,
        name: "s",
        config: plain(),
        start: StartPosition::Earliest,
    };
    let rules = crate::Rules::Subscription(SubscriptionRules::new().priorities(true));
    let Applied::SubscriptionCreated(sub) = rig.apply(&create.with_rules(rules).unwrap()) else {
        panic!("the subscription is created");
    };
    let mut messages = keyed("aabcd");
    (messages[1].delay_ms, messages[4].delay_ms) = (5_000, 5_000);
    messages[3] = messages[3].clone().with_priority(9);
    rig.append_keyed(topic, &messages);
    rig.consumer(sub, 1, 10);
    assert_eq!(rig.offsets(), [2, 0, 1]);
}

#[test]
fn expired_claims_are_removed_in_steps_also_after_a_restart() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let fill = |rig: &mut Rig, keys: std::ops::Range<u32>| {
        let messages = keys.map(|key| Message::new("x").with_idempotency_key(key.to_be_bytes()));
        rig.append_keyed(topic, &Vec::from_iter(messages));
        // A claim would stay for as long as its message.
        rig.apply(&Record::TopicPurge { topic });
    };
    fill(&mut rig, 0..200);
    rig.run_for(HOUR_MS / 2);
    fill(&mut rig, 150..300);
    rig.run_for(HOUR_MS / 2 + 1_000);
    assert_eq!(rig.queue.claim_count(), 100);
    assert_eq!(rig.log.iter().filter(|logged| logged.kind == kind::Claims).count(), 5);
    rig.apply(&Record::Start { recovery_epoch: 1 });
    rig.run_for(HOUR_MS / 2);
    assert_eq!(rig.queue.claim_count(), 0);
    rig.run_for(1_000);
    assert!(rig.queue.next_wakeup(rig.now).is_none_or(|at| at > rig.now.plus_ms(HOUR_MS)));
}

#[test]
fn a_replay_after_lost_entries_assigns_the_same_offsets() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    rig.append_keyed(topic, &keyed("a"));
    rig.apply(&Record::Claims(Box::new(ClaimRecord::Clear { topic })));
    rig.append_keyed(topic, &keyed("b"));
    let outcome = rig.append_keyed(topic, &keyed("bac"));
    assert_eq!(acks(&outcome), [(1, Repeat), (2, Appended), (3, Appended)]);
    // The first loss hides that a claim has ended, and the second that one was made.
    for lost in [2, 3] {
        assert_eq!(rig.replay_without(lost).1, outcome);
    }
}

#[test]
fn an_sqs_queue_is_created_with_its_rules_or_not_at_all() {
    let mut rig = Rig::new();
    let create = |window_ms| {
        let rules = QueueRules {
            topic: TopicRules::new().idempotency_window_ms(window_ms),
            subscription: SubscriptionRules::new().order_by_key(true),
        };
        let topic = "q".to_owned();
        let subscription = "s".to_owned();
        let change = Default::default();
        let rules = Box::new(rules);
        Record::SqsQueue(Box::new(SqsQueueRecord::CreateWithRules {
            topic,
            subscription,
            change,
            rules,
        }))
    };
    assert_eq!(code(&rig.apply(&create(999))), Some(ErrorCode::InvalidPolicy));
    assert_eq!(rig.queue.topic_id("q"), None);
    rig.apply(&create(300_000));
    let topic = rig.queue.topic_id("q").unwrap();
    rig.append_keyed(topic, &keyed("a"));
    let claimant = |ms| rig.queue.claimant(topic, b"a", rig.now.plus_ms(ms));
    assert_eq!((claimant(299_999), claimant(300_000)), (Some(Offset(0)), None));
}

#[test]
fn a_key_finds_its_message_after_the_window_until_the_history_ends() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let rules = crate::Rules::Topic(TopicRules::new().history_ms(3 * HOUR_MS));
    let patch = Default::default();
    rig.apply(&Record::TopicUpdate { topic, patch }.with_rules(rules).unwrap());
    let sub = rig.sub(topic, "s");
    rig.append_keyed(topic, &keyed("ab"));
    rig.consumer(sub, 1, 1);
    assert_eq!(rig.offsets(), [0]);
    rig.ack(sub, 1, 0, 1);
    rig.end(1);
    let found = |rig: &Rig| [b"a", b"b"].map(|key| rig.queue.last_with_key(topic, key));
    rig.run_for(2 * HOUR_MS);
    assert_eq!(rig.queue.claimant(topic, b"a", rig.now), None);
    assert_eq!(found(&rig), [Some(Offset(0)), Some(Offset(1))]);
    rig.run_for(6 * HOUR_MS);
    assert_eq!(found(&rig), [None, Some(Offset(1))]);
    assert_eq!(acks(&rig.append_keyed(topic, &keyed("b"))), [(2, Appended)]);
    assert_eq!(found(&rig), [None, Some(Offset(2))]);
}

#[test]
fn a_key_finds_a_waiting_or_dead_message_in_any_topic_and_is_free_after_the_window() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.append_keyed(topic, &keyed("abc"));
    rig.consumer(sub, 1, 2);
    assert_eq!(rig.offsets(), [0, 1]);
    rig.ack(sub, 1, 0, 1);
    rig.settle(sub, 1, 1, 1, reject());
    rig.end(1);
    let found = |rig: &Rig| [b"a", b"b", b"c"].map(|key| rig.queue.last_with_key(topic, key));
    rig.run_for(30 * HOUR_MS);
    assert_eq!(found(&rig), [None, Some(Offset(1)), Some(Offset(2))]);
    assert_eq!(acks(&rig.append_keyed(topic, &keyed("c"))), [(3, Appended)]);

    let dead = rig.queue.dead_topic("t", "s").unwrap();
    rig.apply(&Record::TopicPurge { topic });
    rig.apply(&Record::TopicPurge { topic: dead });
    rig.run_for(3 * HOUR_MS);
    assert_eq!(rig.queue.claim_count(), 0);
}

/// Returns a key as the libraries generate it at this time, or else a random one of the same form.
fn uuid(ms: Option<u64>, nth: u64) -> String {
    let (time, version) = ms.map_or((nth, 4), |ms| (ms, 7));
    let high = time >> 16;
    let low = time & 0xffff;
    format!("{high:08x}-{low:04x}-{version}000-8000-{nth:012x}")
}

#[test]
fn a_generated_key_that_was_claimed_before_the_upgrade_stays_claimed() {
    let mut rig = Rig::at(Level::Accounting);
    let topic = rig.topic("t");
    let messages = [0, 1].map(|nth| Message::new("x").with_idempotency_key(uuid(Some(5), nth)));
    rig.append_keyed(topic, &messages[..1]);
    rig.apply(&Record::Level(Level::NEWEST.number()));
    let outcome = rig.append_keyed(topic, &messages);
    assert_eq!(acks(&outcome), [(0, Repeat), (1, Appended)]);
    rig.wait(HOUR_MS - 1_000);
    let outcome = rig.append_keyed(topic, &messages);
    assert_eq!(acks(&outcome), [(0, Repeat), (1, Repeat)]);
}

#[test]
fn generated_keys_read_no_old_pages_however_many_are_claimed() {
    const CLAIMS: u64 = 60_000;
    // Returns the pages that 1,000 new keys read after a restart, when no page is in memory.
    let reads = |has_time: bool| {
        let mut rig = Rig::large();
        let topic = rig.topic("t");
        let batch = |nth: u64| {
            let key = |nth| uuid(has_time.then_some(1_700_000_000_000 + nth / 3), nth);
            // Every other one is that of a task's job.
            let key = |nth: u64| key(nth) + ["", "@resize"][nth as usize % 2];
            let keys = (nth * 1_000..(nth + 1) * 1_000).map(key);
            Vec::from_iter(keys.map(|key| Message::new("x").with_idempotency_key(key)))
        };
        (0..CLAIMS / 1_000).for_each(|nth| _ = rig.append_keyed(topic, &batch(nth)));
        let disk = snapshot::tables::Disk::default();
        disk.write(&mut rig.queue);
        let queue = disk.restore();
        let claimant = |message: &Message| {
            queue.claimant(topic, message.idempotency_key().unwrap().bytes, rig.now)
        };
        let before = queue.store.usage().1;
        assert!(batch(CLAIMS / 1_000).iter().all(|it| claimant(it).is_none()));
        let reads = queue.store.usage().1 - before;
        assert_eq!(claimant(&batch(7)[5]), Some(Offset(7_005)));
        reads
    };
    let random = reads(false);
    let generated = reads(true);
    assert!(random >= 50 && generated <= 1, "{random}, {generated}");
}

#[test]
fn the_bytes_of_the_records_and_the_digests_are_fixed_for_ever() {
    let check = KeyCheck { next: Offset(7), repeats: vec![(1, Offset(6))] };
    let publish = PublishRecord::without_producer(TopicId(1), 2, b"xy");
    let keyed = [&[1][..], &[0; 23], &[2, 0, 0, 0, 4, 0, 0, 0], b"xy", &[7, 1, 1, 6]].concat();
    let sweep = ClaimRecord::Sweep { topic: TopicId(1), from: 2, through: 3 };
    for (record, kind, golden) in [
        (Record::Keyed(Box::new(KeyedPublish { publish, check })), 85, keyed),
        (Record::Claims(Box::new(sweep)), 86, vec![0, 1, 2, 3]),
        (Record::Claims(Box::new(ClaimRecord::Clear { topic: TopicId(1) })), 86, vec![1, 1]),
    ] {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        assert_eq!((record.kind(), &bytes), (kind, &golden));
        assert_eq!(Record::decode(kind, &golden), Ok(record));
        assert!((0..golden.len()).all(|end| Record::decode(kind, &golden[..end]).is_err()));
    }
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    assert_eq!(
        rig.queue.topics[&topic].claims.digest(b"key"),
        151_046_365_454_773_981_272_827_687_309_853_499_502
    );
    let key = "0123abcd-ef01-7000-8000-000000000000";
    rig.append_keyed(topic, &[Message::new("x").with_idempotency_key(key)]);
    let claims = &rig.queue.topics[&topic].claims;
    let hash = claims.digest(key.as_bytes()) % (1 << 80);
    assert_eq!(claims.rows.first_in(..), Some(0x0123_abcd_ef01 << 80 | hash));
}
