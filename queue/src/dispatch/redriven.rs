//! Proposes to expire redriven messages. A subscription has at most one such record pending.

use millpond_protocol::{Offset, SubscriptionId, Timestamp};

use super::timer_handlers::after_snapshot;
use crate::effect::Proposal;
use crate::queue::Queue;
use crate::record::{Expired, Record};
use crate::state::volatile::timers::Timer;

impl Queue {
    pub(super) fn propose_redriven_expiry(
        &mut self,
        id: SubscriptionId,
        now: Timestamp,
        out: &mut Vec<Proposal>,
    ) {
        let level = self.rule_level();
        let sub = self.subscriptions.get_mut(&id);
        let Some(sub) = sub.filter(|sub| !sub.dispatch.is_redriven_expiry_proposed) else {
            return;
        };
        let topic = self.topics.get(&sub.topic);
        let lifetime_ms = topic.and_then(|topic| sub.redriven_lifetime_ms(topic));
        let oldest = lifetime_ms.and_then(|ms| Some((sub.arrivals.oldest()?, ms)));
        let Some((oldest, ms)) = oldest else {
            return;
        };
        let timer = Timer::Subscription(id);
        let due = oldest.0.plus_ms(ms);
        let is_due = |(arrived, _): (Timestamp, u64)| arrived.plus_ms(ms) <= now;
        if due > now {
            self.scheduler.timers.arm(timer, due);
        } else if self.store.is_full() || !sub.next_to_expire(oldest, level).is_some_and(is_due) {
            // Sorting sets the timer too, but a cancel or a limit may finish the message first.
            self.scheduler.timers.arm(timer, after_snapshot(now));
        } else {
            sub.dispatch.is_redriven_expiry_proposed = true;
            out.push(Proposal::Log(Record::Expire(Expired::MaxAge {
                subscription: id,
                below: Offset(0),
            })));
        }
    }
}
