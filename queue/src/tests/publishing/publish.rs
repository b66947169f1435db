//! Deduplication, fencing, and publishing to a topic at its limit.

use millpond_protocol::control::ProducerResume;
use millpond_protocol::hot::{AckKind, AckRow};
use millpond_protocol::policy::OnLimit;

use super::*;
use crate::state::topic::ROW_MS;

fn publish(
    rig: &mut Rig,
    topic: TopicId,
    producer: ProducerKey,
    epoch: u32,
    previous: u64,
    sequences: &[u64],
) -> Applied {
    let messages: Vec<_> = sequences.iter().map(|_| Message::new("x")).collect();
    let bytes = batch(&messages, sequences.iter().copied());
    rig.apply(&Record::Publish {
        topic,
        producer,
        epoch: Epoch(epoch),
        previous: Sequence(previous),
        count: sequences.len() as u32,
        messages: &bytes,
    })
}

fn rows(outcome: &Applied) -> Vec<(u64, u64, u32, AckKind)> {
    let Applied::Published { rows, .. } = outcome else {
        panic!("{outcome:?}");
    };
    let row = |row: &AckRow| (row.last_sequence.0, row.offset.0, row.count, row.kind);
    rows.iter().map(row).collect()
}

#[test]
fn a_repeated_batch_is_acknowledged_with_its_original_offsets() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let (key, _, _) = rig.open_producer(topic, Some("p"));
    rig.publish(topic, 3);
    publish(&mut rig, topic, key, 1, 0, &[1, 2]);
    publish(&mut rig, topic, key, 1, 2, &[3]);
    let again = publish(&mut rig, topic, key, 1, 0, &[1, 2]);
    assert_eq!(rows(&again), [(2, 3, 2, AckKind::Duplicate)]);
    assert_eq!(rig.queue.topic_view(topic).unwrap().next, Offset(6));
    assert_eq!(rig.queue.counters().dedup_hits, 2);
}

#[test]
fn the_new_part_of_a_repeated_batch_is_appended() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let (key, _, _) = rig.open_producer(topic, Some("p"));
    publish(&mut rig, topic, key, 1, 0, &[1, 2]);
    let more = publish(&mut rig, topic, key, 1, 0, &[1, 2, 3, 4]);
    let want = [(2, 0, 2, AckKind::Duplicate), (4, 2, 2, AckKind::Appended)];
    assert_eq!(rows(&more), want);
    let Applied::Published { appended, .. } = more else {
        panic!();
    };
    let appended = appended.unwrap();
    assert_eq!((appended.base, appended.count, appended.skip), (Offset(2), 2, 2));
}

#[test]
fn a_gap_is_refused_and_its_successors_too() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let (key, _, _) = rig.open_producer(topic, Some("p"));
    publish(&mut rig, topic, key, 1, 0, &[1]);
    for previous in [2, 3] {
        let outcome = publish(&mut rig, topic, key, 1, previous, &[previous + 1]);
        assert_eq!(code(&outcome), Some(ErrorCode::SequenceGap));
        let Applied::PublishRefused { last_accepted, .. } = outcome else {
            panic!();
        };
        assert_eq!(last_accepted, Sequence(1));
    }
    let good = publish(&mut rig, topic, key, 1, 1, &[2]);
    assert_eq!(rows(&good), [(2, 1, 1, AckKind::Appended)]);
}

#[test]
fn sequences_may_skip() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let (key, _, _) = rig.open_producer(topic, Some("p"));
    publish(&mut rig, topic, key, 1, 0, &[10, 20, 21, 50]);
    let good = publish(&mut rig, topic, key, 1, 50, &[70]);
    assert_eq!(rows(&good), [(70, 4, 1, AckKind::Appended)]);
    let again = publish(&mut rig, topic, key, 1, 10, &[20, 21, 50]);
    assert_eq!(rows(&again), [(50, 1, 3, AckKind::Duplicate)]);
}

#[test]
fn offsets_are_known_for_the_last_1024_batches() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let (key, _, _) = rig.open_producer(topic, Some("p"));
    for batch in 0..1_030u64 {
        publish(&mut rig, topic, key, 1, 2 * batch, &[2 * batch + 1, 2 * batch + 2]);
        rig.queue.topics.get_mut(&topic).unwrap().append(1, 1, rig.now, &mut rig.queue.dirty);
        rig.log.clear();
    }
    let known = publish(&mut rig, topic, key, 1, 12, &[13]);
    assert_eq!(rows(&known), [(13, 18, 1, AckKind::Duplicate)]);
    let unknown = publish(&mut rig, topic, key, 1, 8, &[9, 10]);
    assert_eq!(rows(&unknown), [(10, 0, 2, AckKind::DuplicateUnknown)]);
    rig.log.clear();
    rig.queue = queue_at(Options::default(), Level::NEWEST);
}

#[test]
fn the_oldest_remembered_batch_is_complete_even_if_sequences_skip() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let (key, _, _) = rig.open_producer(topic, Some("p"));
    for last in (0..3 * 1_025).step_by(3) {
        publish(&mut rig, topic, key, 1, last, &[last + 1, last + 3]);
    }
    let again = publish(&mut rig, topic, key, 1, 3, &[4, 6]);
    assert_eq!(rows(&again), [(6, 2, 2, AckKind::Duplicate)]);
}

#[test]
fn a_new_epoch_fences_the_old_one() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let (key, epoch, _) = rig.open_producer(topic, Some("p"));
    publish(&mut rig, topic, key, epoch.0, 0, &[1]);
    let (again, newer, last) = rig.open_producer(topic, Some("p"));
    assert_eq!((again, newer, last), (key, Epoch(2), 1));
    let fenced = Effect::ProducerFenced { producer: key, epoch: Epoch(2) };
    assert_eq!(rig.take_effects(), [fenced]);
    let old = publish(&mut rig, topic, key, 1, 1, &[2]);
    assert_eq!(code(&old), Some(ErrorCode::ProducerFenced));
    let new = publish(&mut rig, topic, key, 2, 1, &[2]);
    assert_eq!(rows(&new), [(2, 1, 1, AckKind::Appended)]);
}

#[test]
fn an_anonymous_producers_state_lives_as_long_as_its_stream() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let (key, epoch, _) = rig.open_producer(topic, None);
    publish(&mut rig, topic, key, 1, 0, &[1]);
    let resume =
        |last_known| ProducerResume { producer: key, epoch, last_known: Sequence(last_known) };
    let open = |resume| Record::OpenProducer { topic, producer_id: None, resume: Some(resume) };
    let resumed = rig.apply(&open(resume(1)));
    assert!(matches!(resumed, Applied::ProducerOpened { epoch: Epoch(2), .. }), "{resumed:?}");
    assert_eq!(rig.apply(&open(resume(1))), resumed);
    rig.apply(&Record::CloseProducer { producer: key, epoch: Epoch(1) });
    assert!(rig.queue.producers.get(key).is_some(), "an old epoch closes nothing");
    rig.apply(&Record::CloseProducer { producer: key, epoch: Epoch(2) });
    assert_eq!(code(&rig.apply(&open(resume(1)))), Some(ErrorCode::ProducerStateExpired));
}

#[test]
fn a_producer_idle_for_seven_days_is_forgotten() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let (key, _, _) = rig.open_producer(topic, Some("p"));
    publish(&mut rig, topic, key, 1, 0, &[1]);
    rig.wait(7 * 24 * 3_600_000 - 10);
    rig.run();
    assert!(rig.queue.producers.get(key).is_some());
    rig.wait(20);
    rig.run();
    assert!(rig.queue.producers.get(key).is_none());
    let outcome = publish(&mut rig, topic, key, 1, 1, &[2]);
    assert_eq!(code(&outcome), Some(ErrorCode::ProducerStateExpired));
}

#[test]
fn the_dedup_table_evicts_the_least_recently_used_producers() {
    let mut rig = Rig::with(Options { dedup_bytes_max: 2_000, ..Options::default() });
    let topic = rig.topic("t");
    let keys: Vec<_> =
        (0..20).map(|n| rig.open_producer(topic, Some(&format!("p{n}"))).0).collect();
    assert!(rig.queue.producers.bytes() <= 2_000);
    assert!(rig.queue.producers.get(keys[0]).is_none());
    assert!(rig.queue.producers.get(keys[19]).is_some());
}

#[test]
fn a_malformed_batch_changes_nothing() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let (key, _, _) = rig.open_producer(topic, Some("p"));
    for sequences in [&[2, 1][..], &[1, 1], &[0]] {
        let outcome = publish(&mut rig, topic, key, 1, 0, sequences);
        assert_eq!(code(&outcome), Some(ErrorCode::Malformed));
    }
    assert_eq!(rig.queue.topic_view(topic).unwrap().next, Offset(0));
}

#[test]
fn a_topic_at_its_limit_refuses_until_consumers_catch_up() {
    let mut rig = Rig::new();
    let config =
        TopicConfig { max_messages: Some(2), retention_ms: 1_000_000, ..Default::default() };
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 2);
    let outcome = rig.try_publish(topic, &[Message::new("x")]);
    assert_eq!(code(&outcome), Some(ErrorCode::BacklogLimit));
    rig.consumer(sub, 1, 10);
    rig.run();
    rig.ack(sub, 1, 0, 1);
    assert_eq!(rig.publish(topic, 1), 2, "messages kept only for replay are trimmed");
}

#[test]
fn a_publish_at_the_limit_trims_as_few_retained_messages_as_possible() {
    for (max_messages, max_bytes) in [(Some(3), None), (None, Some(3 * 17))] {
        let mut rig = Rig::new();
        let config =
            TopicConfig { max_messages, max_bytes, retention_ms: 3_600_000, ..Default::default() };
        let topic = rig.topic_with("t", config);
        let subs = subscriptions_with_consumers(&mut rig, topic, 1);
        for _ in 0..5 {
            // Give each message its own index row, so that its size is exact.
            rig.wait(ROW_MS);
            rig.publish(topic, 1);
            finish(&mut rig, &subs);
        }
        assert_eq!(rig.queue.first_kept(topic), Offset(2));
    }
}

#[test]
fn over_its_limit_a_topic_may_drop_the_oldest() {
    let mut rig = Rig::new();
    let config =
        TopicConfig { max_messages: Some(3), on_limit: OnLimit::Drop, ..Default::default() };
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 2);
    rig.consumer(sub, 1, 1);
    rig.run();
    rig.publish(topic, 3);
    rig.run();
    let view = rig.view(sub);
    assert_eq!((view.floor, view.backlog, view.in_flight, view.dead), (Offset(2), 3, 0, 0));
    assert!(matches!(rig.take_effects()[..], [Effect::LeasesLost { .. }]));
}

#[test]
fn a_topic_that_drops_its_oldest_spares_redriven_messages() {
    let mut rig = Rig::new();
    let config =
        TopicConfig { max_messages: Some(3), on_limit: OnLimit::Drop, ..Default::default() };
    let topic = rig.topic_with("t", config);
    let behind = rig.sub(topic, "behind");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 3);
    rig.consumer(sub, 1, 4);
    assert_eq!(rig.offsets(), [0, 1, 2]);
    rig.settle(sub, 1, 0, 1, reject());
    rig.settle(sub, 1, 1, 1, reject());
    rig.ack(sub, 1, 2, 1);
    super::dead::redrive_all(&mut rig);
    assert_eq!(rig.offsets(), [0], "the other waits for credit");
    rig.publish(topic, 2);
    rig.grant(1, 10);
    assert_eq!(rig.offsets(), [1, 3, 4]);
    assert_eq!(rig.view(behind).floor, Offset(3), "the limit evicted messages");
    assert_eq!(rig.ack(sub, 1, 0, 2), settled(1));
}

#[test]
fn over_its_limit_a_topic_may_dead_letter_the_oldest() {
    let mut rig = Rig::new();
    let config =
        TopicConfig { max_bytes: Some(50), on_limit: OnLimit::DeadLetter, ..Default::default() };
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 5);
    rig.run();
    assert_eq!(rig.view(sub).dead, 3, "two messages of 17 bytes fit");
    let letters = rig.dead_letters("t", "s");
    assert_eq!(letters[0].1.reason, millpond_protocol::control::DeadReason::Expired);
    assert!(rig.queue.is_live(topic, Offset(0)), "a letter keeps its body");
}

#[test]
fn an_evicted_lease_frees_its_slot_and_its_dead_letter_counts_the_delivery() {
    let mut rig = Rig::new();
    let config =
        TopicConfig { max_messages: Some(1), on_limit: OnLimit::DeadLetter, ..Default::default() };
    let topic = rig.topic_with("t", config);
    let config = SubscriptionConfig { max_in_flight: 1, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.consumer(sub, 1, 10);
    for offset in 0..2 {
        rig.publish(topic, 1);
        assert_eq!(rig.offsets(), [offset]);
    }
    let letters = rig.dead_letters("t", "s");
    let letter = &letters[0].1;
    assert_eq!((letter.source_offset, letter.deliveries), (Offset(0), 1));
}

pub(super) fn later(payload: impl Into<Bytes>) -> Message {
    let mut message = Message::new(payload);
    message.delay_ms = 3_600_000;
    message
}

/// Creates `count` subscriptions with one consumer each. Sessions are numbered from 1 in the same order.
pub(super) fn subscriptions_with_consumers(
    rig: &mut Rig,
    topic: TopicId,
    count: u64,
) -> Vec<SubscriptionId> {
    let subscriptions_with_consumers = (1..=count).map(|session| {
        let sub = rig.sub(topic, &format!("s{session}"));
        rig.consumer(sub, session, 2_000);
        sub
    });
    subscriptions_with_consumers.collect()
}

/// Delivers and acknowledges every ready message in these subscriptions.
pub(super) fn finish(rig: &mut Rig, subs: &[SubscriptionId]) {
    for got in rig.run() {
        let sub = subs[got.session as usize - 1];
        rig.ack(sub, got.session, got.offset, got.delivery);
    }
}

#[test]
fn messages_about_to_be_evicted_are_not_delivered() {
    for on_limit in [OnLimit::DeadLetter, OnLimit::Drop] {
        let mut rig = Rig::new();
        let config = TopicConfig { max_messages: Some(3), on_limit, ..Default::default() };
        let topic = rig.topic_with("t", config);
        subscriptions_with_consumers(&mut rig, topic, 1);
        rig.publish(topic, 5);
        assert_eq!(rig.offsets(), [2, 3, 4]);
    }
}

#[test]
fn due_retries_and_delays_about_to_be_evicted_are_not_delivered() {
    let mut rig = Rig::new();
    let config =
        TopicConfig { max_messages: Some(3), on_limit: OnLimit::Drop, ..Default::default() };
    let topic = rig.topic_with("t", config);
    let subs = subscriptions_with_consumers(&mut rig, topic, 1);
    rig.publish(topic, 1);
    rig.run();
    rig.nack(subs[0], 1, 0, 1);
    let delayed = |delay_ms| Message { delay_ms, ..Message::new("x") };
    rig.publish_messages(topic, &[delayed(1_000), delayed(5_000)]);
    rig.wait(2_000);
    // This record moves the first delayed message to `ready_set`. The second becomes due without a record.
    rig.publish(topic, 3);
    rig.wait(4_000);
    assert_eq!(rig.offsets(), [3, 4, 5]);
}

/// Creates a topic in which `waiting` messages are delayed for an hour, followed by five acknowledged ones.
fn delayed_then_acked(rig: &mut Rig, config: TopicConfig, waiting: usize, subs: u64) -> TopicId {
    let topic = rig.topic_with("t", config);
    let subs = subscriptions_with_consumers(rig, topic, subs);
    rig.publish_messages(topic, &vec![later("x"); waiting]);
    for offset in (waiting as u64..).take(5) {
        // Give each message its own index row, so that its size is exact.
        rig.wait(ROW_MS);
        assert_eq!(rig.publish(topic, 1), offset);
        finish(rig, &subs);
    }
    rig.run();
    topic
}

#[test]
fn one_message_that_waits_does_not_keep_a_topic_full() {
    for on_limit in [OnLimit::RefusePublish, OnLimit::DeadLetter, OnLimit::Drop] {
        for (max_messages, max_bytes) in [(Some(3), None), (None, Some(75))] {
            for subs in 1..=2 {
                let mut rig = Rig::new();
                let config =
                    TopicConfig { max_messages, max_bytes, on_limit, ..Default::default() };
                let topic = delayed_then_acked(&mut rig, config, 1, subs);
                let view = rig.view(rig.queue.subscription_id(topic, "s1").unwrap());
                let left = (view.backlog, view.scheduled, view.dead);
                assert_eq!(left, (1, 1, 0), "{on_limit:?}, {subs}");
            }
        }
    }
}

#[test]
fn a_message_counts_once_however_many_subscriptions_have_not_finished_it() {
    let mut rig = Rig::new();
    let config =
        TopicConfig { max_messages: Some(20), on_limit: OnLimit::Drop, ..Default::default() };
    let topic = rig.topic_with("t", config);
    let subs = subscriptions_with_consumers(&mut rig, topic, 20);
    rig.publish_messages(topic, &[later("x")]);
    for _ in 0..2 {
        rig.publish(topic, 10);
        finish(&mut rig, &subs);
    }
    rig.publish(topic, 3);
    rig.run();
    // One subscription is ahead of the others.
    rig.acks(subs[0], 1, &[(21, 1, 3)]);
    rig.publish(topic, 3);
    rig.run();
    for sub in subs {
        assert_eq!(rig.view(sub).scheduled, 1);
    }
}

#[test]
fn large_messages_that_wait_among_small_ones_count_with_all_their_bytes() {
    let mut rig = Rig::new();
    let config = TopicConfig { max_bytes: Some(10_000), ..Default::default() };
    let topic = rig.topic_with("t", config);
    let subs = subscriptions_with_consumers(&mut rig, topic, 1);
    let large = [later(vec![0; 1_000])];
    let mut taken = 0;
    while taken < 30 && code(&rig.try_publish(topic, &large)).is_none() {
        taken += 1;
        rig.publish(topic, 9);
        finish(&mut rig, &subs);
    }
    assert!((8..=10).contains(&taken), "{taken} of 1 KB");
}

#[test]
fn large_messages_that_are_finished_do_not_count_with_a_small_one_that_waits() {
    let mut rig = Rig::new();
    let config = TopicConfig { max_bytes: Some(3 << 20), ..Default::default() };
    let topic = rig.topic_with("t", config);
    let subs = subscriptions_with_consumers(&mut rig, topic, 1);
    rig.publish_messages(topic, &[later("x")]);
    for _ in 0..6 {
        rig.publish_messages(topic, &[Message::new(vec![0; 1 << 20])]);
        finish(&mut rig, &subs);
    }
}

#[test]
fn a_limit_set_later_spares_a_delayed_message_among_large_finished_ones() {
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    let subs = subscriptions_with_consumers(&mut rig, topic, 1);
    let mut waits = later("x");
    waits.delay_ms = millpond_protocol::limits::DELAY_MS_MAX;
    rig.publish_messages(topic, &[waits]);
    rig.grant(1, 1_000);
    for _ in 0..2_046 {
        rig.wait(ROW_MS);
        rig.publish_messages(topic, &[Message::new(vec![0; 10 << 10])]);
        finish(&mut rig, &subs);
    }
    // The next index row triggers a merge of old rows.
    rig.wait(10 * 24 * 3_600_000);
    rig.publish(topic, 1);
    let patch = millpond_protocol::policy::TopicPatch {
        max_bytes: Some(Some(1 << 20)),
        on_limit: Some(OnLimit::Drop),
        ..Default::default()
    };
    rig.apply(&Record::TopicUpdate { topic, patch });
    rig.run();
    assert_eq!(rig.view(subs[0]).floor, Offset(0));
}

#[test]
fn finished_messages_between_delayed_ones_do_not_count_for_the_limit() {
    let mut rig = Rig::new();
    let config = TopicConfig { max_bytes: Some(10 << 20), ..Default::default() };
    let topic = rig.topic_with("t", config);
    let subs = subscriptions_with_consumers(&mut rig, topic, 1);
    for _ in 0..150 {
        rig.publish_messages(topic, &[later(vec![0; 30 << 10])]);
        rig.publish_messages(topic, &vec![Message::new(vec![0; 30 << 10]); 10]);
        finish(&mut rig, &subs);
    }
    assert_eq!(rig.view(subs[0]).backlog, 150);
}

/// The usage is needed for every publish to a topic with old unfinished messages.
#[test]
fn the_cost_of_a_limit_check_does_not_grow_with_the_topic() {
    use crate::state::offsets::set::{CHUNK, CHUNKS_COUNTED};
    let mut rig = Rig::new();
    let config = TopicConfig { max_bytes: Some(1 << 20), ..Default::default() };
    let topic = rig.topic_with("t", config);
    let subs = subscriptions_with_consumers(&mut rig, topic, 1);
    for _ in 0..70 {
        rig.publish_messages(topic, &[later("x")]);
        rig.publish(topic, 1);
        finish(&mut rig, &subs);
    }
    for _ in 0..4 {
        rig.publish_messages(topic, &[Message::new(vec![0; 300 << 10])]);
        finish(&mut rig, &subs);
    }
    // Checking the invariants measures every block.
    rig.is_large = true;
    let mut of_one = || {
        // The first publish measures what was acknowledged since the last one.
        rig.publish(topic, 1);
        let before = CHUNKS_COUNTED.get();
        rig.publish(topic, 1);
        let counted = CHUNKS_COUNTED.get() - before;
        for _ in 0..3 * CHUNK / 1_000 {
            rig.publish(topic, 1_000);
            rig.grant(1, 1_000);
            finish(&mut rig, &subs);
        }
        counted
    };
    assert_eq!(of_one(), of_one());
}

#[test]
fn a_limit_evicts_as_few_delayed_messages_as_possible() {
    let mut rig = Rig::new();
    let config =
        TopicConfig { max_messages: Some(3), on_limit: OnLimit::DeadLetter, ..Default::default() };
    let topic = delayed_then_acked(&mut rig, config, 2, 1);
    rig.publish(topic, 2);
    rig.run();
    let letters = rig.dead_letters("t", "s1").into_iter();
    let letters: Vec<_> = letters.map(|(_, letter)| letter.source_offset).collect();
    assert_eq!(letters, [Offset(0)]);
    let sub = rig.queue.subscription_id(topic, "s1").unwrap();
    assert_eq!(rig.view(sub).backlog, 3);
}
