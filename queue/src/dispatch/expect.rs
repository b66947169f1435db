//! Predicts the effects of publishes and acks that are logged but not applied, so that a take can share their sync.
//!
//! A lease that rests on a prediction is an ordinary record behind them in the same group. `apply` checks it as it does
//! any other, and the take responds only afterwards. If a prediction was wrong, the lease is refused or is for another
//! new message, and a take that got nothing waits on. Neither the log's format nor a rule of `apply` depends on this.

use millpond_protocol::call::task_in;
use millpond_protocol::control::LeaseName;
use millpond_protocol::hot::AckRun;
use millpond_protocol::{MessageView, Offset, Sequence, SessionId, SubscriptionId, Timestamp};

use crate::limits::{INCOMING_SORTED_MAX, INCOMING_SORTERS_MAX, TAKE_MESSAGES_MAX};
use crate::queue::Queue;
use crate::record::{
    BulkOperation, BulkRecord, LeaseKind, LoggedSettlement, PublishRecord, Record, views,
};
use crate::rules::messages::lanes::LaneRule;
use crate::state::subscription::Subscription;
use crate::state::subscription::tasks::TaskId;
use crate::state::volatile::expected::{Expected, Incoming, Place};

impl Queue {
    /// Reports that a record with this timestamp will be logged before any later proposal. Dispatch may then lease the
    /// messages that it publishes or unblocks. Call [`Self::forget_expected`] once its group has been applied or
    /// is in flight.
    pub fn expect(&mut self, record: &Record<'_>, timestamp: Timestamp) {
        match record.unnamed() {
            Record::Admitted(publish) | Record::Append(publish) => {
                self.expect_publish(publish, &[], timestamp)
            }
            Record::Keyed(keyed) => {
                self.expect_publish(&keyed.publish, &keyed.check.repeats, timestamp)
            }
            Record::AckAndPublish(request) => {
                let ack = request.ack;
                self.expect_ack(ack.subscription, ack.holder, ack.lease);
                for (publish, check) in request.publishes() {
                    self.expect_publish(&publish, &check.repeats, timestamp);
                }
            }
            // Its messages are not predicted, because only `apply` knows which of them are stored and ready.
            Record::Group(request) => {
                if let Some(ack) = request.ack {
                    self.expect_ack(ack.subscription, ack.holder, ack.lease);
                }
            }
            Record::SubscriptionRewind { subscription, .. }
            | Record::Bulk(BulkRecord::Begin(BulkOperation::Rewind(subscription, ..))) => {
                self.scheduler.expected.seeking.insert(*subscription);
            }
            Record::Settle { subscription, session, acks, .. } => {
                self.expect_acks(*subscription, *session, acks)
            }
            Record::SettleTaken(record) => {
                for item in &record.items {
                    let kind = match item.settlement {
                        LoggedSettlement::Ack => LeaseKind::Native,
                        LoggedSettlement::Delete => LeaseKind::Visibility,
                        _ => continue,
                    };
                    self.expect_ack(record.subscription, kind.holder(), item.lease);
                }
            }
            _ => {}
        }
    }

    /// Drops the predictions for a group that has been applied or is in flight.
    pub fn forget_expected(&mut self) {
        self.scheduler.expected = Expected::default();
    }

    /// Corrects the predictions for the open group after an earlier entry has been applied.
    pub fn revise_expected(&mut self) {
        let expected = &mut self.scheduler.expected;
        expected.acked.clear();
        for (id, incoming) in &mut expected.incoming {
            if let Some(topic) = self.topics.get(id) {
                incoming.move_to(topic.next);
            }
        }
    }

    /// Reports how many entries are being written ahead of the open group.
    pub fn set_entries_in_flight(&mut self, count: usize) {
        self.scheduler.entries_in_flight = count;
    }

    /// Returns whether a take waits on a topic to which the open group publishes.
    #[must_use]
    pub fn has_takes_waiting_for_expected(&self) -> bool {
        let topics = self.scheduler.expected.incoming.keys().filter_map(|id| self.topics.get(id));
        let consumed = topics.flat_map(|topic| topic.active_subscriptions.with_consumers.iter());
        consumed
            .filter_map(|id| self.subscriptions.get(id))
            .any(|sub| !sub.dispatch.takers.is_empty())
    }

    fn expect_ack(&mut self, id: SubscriptionId, holder: SessionId, lease: LeaseName) {
        let Some(sub) = self.subscriptions.get(&id) else {
            return;
        };
        let is_near_limit = sub.free_leases() < u64::from(TAKE_MESSAGES_MAX);
        let is_current =
            || self.timed_lease(id, lease).is_some_and(|(run, _)| run.session == holder);
        // `apply` does not check `max_in_flight`, so only an ack that is certain to end its lease may count.
        if is_near_limit && is_current() {
            let acked = self.scheduler.expected.acked.entry(id).or_default();
            acked.insert(lease.offset.0);
            self.wake(id);
        }
        let ack = AckRun { offset: lease.offset, delivery: lease.delivery, run: 1 };
        self.expect_acks(id, holder, &[ack]);
    }

    /// Notes the offsets that a publish will assign. `repeats` has the sorted indexes of the messages that get none.
    fn expect_publish(
        &mut self,
        publish: &PublishRecord<'_>,
        repeats: &[(u32, Offset)],
        timestamp: Timestamp,
    ) {
        let topic = self.topics.get(&publish.topic);
        let Some(topic) = topic.filter(|it| it.admitted.messages <= TAKE_MESSAGES_MAX.into())
        else {
            return;
        };
        let consumed = topic.active_subscriptions.with_consumers.iter();
        let consumed = consumed.filter_map(|id| self.subscriptions.get(id));
        let waiting = Vec::from_iter(consumed.filter(|sub| !sub.dispatch.takers.is_empty()));
        // A take may also arrive later in this group. That is not worth another pass over a producer's batches.
        if waiting.is_empty() && publish.has_producer() {
            return;
        }
        let scheduler = &mut self.scheduler;
        scheduler.runnable.extend(waiting.iter().map(|sub| sub.id));
        let incoming = scheduler.expected.incoming.entry(publish.topic);
        let incoming = incoming.or_insert_with(|| {
            let sorters = waiting.iter().filter(|sub| sub.sorting.is_some());
            let sorters = sorters.take(INCOMING_SORTERS_MAX);
            Incoming {
                since: timestamp,
                first: topic.next,
                next: topic.next,
                sorted: sorters.map(|sub| (sub.id, Vec::new())).collect(),
                ..Incoming::default()
            }
        });
        incoming.is_awaited |= !waiting.is_empty();
        incoming.count += u64::from(publish.count);
        incoming.bytes += publish.messages.len() as u64;
        if incoming.count > INCOMING_SORTED_MAX {
            incoming.sorted.clear();
        }
        let producer = self.producers.get(publish.producer);
        let last = producer.map_or(Sequence(0), |producer| producer.last);
        for (index, message) in (0..).zip(views(publish.messages)) {
            if message.ttl_ms() > 0 {
                let at = timestamp.plus_ms(message.ttl_ms().into());
                incoming.expires_at = Some(incoming.expires_at.map_or(at, |it| it.min(at)));
            }
            let is_repeat = repeats.binary_search_by_key(&index, |(at, _)| *at).is_ok();
            if is_repeat || message.sequence() <= last {
                continue;
            }
            let offset = incoming.next;
            incoming.next += 1;
            if message.delay_ms() == 0 {
                incoming.ready.push(offset);
                incoming.sorted.retain(|id, sorted| {
                    let sub = self.subscriptions.get(id);
                    sub.is_some_and(|sub| sort(sub, offset, &message, sorted))
                });
            }
        }
    }
}

/// Adds a message to a subscription's incoming ones, unless its filter excludes it. Returns false if the lanes would not
/// serve them in the order of their offsets, because their priorities differ or two have the same key, or if its
/// task has no row yet.
fn sort(
    sub: &Subscription,
    offset: u64,
    message: &MessageView<'_>,
    sorted: &mut Vec<(u64, Option<Place>)>,
) -> bool {
    let filter = sub.rules.filter.as_ref();
    if filter.is_some_and(|filter| !filter.matches(message)) {
        return true;
    }
    let lane = LaneRule::of(sub).map(|rule| rule.lane_of(message));
    let uses_keys = sub.lanes.as_ref().is_some_and(|it| it.layout.uses_keys);
    let task = sub
        .tasks()
        .map(|tasks| task_in(message).map_or(Some(TaskId::OTHER), |name| tasks.id(name)));
    let mut pairs = sorted.iter().filter_map(|(_, other)| other.zip(lane));
    let competes = pairs.any(|((a, _), b)| a.priority != b.priority || uses_keys && a.key == b.key);
    sorted.push((offset, lane.map(|lane| (lane, task.flatten()))));
    !competes && task != Some(None)
}
