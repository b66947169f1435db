//! Keeps the wait of an ack-and-publish for a full topic from counting against its message.
//!
//! Each refusal shows that the handler has succeeded and that its consumer is alive. So it restarts the processing timeout
//! of a session's lease, and renews a timed lease. If the consumer gives up and releases the message, the delivery does not
//! count. Consumers need not know any of this.
//!
//! The refusals are volatile. They reach `apply` only through the records that are prepared here.

use millpond_protocol::Timestamp;
use millpond_protocol::control::LeaseName;

use crate::queue::Queue;
use crate::record::{
    AWAITED_ROOM, LoggedSettlement, Overdue, PublishingAck, Record, SettleTakenRecord,
    TakenSettlement,
};
use crate::state::subscription::Subscription;

/// The entries of ended leases are removed once there are this many more than twice the leases.
const ENDED_KEPT_MAX: u64 = 64;

impl Queue {
    /// Records that backpressure has refused an ack-and-publish request.
    pub fn note_waiting_ack(&mut self, ack: PublishingAck, now: Timestamp) {
        let sub = self.subscriptions.get_mut(&ack.subscription);
        let Some(sub) = sub.filter(|sub| sub.leases.is_current(ack.lease)) else {
            return;
        };
        let waiting = &mut sub.dispatch.waiting_acks;
        let leases = &sub.leases;
        waiting.insert(ack.lease, now);
        if waiting.len() as u64 > 2 * leases.count() + ENDED_KEPT_MAX {
            waiting.retain(|lease, _| leases.is_current(*lease));
        }
        // This fails for a timed lease, which has no session. That is renewed when it is about to run out.
        _ = self.extend(ack.holder, ack.lease, now);
    }
}

impl Subscription {
    /// Returns the start time to log with the release of a lease that was started at `started_at`.
    pub(super) fn start_of_release(
        &self,
        lease: LeaseName,
        started_at: Option<Timestamp>,
    ) -> Option<Timestamp> {
        if self.dispatch.waiting_acks.contains_key(&lease) {
            Some(AWAITED_ROOM)
        } else {
            started_at
        }
    }

    /// Returns the record that renews the overdue timed leases whose acks were refused within the length of their take.
    pub(super) fn renewal_of_waiting_acks(
        &self,
        overdue: &[Overdue],
        now: Timestamp,
    ) -> Option<Record<'static>> {
        let renewal = |&Overdue { lease, .. }: &Overdue| {
            let refused_at = self.dispatch.waiting_acks.get(&lease)?;
            let take = self.leases.take_of(self.leases.get(lease.offset.0)?)?;
            (refused_at.plus_ms(take.lease_ms) > now).then(|| TakenSettlement {
                lease,
                settlement: LoggedSettlement::Extend { lease_ms: None },
                taken_at: None,
                history: Vec::new(),
            })
        };
        let items = Vec::from_iter(overdue.iter().filter_map(renewal));
        (!items.is_empty())
            .then_some(Record::SettleTaken(SettleTakenRecord { subscription: self.id, items }))
    }
}
