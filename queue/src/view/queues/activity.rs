//! Read-only queries about what a subscription is doing: its counters, its breaker and its consumers.

use millpond_protocol::call::BreakerStatus;
use millpond_protocol::{Offset, SubscriptionId, Timestamp};

use crate::queue::Queue;
use crate::state::volatile::counters::SubscriptionCounters;

/// The figures of a subscription that its `SubscriptionView` does not have. Collecting them scans no messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Activity {
    pub counters: SubscriptionCounters,
    /// `None` if the subscription has no circuit breaker.
    pub breaker: Option<BreakerStatus>,
    /// Whether `breaker` only sums up the breakers of its tasks, each of which holds no other task's jobs.
    pub breaks_by_task: bool,
    /// Whether it has a consumer session, a timed lease, or a take that is waiting or was recent.
    pub is_consumed: bool,
    /// Whether it is an SQS dead-letter queue that holds nothing but dead letters, and so needs no consumer.
    pub only_stores_dead_letters: bool,
    /// When a client without a session last took messages.
    pub last_take_at: Option<Timestamp>,
    /// When the newest of its dead letters died. If another subscription has since added one to the same topic, this
    /// goes by the dead letter of its last message.
    pub last_dead_at: Option<Timestamp>,
}

/// A consumer session.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerInfo {
    pub name: String,
    pub opened_at: Timestamp,
    /// The number of messages leased to it.
    pub leases: u64,
    /// False while the session waits for its client to reconnect.
    pub is_connected: bool,
}

impl Queue {
    /// Returns a subscription's activity at `now`, or `None` if it does not exist.
    #[must_use]
    pub fn activity(&self, id: SubscriptionId, now: Timestamp) -> Option<Activity> {
        let sub = self.subscriptions.get(&id)?;
        let topic = self.topics.get(&sub.topic)?;
        let newest = sub.dead_topic.and_then(|dead| {
            let last = self.topics.get(&dead)?.dead_letters.offsets().end().checked_sub(1)?;
            self.dead_letter_at(dead, Offset(last))
        });
        let newest = newest
            .filter(|letter| letter.belongs_to(&topic.name, &sub.name))
            .or_else(|| self.dead_letter_of(sub, sub.dead.last_in(..)?));
        Some(Activity {
            counters: sub.counters,
            breaker: self.breaker_status(id),
            breaks_by_task: sub.breaks_by_task(),
            is_consumed: sub.is_consumed(now),
            only_stores_dead_letters: self.only_stores_dead_letters(sub),
            last_take_at: sub.dispatch.last_take_at,
            last_dead_at: newest.map(|letter| letter.dead_at),
        })
    }

    /// Returns the first `limit` consumer sessions of a subscription.
    #[must_use]
    pub fn consumers(&self, id: SubscriptionId, limit: usize) -> Vec<ConsumerInfo> {
        let sub = self.subscriptions.get(&id).into_iter();
        let ids = sub.flat_map(|sub| sub.sessions.iter()).take(limit);
        let sessions = ids.filter_map(|id| self.sessions.get(id));
        sessions
            .map(|session| ConsumerInfo {
                name: session.consumer.to_string(),
                opened_at: session.opened_at,
                leases: session.leases,
                is_connected: session.live.attached,
            })
            .collect()
    }
}
