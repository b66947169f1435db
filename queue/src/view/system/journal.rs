//! Hands out the journal, and the facts that turn its entries into trace spans.

use std::sync::Arc;

use millpond_protocol::{Delivery, Offset, SubscriptionId, TopicId};

use crate::queue::Queue;
use crate::state::volatile::journal::{Journal, JournalEntry};

impl Queue {
    /// Turns the journal on or off.
    pub fn keep_journal(&mut self, is_on: bool) {
        self.stats.journal.is_on = is_on;
    }

    /// Empties the journal. Returns its entries, and the number of those that did not fit.
    pub fn take_journal(&mut self) -> (Vec<JournalEntry>, u64) {
        let Journal { entries, missed, .. } = &mut self.stats.journal;
        (std::mem::take(entries), std::mem::take(missed))
    }

    /// Returns whether this delivery of a message is still leased.
    #[must_use]
    pub fn holds_lease(&self, id: SubscriptionId, offset: Offset, delivery: Delivery) -> bool {
        let run = (self.subscriptions.get(&id)).and_then(|sub| sub.leases.get(offset.0));
        run.is_some_and(|run| run.delivery == delivery.0)
    }

    /// Returns the name of a topic.
    #[must_use]
    pub fn name_of_topic(&self, id: TopicId) -> Option<&str> {
        self.topics.get(&id).map(|topic| &*topic.name)
    }

    /// Returns the names of a subscription's topic and of the subscription.
    #[must_use]
    pub fn names_of_subscription(&self, id: SubscriptionId) -> Option<(Arc<str>, Arc<str>)> {
        let sub = self.subscriptions.get(&id)?;
        Some((self.topics.get(&sub.topic)?.name.clone(), sub.name.clone()))
    }
}
