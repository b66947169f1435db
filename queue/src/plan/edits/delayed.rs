//! Decides which of a topic's delays still hold a message back. A delay outlasts a message that is finished early,
//! because a later subscription may get the message again.

use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

impl Queue {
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
