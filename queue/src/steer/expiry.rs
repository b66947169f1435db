//! Refuses a new due time that its messages would not live to see, as admission refuses such a delay.

use millpond_protocol::call::EditResult;
use millpond_protocol::{ErrorCode, Offset, Timestamp, WireError};

use super::all_of_some;
use crate::queue::Queue;
use crate::record::{Change, Collection};
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

impl Queue {
    /// Checks a reschedule of these messages. With no offsets it is a job's, which selects its messages later.
    ///
    /// # Errors
    /// Fails if one of the messages would expire first in every subscription that waits for it, or for a job, if any
    /// message would.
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
        let expires_first = |offset: &&Offset| {
            let waiting = subs.iter().filter(|sub| !sub.is_finished(offset.0));
            self.edit_result(collection, change, offset.0, now) == EditResult::Changed
                && all_of_some(waiting, |sub| sub.has_expired(offset.0, topic, *due))
        };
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
