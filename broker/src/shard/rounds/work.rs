//! Bounds a commit group by the work of applying it, so that a slow path on one topic holds up the others only briefly.
//!
//! Work is counted in table operations (see `Queue::work`). Inputs and proposals each have their own limit, so that
//! neither can crowd out the other. The record that reaches a limit still joins the group whole.

use millpond_queue::{Record, SqsQueueRecord};
use millpond_wal::storage::Storage;

use crate::host::clock::Clock;
use crate::shard::io::Input;
use crate::shard::requests::exchange::Exchange;
use crate::shard::respond::Origin;
use crate::shard::{LEASE_COMMIT_US, Shard};

/// The limit on a group's expected work. The group is full once its inputs reach the limit, and is
/// committed once its proposals do. This many operations take 1 to 3 ms, which is still more than a
/// fast sync. Slow syncs raise the limit (see `scale`).
pub const GROUP_WORK_MAX: u64 = 4_096;
/// A proposal with at least this much work is assumed to be one step of a longer operation, and is
/// committed at once.
const STEP_WORK_MIN: u64 = 1_024;

/// The expected work of the open group.
#[derive(Copy, Clone, Debug, Default)]
pub(in crate::shard) struct GroupWork {
    pub total: u64,
    /// The part of `total` that dispatch has proposed.
    pub proposed: u64,
}

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Returns whether the work of the open group's inputs has reached its limit.
    pub(crate) fn is_group_full_of_inputs(&self) -> bool {
        let GroupWork { total, proposed } = self.group.work;
        assert!(proposed <= total, "the proposed work is part of the total");
        total - proposed >= self.group_work_max()
    }

    pub(in crate::shard) fn is_group_full_of_proposals(&self) -> bool {
        self.group.work.proposed >= self.group_work_max()
    }

    fn group_work_max(&self) -> u64 {
        GROUP_WORK_MAX * self.group_scale.factor()
    }

    /// Estimates the work that an input would add to the open group. Returns `None` if that is not known before the
    /// input is handled.
    ///
    /// A publish is expected to cost as much per message as the previous publish to its topic. That
    /// accounts for delays, keys, filters and lanes without reading the batch. The estimate is
    /// wrong for the first group after the traffic changes.
    pub(crate) fn expected_work<K>(&self, input: &Input<K>) -> Option<u64> {
        match input {
            Input::Publish { topic, count, .. } => Some(self.queue.publish_work(*topic, *count)),
            Input::Append { topic, count, .. } => {
                Some(self.queue.publish_work(self.queue.topic_id(topic)?, *count))
            }
            Input::Settle { session, acks, items, .. } => {
                let id = self.attached.get(session)?.subscription;
                Some(self.queue.settle_work(id, acks, items.len() as u64))
            }
            Input::OpenProducer { .. } | Input::Authenticate { .. } => Some(1),
            Input::Credit { .. } | Input::Renew { .. } | Input::Sent { .. } => Some(0),
            _ => None,
        }
    }

    /// Estimates the work of an exchange's settlements and reports. Its leases count as proposals.
    pub(crate) fn exchange_work(&self, exchange: &Exchange) -> u64 {
        let settled = exchange.settlements.iter().flat_map(|(_, items)| items).map(|(id, ..)| *id);
        let reported = exchange.reports.iter().map(|(id, ..)| *id);
        settled.chain(reported).map(|id| self.queue.settle_work(id, &[], 1)).sum()
    }

    /// Adds a record that the queue has proposed and that no client is waiting for. If it is a step
    /// of a longer operation, it is committed at once, because the next step waits for it.
    pub(in crate::shard) fn push_proposed(&mut self, record: &Record<'_>) {
        let work = self.put(record, Origin::Own);
        let is_step = match record {
            Record::RedriveStep { .. } | Record::Bulk(_) => true,
            Record::SqsQueue(record) => matches!(**record, SqsQueueRecord::MoveStep { .. }),
            _ => work >= STEP_WORK_MIN,
        };
        self.commit_within(if is_step { 0 } else { LEASE_COMMIT_US });
    }
}
