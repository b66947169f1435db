//! Decides which of a topic's delays still hold a message back. A delay outlasts a message that is finished early,
//! because a later subscription may get the message again.

use millpond_protocol::Timestamp;

use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

/// The number of consecutive delays that could be read in the time of one search among them.
const LEAP_COST: u64 = 16;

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

    /// Counts the delayed messages that are unfinished and not yet due. Those that `budget` leaves unexamined count too.
    pub(crate) fn count_delayed(&self, topic: &Topic, now: Timestamp, budget: &mut u64) -> u64 {
        // Only a record ends a delay, and a quiet broker may log none for long.
        let over = topic.delays.ready(now).take(*budget as usize).count() as u64;
        *budget -= over;
        // Only a handled message can be finished, so the search leaps between those and the delays.
        let next_handled = |from: u64| match &topic.ledger {
            Some(ledger) if !ledger.is_handled(from) => ledger.handled.next_present(from),
            _ => Some(from),
        };
        let cost = LEAP_COST + topic.subscriptions.len() as u64;
        let (mut count, mut from) = (topic.delays.len() - over, 0);
        while *budget >= cost
            && let Some(handled) = next_handled(from)
            && let Some(offset) = topic.delays.next_in(handled, u64::MAX)
        {
            *budget -= cost;
            let is_finished = self.is_finished_everywhere(topic, offset);
            count -= u64::from(is_finished && topic.delays.get(offset) > Some(now));
            from = offset + 1;
        }
        count
    }
}
