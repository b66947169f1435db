//! Read-only queries about what has become of the messages of a subscription or a topic.

use millpond_protocol::call::Ledger;
use millpond_protocol::{SubscriptionId, TopicId};

use crate::queue::Queue;
use crate::record::StartPosition;
use crate::state::subscription::Subscription;
use crate::state::subscription::ledger::{self, Cause};

impl Queue {
    /// Returns a subscription's ledger. There is none below [`Level::Accounting`](crate::Level::Accounting).
    #[must_use]
    pub fn ledger(&self, id: SubscriptionId) -> Option<Ledger> {
        let (sub, topic) = self.subscription_and_topic(id)?;
        Some(shown(sub.ledger.as_ref()?, sub.backlog(topic.next), topic.next))
    }

    /// Returns a topic's ledger, in which a message is unfinished until it is first handled. There is none below
    /// [`Level::Causes`](crate::Level::Causes).
    #[must_use]
    pub fn topic_ledger(&self, id: TopicId) -> Option<Ledger> {
        let topic = self.topics.get(&id)?;
        let ledger = topic.ledger.as_ref()?;
        Some(shown(&ledger.head.counts, ledger.count_unhandled(0..topic.next), topic.next))
    }

    /// Returns the number of unhandled messages that no subscription awaits.
    #[must_use]
    pub fn unclaimed_count(&self, id: TopicId) -> u64 {
        self.unclaimed_before(id, StartPosition::Latest)
    }

    /// Returns the number of unclaimed messages that a subscription leaves out if it starts here.
    #[must_use]
    pub fn unclaimed_before(&self, id: TopicId, start: StartPosition) -> u64 {
        self.topics
            .get(&id)
            .map_or(0, |topic| self.unclaimed(topic, 0..topic.start_offset(start)).len())
    }

    /// Returns the number of messages that a subscription's filter has tested since it was set, or 0 if any matched.
    #[must_use]
    pub fn unmatched(&self, id: SubscriptionId) -> u64 {
        let sub = self.subscriptions.get(&id);
        sub.map_or(0, |sub| sub.filters.unmatched())
    }

    /// Returns the names of the causes that can have finished a message which is no dead letter now. Returns none if the
    /// ledger does not cover every finished message.
    pub(crate) fn possible_causes(&self, sub: &Subscription) -> Vec<String> {
        let is_complete = sub.ledger.is_some_and(|ledger| !ledger.is_partial);
        let Some(mut ledger) = self.ledger(sub.id).filter(|_| is_complete) else {
            return Vec::new();
        };
        // The dead letters that still exist belong to other messages.
        ledger.dead_lettered = ledger.dead_lettered.saturating_sub(crate::view::backlog::dead(sub));
        let causes = ledger.finished().into_iter();
        let causes = causes.filter(|(_, count)| *count > 0);
        causes.map(|(name, _)| name.to_owned()).collect()
    }
}

fn shown(stored: &ledger::Ledger, unfinished: u64, next: u64) -> Ledger {
    let mut ledger = Ledger::default();
    ledger.since = stored.since;
    ledger.entered = stored.entered(next);
    ledger.unfinished = unfinished;
    ledger.acked = stored.finished(Cause::Acked);
    ledger.dead_lettered = stored.finished(Cause::DeadLettered);
    ledger.cancelled = stored.finished(Cause::Cancelled);
    ledger.filtered = stored.finished(Cause::Filtered);
    ledger.expired = stored.finished(Cause::Expired);
    ledger.dropped = stored.finished(Cause::Dropped);
    ledger.purged = stored.finished(Cause::Purged);
    ledger.skipped = stored.finished(Cause::Skipped);
    ledger.replaced = stored.finished(Cause::Replaced);
    ledger
}
