//! The model's rules for which messages are handled, and for what a deleted subscription leaves to its topic (I25).

use millpond_protocol::policy::OnLimit;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};

use crate::rules::apply::Observed;
use crate::state::*;

impl Model {
    /// Returns whether a stored message has not ended for a cause anywhere.
    pub fn is_unhandled(&self, id: TopicId, at: u64) -> bool {
        let topic = &self.topics[&id];
        let mut subs = self.subs.values().filter(|sub| sub.topic == id);
        at >= topic.first
            && ![&topic.gone, &topic.cancelled, &topic.handled].iter().any(|set| set.contains(&at))
            && !subs.any(|sub| sub.awaited.contains(&at) && !sub.awaits(at) && !sub.is_parking(at))
    }

    pub fn is_unclaimed(&self, id: TopicId, at: u64) -> bool {
        let mut subs = self.subs.values().filter(|sub| sub.topic == id);
        self.is_unhandled(id, at) && !subs.any(|sub| sub.awaits(at) || sub.is_parking(at))
    }

    pub fn unclaimed_from(&self, id: TopicId, first: u64) -> Vec<u64> {
        (first..self.topics[&id].next()).filter(|at| self.is_unclaimed(id, *at)).collect()
    }

    /// Notes the messages that the current record has finished.
    pub fn note_handled(&mut self) {
        for sub in self.subs.values_mut() {
            let topic = self.topics.get_mut(&sub.topic).unwrap();
            topic
                .handled
                .extend(sub.awaited.iter().filter(|at| !sub.awaits(**at) && !sub.is_parking(**at)));
            sub.awaited = (topic.first..topic.next()).filter(|at| sub.awaits(*at)).collect();
        }
    }

    /// Ends an unclaimed message that is past the topic's TTL, and past its own. Dead letters stay.
    pub fn expire_unclaimed(&mut self, id: TopicId, at: u64, now: Timestamp) {
        let topic = &self.topics[&id];
        let message = &topic.messages[at as usize];
        let is_over = |ms: u64| message.published.plus_ms(ms.max(message.ttl_ms)) <= now;
        if topic.config.ttl_ms.is_some_and(is_over)
            && message.letter.is_none()
            && self.is_unclaimed(id, at)
        {
            self.topics.get_mut(&id).unwrap().handled.insert(at);
        }
    }

    /// Keeps each returned message of a subscription that is being deleted: at its offset, or else as a copy.
    pub fn leave_returned(&mut self, id: SubscriptionId, applied: &Observed<'_>) {
        let topic_id = self.subs[&id].topic;
        for (at, item) in
            (0..).zip(self.subs[&id].items.clone()).filter(|(_, item)| item.has_returned())
        {
            let topic = self.topics.get_mut(&topic_id).unwrap();
            let message = topic.messages[at as usize].clone();
            let copy = topic.next();
            let ttl_ms = Some(message.ttl_ms).filter(|ms| *ms > 0).or(topic.config.ttl_ms);
            let may_be_old = at < topic.outlived
                || ttl_ms.is_some_and(|ms| message.published.plus_ms(ms) <= applied.stamp);
            let is_copied = applied.core.body_of(topic_id, Offset(copy))
                == (message.body.0, Offset(message.body.1));
            if at >= topic.first && !topic.cancelled.contains(&at) && !(may_be_old && is_copied) {
                topic.handled.remove(&at);
                continue;
            }
            // A full topic gets no copy of a message that another subscription awaits.
            let evicts = topic.config.on_limit != OnLimit::RefusePublish;
            let is_awaited = |(other, sub): (&SubscriptionId, &Sub)| {
                let awaits = match sub.items.get(at as usize) {
                    Some(item) => !item.is_finished() || item.is_parked,
                    None => sub.committed <= at,
                };
                *other != id && sub.topic == topic_id && awaits
            };
            if !is_copied && evicts && self.subs.iter().any(is_awaited) {
                continue;
            }
            assert!(is_copied, "I25: {at} is lost with its subscription: {item:?}");
            topic.handled.insert(at);
            self.add_unclaimed_copy(topic_id, at, applied);
        }
    }

    /// Appends a message to its topic again, for later subscriptions only.
    pub fn add_unclaimed_copy(&mut self, topic_id: TopicId, at: u64, applied: &Observed<'_>) {
        let topic = &self.topics[&topic_id];
        let message = topic.messages[at as usize].clone();
        let copy = topic.next();
        self.add_message(
            topic_id,
            Message {
                published: applied.stamp,
                delay_ms: 0,
                moved_to: None,
                ttl_ms: 0,
                letter: None,
                copy: true,
                ..message
            },
        );
        for sub in self.subs.values_mut().filter(|sub| sub.topic == topic_id) {
            sub.awaited.remove(&copy);
            match sub.items.last_mut() {
                Some(item) => item.state = State::Gone,
                None => _ = sub.gone.insert(copy),
            }
        }
    }
}

impl Sub {
    fn awaits(&self, at: u64) -> bool {
        if self.is_queue() {
            !self.items[at as usize].is_finished()
        } else {
            at >= self.committed && !self.gone.contains(&at)
        }
    }

    fn is_parking(&self, at: u64) -> bool {
        self.items.get(at as usize).is_some_and(|item| item.state == State::Dead && item.is_parked)
    }
}
