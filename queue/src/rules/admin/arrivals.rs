//! Decides whether a purge, a deletion or a seek would discard messages that have arrived since its preview.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use millpond_protocol::{ErrorCode, WireError};

use crate::queue::Queue;
use crate::record::{BulkOperation, Record, StartPosition};
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

impl Queue {
    /// Returns a number that rises whenever a message is published or returned that `record` would discard. It is `None`
    /// for a record that spares such messages, or whose purpose includes future ones.
    #[must_use]
    pub fn arrival_position(&self, record: &Record<'_>) -> Option<u64> {
        self.topic_and_arrivals(BulkOperation::of(record)?).map(|(_, position)| position)
    }

    /// Checks that an operation would discard only what was there when [`Self::arrival_position`] gave `counted`.
    ///
    /// # Errors
    /// Fails if messages have arrived, or could arrive while the operation waits for another one.
    pub fn check_position(&self, operation: BulkOperation, counted: u64) -> Result<(), WireError> {
        match self.topic_and_arrivals(operation) {
            Some((_, position)) if position != counted => Err(messages_arrived()),
            Some((topic, _)) if self.first_reset(topic.id).is_some() => {
                let text = "another seek, purge or deletion is changing the topic, so nothing was changed; count again";
                Err(WireError::new(ErrorCode::NotEmpty, text))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn topic_and_arrivals(&self, operation: BulkOperation) -> Option<(&Topic, u64)> {
        let entered = |sub: &Subscription, topic: &Topic| {
            sub.ledger.as_ref().map_or(topic.next, |ledger| ledger.entered(topic.next))
        };
        match operation {
            BulkOperation::Purge(topic) | BulkOperation::DeleteTopic(topic) => {
                let topic = self.topics.get(&topic)?;
                let counts = self.subscriptions_of(topic).map(|sub| entered(sub, topic));
                Some((topic, counts.fold(topic.next, u64::wrapping_add)))
            }
            BulkOperation::DeleteSubscription(id)
            | BulkOperation::Seek(id, StartPosition::Latest) => {
                let (sub, topic) = self.subscription_and_topic(id)?;
                Some((topic, entered(sub, topic)))
            }
            _ => None,
        }
    }
}

pub(crate) fn messages_arrived() -> WireError {
    let text = "messages have arrived since the count, so nothing was changed; count again";
    WireError::new(ErrorCode::NotEmpty, text)
}
