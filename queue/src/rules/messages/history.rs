//! Decides whether finished messages are kept, and finds those that a topic still holds.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use millpond_protocol::{Offset, SubscriptionId, TopicId};

use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

impl Queue {
    /// Returns whether a subscription keeps the history of its finished messages.
    pub(crate) fn keeps_history(&self, id: SubscriptionId) -> bool {
        let sub = self.subscriptions.get(&id);
        sub.and_then(|sub| Some(sub.keeps_history(self.topics.get(&sub.topic)?))) == Some(true)
    }

    /// Returns whether a topic has a published message because it retains it, or because it was finished recently.
    #[must_use]
    pub fn remembers(&self, id: TopicId, offset: Offset) -> bool {
        let topic = self.topics.get(&id);
        topic.is_some_and(|topic| topic.remembers(offset.0))
    }

    /// Returns the first offset from `from` on that a topic remembers, or that one of its subscriptions may yet deliver.
    /// That may be one that it has yet to assign. An offset that is not held never is again.
    pub(crate) fn next_held(&self, topic: &Topic, from: u64) -> u64 {
        let remembered = topic.next_remembered(from);
        if remembered == from {
            return from;
        }
        let of_subscription = |sub: &Subscription| {
            let dead = [sub.dead.first_in(from..), sub.parked.next_present(from)];
            dead.into_iter().flatten().fold(sub.next_unfinished(from), u64::min)
        };
        let queues = self.subscriptions_of(topic).filter(|sub| sub.is_queue());
        queues.map(of_subscription).fold(remembered, u64::min)
    }
}
