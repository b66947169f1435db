//! Keeps a message from getting a due time that it would not live to see, as admission refuses such a delay.
//!
//! An edit by offset is refused as a whole. A bulk action skips such messages.

use millpond_protocol::call::EditResult;
use millpond_protocol::{ErrorCode, Offset, Timestamp, WireError};

use super::all_of_some;
use crate::queue::Queue;
use crate::record::{Change, Collection};
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

impl Queue {
    /// Checks a reschedule of these messages. With no offsets it is a bulk action's, which selects its messages later.
    ///
    /// # Errors
    /// Fails if one of the messages would expire first, or for a bulk action, if every possible message would.
    pub fn check_reschedule(
        &self,
        collection: &Collection,
        change: &Change,
        offsets: &[Offset],
        now: Timestamp,
    ) -> Result<(), WireError> {
        let (Change::Reschedule(due), Some((topic, subs))) = (change, self.recipients(collection))
        else {
            return Ok(());
        };
        let expires_first =
            |offset: &&Offset| self.would_expire_first(collection, change, offset.0, now);
        let outlasts_any_message = |sub: &&Subscription| {
            // A message's own TTL replaces the topic's, and may be longer.
            let ttl_ms = topic.config.ttl_ms.filter(|_| topic.expirations.is_empty());
            let mut lifetimes = ttl_ms.into_iter().chain(sub.config.max_age_ms);
            lifetimes.any(|ms| now.plus_ms(ms) <= *due)
        };
        let subject = match offsets.iter().find(expires_first) {
            Some(offset) => format!("message {offset}"),
            None if offsets.is_empty() && all_of_some(subs.iter(), outlasts_any_message) => {
                "every message".to_owned()
            }
            None => return Ok(()),
        };
        let text = format!(
            "{subject} would expire before the new due time, so nothing was changed; choose an earlier time, \
             or raise the TTL or the max age"
        );
        Err(WireError::new(ErrorCode::InvalidPolicy, text))
    }

    /// Returns whether a change is a reschedule that would succeed, but after which the message would expire undelivered.
    pub(in crate::plan) fn would_expire_first(
        &self,
        collection: &Collection,
        change: &Change,
        offset: u64,
        now: Timestamp,
    ) -> bool {
        let Change::Reschedule(due) = *change else {
            return false;
        };
        let is_changed =
            |_: &_| self.edit_result(collection, change, offset, now) == EditResult::Changed;
        let Some((topic, subs)) = self.recipients(collection).filter(is_changed) else {
            return false;
        };
        if topic.subscriptions.is_empty() {
            return topic.has_outlived_ttl(offset, due);
        }
        let waiting = || subs.iter().filter(|sub| !sub.is_finished(offset));
        // A subscription in which the present delay is too long already does not hold the others back.
        let present = topic.delays.get(offset).unwrap_or(now);
        let expires = |sub: &&Subscription| sub.has_expired(offset, topic, due);
        all_of_some(waiting(), expires)
            || waiting().any(|sub| expires(sub) && !sub.has_expired(offset, topic, present))
    }

    /// Returns the topic of a collection of waiting messages, and the queue subscriptions that an edit of it reaches.
    fn recipients(&self, collection: &Collection) -> Option<(&Topic, Vec<&Subscription>)> {
        match collection {
            Collection::Subscription(id) => {
                let sub = self.subscriptions.get(id)?;
                Some((self.topics.get(&sub.topic)?, vec![sub]))
            }
            Collection::Delayed(id) => {
                let topic = self.topics.get(id)?;
                let queues = self.subscriptions_of(topic).filter(|sub| sub.is_queue());
                Some((topic, queues.collect()))
            }
            Collection::DeadLetters { .. } => None,
        }
    }
}
