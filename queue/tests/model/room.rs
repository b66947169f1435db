//! The model's rules for redriven messages under limits and expiry.

use millpond_protocol::control::{DeadReason, RedriveTarget};
use millpond_protocol::policy::OnLimit;
use millpond_protocol::{SubscriptionId, TopicId};

use crate::apply::Applied;
use crate::state::*;

impl Model {
    /// Returns whether the topic stays within its limit if it gains a message of this size, or none.
    pub fn has_room(&self, id: TopicId, new_bytes: Option<u64>) -> bool {
        let topic = &self.topics[&id];
        let (max_messages, max_bytes) = (topic.config.max_messages, topic.config.max_bytes);
        let held = (0..).zip(&topic.messages);
        let held = held.filter(|(at, _)| self.is_held(id, *at));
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
        let is_unclaimed =
            topic.messages[at as usize].letter.is_some() && subs().all(|sub| at < sub.start);
        let is_stored = at >= topic.first && !topic.gone.contains(&at);
        items().any(|item| !item.is_finished())
            || is_stored && (is_parked || is_unclaimed || self.is_needed(id, at))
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

    /// Evicts redriven messages below `end`, oldest first, until the topic fits its limit.
    pub fn evict_redriven(&mut self, id: TopicId, end: u64, applied: &Applied<'_>) {
        let on_limit = self.topics[&id].config.on_limit;
        for at in 0..end {
            if self.has_room(id, None) {
                return;
            }
            for sub in self.subs_of(id) {
                let item = self.subs[&sub].items.get(at as usize);
                if item.is_none_or(Item::is_finished) {
                    continue;
                }
                self.revoke(sub, at, Ending::Revoked);
                if on_limit == OnLimit::DeadLetter && !self.subs[&sub].dead_topic.is_empty() {
                    self.dead_letter_message(sub, at, vec![DeadReason::Expired], applied);
                } else {
                    self.item(sub, at).state = State::Gone;
                }
            }
        }
    }

    /// Ends the waiting messages that were redriven too long ago.
    pub fn expire_redriven(&mut self, id: SubscriptionId, applied: &Applied<'_>) {
        for at in 0..self.subs.get(&id).map_or(0, |sub| sub.items.len() as u64) {
            let sub = &self.subs[&id];
            let item = &sub.items[at as usize];
            let is_over = self.outlived(sub, at, applied.stamp) == Some(true);
            if item.redrives > 0 && item.is_waiting() && is_over {
                let reasons = vec![DeadReason::Expired, DeadReason::MaxAge];
                self.end_message(id, at, reasons, applied);
            }
        }
    }
}
