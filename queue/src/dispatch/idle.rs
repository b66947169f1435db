//! Measures how long a subscription with `expire_after` has been without a consumer, and proposes its expiry.
//!
//! Every use calls `Queue::restart_idle_time`, so a subscription with a session or a waiting take needs no timer. The
//! time is volatile. It begins anew after the grace period of a start, and stands still during a stall. So neither an
//! outage nor a step of the clock makes a subscription expire.

use millpond_protocol::{SubscriptionId, Timestamp};

use crate::effect::Proposal;
use crate::queue::Queue;
use crate::record::{Expired, Record};
use crate::state::volatile::timers::Timer;

/// How often an expiry that waits for a seek, a purge or a deletion is tried again, in milliseconds.
const RETRY_MS: u64 = 250;

impl Queue {
    pub(super) fn on_idle_timer(
        &mut self,
        id: SubscriptionId,
        now: Timestamp,
        out: &mut Vec<Proposal>,
    ) {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let Some(after_ms) = sub.rules.expire_after_ms else {
            return;
        };
        // During a shutdown the broker accepts no connections, so no consumer could return.
        if sub.is_kept_alive() || sub.has_consumers() || self.scheduler.draining {
            return;
        }
        // A worker whose slots are busy with other queues takes nothing from this one.
        if sub.leases.count() + sub.dispatch.count > 0
            || sub.dispatch.workers.alive(now).next().is_some()
        {
            sub.dispatch.idle_since = None;
            return self.scheduler.timers.arm(Timer::Idle(id), now.plus_ms(after_ms));
        }
        let expires_at = sub.dispatch.idle_since.get_or_insert(now).plus_ms(after_ms);
        if expires_at > now {
            return self.scheduler.timers.arm(Timer::Idle(id), expires_at);
        }
        if !self.can_delete_now(&self.subscriptions[&id]) {
            return self.scheduler.timers.arm(Timer::Idle(id), now.plus_ms(RETRY_MS));
        }
        let in_steps = self.plan_bulk(&Record::SubscriptionDelete { subscription: id }).is_some();
        let expired = Expired::Subscription { subscription: id, after_ms, in_steps };
        out.push(Proposal::Log(Record::Expire(expired)));
    }
}
