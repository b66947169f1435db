//! Expires the messages that were redriven to their subscription. Their age counts from the redrive.

use millpond_protocol::{SubscriptionId, Timestamp};

use crate::limits::EXPIRE_MAX;
use crate::queue::{Queue, RecordMeta};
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
