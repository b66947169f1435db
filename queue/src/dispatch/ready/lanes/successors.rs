//! Leases the next message of an ordered key in the commit that acknowledges its holder, which saves a sync.
//!
//! Such a lease is proposed before the ack is applied, and follows it in the log. `apply` checks it as it does any
//! other, and its delivery waits for that, so a wrong guess only costs a refused lease.

use millpond_protocol::hot::AckRun;
use millpond_protocol::{SessionId, SubscriptionId};

use super::Dispatcher;
use crate::limits::QUANTUM;
use crate::queue::Queue;
use crate::record::KeyHash;
use crate::state::subscription::Subscription;

impl Queue {
    /// Reports that these acks will be logged before any later proposal. Dispatch may then propose
    /// the messages that wait for them in a subscription with order by key.
    pub fn expect_acks(&mut self, id: SubscriptionId, session: SessionId, acks: &[AckRun]) {
        let sub = self.subscriptions.get_mut(&id);
        let Some(sub) = sub.filter(|sub| sub.may_propose_successors()) else {
            return;
        };
        let expected = &mut sub.dispatch.lanes.expected_acks;
        let acked = acks.iter().flat_map(|ack| {
            let offsets = ack.offset.0..ack.offset.0.saturating_add(ack.run.into());
            offsets.map(|offset| (offset, (session, ack.delivery.0)))
        });
        expected.extend(acked.take(QUANTUM.saturating_sub(expected.len())));
        self.wake(id);
    }
}

impl Subscription {
    /// Returns false if enough keys are free anyway, or if a circuit breaker is open, whose probes are chosen by other
    /// rules.
    pub(super) fn may_propose_successors(&self) -> bool {
        let lanes = self.lanes.as_ref();
        lanes.is_some_and(|it| it.layout.is_ordered && it.turn_count() < QUANTUM as u64)
            && self.dispatch.count < QUANTUM as u64
            && self.outages().next().is_none()
    }

    /// Returns whether this session and delivery number are those of a message's lease. An ack may be stale, or applied
    /// by now.
    fn is_current(&self, offset: u64, lease: (SessionId, u32)) -> bool {
        let run = self.leases.get(offset);
        run.is_some_and(|run| (run.session, run.delivery) == lease)
    }
}

impl Dispatcher<'_> {
    /// Returns a message whose key an expected ack will free, and that key.
    pub(super) fn next_successor(&mut self) -> Option<(KeyHash, u64)> {
        loop {
            let (offset, lease) = self.sub.dispatch.lanes.expected_acks.pop_first()?;
            let is_acked = |other| {
                let lease = self.sub.dispatch.lanes.expected_acks.get(&other);
                lease.is_some_and(|lease| self.sub.is_current(other, *lease))
            };
            if self.sub.is_current(offset, lease)
                && let Some((key, next)) = self.sub.lanes.as_ref()?.successor(offset, is_acked)
                && self.is_retry_available(next)
                && self.is_task_free(self.sub.task_id(next))
                && !self.sub.dispatch.held_keys.contains_key(&key)
            {
                return Some((key, next));
            }
        }
    }
}
