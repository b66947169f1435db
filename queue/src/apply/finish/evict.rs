//! Applies `Trim` records, for a topic's retention and for its limit.
//!
//! The record only sets an upper bound on the work. `rules/capacity/eviction.rs` decides again which
//! messages to evict, because consumers or an operator may have made room since the record was
//! proposed.

use std::sync::Arc;

use millpond_protocol::control::{DeadReason, LostReason};
use millpond_protocol::policy::OnLimit;
use millpond_protocol::{Offset, SubscriptionId, TopicId};

use crate::apply::unknown_topic;
use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::queue::{Queue, RecordMeta};
use crate::rules::capacity::usage::{chunk, unfinished_mask};
use crate::state::offsets::mask::Mask;
use crate::state::subscription::Subscription;
use crate::state::subscription::ledger::Cause;
use crate::state::subscription::redelivery::Retry;
use crate::state::topic::sizes::Block;
use crate::state::topic::usage::Usage;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Evicts what exceeds the topic's limit, and removes the messages below `first` that are no longer needed.
    pub(crate) fn trim_record(
        &mut self,
        at: RecordMeta,
        id: TopicId,
        first: Offset,
        out: &mut Vec<Effect>,
    ) -> Applied {
        if !self.has_level(Level::Causes) {
            return self.legacy_trim_by_offset(at, id, first, out);
        }
        let Some(topic) = self.topics.get(&id) else {
            return unknown_topic();
        };
        let on_limit = topic.config.on_limit;
        let eviction = self.next_eviction(topic, first.0);
        let subs = Vec::from_iter(topic.subscriptions.values().copied());
        if eviction.end > topic.first {
            self.count_drops(id, eviction.end);
            for sub in &subs {
                self.evict_below(at, *sub, eviction.end, on_limit, out);
            }
            self.book(id, 0..eviction.end, Cause::Dropped);
        }
        for (sub, offset) in eviction.returned {
            self.evict_returned(at, sub, offset, on_limit, out);
        }
        let end = self.kept(id).unwrap_or(eviction.end).min(first.0);
        self.trim(id, end);
        if end < first.0 {
            // Dispatch has skipped the messages that it expected to be evicted. Some remain, so it
            // must scan them again.
            for id in subs {
                if let Some(sub) = self.subscriptions.get_mut(&id) {
                    sub.dispatch.reset_scan_hints();
                }
                self.wake(id);
            }
        }
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.trim_proposed = topic.first;
            topic.is_eviction_proposed = false;
        }
        self.scheduler.timers.arm(Timer::Topic(id), at.timestamp);
        Applied::Done
    }

    /// Evicts a subscription's messages below `end`. Returned messages are exempt, because their
    /// age counts from their return.
    fn evict_below(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        end: u64,
        on_limit: OnLimit,
        out: &mut Vec<Effect>,
    ) {
        if on_limit == OnLimit::DeadLetter {
            self.evict_parked(at, id, end);
        }
        while let Some(sub) = self.subscriptions.get(&id) {
            let returned = sub.arrivals.offsets().next_present(sub.ack_floor);
            let stop = returned.map_or(end, |offset| offset.min(end));
            match on_limit {
                OnLimit::DeadLetter => self.dead_letter_below(at, id, stop, out),
                _ => self.drop_below(id, stop, Cause::Dropped, out),
            }
            if stop == end {
                return;
            }
            self.pass_returned(id, stop);
        }
    }

    /// Dead-letters the messages below `end` that a subscription parked before it got a dead-letter topic.
    fn evict_parked(&mut self, at: RecordMeta, id: SubscriptionId, end: u64) {
        while let Some(sub) = self.subscriptions.get(&id)
            && sub.dead_topic.is_some()
            && let Some(topic) = self.topics.get(&sub.topic)
            && let Some(offset) = sub.parked.next_present(0).filter(|it| *it < end)
        {
            let mut location = None;
            if topic.retains(offset) {
                // The message's last delivery number is no longer known. Continue from the highest
                // one in the subscription, so that a new lease cannot have the same name as an old
                // one.
                let topic = topic.id;
                let mut retry = Retry::default();
                retry.delivery = sub.delivery_top;
                self.book(topic, offset..offset + 1, Cause::DeadLettered);
                location = self.write_dead_letter(at, id, offset, &retry, DeadReason::Expired);
            }
            if let Some(sub) = self.subscriptions.get_mut(&id) {
                if let Some(location) = location {
                    sub.link_dead_letter(offset, location);
                }
                sub.parked.remove(offset);
                sub.kept_by_hook.remove(offset);
                sub.prune_saved_values(offset..offset + 1);
            }
            self.dirty.mark_sets(id, offset, offset + 1);
        }
    }

    /// Raises the ack floor past the returned message at that floor, which stays unfinished.
    fn pass_returned(&mut self, id: SubscriptionId, offset: u64) {
        let topic = self.subscriptions[&id].topic;
        self.pins.pin_body(self.body_of(topic, Offset(offset)));
        let (Some(sub), Some(topic)) =
            (self.subscriptions.get_mut(&id), self.topics.get_mut(&topic))
        else {
            return;
        };
        let size = topic.reference_size(offset).exact;
        topic.returned.insert(offset, size, topic.first);
        topic.invalidate_usage(offset..offset + 1);
        if let Some(lanes) = &mut sub.lanes {
            lanes.stragglers.remove(offset);
        }
        sub.reopened.insert(offset);
        sub.set_ack_floor(offset + 1, &mut self.dirty);
        self.dirty.mark_sets(id, offset, offset + 1);
        if !sub.is_in_lane(offset)
            && !sub.is_unsorted(offset)
            && let Some(lanes) = &mut sub.lanes
        {
            lanes.stragglers.insert_new(offset, ());
        }
        sub.dispatch.reset_scan_hints();
        self.wake(id);
    }

    fn evict_returned(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        offset: u64,
        on_limit: OnLimit,
        out: &mut Vec<Effect>,
    ) {
        let sub = &self.subscriptions[&id];
        if on_limit == OnLimit::DeadLetter && sub.dead_topic.is_some() {
            return self.dead_letter_now(at, id, offset, DeadReason::Expired, out);
        }
        let topic = sub.topic;
        let size = self.reference_size(sub.topic, offset).exact;
        self.note_drops(topic, Usage::of(1, size));
        self.revoke(id, offset, offset + 1, LostReason::Expired, out);
        self.forget_retries(id, offset, offset + 1);
        self.finish(id, offset..offset + 1, Cause::Dropped);
        self.close(id, offset);
        self.wake(id);
    }

    /// Counts the unfinished messages below `first` that the topic's limit is about to drop without a dead letter.
    pub(crate) fn count_drops(&mut self, id: TopicId, first: u64) {
        let Some(topic) = self.topics.get(&id) else {
            return;
        };
        let drops_all = topic.config.on_limit == OnLimit::Drop;
        let loses = |sub: &&Subscription| drops_all || !sub.is_queue() || sub.dead_topic.is_none();
        let spared = |sub: &Subscription, key| match topic.ledger {
            Some(_) => sub.arrivals.offsets().mask(key),
            None => Mask::NONE,
        };
        let of_block = |(key, block): (u64, &Block)| {
            let lost = if topic.subscriptions.is_empty() && topic.ledger.is_none() {
                Mask::ALL
            } else {
                self.subscriptions_of(topic)
                    .filter(loses)
                    .fold(self.unclaimed(topic, chunk(key)).mask(key), |lost, sub| {
                        lost | (unfinished_mask(sub, key) & !spared(sub, key))
                    })
            };
            block.sum(&(lost & !Mask::starting_at(key, first)))
        };
        let dropped: Usage = topic.sizes.blocks(topic.first..first).map(of_block).sum();
        self.note_drops(id, dropped);
    }

    /// Counts messages that the topic's limit has dropped without a dead letter.
    pub(crate) fn note_drops(&mut self, id: TopicId, dropped: Usage) {
        if let Some(topic) = self.topics.get(&id).filter(|_| dropped.messages > 0) {
            *self.stats.drops.totals.entry(id).or_default() += dropped.messages;
            let name = Arc::clone(&topic.name);
            *self.stats.drops.unreported.entry(name).or_default() += dropped;
        }
    }
}
