//! Decides whether the state still holds traces of erased messages. `maintenance/erasure.rs` describes a pass of erasure.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use millpond_protocol::{Offset, SubscriptionId, Timestamp};

use crate::level::Level;
use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::subscription::tasks::Task;
use crate::state::topic::Topic;

impl Queue {
    /// Returns whether a subscription's message is gone, so that nothing may show its errors any more.
    #[must_use]
    pub fn is_gone(&self, id: SubscriptionId, offset: Offset) -> bool {
        self.subscriptions.get(&id).is_some_and(|sub| {
            self.is_reclaimed(sub.topic, offset, offset.next())
                && sub.is_finished(offset.0)
                && !sub.dead.contains(offset.0)
                && !sub.parked.contains(offset.0)
        })
    }

    /// Returns whether a topic reclaims its spent messages at once.
    pub(crate) fn hides_spent(&self, topic: &Topic) -> bool {
        self.has_level(Level::Outages) && topic.history_ms() > 0
    }

    pub(crate) fn has_stale_selections(&self) -> bool {
        let mut all = self.bulk_actions.all.values();
        self.has_level(Level::Failures) && all.any(|it| it.erased_selection().is_some())
    }

    pub(crate) fn has_stale_error(&self, sub: &Subscription, task: &Task, by: Timestamp) -> bool {
        task.last_failure.as_ref().is_some_and(|last| {
            !last.error.is_empty() && last.at <= by && self.is_gone(sub.id, Offset(last.offset))
        })
    }
}

/// Returns whether a subscription still has a failure that opened its breaker by this time, although nothing shows it.
pub(crate) fn has_stale_opening(sub: &Subscription, by: Timestamp) -> bool {
    let flow = &sub.flow;
    let is_shown = flow.outage.is_some() || sub.has_key_outages() || flow.gone().is_some();
    !is_shown && flow.opened_by.as_ref().is_some_and(|it| it.at <= by)
}
