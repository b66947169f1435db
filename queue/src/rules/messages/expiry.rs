//! Decides when a message expires in a subscription. The age of a redriven message counts from the redrive.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use millpond_protocol::Timestamp;
use millpond_protocol::control::DeadReason;

use crate::level::Level;
use crate::limits::EXPIRE_MAX;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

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
        let passed_max = if level >= Level::Tasks { EXPIRE_MAX as usize } else { 0 };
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
        has_passed.then_some(if topic.config.ttl_ms == Some(ms) {
            DeadReason::Expired
        } else {
            DeadReason::MaxAge
        })
    }
}
