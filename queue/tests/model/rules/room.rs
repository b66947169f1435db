//! The model's rules for limits, and for the expiry of redriven messages.

use millpond_protocol::control::{DeadReason, RedriveTarget};
use millpond_protocol::policy::OnLimit;
use millpond_protocol::{SubscriptionId, TopicId};

use crate::rules::apply::Observed;
use crate::state::*;

impl Model {
    /// Returns whether the topic stays within its limit if it gains a message of this size, or none.
    pub fn has_room(&self, id: TopicId, new_bytes: Option<u64>) -> bool {
        let topic = &self.topics[&id];
        let max_messages = topic.config.max_messages;
        let max_bytes = topic.config.max_bytes;
        let held = (0..).zip(&topic.messages);
        let counts_unclaimed =
            topic.config.on_limit != OnLimit::RefusePublish || self.subs_of(id).is_empty();
        let held = held.filter(|(at, _)| {
            self.is_held(id, *at) && (counts_unclaimed || !self.is_unclaimed(id, *at))
        });
        let sizes = held.map(|(_, message)| {
            let is_oversized = max_bytes.is_some_and(|max| message.bytes > max);
            message.bytes * u64::from(!is_oversized || message.letter.is_none())
        });
        let sizes: Vec<_> = sizes.chain(new_bytes).collect();
        max_messages.is_none_or(|max| sizes.len() as u64 <= max)
            && max_bytes.is_none_or(|max| sizes.iter().sum::<u64>() <= max)
    }

    /// Returns whether a message counts towards its topic's limit.
    pub fn is_held(&self, id: TopicId, at: u64) -> bool {
        let topic = &self.topics[&id];
        let subs = || self.subs.values().filter(move |sub| sub.topic == id);
        let items = || subs().filter_map(|sub| sub.items.get(at as usize));
        let is_parked = items().any(|item| item.state == State::Dead && item.is_parked);
        let is_stored = at >= topic.first && !topic.gone.contains(&at);
        items().any(|item| !item.is_finished())
            || is_stored && (is_parked || self.is_needed(id, at))
    }

    /// Returns whether the limit of its source topic lets a dead letter be redriven.
    pub fn can_arrive(&self, dead: TopicId, at: u64, target: RedriveTarget) -> bool {
        let Some(dead) = self.topics.get(&dead) else {
            return true;
        };
        let message = &dead.messages[at as usize];
        let letter = message.letter.as_ref();
        let Some(letter) = letter.filter(|letter| self.topics.contains_key(&letter.topic)) else {
            return true;
        };
        let is_counted = target == RedriveTarget::Subscription
            && self.subs.contains_key(&letter.sub)
            && self.is_held(letter.topic, letter.offset);
        self.has_room(letter.topic, (!is_counted).then_some(message.bytes))
    }

    /// Applies a trim. It evicts messages in the order of their arrival, up to `end`, until the topic fits its limit.
    pub fn trim(&mut self, id: TopicId, end: u64, applied: &Observed<'_>) {
        let Some(topic) =
            self.topics.get(&id).filter(|it| it.config.on_limit != OnLimit::RefusePublish)
        else {
            return;
        };
        let first = topic.first;
        let next = topic.next();
        let subs = self.subs_of(id);
        let mut returned = Vec::new();
        for sub in &subs {
            let items = (0..).zip(&self.subs[sub].items).filter(|(_, item)| {
                item.has_returned() && item.overdue_lease.is_none_or(|it| Some(it) != item.lease())
            });
            returned
                .extend(items.map(|(at, item)| (item.redriven_at, at, item.redriven_before, *sub)));
        }
        returned.sort_unstable();
        let mut returned = returned.into_iter().peekable();
        let held = Vec::from_iter((first..next).filter(|at| self.is_held(id, *at)));
        for at in held.into_iter().chain([next]) {
            while !self.has_room(id, None)
                && let Some((_, offset, _, sub)) = returned.next_if(|it| it.2 <= at)
            {
                self.evict(sub, offset, applied);
            }
            if at >= end.min(next) || self.has_room(id, None) {
                return;
            }
            for sub in &subs {
                let has_dead_topic = !self.subs[sub].dead_topic.is_empty();
                let on_limit = self.topics[&id].config.on_limit;
                let known = self.subs.get_mut(sub).unwrap();
                known.committed = known.committed.max(at + 1);
                let Some(item) = known.items.get_mut(at as usize) else {
                    continue;
                };
                known.floor = known.floor.max(at + 1);
                let was_parked = std::mem::take(&mut item.is_parked);
                if was_parked && on_limit == OnLimit::DeadLetter && has_dead_topic {
                    // It was counted when it was parked, and its counters have been forgotten.
                    let reasons = vec![DeadReason::Expired];
                    self.expect_letter(*sub, at, Item::default(), reasons, applied);
                } else if !item.is_finished() && !item.has_returned() {
                    // Without a dead-letter topic the message is dropped, but it still counts as dead.
                    self.counts.dead +=
                        u64::from(on_limit == OnLimit::DeadLetter && !has_dead_topic);
                    self.evict(*sub, at, applied);
                }
            }
            let topic = self.topics.get_mut(&id).unwrap();
            topic.handled.insert(at);
            if subs.is_empty() {
                topic.gone.insert(at);
            }
        }
    }

    fn evict(&mut self, id: SubscriptionId, at: u64, applied: &Observed<'_>) {
        let sub = &self.subs[&id];
        if self.topics[&sub.topic].config.on_limit == OnLimit::DeadLetter
            && !sub.dead_topic.is_empty()
        {
            self.revoke(id, at, Ending::Revoked);
            self.dead_letter_message(id, at, vec![DeadReason::Expired], applied);
        } else {
            self.drop_message(id, at);
        }
    }

    /// Ends the waiting messages that were redriven too long ago.
    pub fn expire_redriven(&mut self, id: SubscriptionId, applied: &Observed<'_>) {
        for at in 0..self.subs.get(&id).map_or(0, |sub| sub.items.len() as u64) {
            let sub = &self.subs[&id];
            let item = &sub.items[at as usize];
            let is_over = self.outlived(sub, at, applied.stamp) == Some(true);
            if item.redrives > 0 && item.is_waiting() && is_over {
                let reasons = vec![DeadReason::Expired, DeadReason::MaxAge];
                self.end_message(id, at, reasons, applied);
            } else if item.has_returned() && is_over {
                self.item(id, at).overdue_lease = item.lease();
            }
        }
    }
}
