//! Gives takes the messages whose publishes are in the open commit group. See `dispatch/expect.rs`.
//!
//! `apply` refuses the lease of a message that is missing, delayed, excluded or behind another of its key. It knows
//! nothing of expiry, eviction, priorities or turns, so an incoming message is offered only where those cannot matter.

use millpond_protocol::policy::OnLimit;

use super::{Dispatcher, ReadyRange, push};
use crate::limits::SCAN_MAX;
use crate::record::LaneId;
use crate::state::volatile::expected::Incoming;

impl Dispatcher<'_> {
    /// Adds up to `max` incoming messages to a take's share of the ready ones, if that has left none behind.
    pub(super) fn collect_incoming(&self, max: u64, ranges: &mut Vec<ReadyRange>) {
        let Some(incoming) = self.incoming else {
            return;
        };
        if !self.is_exhausted(ranges) || !self.may_deliver(incoming) {
            return;
        }
        // Incoming messages have the highest offsets, and are proposed in order.
        let last = self.sub.dispatch.overlay.last_key_value();
        let from = last.map_or(0, |(_, proposed)| proposed.end);
        let add = |at| push(ranges, self.first_delivery_range(at, at + 1, false));
        if self.sub.sorting.is_none() {
            let ready = &incoming.ready[incoming.ready.partition_point(|at| *at < from)..];
            ready.iter().copied().take(max as usize).for_each(add);
        } else if let Some(sorted) = incoming.sorted.get(&self.sub.id) {
            let is_next =
                |(lane, task)| self.is_task_free(task) && self.is_next_in_lanes(lane, sorted.len());
            let next = sorted.iter().filter(|(at, lane)| *at >= from && lane.is_none_or(is_next));
            next.map(|(at, _)| *at).take(max as usize).for_each(add);
        }
    }

    /// Returns whether a share that is not full holds every message that is ready.
    fn is_exhausted(&self, share: &[ReadyRange]) -> bool {
        // A scan that has found something stops at its limit without setting `more`.
        let is_one_scan = self.sorted_end.saturating_sub(self.sub.dispatch.cursor) <= SCAN_MAX;
        let has_seen_all = match self.sub.lanes {
            Some(_) => share.is_empty() && self.has_walked_all_lanes(),
            None => share.is_empty() || self.sub.sessions.is_empty() && is_one_scan,
        };
        has_seen_all && !self.more && !self.sub.has_unsorted(self.topic)
    }

    /// Returns whether dispatch would deliver these messages if they had been applied.
    fn may_deliver(&self, incoming: &Incoming) -> bool {
        let sub = &*self.sub;
        let topic = self.topic;
        let is_complete = incoming.count >= topic.admitted.messages;
        let may_evict = topic.config.on_limit != OnLimit::RefusePublish
            && topic.exceeds_limit(incoming.count, incoming.bytes);
        let ages = topic.config.ttl_ms.into_iter().chain(sub.config.max_age_ms);
        let mut expirations = ages.map(|ms| incoming.since.plus_ms(ms)).chain(incoming.expires_at);
        is_complete
            && !may_evict
            && expirations.all(|at| at > self.now)
            && sub.outages().next().is_none()
            && !sub.dispatch.awaits_fewer_retries
            && sub.stopping.count() == 0
            && !self.are_tables_full
    }

    /// Returns whether the lanes will offer one of `count` incoming messages, without putting another of them first.
    fn is_next_in_lanes(&self, lane: LaneId, count: usize) -> bool {
        let Some(lanes) = &self.sub.lanes else {
            return false;
        };
        // No lane has a job for this take, and the takes share the incoming jobs in their order.
        if lanes.layout.is_by_task() {
            return true;
        }
        match lanes.keys.get(lane.key) {
            _ if self.sub.dispatch.held_keys.contains_key(&lane.key) => false,
            None => {
                lanes.blocker(lane.key).is_none()
                    && lanes.rates.empty_until(lane.key, self.now).is_none()
            }
            // This pass may have spent the tokens of a key that has other messages.
            Some(_) if lanes.layout.orders(lane.key) || lanes.rates.limits(lane.key) => false,
            // A key that has leases goes after those that have fewer.
            Some(row) => {
                (count == 1 || !lanes.layout.uses_keys) && row.leases < self.sub.key_leases_max()
            }
        }
    }
}
