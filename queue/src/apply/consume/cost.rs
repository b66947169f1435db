//! Decides what the end of a lease costs its message. `docs/start/topics.md` states the same rules for users.

use millpond_protocol::Timestamp;

use super::lease_end::{EndedLease, LeaseEnd, ReleaseCause};
use crate::queue::Queue;
use crate::state::dirty;
use crate::state::subscription::redelivery::OutageFailures;

pub(super) enum Cost {
    /// The lease counts towards both `max_attempts` and `max_deliveries`.
    Attempt,
    /// The lease counts only towards `max_deliveries`.
    Delivery,
    Nothing,
    /// The lease would normally count, but an outage waives its cost. The message waits for
    /// `delay_ms` instead of its backoff.
    Waived {
        delay_ms: Option<u64>,
        /// If the message is a task's job, its updated summary of waived failures.
        summary: Option<OutageFailures>,
    },
}

impl Queue {
    /// Tells the message's task and the circuit breaker how a lease has ended, and returns what that costs.
    pub(super) fn cost_of(
        &mut self,
        ended: &EndedLease<'_>,
        ending: LeaseEnd,
        now: Timestamp,
    ) -> Cost {
        let free = self.end_for_task(ended, ending, now);
        // If the task itself lists this code as an outage code, the error concerns only that task,
        // and the subscription's breaker ignores it.
        let for_breaker = free.as_ref().is_none_or(|free| free.is_for_breaker);
        let is_in_outage = self.end_for_breaker(ended, for_breaker.then_some(ending), now);

        // An outage error is free until its job has been failing for `outage_max`.
        if let Some(free) = free {
            let delay_ms = Some(free.wait_ms);
            let summary = free.summary;
            return Cost::Waived { delay_ms, summary };
        }
        // Nacks, timeouts and releases under an open breaker are free too. So is a failed push that
        // was not the message's fault.
        if is_in_outage || matches!(ending, LeaseEnd::Deferred { .. }) {
            let delay_ms = ending.delay_ms();
            let summary = None;
            return Cost::Waived { delay_ms, summary };
        }
        match ending {
            LeaseEnd::Failure { .. } | LeaseEnd::Reject { .. } => Cost::Attempt,
            LeaseEnd::Interrupted => Cost::Delivery,
            LeaseEnd::Release { cause, .. } => match cause {
                ReleaseCause::Other | ReleaseCause::Misfit => Cost::Delivery,
                ReleaseCause::Unstarted if self.is_suspect(ended) => Cost::Delivery,
                ReleaseCause::Unstarted | ReleaseCause::FullTopic => Cost::Nothing,
            },
            LeaseEnd::Recall
            | LeaseEnd::SetAside { .. }
            | LeaseEnd::Unsent
            | LeaseEnd::Deferred { .. } => Cost::Nothing,
        }
    }

    /// Updates the subscription's breaker, if it has one. Returns whether that waives the cost.
    fn end_for_breaker(
        &mut self,
        ended: &EndedLease<'_>,
        ending: Option<LeaseEnd>,
        now: Timestamp,
    ) -> bool {
        let level = self.rule_level();
        let sub = self.subscriptions.get_mut(&ended.sub);
        sub.filter(|sub| sub.has_breaker()).is_some_and(|sub| {
            self.dirty.mark(dirty::flow(ended.sub, 0));
            sub.end_under_breaker(ended, ending, now, level, &mut self.scheduler)
        })
    }

    fn is_suspect(&self, ended: &EndedLease<'_>) -> bool {
        let sub = self.subscriptions.get(&ended.sub);
        let retry = sub.and_then(|sub| sub.retries.get(ended.offset));
        retry.is_some_and(|retry| retry.suspect)
    }
}
