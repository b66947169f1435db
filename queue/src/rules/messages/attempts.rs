//! Decides how many attempts a message gets, and whether an attempt is its last.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use millpond_protocol::{SubscriptionId, Timestamp};

use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::subscription::ledger::Cause;
use crate::state::subscription::redelivery::Retry;
use crate::state::topic::Overrides;

impl Queue {
    /// Returns the message's overrides, from its retry entry if it was redriven and otherwise from its topic.
    pub(crate) fn overrides(&self, sub: &Subscription, offset: u64, retry: &Retry) -> Overrides {
        let of_topic = || self.topics.get(&sub.topic).map(|topic| topic.overrides_of(offset));
        retry.overrides().or_else(of_topic).unwrap_or_default()
    }

    /// Returns whether one more failure would use up the message's attempts.
    pub(crate) fn is_last_attempt(&self, sub: &Subscription, offset: u64) -> bool {
        let retry = sub.retries.get(offset);
        let first = Retry::default();
        let retry = retry.as_deref().unwrap_or(&first);
        retry.failures + 1 >= self.max_attempts(sub, offset, retry)
    }

    /// Returns the number of failures after which the message is dead-lettered.
    pub(crate) fn max_attempts(&self, sub: &Subscription, offset: u64, retry: &Retry) -> u32 {
        sub.max_attempts(offset, self.overrides(sub, offset, retry).max_attempts)
    }

    /// Recomputes which retries need an isolated delivery because they are last attempts after a
    /// lost session. Call it when the retry policy changes.
    pub(crate) fn reindex_last_attempts(&mut self, id: SubscriptionId) {
        let mut from = 0;
        while let Some(sub) = self.subscriptions.get(&id)
            && let Some(offset) = sub.retries.next_lost(from)
            && let Some(retry) = sub.retries.get(offset)
        {
            let max_attempts = self.max_attempts(sub, offset, &retry);
            if let Some(sub) = self.subscriptions.get_mut(&id)
                && let Some(retry) = sub.retries.take(offset)
            {
                sub.retries.put(offset, retry, max_attempts);
                sub.note_retry(offset, self.last);
            }
            let Some(next) = offset.checked_add(1) else {
                break;
            };
            from = next;
        }
    }

    /// For a returned message of a push subscription, returns the time of its last ending, not
    /// counting the times that it became a dead letter. A redrive therefore leaves the result
    /// unchanged, whereas running the message again or replaying it changes the result.
    pub(crate) fn rerun_of(&self, sub: &Subscription, offset: u64) -> Option<Timestamp> {
        let topic = self.topics.get(&sub.topic).filter(|_| sub.rules.is_push())?;
        let endings = sub.history.endings(offset, topic);
        let ending = endings.iter().rfind(|it| it.cause != Cause::DeadLettered);
        // If the endings were erased, a tombstone has taken their place.
        let tombstone =
            || sub.history.retained.endings(offset).into_iter().find(|it| it.is_tombstone());
        ending.cloned().or_else(tombstone).map(|ending| ending.at)
    }
}
