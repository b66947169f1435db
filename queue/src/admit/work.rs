//! Estimates the work of applying a record, in the operations that [`Queue::work`] counts, so that the owner of the log
//! can bound a commit group by it.
//!
//! A run of plain messages costs next to nothing, whatever its length. The estimates are for the paths that handle
//! messages one by one, and are meant to be right within a factor of about two.

use millpond_protocol::hot::AckRun;
use millpond_protocol::{SubscriptionId, TopicId};

use crate::limits::{
    DELAY_ENDINGS_MAX, EXPIRE_MAX, GROUP_STEP_COST_MAX, STEP_ROWS_MAX, WORK_PARTS,
};
use crate::queue::Queue;
use crate::record::{
    Expired, GroupsRecord, LaneRecord, LeaseRange, Record, SqsQueueRecord, TaskChange,
};

/// Ending a lease with a retry, or looking up and storing a key.
const SETTLEMENT_WORK: u64 = 4;
/// Moving a message to or from its dead-letter topic.
const MOVE_WORK: u64 = 12;
/// Entering, leasing or leaving a lane.
const LANE_WORK: u64 = 4;
/// Leasing or finishing a message that has a retry entry.
const RETRY_WORK: u64 = 2;
/// Deleting a subscription without rows, and its dead-letter topic.
const DELETION_WORK: u64 = 256;

impl Queue {
    /// Estimates the work of applying a record to the current state.
    #[must_use]
    pub fn expected_work(&self, record: &Record<'_>) -> u64 {
        // If delays have ended in very many topics at once, every record takes on its share.
        let head = self.delay_heads.first().filter(|(due, _)| *due < self.last);
        let topic = head.and_then(|(_, id)| self.topics.get(id));
        let ends_delays = topic.is_some_and(|topic| !topic.has_overdue_delays(self.last));
        self.own_work(record) + u64::from(ends_delays) * DELAY_ENDINGS_MAX as u64
    }

    fn own_work(&self, record: &Record<'_>) -> u64 {
        let each = |count: usize, work: u64| count as u64 * work;
        match record {
            Record::Admitted(publish) | Record::Append(publish) => {
                self.publish_work(publish.topic, publish.count)
            }
            Record::Keyed(keyed) => {
                let topic = keyed.publish.topic;
                let count = keyed.publish.count;
                self.publish_work(topic, count).max(2 * u64::from(count))
            }
            Record::AckAndPublish(record) => (1 + u64::from(record.count())) * SETTLEMENT_WORK,
            Record::Group(record) => (1 + u64::from(record.count())) * MOVE_WORK,
            Record::Groups(GroupsRecord::Step) => GROUP_STEP_COST_MAX,
            Record::Lease { subscription, ranges, .. } => self.lease_work(*subscription, ranges),
            Record::Take(take) | Record::WorkerTake(take) => {
                self.lease_work(take.subscription, &take.ranges)
            }
            Record::Settle { subscription, acks, items, .. } => {
                self.settle_work(*subscription, acks, items.len() as u64)
            }
            Record::SettleGroups(record) => {
                self.settle_work(record.subscription, &[], record.count())
            }
            Record::Named(named) => self.own_work(&named.record),
            Record::Reports(record) => each(record.items.len(), SETTLEMENT_WORK),
            Record::Save(record) => each(1 + record.values.len(), SETTLEMENT_WORK),
            Record::SettleTaken(record) => each(record.items.len(), SETTLEMENT_WORK),
            Record::SessionEnd { session, .. } => {
                self.sessions.get(session).map_or(0, |it| it.leases) * SETTLEMENT_WORK
            }
            Record::TimedOut(record) => {
                each(record.failed.len() + record.released.len(), SETTLEMENT_WORK)
            }
            Record::Expire(Expired::Processing { items, .. }) => each(items.len(), SETTLEMENT_WORK),
            Record::Expire(Expired::Held { ranges, .. } | Expired::Recalled { ranges, .. }) => {
                count(ranges) * SETTLEMENT_WORK
            }
            Record::Expire(Expired::Ttl { offsets, .. }) => each(offsets.len(), MOVE_WORK),
            Record::Expire(Expired::TopicTtl { topic, below }) => {
                let from = self.topics.get(topic).map(|it| it.ttl_floor.max(it.first));
                expiry_work(from, below.0)
            }
            Record::Expire(Expired::MaxAge { subscription, below }) => {
                let sub = self.subscriptions.get(subscription);
                expiry_work(sub.map(|it| it.age_floor.max(it.ack_floor)), below.0)
            }
            Record::Expire(Expired::Subscription { subscription, .. }) => {
                let rows = self.subscriptions.get(subscription).map_or(0, |it| it.retries.len());
                DELETION_WORK + rows.min(STEP_ROWS_MAX as u64)
            }
            Record::EraseFinished { offsets, .. } => each(offsets.len(), SETTLEMENT_WORK),
            Record::RedriveStep { letters, .. } => each(letters.len(), MOVE_WORK),
            Record::Edit(record) => each(record.items().len(), MOVE_WORK),
            Record::SqsQueue(record) => match &**record {
                SqsQueueRecord::MoveStep { offsets, .. } => each(offsets.len(), MOVE_WORK),
                _ => 0,
            },
            Record::Lanes(record) => match &**record {
                LaneRecord::Sort { messages, .. } => each(messages.len(), LANE_WORK),
                LaneRecord::Wake { .. } => LANE_WORK,
            },
            Record::Tasks(record) => match &record.change {
                TaskChange::Sort { messages, .. } => each(messages.len(), LANE_WORK),
                TaskChange::SortDead { offsets, .. } | TaskChange::SetAside { offsets } => {
                    each(offsets.len(), LANE_WORK)
                }
                TaskChange::Index(jobs) => each(jobs.labels.len(), 1),
                TaskChange::State { policies, .. } => each(policies.len(), 1),
                TaskChange::StateRules { policies, .. } => each(policies.len(), 1),
                TaskChange::Unrunnable { leases } => each(leases.len(), 1),
                TaskChange::Pace { holds, .. } => each(holds.len(), 1),
                TaskChange::Withdraw
                | TaskChange::Control { .. }
                | TaskChange::ControlRules { .. } => LANE_WORK,
            },
            Record::Trim { topic, first } => self.topics.get(topic).map_or(0, |topic| {
                let rows = topic.overrides.len() + topic.delays.len() + topic.dead_letters.len();
                let messages = first.0.saturating_sub(topic.first);
                messages.min(rows).min(STEP_ROWS_MAX as u64)
            }),
            Record::Reclaim { topic, ranges } => self.topics.get(topic).map_or(0, |topic| {
                let messages: u64 = ranges.iter().map(|run| u64::from(run.count)).sum();
                messages.min(topic.overrides.len()).min(STEP_ROWS_MAX as u64)
            }),
            // These are bounded, and mostly reach their bound.
            Record::Bulk(_) | Record::Claims(_) => STEP_ROWS_MAX as u64,
            Record::ForgetFinished { topic, .. } => {
                let aliases = self.topics.get(topic).map_or(0, |it| it.aliases.len());
                aliases.min(STEP_ROWS_MAX as u64)
            }
            _ => 0,
        }
    }

    /// Estimates the work of publishing `count` messages from that of the topic's previous publish.
    #[must_use]
    pub fn publish_work(&self, topic: TopicId, count: u32) -> u64 {
        let per_message = self.topics.get(&topic).map_or(0, |topic| {
            let sorts = !topic.active_subscriptions.with_sorting.is_empty();
            let first_guess = u64::from(sorts) * LANE_WORK * WORK_PARTS;
            topic.work_per_message.unwrap_or(first_guess)
        });
        u64::from(count) * per_message / WORK_PARTS
    }

    /// Estimates the work of these acks, and of `items` other settlements.
    #[must_use]
    pub fn settle_work(&self, id: SubscriptionId, acks: &[AckRun], items: u64) -> u64 {
        let acked: u64 = acks.iter().map(|ack| u64::from(ack.run)).sum();
        acks.len() as u64 + items * SETTLEMENT_WORK + self.row_work(id, acked, acked + items)
    }

    fn lease_work(&self, id: SubscriptionId, ranges: &[LeaseRange]) -> u64 {
        let retries = ranges.iter().filter(|range| range.delivery.0 > 1);
        let retries = retries.map(|range| u64::from(range.count)).sum();
        ranges.len() as u64 + self.row_work(id, retries, count(ranges))
    }

    /// Estimates the work in a subscription's tables for `all` messages, of which at most `retries` have a retry entry.
    fn row_work(&self, id: SubscriptionId, retries: u64, all: u64) -> u64 {
        self.subscriptions.get(&id).map_or(0, |sub| {
            let in_lanes = if sub.lanes.is_some() { all } else { 0 };
            let in_groups = all.min(sub.groups.all.len());
            (retries.min(sub.retries.len()) + in_groups) * RETRY_WORK + in_lanes * LANE_WORK
        })
    }
}

fn count(ranges: &[LeaseRange]) -> u64 {
    ranges.iter().map(|range| u64::from(range.count)).sum()
}

fn expiry_work(from: Option<u64>, below: u64) -> u64 {
    below.saturating_sub(from.unwrap_or(below)).min(EXPIRE_MAX) * MOVE_WORK
}
