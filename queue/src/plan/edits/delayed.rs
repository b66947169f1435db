//! Decides which of a topic's delays still hold a message back. A delay outlasts a message that is finished early,
//! because a later subscription may get the message again.

use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

impl Queue {
    /// Returns whether a message has been handled, and no queue subscription waits for it.
    pub(crate) fn is_finished_everywhere(&self, topic: &Topic, offset: u64) -> bool {
        let queues = || self.subscriptions_of(topic).filter(|sub| sub.is_queue());
        queues().all(|sub| sub.is_finished(offset))
            && match &topic.ledger {
                Some(ledger) => ledger.is_handled(offset),
                None => queues().any(|sub| sub.start <= offset),
            }
    }

    /// Returns the subscription that will deliver a delayed message last, if each one that waits for the message has a
    /// due time of its own for it.
    pub(super) fn overrider_of_delay(&self, topic: &Topic, offset: u64) -> Option<&Subscription> {
        let subs = self.subscriptions_of(topic);
        let mut last = None;
        for sub in subs.filter(|sub| sub.is_queue() && !sub.is_finished(offset)) {
            let due = sub.retries.get(offset)?.due();
            if last.is_none_or(|(latest, _)| latest < due) {
                last = Some((due, sub));
            }
        }
        last.map(|(_, sub)| sub)
    }
}
