//! The expected effects of the records in the open commit group, which are logged but not applied yet.

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::{SubscriptionId, Timestamp, TopicId};

use crate::record::LaneId;
use crate::state::subscription::tasks::TaskId;

/// A message's lane, and its task if the subscription is a queue of tasks.
pub type Place = (LaneId, Option<TaskId>);

#[derive(Debug, Default)]
pub struct Expected {
    pub incoming: BTreeMap<TopicId, Incoming>,
    /// The timed leases that acks will end, for subscriptions that are near `max_in_flight`.
    pub acked: BTreeMap<SubscriptionId, BTreeSet<u64>>,
    /// The subscriptions that will seek to a time. Until then, no send is a repeat of a job that they may skip.
    pub seeking: BTreeSet<SubscriptionId>,
}

/// The messages that the group will append to a topic.
#[derive(Debug, Default)]
pub struct Incoming {
    /// The timestamp of the first publish.
    pub since: Timestamp,
    /// The earliest time at which a message's own TTL ends.
    pub expires_at: Option<Timestamp>,
    /// The number and size of the messages that have been examined, including duplicates.
    pub count: u64,
    pub bytes: u64,
    /// The offset that the first new message will get.
    pub first: u64,
    /// The offset that the next new message will get.
    pub next: u64,
    /// The offsets of the messages without a delay.
    pub ready: Vec<u64>,
    /// Those of `ready` that pass the filter of a subscription that sorts, each with its lane if there are lanes. A
    /// subscription that is missing here must wait until they are sorted.
    pub sorted: BTreeMap<SubscriptionId, Vec<(u64, Option<Place>)>>,
    /// Whether a take was waiting for one of the publishes.
    pub is_awaited: bool,
}

impl Incoming {
    /// Renumbers the messages from `first` on, because an earlier entry has taken the offsets below that.
    pub fn move_to(&mut self, first: u64) {
        let by = first - self.first;
        let sorted = self.sorted.values_mut().flatten().map(|(offset, _)| offset);
        for offset in sorted.chain(&mut self.ready).chain([&mut self.first, &mut self.next]) {
            *offset += by;
        }
    }

    pub fn average_bytes(&self) -> u64 {
        self.bytes / self.count.max(1)
    }
}
