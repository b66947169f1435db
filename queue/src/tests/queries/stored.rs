//! The slices in which a search walks through the stored messages.

use super::*;
use crate::{Change, Collection, OffsetRun};

const END_OF_TIME: Timestamp = Timestamp(u64::MAX);

/// Returns the offsets that a topic stores, highest first, and the number of slices that they took.
fn walk(rig: &Rig, topic: TopicId, max: usize) -> (Vec<u64>, usize) {
    let mut offsets = Vec::new();
    let mut slices = 0;
    let mut rest = rig.queue.stored_by(topic, END_OF_TIME);
    while let Some(part) = rest {
        let slice = rig.queue.stored_slice(topic, part.last, max);
        assert!(slice.messages.len() <= max.min(part.count as usize));
        offsets.extend(slice.messages.iter().rev().map(|one| one.offset.0));
        rest = slice.rest;
        slices += 1;
    }
    (offsets, slices)
}

fn searched(rig: &Rig, may_read: impl Fn(&str) -> bool) -> Vec<TopicId> {
    let (parts, next) = rig.queue.all_stored_by(TopicId(0), END_OF_TIME, may_read);
    assert_eq!(next, None);
    parts.iter().map(|part| part.topic).collect()
}

fn dead_letter(rig: &mut Rig, sub: SubscriptionId, offsets: &[u64]) {
    let operator = "ops".to_owned();
    let change = Change::DeadLetter { operator };
    rig.edit(&Collection::Subscription(sub), change, offsets);
}

fn cancel(rig: &mut Rig, sub: SubscriptionId, offsets: std::ops::Range<u64>) {
    let offsets = Vec::from_iter(offsets);
    rig.edit(&Collection::Subscription(sub), Change::Cancel, &offsets);
}

#[test]
fn dead_messages_are_found_once_below_the_first_offset_and_gaps_take_few_slices() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let subs = [rig.sub(topic, "a"), rig.sub(topic, "b")];
    rig.publish(topic, 1_000);
    dead_letter(&mut rig, subs[0], &[0, 7, 500]);
    dead_letter(&mut rig, subs[1], &[7, 8]);
    for sub in subs {
        cancel(&mut rig, sub, 0..998);
    }
    assert_eq!(rig.queue.first_kept(topic), Offset(998));
    for max in [1, 2, 16] {
        let (offsets, slices) = walk(&rig, topic, max);
        assert_eq!(offsets, [999, 998, 500, 8, 7, 0]);
        assert!(slices < 50, "{slices}");
    }
}

#[test]
fn reclaimed_messages_are_passed_over() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1_000);
    cancel(&mut rig, sub, 1..999);
    let offset = Offset(1);
    let count = 998;
    let ranges = vec![OffsetRun { offset, count }];
    rig.apply(&Record::Reclaim { topic, ranges });
    assert_eq!(walk(&rig, topic, 4), (vec![999, 0], 1));
}

#[test]
fn a_dead_letter_topic_is_searched_only_if_its_messages_are_not_found_at_their_source() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let subscription = rig.sub(topic, "s");
    rig.publish(topic, 1);
    dead_letter(&mut rig, subscription, &[0]);
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    assert_eq!(searched(&rig, |_| true), [topic]);
    assert_eq!(searched(&rig, |name| name != "t"), [dead]);
    rig.apply(&Record::SubscriptionDelete { subscription });
    assert_eq!(searched(&rig, |_| true), [dead]);
}
