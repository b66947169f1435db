//! Compares a topic's usage with its limit: which messages count, and which have room to arrive.
//!
//! A dead letter cannot be refused. If it alone exceeds the byte limit of its topic, it counts as a message of no bytes,
//! because no eviction could make room for it.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use millpond_protocol::control::RedriveTarget;
use millpond_protocol::policy::OnLimit;
use millpond_protocol::{ErrorCode, Offset, TopicId, WireError};

use crate::level::Level;
use crate::queue::Queue;
use crate::record::PublishRecord;
use crate::rules::capacity::usage::chunk;
use crate::state::dead_letter::DeadLetter;
use crate::state::offsets::set::OffsetSet;
use crate::state::topic::Topic;
use crate::state::topic::usage::{Needed, Usage};

/// How long a producer should wait before it tries a full topic again.
const FULL_RETRY_MS: u32 = 100;

impl Queue {
    /// Returns whether a topic stays within its limit if it gains `new`.
    pub(crate) fn has_room(&self, topic: &Topic, new: Usage) -> bool {
        let fits = |held: Usage| !(held + new).exceeds(&topic.config);
        fits(topic.stored()) || fits(self.held(topic))
    }

    /// Returns whether the limit of its source topic lets a dead letter be redriven.
    pub(crate) fn can_arrive(&self, dead: TopicId, offset: u64, target: RedriveTarget) -> bool {
        let letter = self.dead_letter_at(dead, Offset(offset));
        letter.is_none_or(|letter| self.has_room_for_letter(dead, offset, &letter, target))
    }

    /// Like `can_arrive`, for a dead letter that the caller has read.
    pub(crate) fn has_room_for_letter(
        &self,
        dead: TopicId,
        offset: u64,
        letter: &DeadLetter,
        target: RedriveTarget,
    ) -> bool {
        let arrival = self.arrival(dead, offset, letter, target);
        // The follow-ups that fill the topic may be waiting for this part.
        let may_pass_follow_ups = |topic: &Topic| {
            self.has_level(Level::Failures)
                && topic.config.on_limit == OnLimit::RefusePublish
                && (self.link_of_letter(letter)).is_some_and(|(_, link)| link.part.is_some())
        };
        arrival.is_none_or(|(topic, new)| {
            self.has_room(topic, new)
                || (may_pass_follow_ups(topic)
                    && self.check_room_beside_follow_ups(topic, new).is_ok())
        })
    }

    /// Returns whether a stored message may become unfinished again after others have `added` to the topic. If so, it adds
    /// its own share.
    pub(crate) fn has_room_to_return(&self, topic: &Topic, offset: u64, added: &mut Usage) -> bool {
        let count = u64::from(!self.is_counted(topic, offset));
        let with_it = *added + Usage::of(count, topic.reference_size(offset).exact);
        let fits = self.has_room(topic, with_it);
        if fits {
            *added = with_it;
        }
        fits
    }

    /// Returns the topic that a redrive of this dead letter adds to, and what it adds. Returns `None` if no limit applies.
    pub(crate) fn arrival(
        &self,
        dead: TopicId,
        location: u64,
        letter: &DeadLetter,
        target: RedriveTarget,
    ) -> Option<(&Topic, Usage)> {
        let dead = self.topics.get(&dead);
        let dead = dead.filter(|_| self.has_level(Level::Accounting))?;
        let topic = self.topics.get(&letter.source)?;
        let config = &topic.config;
        // The messages that fill the topic may all wait behind this one. Under this policy an excess loses nothing.
        let is_exempt = config.on_limit == OnLimit::RefusePublish && self.blocks_key(letter);
        if is_exempt || config.max_messages.or(config.max_bytes).is_none() {
            return None;
        }
        let offset = letter.source_offset.0;
        let is_counted = target == RedriveTarget::Subscription
            && self.subscriptions.contains_key(&letter.subscription_id)
            && self.is_counted(topic, offset);
        let size = dead.reference_size(location).exact;
        Some((topic, Usage::of((!is_counted).into(), size)))
    }

    /// Returns whether a message counts towards the topic's limit already, because it is unfinished or unclaimed. A topic
    /// that refuses publishes leaves the unclaimed ones out.
    fn is_counted(&self, topic: &Topic, offset: u64) -> bool {
        let mut subs = self.subscriptions_of(topic);
        let is_left_out = || {
            topic.config.on_limit == OnLimit::RefusePublish
                && !self.unclaimed(topic, offset..offset + 1).is_empty()
        };
        topic.returned.offsets().contains(offset)
            || topic.ledger.as_ref().is_some_and(|it| !it.is_handled(offset) && !is_left_out())
            || subs.any(|sub| offset >= sub.ack_floor && !sub.is_finished(offset))
    }

    /// Returns what counts towards the topic's limit.
    pub(crate) fn held(&self, topic: &Topic) -> Usage {
        let cache = self.measured(topic);
        let in_blocks = match topic.dead_letters.is_empty() {
            // As for a publish, unclaimed messages are left out: no consumer could make room there.
            _ if topic.ledger.is_some()
                && topic.config.on_limit == OnLimit::RefusePublish
                && cache.sum.unclaimed.messages > 0 =>
            {
                cache.sum.unfinished
            }
            true => cache.sum.total(),
            false => {
                let blocks = cache.blocks.iter();
                let each = blocks.map(|(key, needed)| self.held_in_block(topic, *key, needed));
                each.sum()
            }
        };
        in_blocks + topic.returned.trimmed()
    }

    pub(crate) fn held_in_block(&self, topic: &Topic, key: u64, needed: &Needed) -> Usage {
        if is_oversized(topic, needed.largest) {
            self.held_messages(topic, key).map(|(_, held)| held).sum()
        } else {
            needed.total()
        }
    }

    /// Returns the offset of each needed message in a block, and what it counts for.
    pub(crate) fn held_messages(
        &self,
        topic: &Topic,
        key: u64,
    ) -> impl Iterator<Item = (u64, Usage)> {
        let mask = self.needed_mask(topic, key);
        let blocks = topic.sizes.blocks(chunk(key));
        let messages = blocks.flat_map(|(_, block)| block.messages());
        let needed = messages.filter(move |(offset, _)| mask.contains(*offset));
        needed.map(|(offset, size)| {
            let is_spared = is_oversized(topic, size) && topic.dead_letters.get(offset).is_some();
            let bytes = if is_spared { 0 } else { size };
            (offset, Usage { messages: 1, bytes })
        })
    }

    /// Checks that a topic stays within its limit if it grows by `growth`, not counting its waiting follow-ups.
    pub(crate) fn check_room_beside_follow_ups(
        &self,
        topic: &Topic,
        growth: Usage,
    ) -> Result<(), WireError> {
        let config = &topic.config;
        let count = self.follow_up_count(topic);
        let uncounted = Usage {
            messages: config.max_messages.map_or(0, |max| max.min(count)),
            bytes: (config.max_bytes).map_or(0, |max| max.min(self.follow_up_bytes(topic))),
        };
        if count > 0 && !(self.held(topic) + growth - uncounted).exceeds(config) {
            Ok(())
        } else {
            Err(full("the topic has reached its limit".into()))
        }
    }

    /// Returns the number of a topic's follow-ups that wait for their parts.
    pub(crate) fn follow_up_count(&self, topic: &Topic) -> u64 {
        let subs = self.subscriptions_of(topic);
        subs.map(|sub| sub.retries.awaiting_parts()).sum()
    }

    fn follow_up_bytes(&self, topic: &Topic) -> u64 {
        let mut waiting = OffsetSet::default();
        for sub in self.subscriptions_of(topic) {
            let unreleased = sub.groups.unreleased.offsets();
            waiting.insert_common(unreleased, &sub.unfinished(unreleased.bounds()));
        }
        let trimmed = waiting.iter().take_while(|at| *at < topic.first);
        let trimmed: u64 = trimmed.filter_map(|at| topic.returned.size(at)).sum();
        waiting.remove_below(topic.first);
        let blocks = topic.sizes.blocks(waiting.bounds());
        let stored = blocks.map(|(key, block)| block.sum(&waiting.mask(key)).bytes);
        trimmed + stored.sum::<u64>()
    }
}

fn is_oversized(topic: &Topic, size: u64) -> bool {
    topic.config.max_bytes.is_some_and(|max| size > max)
}

pub(crate) fn full(text: String) -> WireError {
    WireError::new(ErrorCode::BacklogLimit, text).retry_after(FULL_RETRY_MS)
}

pub(crate) fn reservation(publish: &PublishRecord<'_>) -> Usage {
    Usage { messages: u64::from(publish.count), bytes: publish.messages.len() as u64 }
}
