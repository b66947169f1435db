//! Topic limits by the real sizes of unfinished messages, admission, and the sizes that views show.

use millpond_protocol::policy::{OnLimit, SubscriptionMode, TopicPatch};

use super::publish::{finish, later, subscriptions_with_consumers};
use super::*;
use crate::limits::SIZE_RUNS_MAX;
use crate::state::dirty;
use crate::state::offsets::set::CHUNK;

/// Encoded bytes around the payload of a plain message, and of one with a delay.
const PLAIN: u64 = 16;
const DELAYED: u64 = 40;

fn limited(max_bytes: u64, on_limit: OnLimit) -> TopicConfig {
    TopicConfig { max_bytes: Some(max_bytes), on_limit, ..Default::default() }
}

fn of_size(bytes: u64) -> Message {
    Message::new(vec![0; (bytes - PLAIN) as usize])
}

fn size(rig: &Rig, topic: TopicId) -> u64 {
    rig.queue.topic_view(topic).unwrap().bytes
}

const POLICIES: [OnLimit; 3] = [OnLimit::RefusePublish, OnLimit::DeadLetter, OnLimit::Drop];

#[test]
fn small_delayed_messages_count_with_their_own_size_only() {
    for (on_limit, subs) in POLICIES.into_iter().zip([1, 2, 1]) {
        let mut rig = Rig::new();
        let topic = rig.topic_with("t", limited(2 << 20, on_limit));
        let subs = subscriptions_with_consumers(&mut rig, topic, subs);
        for _ in 0..100 {
            rig.publish_messages(topic, &[later("0123456789")]);
            rig.publish_messages(topic, &vec![of_size(10_000); 50]);
            (1..=subs.len() as u64).for_each(|session| rig.grant(session, 50));
            finish(&mut rig, &subs);
        }
        let view = rig.view(subs[0]);
        assert_eq!((view.scheduled, view.dead), (100, 0), "{on_limit:?}");
        assert_eq!(size(&rig, topic), 100 * (DELAYED + 10));
        let alone = u64::from(subs.len() == 1);
        assert_eq!(view.pinned_bytes, alone * size(&rig, topic));
        assert_eq!(rig.queue.dropped_by_limit(topic), 0);
    }
}

#[test]
fn a_retry_counts_with_its_own_size_whatever_shared_its_batch() {
    let mut rig = Rig::new();
    let topic = rig.topic_with("t", limited(100_000, OnLimit::RefusePublish));
    let sub = rig.sub(topic, "s");
    rig.consumer(sub, 1, 10);
    rig.publish_messages(topic, &[of_size(90_000), of_size(20), of_size(9_000)]);
    rig.run();
    rig.acks(sub, 1, &[(0, 1, 1), (2, 1, 1)]);
    rig.settle(sub, 1, 1, 1, nack());
    assert_eq!(size(&rig, topic), 20);
    let too_much = rig.try_publish(topic, &[of_size(99_981)]);
    assert_eq!(code(&too_much), Some(ErrorCode::BacklogLimit));
    rig.publish_messages(topic, &[of_size(99_980)]);
}

#[test]
fn a_subscription_pins_the_messages_that_only_it_needs() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let subs = subscriptions_with_consumers(&mut rig, topic, 2);
    rig.publish_messages(topic, &[100, 200, 400, 800].map(of_size));
    rig.run();
    rig.acks(subs[0], 1, &[(1, 1, 2)]);
    rig.acks(subs[1], 2, &[(2, 1, 2)]);
    let pinned = [0, 1].map(|nth| rig.view(subs[nth]).pinned_bytes);
    assert_eq!((size(&rig, topic), pinned), (1_100, [800, 200]));
    let purged = rig.apply(&Record::TopicPurge { topic });
    assert_eq!(purged, Applied::Purged { count: 3 });
}

#[test]
fn the_size_includes_finished_messages_while_retention_keeps_them() {
    let mut rig = Rig::new();
    let config = TopicConfig { retention_ms: 10_000, ..Default::default() };
    let topic = rig.topic_with("t", config);
    let subs = subscriptions_with_consumers(&mut rig, topic, 1);
    rig.publish_messages(topic, &[later("x"), of_size(1_000)]);
    finish(&mut rig, &subs);
    assert_eq!(size(&rig, topic), DELAYED + 1 + 1_000);
    rig.wait(11_000);
    rig.publish_messages(topic, &[of_size(500)]);
    assert_eq!(size(&rig, topic), DELAYED + 1 + 500);
}

#[test]
fn a_limit_drops_just_enough_and_counts_it() {
    for subs in 0..=2 {
        let mut rig = Rig::new();
        let topic = rig.topic_with("t", limited(1_000, OnLimit::Drop));
        for nth in 0..subs {
            rig.sub(topic, &format!("s{nth}"));
        }
        rig.publish_messages(topic, &[20, 900, 30, 50].map(of_size));
        rig.run();
        assert_eq!(rig.queue.dropped_by_limit(topic), 0, "it is exactly full");
        rig.publish_messages(topic, &[of_size(21)]);
        rig.run();
        assert_eq!((rig.queue.dropped_by_limit(topic), size(&rig, topic)), (2, 101));
        let reported = rig.queue.take_unreported_drops();
        assert_eq!((reported["t"].messages, reported["t"].bytes), (2, 920));
        assert!(rig.queue.take_unreported_drops().is_empty());
    }
}

#[test]
fn a_message_that_gets_a_dead_letter_is_dropped_only_for_a_stream() {
    for (mode, dropped) in [(SubscriptionMode::Queue, 0), (SubscriptionMode::Stream, 1)] {
        let mut rig = Rig::new();
        let topic = rig.topic_with("t", limited(1_000, OnLimit::DeadLetter));
        rig.sub(topic, "s");
        rig.sub_with(topic, "other", SubscriptionConfig { mode, ..plain() });
        rig.publish_messages(topic, &[30, 990].map(of_size));
        rig.run();
        assert_eq!(rig.queue.dropped_by_limit(topic), dropped);
        let dead = rig.queue.topic_id("t.s.dead").unwrap();
        assert_eq!(size(&rig, dead), 30, "the letter has its message's size");
    }
}

#[test]
fn a_message_larger_than_the_limit_is_refused_for_good_and_drops_nothing() {
    for on_limit in POLICIES {
        let mut rig = Rig::new();
        let topic = rig.topic_with("t", limited(1_000, on_limit));
        let sub = rig.sub(topic, "s");
        rig.publish(topic, 3);
        let refused = rig.try_publish(topic, &[of_size(20), of_size(1_001)]);
        assert_eq!(code(&refused), Some(ErrorCode::TooLarge));
        rig.run();
        assert_eq!(rig.view(sub).backlog, 3);
    }
}

#[test]
fn a_duplicate_is_acknowledged_even_if_it_would_now_be_refused() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    rig.publish_messages(topic, &[of_size(1_000)]);
    let patch = TopicPatch { max_bytes: Some(Some(100)), ..Default::default() };
    rig.apply(&Record::TopicUpdate { topic, patch });
    rig.producers.get_mut(&topic).unwrap().1 = 0;
    let again = rig.try_publish(topic, &[of_size(1_000)]);
    assert!(matches!(again, Applied::Published { appended: None, .. }));
}

#[test]
fn publishes_that_are_admitted_but_not_applied_count_for_the_limit() {
    let mut rig = Rig::new();
    let topic = rig.topic_with("t", limited(1_000, OnLimit::RefusePublish));
    let bytes = batch(&[of_size(600)], 1..2);
    let first = PublishRecord {
        topic,
        producer: rig.open_producer(topic, None).0,
        epoch: Epoch(1),
        previous: Sequence(0),
        count: 1,
        messages: &bytes,
    };
    let record = rig.queue.admit(first);
    let refused = rig.try_publish(topic, &[of_size(401)]);
    assert_eq!(code(&refused), Some(ErrorCode::BacklogLimit));
    rig.apply(&record);
    rig.publish_messages(topic, &[of_size(400)]);
}

#[test]
fn a_delay_that_no_subscription_would_outlast_is_refused() {
    let stream = SubscriptionConfig { mode: SubscriptionMode::Stream, ..plain() };
    let aged = |ms| SubscriptionConfig { max_age_ms: Some(ms), ..plain() };
    // The delay is one minute: (topic's TTL, message's TTL, subscriptions, the limit that the refusal names).
    let cases = [
        (Some(60_000), 0, vec![], Some("the topic's time to live (1m)")),
        (Some(60_001), 0, vec![plain()], None),
        (Some(1_000), 60_001, vec![plain()], None),
        (None, 1_500, vec![plain()], Some("its own time to live (1500ms)")),
        (None, 0, vec![aged(1_000), aged(2_000)], Some("every subscription (2s)")),
        (None, 0, vec![aged(1_000), plain()], None),
        (Some(1_000), 0, vec![plain(), stream], None),
    ];
    for (ttl_ms, own_ttl_ms, subs, expected) in cases {
        let mut rig = Rig::new();
        let config = TopicConfig { ttl_ms, ..Default::default() };
        let topic = rig.topic_with("t", config);
        for (nth, config) in subs.into_iter().enumerate() {
            rig.sub_with(topic, &format!("s{nth}"), config);
        }
        let mut message = Message::new("x");
        message.delay_ms = 60_000;
        message.ttl_ms = own_ttl_ms;
        match (rig.try_publish(topic, &[message]), expected) {
            (Applied::Published { .. }, None) => {}
            (Applied::PublishRefused { error, .. }, Some(limit)) => {
                assert_eq!(error.code, ErrorCode::InvalidPolicy);
                assert!(error.message.contains(limit), "{error}");
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn past_the_memory_budget_totals_and_delayed_messages_stay_exact() {
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    let subs = subscriptions_with_consumers(&mut rig, topic, 1);
    let mut block: Vec<_> = (0..CHUNK).map(|at| of_size(100 + at % 2 * 100)).collect();
    block[7] = later("x");
    let blocks = 2 * SIZE_RUNS_MAX as u64 / CHUNK;
    for _ in 0..blocks {
        rig.publish_messages(topic, &block);
    }
    assert_eq!(size(&rig, topic), blocks * (CHUNK * 150 - 200 + DELAYED + 1));
    let chunks = rig.queue.chunks().into_iter();
    let stored = chunks.filter(|(id, _)| *id == dirty::sizes(topic, 0));
    let stored: usize = stored.map(|(_, bytes)| bytes.len()).sum();
    assert!((1..=4 * SIZE_RUNS_MAX).contains(&stored), "{stored} bytes");
    rig.grant(1, blocks * CHUNK);
    for got in rig.run() {
        rig.ack(subs[0], 1, got.offset, 1);
    }
    assert_eq!(size(&rig, topic), blocks * (DELAYED + 1));
}

#[test]
fn a_snapshot_without_sizes_gets_the_averages_of_its_index() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let subs = subscriptions_with_consumers(&mut rig, topic, 1);
    rig.publish_messages(topic, &[later("x"), of_size(100), of_size(160)]);
    finish(&mut rig, &subs);
    rig.wait(2_000);
    rig.publish_messages(topic, &[of_size(5_000), of_size(20)]);
    let chunks = rig.queue.chunks().into_iter();
    let chunks = chunks.filter(|(id, _)| *id != dirty::sizes(topic, 0));
    let chunks = chunks.filter(|(id, _)| !crate::is_page(*id) && !crate::table::is_descriptor(*id));
    let format_2 = chunks.map(|(id, bytes)| match id {
        dirty::META => (id, [&[2], &bytes[1..]].concat().into()),
        _ => (id, bytes),
    });
    let mut queue = Queue::restore(Options::default(), format_2).unwrap();
    queue.check_invariants();
    assert_eq!(queue.topic_view(topic).unwrap().bytes, 101 + 5_020);
    let written = queue.snapshot().dirty;
    assert!(written.iter().any(|(id, _)| *id == dirty::sizes(topic, 0)));
}

/// Version 0.1.0 logged publishes before it checked them. Replay must refuse the same ones, or offsets would shift.
#[test]
fn a_legacy_publish_is_replayed_with_the_legacy_limit_check() {
    let mut rig = Rig::new();
    rig.is_legacy = true;
    let topic = rig.topic_with("t", limited(100_000, OnLimit::RefusePublish));
    let subs = subscriptions_with_consumers(&mut rig, topic, 1);
    rig.publish_messages(topic, &[later("x"), of_size(90_000)]);
    finish(&mut rig, &subs);
    let refused = rig.try_publish(topic, &[of_size(20_000)]);
    assert_eq!(code(&refused), Some(ErrorCode::BacklogLimit));
    rig.is_legacy = false;
    assert_eq!(rig.publish_messages(topic, &[of_size(20_000)]), 2);
}

#[test]
fn a_batch_that_would_not_fit_the_empty_topic_is_refused_for_good_unless_its_producer_can_split_it()
{
    let size = batch(&[Message::new("x")], 1..).len() as u64;
    for (max_messages, max_bytes) in [(Some(3), None), (None, Some(3 * size))] {
        let mut rig = Rig::new();
        let config = TopicConfig { max_messages, max_bytes, ..TopicConfig::default() };
        let topic = rig.topic_with("t", config);
        let messages = vec![Message::new("x"); 4];
        let too_large = Some(ErrorCode::TooLarge);
        let Applied::PublishRefused { error, .. } = rig.try_publish(topic, &messages) else {
            panic!("the frame was accepted");
        };
        assert_eq!(error.code, ErrorCode::BacklogLimit);
        assert!(error.message.contains("smaller batches"), "{error}");
        let bytes = batch(&messages, 1..);
        let append = PublishRecord::without_producer(topic, 4, &bytes);
        let refused = rig.queue.admit_append(append).unwrap_err();
        assert_eq!((Some(refused.code), refused.retry_after_ms), (too_large, None));
        let keyed = super::claims::keyed("abcd");
        assert_eq!(code(&rig.append_keyed(topic, &keyed)), too_large);
        rig.publish(topic, 3);
    }
}

#[test]
fn a_publish_counts_as_arrived_from_its_admission() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let purge = Record::TopicPurge { topic };
    let counted = rig.queue.arrival_position(&purge).unwrap();
    assert!(rig.queue.admit_confirmed(&purge, counted).is_ok());
    let bytes = batch(&[Message::new("x")], 1..);
    let append = rig.queue.admit_append(PublishRecord::without_producer(topic, 1, &bytes)).unwrap();
    assert!(rig.queue.admit_confirmed(&purge, counted).is_err());
    rig.apply(&append);
    assert!(rig.queue.admit_confirmed(&purge, counted).is_err());
}
