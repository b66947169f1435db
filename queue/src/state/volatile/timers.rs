//! The timers that wake dispatch. They are volatile. A timer may fire early, but never late.

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::{SessionId, SubscriptionId, Timestamp, TopicId};

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// A retry becomes due, or messages exceed `max_age`.
    Subscription(SubscriptionId),
    /// A delayed message becomes due, a TTL passes, retention or the limit allows a trim, or a history ends.
    Topic(TopicId),
    /// The session's deadline or grace period, a processing timeout, `hold_max` or a recall check.
    Session(SessionId),
    /// The next step of a bulk action.
    BulkAction(u64),
    /// A producer has been idle too long.
    Producers,
    /// The next step of removing a topic's expired claims.
    Claims(TopicId),
    /// A timed lease reaches its deadline.
    TimedLeases(SubscriptionId),
    /// A waiting take reaches its deadline.
    Takers(SubscriptionId),
    /// The circuit breaker has opened, so prefetched messages must be called back.
    Breaker(SubscriptionId),
    /// The next step of a seek, a purge or a deletion.
    Reset(Timestamp),
    /// The next step of any group.
    Groups,
    /// A subscription with `expire_after` may have lost its last consumer, or have been idle for that long.
    Idle(SubscriptionId),
}

#[derive(Debug, Default)]
pub struct Timers {
    order: BTreeSet<(Timestamp, Timer)>,
    armed: BTreeMap<Timer, Timestamp>,
}

impl Timers {
    /// Arms a timer to fire at `at`, unless it is already armed for an earlier time.
    pub fn arm(&mut self, timer: Timer, at: Timestamp) {
        match self.armed.get(&timer) {
            Some(armed) if *armed <= at => return,
            Some(armed) => {
                self.order.remove(&(*armed, timer));
            }
            None => {}
        }
        self.armed.insert(timer, at);
        self.order.insert((at, timer));
    }

    /// Removes and returns the earliest timer that is due by `now`.
    pub fn pop_expired(&mut self, now: Timestamp) -> Option<Timer> {
        let (at, timer) = *self.order.first()?;
        if at > now {
            return None;
        }
        self.order.pop_first();
        self.armed.remove(&timer);
        Some(timer)
    }

    pub fn next(&self) -> Option<Timestamp> {
        self.order.first().map(|(at, _)| *at)
    }

    pub fn drop(&mut self, timer: Timer) {
        if let Some(at) = self.armed.remove(&timer) {
            self.order.remove(&(at, timer));
        }
    }
}
