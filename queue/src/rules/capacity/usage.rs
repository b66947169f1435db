//! Measures how much of a topic is unfinished: the figures behind its limits, its size and the bytes each subscription pins.
//!
//! A message counts once, with its encoded size, until every subscription has finished it. That includes one that was
//! redriven below an ack floor, even if the topic has trimmed its offset. `room.rs` compares these figures with the limit.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::MutexGuard;

use millpond_protocol::TopicId;

use crate::queue::Queue;
use crate::state::offsets::mask::Mask;
use crate::state::offsets::set::{CHUNK, OffsetSet};
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::topic::sizes::Block;
use crate::state::topic::usage::{Needed, Usage, UsageCache};

impl Queue {
    /// Returns the messages that a topic keeps: those that are unfinished, and finished ones that its retention keeps
    /// for replay.
    #[must_use]
    pub fn topic_usage(&self, id: TopicId) -> Usage {
        let Some(topic) = self.topics.get(&id) else {
            return Usage::default();
        };
        // Blocks before the replay window count with what is needed of them, the others with all that they store.
        let replay_from = topic.replay_end(self.last);
        let cache = self.measured(topic);
        let mut usage = cache.sum.total() + topic.returned.trimmed();
        for (key, block) in topic.sizes.blocks(replay_from..topic.next) {
            let mut kept = Mask::starting_at(key, replay_from);
            if key * CHUNK < replay_from {
                kept = kept | self.needed_mask(topic, key);
            }
            let counted = cache.blocks.get(&key).map(Needed::total);
            usage += block.sum(&kept) - counted.unwrap_or_default();
        }
        usage
    }

    /// Returns how many messages a purge removes: those that the topic keeps, and those that only its history keeps.
    pub(crate) fn purge_count(&self, topic: &Topic) -> u64 {
        let outside = 0..topic.replay_end(self.last).max(topic.first);
        let mut remembered = OffsetSet::default();
        remembered.insert_within(topic.finished.offsets(), outside);
        if !remembered.is_empty() {
            remembered.remove_all(&self.unclaimed(topic, remembered.bounds()));
            for sub in self.subscriptions_of(topic) {
                remembered.remove_all(&sub.unfinished(remembered.bounds()));
                remembered.remove_all(&sub.parked);
            }
        }
        self.topic_usage(topic.id).messages + remembered.len()
    }

    /// Notes that subscriptions have finished, or need again, some of these offsets.
    pub(crate) fn invalidate_usage(&mut self, id: TopicId, offsets: Range<u64>) {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.invalidate_usage(offsets);
        }
    }

    /// Returns the topic's cache with every block up to date.
    pub(crate) fn measured<'a>(&self, topic: &'a Topic) -> MutexGuard<'a, UsageCache> {
        let mut cache = topic.usage_cache();
        self.refresh(topic, &mut cache);
        cache
    }

    pub(crate) fn refresh(&self, topic: &Topic, cache: &mut UsageCache) {
        for offsets in cache.take_stale(topic.next) {
            for (key, block) in topic.sizes.blocks(offsets) {
                cache.insert(key, self.measure(topic, key, block));
            }
        }
    }

    fn measure(&self, topic: &Topic, key: u64, block: &Block) -> Needed {
        let (any, several) = self.unfinished_masks(topic, key);
        let unfinished = block.sum(&any);
        let mut pinned = BTreeMap::new();
        if any != several {
            for sub in self.subscriptions_of(topic) {
                let bytes = match unfinished_mask(sub, key) & !several {
                    exclusive if exclusive == any => unfinished.bytes,
                    exclusive => block.sum(&exclusive).bytes,
                };
                pinned.extend((bytes > 0).then_some((sub.id, bytes)));
            }
        }
        Needed {
            unfinished,
            unclaimed: block.sum(&(self.unclaimed_mask(topic, key) & !any)),
            largest: block.largest(),
            pinned,
        }
    }

    pub(crate) fn needed_mask(&self, topic: &Topic, key: u64) -> Mask {
        self.unfinished_masks(topic, key).0 | self.unclaimed_mask(topic, key)
    }

    /// Returns the offsets of a chunk that at least one subscription has not finished, and those that at least two
    /// have not. Those redriven below an ack floor are in both. Without subscriptions, so are all unhandled ones.
    fn unfinished_masks(&self, topic: &Topic, key: u64) -> (Mask, Mask) {
        if topic.subscriptions.is_empty() {
            let unhandled = topic.ledger.as_ref().map_or(Mask::ALL, |it| it.unhandled_mask(key));
            return (unhandled, unhandled);
        }
        let returned = topic.returned.offsets().mask(key);
        let mut any = returned;
        let mut several = returned;
        for sub in self.subscriptions_of(topic) {
            let mask = unfinished_mask(sub, key);
            (any, several) = (any | mask, several | (any & mask));
            if several == Mask::ALL {
                break;
            }
        }
        (any, several)
    }

    /// Returns the unclaimed offsets of a chunk, and perhaps unfinished ones.
    fn unclaimed_mask(&self, topic: &Topic, key: u64) -> Mask {
        match &topic.ledger {
            Some(ledger) => ledger.unhandled_mask(key),
            None if topic.dead_letters.is_empty() => Mask::NONE,
            None => self.unclaimed_letters(topic, chunk(key)).mask(key),
        }
    }

    /// Returns the unhandled messages in a range that no subscription awaits or has parked.
    pub(crate) fn unclaimed(&self, topic: &Topic, offsets: Range<u64>) -> OffsetSet {
        let Some(ledger) = &topic.ledger else {
            return self.unclaimed_letters(topic, offsets);
        };
        let mut unclaimed = ledger.unhandled(offsets.start..offsets.end.min(topic.next));
        // Subscriptions sort in the order of their ids, so the last is the most likely to await a message.
        let sorting = topic
            .active_subscriptions
            .with_sorting
            .iter()
            .rev()
            .filter_map(|id| self.subscriptions.get(id));
        let others = self.subscriptions_of(topic).filter(|sub| sub.sorting.is_none());
        for sub in sorting.chain(others) {
            let bounds = unclaimed.bounds();
            if bounds.is_empty() {
                break;
            }
            let mut awaited = sub.unfinished(bounds.clone());
            awaited.insert_within(&sub.parked, bounds);
            unclaimed.remove_all(&awaited);
        }
        unclaimed
    }

    /// Returns the dead letters in a range that no subscription of their topic has read or waits for: each started after
    /// them, or excluded them by its filter. Below `Level::Causes`, only these are unclaimed.
    fn unclaimed_letters(&self, topic: &Topic, Range { start, end }: Range<u64>) -> OffsetSet {
        let claimed = self.subscriptions_of(topic).map(|sub| sub.start).min();
        let claimed = claimed.unwrap_or(0).clamp(start, end);
        let letters = &topic.dead_letters;
        let mut unread = OffsetSet::default();
        unread.insert_within(letters.offsets(), start..claimed);
        unread.insert_within(letters.unseen.offsets(), claimed..end);
        if unread.is_empty() {
            return unread;
        }
        let mut awaited = OffsetSet::default();
        for sub in self.subscriptions_of(topic) {
            awaited.insert_within(&sub.reopened, start..end);
            awaited.insert_gaps(&sub.done, start.max(sub.ack_floor)..end);
        }
        let mut unclaimed = OffsetSet::default();
        unclaimed.insert_difference(&unread, &awaited, start..end);
        unclaimed
    }
}

/// Returns the offsets of a chunk that a subscription has not finished, or has parked.
pub(crate) fn unfinished_mask(sub: &Subscription, key: u64) -> Mask {
    (Mask::starting_at(key, sub.ack_floor) & !sub.done.mask(key)) | sub.parked.mask(key)
}

pub(crate) fn chunk(key: u64) -> Range<u64> {
    key * CHUNK..(key + 1).saturating_mul(CHUNK)
}
