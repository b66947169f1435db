//! Snapshots: deltas, restores, invalid chunks and older formats.

pub(super) mod digest;
mod legacy;
pub(super) mod tables;

use std::collections::BTreeMap;

use millpond_protocol::control::RedriveTarget;
use proptest::prelude::*;

use super::*;
use crate::state::dirty::{self, SETS_SHIFT};
use crate::state::subscription::redelivery::Retry;
use crate::state::topic::ROW_MS;
use crate::{RestoreError, SnapshotDelta};

#[test]
fn a_small_change_is_a_small_delta() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 20_000);
    rig.consumer(sub, 1, 20_000);
    rig.run();
    for offset in (1..20_000).step_by(100) {
        rig.nack(sub, 1, offset, 1);
    }
    let whole = rig.queue.snapshot();
    rig.nack(sub, 1, 10_000, 1);
    let delta = rig.queue.snapshot();
    let bytes =
        |delta: &SnapshotDelta| delta.dirty.iter().map(|(_, chunk)| chunk.len()).sum::<usize>();
    assert!(bytes(&delta) * 2 < bytes(&whole), "{} of {}", bytes(&delta), bytes(&whole));
    assert!(delta.dirty.len() <= 12, "{}", delta.dirty.len());
    rig.log.clear();
    rig.queue = queue_at(Options::default(), Level::NEWEST);
}

#[test]
fn an_invalid_snapshot_is_refused() {
    let restore = |chunks: Vec<(u64, Bytes)>| {
        Queue::restore(Options::default(), chunks.into_iter()).map(|_| ())
    };
    assert_eq!(restore(vec![]), Err(RestoreError::NoHeader));
    let newer = Bytes::from_static(&[99, 0]);
    assert_eq!(restore(vec![(0, newer)]), Err(RestoreError::Format(99)));
    let mut rig = Rig::new();
    rig.topic("t");
    let mut chunks = rig.queue.snapshot().dirty;
    chunks[1].1 = Bytes::from_static(b"\xff");
    let chunk = chunks[1].0;
    assert_eq!(restore(chunks), Err(RestoreError::Chunk { chunk }));
}

#[test]
fn a_snapshot_with_leases_on_finished_messages_is_refused() {
    let world = |acked: u64| {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let sub = rig.sub(topic, "s");
        rig.publish(topic, 4);
        rig.consumer(sub, 1, 4);
        rig.run();
        for offset in 0..acked {
            rig.ack(sub, 1, offset, 1);
        }
        let chunks: BTreeMap<_, _> = rig.queue.snapshot().dirty.into_iter().collect();
        (chunks, crate::state::dirty::leases(sub, 0))
    };
    let (mut chunks, leases) = world(1);
    let (before, _) = world(0);
    let restore = |chunks: &BTreeMap<_, _>| {
        Queue::restore(Options::default(), chunks.clone().into_iter()).map(|_| ())
    };
    assert_eq!(restore(&chunks), Ok(()));
    chunks.insert(leases, before[&leases].clone());
    let refused = RestoreError::Contradiction("more messages are leased than are unfinished");
    assert_eq!(restore(&chunks), Err(refused));
}

/// Performs one operation on a small state of one topic, two subscriptions and three sessions.
fn step(rig: &mut Rig, subs: [SubscriptionId; 2], case: u8, a: u64, b: u64) {
    let topic = rig.queue.topic_id("t").unwrap();
    let sub = subs[(a % 2) as usize];
    let session = 1 + a % 3;
    let leased = |rig: &Rig| {
        let runs: Vec<_> = rig.queue.subscriptions[&sub].leases.iter().copied().collect();
        runs.get((b % 5) as usize).copied()
    };
    match case {
        0 | 1 => {
            let mut message = Message::new("m");
            message.delay_ms = [0, 0, 0, 700][(a % 4) as usize];
            message.ttl_ms = [0, 0, 5_000][(b % 3) as usize];
            let messages = vec![message; 1 + (b % 7) as usize];
            rig.try_publish(topic, &messages);
        }
        2 => {
            rig.open(sub, session);
            rig.grant(session, 10);
        }
        3 => {
            rig.grant(session, b % 9);
            rig.report_started(session, b % 20);
        }
        4 | 5 => {
            rig.run();
        }
        6 | 7 => {
            if let Some(run) = leased(rig) {
                let count = 1 + (b % (run.end - run.first)) as u32;
                rig.acks(sub, run.session.0, &[(run.first, run.delivery, count)]);
            }
        }
        8 => {
            if let Some(run) = leased(rig) {
                let settlement = [nack(), release(), reject()][(b % 3) as usize].clone();
                rig.settle(sub, run.session.0, run.end - 1, run.delivery, settlement);
            }
        }
        9 => {
            rig.run_for(b % 20_000);
        }
        10 => rig.queue.detach(SessionId(session), rig.now),
        11 => {
            rig.end(session);
        }
        12 => {
            rig.apply(&Record::SubscriptionSeek {
                subscription: sub,
                to: StartPosition::At(Offset(b % 50)),
            });
        }
        13 => {
            let dead = rig.queue.dead_topic("t", "a").unwrap();
            rig.apply(&Record::Redrive {
                topic: dead,
                source_topic: "t",
                subscription: "a",
                filter: Default::default(),
                rate_per_s: Some(50),
                target: if a == 0 {
                    millpond_protocol::control::RedriveTarget::Topic
                } else {
                    Default::default()
                },
            });
        }
        14 => {
            rig.apply(&Record::Start { recovery_epoch: 2 });
        }
        _ => {
            rig.apply(&Record::TopicPurge { topic });
        }
    }
}

/// Applies a delta to a snapshot.
fn apply_delta(chunks: &mut BTreeMap<u64, Bytes>, delta: SnapshotDelta) {
    chunks.extend(delta.dirty);
    for id in delta.removed {
        assert!(chunks.remove(&id).is_some(), "{id:#018x} was not there");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    // The rig replays every history, in full and from a snapshot. In addition, the accumulated deltas must equal the
    // full state at the moment the last delta began, whatever happened while it was being serialized.
    #[test]
    fn any_history_replays_to_the_same_state(
        steps in proptest::collection::vec((0u8..18, 0u64..12, 0u64..1_000_000), 1..60),
    ) {
        let mut rig = Rig::new();
        let topic = rig.topic_with("t", TopicConfig {
            retention_ms: 3_000,
            ..Default::default()
        });
        let config = SubscriptionConfig { max_attempts: 3, max_age_ms: Some(60_000), ..plain() };
        let subs = [rig.sub_with(topic, "a", config), rig.sub(topic, "b")];
        let mut kept: BTreeMap<u64, Bytes> = BTreeMap::new();
        let mut want = Vec::new();
        for (n, (case, a, b)) in steps.into_iter().enumerate() {
            if n % 5 == 0 {
                want = rig.queue.chunks();
                rig.queue.begin_snapshot();
            }
            step(&mut rig, subs, case, a, b);
            let pages = if n % 5 == 4 { usize::MAX } else { 1 };
            if let Some(delta) = rig.queue.continue_snapshot(pages) {
                apply_delta(&mut kept, delta);
                prop_assert_eq!(&canonical(kept.clone()), &want);
            }
        }
        if let Some(delta) = rig.queue.continue_snapshot(usize::MAX) {
            apply_delta(&mut kept, delta);
        }
        apply_delta(&mut kept, rig.queue.snapshot());
        prop_assert_eq!(canonical(kept), rig.queue.chunks());
    }
}

#[test]
fn the_first_snapshot_after_a_restore_removes_obsolete_chunks() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 10_000);
    rig.consumer(sub, 1, 10_000);
    rig.run();
    rig.acks(sub, 1, &[(5_000, 1, 5_000)]);
    let mut held: BTreeMap<u64, Bytes> = rig.queue.snapshot().dirty.into_iter().collect();
    rig.queue = Queue::restore(Options::default(), held.clone().into_iter()).unwrap();
    rig.acks(sub, 1, &[(0, 1, 5_000)]);
    apply_delta(&mut held, rig.queue.snapshot());
    let again = Queue::restore(Options::default(), held.into_iter()).unwrap();
    again.check_invariants();
    assert_eq!(again.subscription_view(sub, rig.now).unwrap().backlog, 0);
}

#[test]
fn old_messages_of_a_slow_topic_share_rows_and_their_age_is_known_to_a_thousandth() {
    let mut rig = Rig::large();
    let id = rig.topic("t");
    let mut kept = BTreeMap::new();
    let mut came = Vec::new();
    for step in 0..20_000 {
        rig.wait(ROW_MS);
        let queue = &mut rig.queue;
        let topic = queue.topics.get_mut(&id).unwrap();
        let offset = topic.append(100, 100, rig.now, &mut queue.dirty);
        came.push((offset, rig.now));
        if step % 1_000 == 0 {
            apply_delta(&mut kept, queue.snapshot());
        }
    }
    apply_delta(&mut kept, rig.queue.snapshot());
    assert!(kept.into_iter().eq(rig.queue.chunks()));
    let index = &rig.queue.topics[&id].index;
    assert!(index.rows.len() < 10_000, "{}", index.rows.len());
    for (offset, at) in came {
        let serialized = index.published_by(offset).unwrap();
        let late_max = ROW_MS.max(rig.now.ms_since(serialized) / 1_000);
        assert!(at <= serialized && serialized.ms_since(at) <= late_max, "{offset}");
    }
}

#[test]
fn a_lookup_by_time_skips_a_much_older_redriven_message() {
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    rig.sub(topic, "s");
    rig.publish(topic, 1);
    let offset = Offset(0);
    let count = 1;
    let ranges = vec![crate::OffsetRun { offset, count }];
    rig.apply(&Record::Damaged { topic, ranges });
    let before = rig.now;
    super::dead::redrive(&mut rig, Default::default(), None, RedriveTarget::Topic);
    rig.run();
    for _ in 0..2_046 {
        rig.wait(ROW_MS);
        rig.publish(topic, 1);
    }
    // The next index row triggers a merge of old rows.
    rig.wait(10 * 24 * 3_600_000);
    rig.publish(topic, 1);
    let found = |time| rig.queue.reference_at(topic, time);
    assert_eq!(found(before), Some(Offset(1)));
    assert_eq!(found(before.plus_ms(2 * ROW_MS)), None);
}

/// Each of these operations can change or remove a partition that the snapshot has yet to serialize.
#[test]
fn a_snapshot_holds_retries_as_they_were_when_it_began() {
    for case in 0..6 {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let sub = rig.sub(topic, "s");
        rig.publish(topic, 2_000);
        rig.consumer(sub, 1, 2_000);
        rig.run();
        for offset in (0..1_900).step_by(50) {
            rig.nack(sub, 1, offset, 1);
        }
        let want = rig.queue.chunks();
        rig.queue.begin_snapshot();
        let outcome = match case {
            0 => rig.nack(sub, 1, 1_925, 1),
            1 => {
                // The messages are redelivered, and one of them is acknowledged.
                rig.run_for(60_000);
                rig.acks(sub, 1, &[(50, 2, 1)])
            }
            2 => rig.end(1),
            3 => rig.apply(&Record::SubscriptionDelete { subscription: sub }),
            4 => rig.apply(&Record::TopicPurge { topic }),
            _ => rig.apply(&Record::SubscriptionSeek {
                subscription: sub,
                to: StartPosition::At(Offset(0)),
            }),
        };
        assert!(!matches!(outcome, Applied::Error(_)), "{outcome:?}");
        let serialized = rig.queue.continue_snapshot(usize::MAX).unwrap();
        assert!(serialized.removed.is_empty());
        assert_eq!(canonical(serialized.dirty), want, "{case}");
    }
}

#[test]
fn many_retries_are_restored_unchanged() {
    const MESSAGES: u64 = 40_000;
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    let subs = [rig.sub(topic, "a"), rig.sub(topic, "b")];
    rig.publish(topic, MESSAGES);
    for (session, sub) in (1..).zip(subs) {
        rig.consumer(sub, session, MESSAGES);
        rig.run();
        for offset in (0..MESSAGES).step_by(200) {
            rig.nack(sub, session, offset, 1);
        }
    }
    let chunks = rig.queue.chunks();
    let restored = Queue::restore(Options::default(), chunks.clone().into_iter()).unwrap();
    restored.check_invariants();
    assert_eq!(restored.chunks(), chunks);
    for sub in subs {
        assert_eq!(retries_of(&restored, sub), retries_of(&rig.queue, sub));
    }
}

const PAGE: u64 = 512;
const STEP: u64 = 8;

/// Creates `count` messages, of which every eighth waits for a retry.
fn waits(rig: &mut Rig, count: u64, delay_ms: impl Fn(u64) -> u64) -> SubscriptionId {
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, count);
    fail_every_eighth(rig, sub, count, delay_ms);
    sub
}

/// Delivers `count` messages, nacks every eighth and acknowledges the others.
fn fail_every_eighth(
    rig: &mut Rig,
    sub: SubscriptionId,
    count: u64,
    delay_ms: impl Fn(u64) -> u64,
) {
    rig.consumer(sub, 1, count);
    rig.run();
    for offset in (0..count).step_by(STEP as usize) {
        rig.settle(sub, 1, offset, 1, later(delay_ms(offset)));
        rig.acks(sub, 1, &[(offset + 1, 1, STEP as u32 - 1)]);
    }
}

/// Returns the state that a snapshot holds, in the form that `Queue::chunks` gives.
fn canonical(chunks: impl IntoIterator<Item = (u64, Bytes)>) -> Vec<(u64, Bytes)> {
    let restored = Queue::restore(Options::default(), chunks.into_iter());
    restored.unwrap().chunks()
}

/// Returns the queue as it would be restored from a snapshot.
fn restarted(queue: &Queue) -> Queue {
    Queue::restore(Options::default(), queue.chunks().into_iter()).unwrap()
}

fn start(rig: &mut Rig) {
    rig.queue = restarted(&rig.queue);
    rig.apply(&Record::Start { recovery_epoch: 2 });
}

fn later(delay_ms: u64) -> Settlement {
    Settlement::Nack { delay_ms: Some(delay_ms), code: 1, reason: String::new() }
}

fn retries_of(queue: &Queue, sub: SubscriptionId) -> Vec<(u64, Retry)> {
    let all = queue.subscriptions[&sub].retries.iter();
    all.map(|(offset, retry)| (offset, retry.into_owned())).collect()
}

#[test]
fn a_message_reopened_far_below_its_topics_first_keeps_its_body_over_a_restart() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 10_000);
    rig.run();
    rig.settle(sub, 1, 0, 1, reject());
    super::dead::redrive(&mut rig, Default::default(), None, RedriveTarget::Topic);
    assert_eq!(rig.offsets(), [1]);
    rig.settle(sub, 1, 1, 1, reject());
    rig.publish(topic, 3 * PAGE);
    while let dispatched @ 1.. = rig.run().len() as u64 {
        rig.queue.sent(SessionId(1), dispatched, dispatched);
    }
    rig.acks(sub, 1, &[(2, 1, 3 * PAGE as u32)]);
    assert_eq!(rig.queue.first_kept(topic), Offset(2 + 3 * PAGE));
    let mut kept: BTreeMap<_, _> = rig.queue.snapshot().dirty.into_iter().collect();
    super::dead::redrive_all(&mut rig);
    assert_eq!(rig.offsets(), [1]);
    let body = (topic, Offset(0));
    apply_delta(&mut kept, rig.queue.snapshot());
    for chunks in [kept.clone(), rig.queue.chunks().into_iter().collect()] {
        let restored = Queue::restore(Options::default(), chunks.into_iter()).unwrap();
        restored.check_invariants();
        assert_eq!(restored.body_of(topic, Offset(1)), body);
        assert!(restored.is_live(topic, Offset(0)));
    }
    // Once the message is finished, no state remains for it.
    rig.ack(sub, 1, 1, 2);
    apply_delta(&mut kept, rig.queue.snapshot());
    assert_eq!(canonical(kept.clone()), rig.queue.chunks());
    assert!(!rig.queue.is_live(topic, Offset(0)));
}

#[test]
fn a_delta_includes_an_index_row_that_began_in_the_previous_chunk() {
    let edge = 1 << crate::state::dirty::ROWS_SHIFT;
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    rig.queue.skip_lost_entries(&crate::Loss {
        from: LogIndex(1),
        to: LogIndex(1),
        appended: Some(vec![crate::LostRun { topic, first: Offset(0), end: Offset(edge - 1) }]),
        messages_max: 0,
    });
    assert_eq!(rig.publish(topic, 1), edge - 1);
    let mut kept: BTreeMap<_, _> = rig.queue.snapshot().dirty.into_iter().collect();
    rig.wait(10);
    assert_eq!(rig.publish(topic, 1), edge);
    apply_delta(&mut kept, rig.queue.snapshot());
    assert_eq!(canonical(kept.clone()), rig.queue.chunks());
    rig.log.clear();
    rig.queue = queue_at(Options::default(), Level::NEWEST);
}

/// Creates one waiting message, followed by `count` finished and reclaimed offsets.
fn one_waiting_then_finished(count: u64) -> (Rig, TopicId, SubscriptionId) {
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    skip_offsets(&mut rig, count);
    (rig, topic, sub)
}

/// Skips `messages_max` offsets, as after lost log entries.
fn skip_offsets(rig: &mut Rig, messages_max: u64) {
    let from = LogIndex(1);
    let to = LogIndex(1);
    rig.queue.skip_lost_entries(&crate::Loss { from, to, appended: None, messages_max });
    rig.apply(&Record::Skip { from, to, messages_max });
}

#[test]
fn finished_messages_after_a_waiting_one_take_few_chunks() {
    let (mut rig, topic, sub) = one_waiting_then_finished(100_000_000);
    let mut kept = BTreeMap::new();
    for most in [50, 20] {
        let delta = rig.queue.snapshot();
        assert!(delta.dirty.len() < most, "{}", delta.dirty.len());
        apply_delta(&mut kept, delta);
        assert_eq!(canonical(kept.clone()), rig.queue.chunks());
        let restored = Queue::restore(Options::default(), kept.clone().into_iter()).unwrap();
        let sets = |queue: &Queue| {
            let done = queue.subscriptions[&sub].done.clone();
            (done, queue.topics[&topic].reclaimed.clone())
        };
        assert_eq!(sets(&restored), sets(&rig.queue));
        skip_offsets(&mut rig, 10_000);
    }
}

#[test]
fn the_end_of_a_long_wait_changes_few_chunks() {
    for case in 0..4 {
        let (mut rig, topic, sub) = one_waiting_then_finished(100_000_000);
        let mut kept: BTreeMap<_, _> = rig.queue.snapshot().dirty.into_iter().collect();
        rig.consumer(sub, 1, 1);
        assert_eq!(rig.offsets(), [0]);
        match case {
            0 => rig.ack(sub, 1, 0, 1),
            1 => rig.apply(&Record::SubscriptionDelete { subscription: sub }),
            2 => rig.apply(&Record::TopicPurge { topic }),
            _ => rig
                .apply(&Record::SubscriptionSeek { subscription: sub, to: StartPosition::Latest }),
        };
        let marked = rig.queue.dirty.take();
        assert!(marked.len() < 1_000, "{case}: {}", marked.len());
        for chunk in marked {
            rig.queue.dirty.mark(chunk);
        }
        apply_delta(&mut kept, rig.queue.snapshot());
        assert_eq!(canonical(kept.clone()), rig.queue.chunks());
    }
}

#[test]
fn full_chunks_in_the_old_encoding_are_read_and_rewritten_per_span() {
    let (rig, topic, sub) = one_waiting_then_finished(3 << SETS_SHIFT);
    let want: BTreeMap<_, _> = rig.queue.chunks().into_iter().collect();
    let done = 12 << 60 | u64::from(sub.0) << 32;
    let gone = 13 << 60 | u64::from(topic.0) << 32;
    let mut kept = want.clone();
    for full in [done, gone] {
        let serialized = kept.remove(&full).unwrap();
        // The second and third of the 4,096 bits are set.
        assert_eq!(serialized[..4], [0, 0x80, 4, 0b110]);
    }
    for key in [1u8, 2] {
        let at = u64::from(key) << SETS_SHIFT;
        kept.insert(dirty::sets(sub, at), vec![key, 1, 1, 0, 0, 0].into());
        kept.insert(dirty::reclaimed(topic, at), vec![key, 1, 1].into());
    }
    let mut restored = Queue::restore(Options::default(), kept.clone().into_iter()).unwrap();
    assert_eq!(BTreeMap::from_iter(restored.chunks()), want);
    apply_delta(&mut kept, restored.snapshot());
    assert_eq!(kept, want);
}
