//! Expires the messages that were redriven to their subscription. Their age counts from the redrive.

use millpond_protocol::control::DeadReason;
use millpond_protocol::{SubscriptionId, Timestamp};

use crate::level::Level;
use crate::limits::EXPIRE_MAX;
use crate::queue::{Queue, RecordMeta};
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Expires up to `EXPIRE_MAX` redriven messages that are too old. A leased message is not
    /// expired, but leaves the expiry queue until `requeue_redriven` puts it back. An unsorted
    /// message waits for the sorter.
    pub(super) fn expire_redriven(&mut self, at: RecordMeta, id: SubscriptionId) {
        let level = self.rule_level();
        let mut from = (Timestamp(0), 0);
        for _ in 0..EXPIRE_MAX {
            let Some(sub) = self.subscriptions.get_mut(&id) else {
                return;
            };
            sub.dispatch.is_redriven_expiry_proposed = false;
            let Some(((arrived, offset), topic)) =
                sub.next_to_expire(from, level).zip(self.topics.get(&sub.topic))
            else {
                return;
            };
            let Some(reason) = sub.redriven_expiry(offset, topic, at.timestamp) else {
                return;
            };
            from = (arrived, offset);
            sub.arrivals.dequeue(from);
            let is_waiting = sub.leases.get(offset).is_none();
            if is_waiting && !self.drop_if_expired(id, offset, reason) {
                self.dead_letter_waiting(at, id, offset, reason);
            }
        }
    }

    /// Lets a redriven message expire again, now that its lease has ended.
    pub(in crate::apply) fn requeue_redriven(&mut self, id: SubscriptionId, offset: u64) {
        let sub = self.subscriptions.get_mut(&id);
        if sub.is_some_and(|sub| sub.arrivals.requeue(offset)) {
            self.scheduler.timers.arm(Timer::Subscription(id), self.last);
        }
    }
}

impl Subscription {
    /// Returns the time and offset of the next redriven message that can expire, from `from` on in the order of return.
    ///
    /// A message cannot expire until it has been sorted, unless it is leased. Below `Level::Tasks`,
    /// an unsorted message also holds up all later ones.
    pub(crate) fn next_to_expire(
        &self,
        from: (Timestamp, u64),
        level: Level,
    ) -> Option<(Timestamp, u64)> {
        let passed_max = match level >= Level::Tasks {
            true => EXPIRE_MAX as usize,
            false => 0,
        };
        let mut next = self.arrivals.starting_at(from).take(1 + passed_max);
        next.find(|(_, offset)| !self.is_unsorted(*offset) || self.leases.get(*offset).is_some())
    }

    /// Returns how long a redriven message may wait. In this method and the following ones, `topic`
    /// must be this subscription's topic.
    pub(crate) fn redriven_lifetime_ms(&self, topic: &Topic) -> Option<u64> {
        let limits = [topic.config.ttl_ms, self.config.max_age_ms];
        limits.into_iter().flatten().min()
    }

    /// Returns whether a message, redriven or not, is past its TTL or maximum age at `at`, even if
    /// no record has expired it yet.
    pub(crate) fn has_expired(&self, offset: u64, topic: &Topic, at: Timestamp) -> bool {
        let retry = self.retries.get(offset);
        if retry.is_some_and(|retry| retry.redrives() > 0) {
            return self.redriven_expiry(offset, topic, at).is_some();
        }
        let is_older = |ms| offset < topic.index.older_end(at, ms, topic.next);
        topic.has_outlived_ttl(offset, at) || self.config.max_age_ms.is_some_and(is_older)
    }

    /// Returns the limit that a redriven message has outlived, if any. Its own TTL ended with the redrive.
    pub(crate) fn redriven_expiry(
        &self,
        offset: u64,
        topic: &Topic,
        now: Timestamp,
    ) -> Option<DeadReason> {
        let ms = self.redriven_lifetime_ms(topic)?;
        let has_passed = self.arrivals.get(offset)?.plus_ms(ms) <= now;
        has_passed.then_some(match topic.config.ttl_ms == Some(ms) {
            true => DeadReason::Expired,
            false => DeadReason::MaxAge,
        })
    }
}
