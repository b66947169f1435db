//! Applies the rules `expire_after` and `drop_unsubscribed`, which keep a topic from growing for consumers that are gone.
//!
//! The idle time is volatile, so `dispatch/idle.rs` measures it. The record checks everything else again. Neither rule
//! drops a message of a dead-letter topic.

use millpond_protocol::{SubscriptionId, TopicId};

use crate::effect::{Effect, ExpiredSubscription};
use crate::queue::Queue;
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;
use crate::state::subscription::ledger::Cause;
use crate::state::topic::Topic;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Drops the backlog of a subscription whose expiry was proposed, and returns true. The caller must then delete it.
    /// Returns false if an earlier record has made the proposal obsolete.
    pub(in crate::apply) fn begin_expiry(
        &mut self,
        id: SubscriptionId,
        after_ms: u64,
        out: &mut Vec<Effect>,
    ) -> bool {
        let Some((sub, topic)) = self.subscription_and_topic(id) else {
            return false;
        };
        if sub.rules.expire_after_ms != Some(after_ms)
            || sub.is_kept_alive()
            || sub.leases.count() > 0
            || !self.can_delete_now(sub)
        {
            self.scheduler.timers.arm(Timer::Idle(id), self.last);
            return false;
        }
        let dropped = self.exclusive_backlog(sub, topic);
        out.push(Effect::SubscriptionExpired(Box::new(ExpiredSubscription {
            topic: topic.name.to_string(),
            name: sub.name.to_string(),
            after_ms,
            backlog: sub.backlog(topic.next),
            dropped: dropped.len(),
        })));
        let topic = topic.id;
        if let Some(topic) = self.topics.get_mut(&topic) {
            topic.book_all(&dropped, Cause::Dropped);
        }
        true
    }

    /// Books a topic's messages as dropped if it has the rule `drop_unsubscribed` and no subscription.
    pub(super) fn drop_if_unsubscribed(&mut self, id: TopicId) {
        if let Some(topic) = self.topics.get_mut(&id).filter(|topic| topic.drops_all()) {
            topic.book(0..topic.next, Cause::Dropped);
        }
    }

    /// Returns the unhandled messages that a subscription awaits and no other does. A message that its filter has not
    /// tested, or that an operator has returned, is left to the topic as by any deletion.
    fn exclusive_backlog(&self, sub: &Subscription, topic: &Topic) -> OffsetSet {
        let Some(ledger) = topic.ledger.as_ref().filter(|_| !topic.is_dead_letter) else {
            return OffsetSet::default();
        };
        let mut backlog = sub.unfinished(ledger.head.floor..topic.next);
        backlog.remove_all(&ledger.handled);
        backlog.remove_all(&sub.untested(0..topic.next));
        backlog.remove_all(sub.arrivals.offsets());
        backlog.remove_all(&sub.reopened);
        for other in self.subscriptions_of(topic).filter(|other| other.id != sub.id) {
            if backlog.is_empty() {
                break;
            }
            backlog.remove_all(&other.unfinished(backlog.bounds()));
            backlog.remove_all(&other.parked);
        }
        backlog
    }
}
