//! Ends the delays that have elapsed. This depends only on the timestamps of records, so that
//! replay sees the same messages become ready.
//!
//! Every record ends a bounded number of delays before its own rule runs. If a topic has more than
//! that, the rest are *overdue*. Overdue delays are ended only by an `EndDelays` record, or by a
//! lease record that names their messages, so other records stay cheap.

use std::ops::Bound::{Excluded, Unbounded};

use millpond_protocol::{SubscriptionId, Timestamp, TopicId};

use crate::effect::Applied;
use crate::level::Level;
use crate::limits::DELAY_ENDINGS_MAX;
use crate::queue::Queue;
use crate::record::{LeaseRange, Record};
use crate::state::subscription::lanes::Stage;
use crate::state::topic::delays::Delays;
use crate::state::volatile::sibling_events::SiblingEvent;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Ends delays before `record` is applied. `previous` is the timestamp of the record before it.
    pub(in crate::apply) fn end_delays_before(&mut self, record: &Record<'_>, previous: Timestamp) {
        let now = self.last;
        if self.delay_heads.first().is_none_or(|(due, _)| *due > now) {
            return;
        }
        if !self.has_level(Level::Accounting) {
            return self.legacy_end_all_delays();
        }
        let mut left = DELAY_ENDINGS_MAX;
        let mut after = Unbounded;
        while left > 0
            && let Some(&(due, id)) = self.delay_heads.range((after, Unbounded)).next()
            && due <= now
        {
            after = Excluded((due, id));
            let topic = self.topics.get(&id);
            if let Some(topic) = topic.filter(|topic| !topic.has_overdue_delays(previous)) {
                let cost = topic.cost_of_delay();
                let ended =
                    self.end_delays(id, |delays| delays.take_ready(now, left.div_ceil(cost)));
                left = left.saturating_sub(ended * cost);
            }
        }
        match record.unnamed() {
            Record::Lease { subscription, ranges, .. } => {
                self.end_delays_among(*subscription, ranges)
            }
            Record::Take(take) | Record::WorkerTake(take) => {
                self.end_delays_among(take.subscription, &take.ranges)
            }
            _ => {}
        }
    }

    /// Applies an `EndDelays` record.
    pub(in crate::apply) fn end_overdue_delays(&mut self, id: TopicId) -> Applied {
        let Some(topic) = self.topics.get_mut(&id) else {
            return crate::apply::unknown_topic();
        };
        topic.delays.is_step_proposed = false;
        let now = self.last;
        let max = topic.delays_per_record();
        self.end_delays(id, |delays| delays.take_ready(now, max));
        self.scheduler.timers.arm(Timer::Topic(id), now);
        Applied::Done
    }

    /// Ends the delays that have elapsed among the messages of a lease.
    fn end_delays_among(&mut self, id: SubscriptionId, ranges: &[LeaseRange]) {
        let now = self.last;
        let sub = self.subscriptions.get(&id);
        let topic = sub.and_then(|sub| self.topics.get(&sub.topic));
        let Some(topic) = topic.filter(|topic| topic.delays.head().is_some_and(|due| due <= now))
        else {
            return;
        };
        self.end_delays(topic.id, |delays| {
            let mut ended = Vec::new();
            for range in ranges {
                let first = range.offset.0;
                let count = u64::from(range.count);
                let entries = delays.range(first, first.saturating_add(count));
                let over =
                    entries.filter_map(|(offset, due)| (due <= now).then_some((due, offset)));
                for (due, offset) in Vec::from_iter(over) {
                    delays.remove(offset);
                    ended.push((due, offset));
                }
            }
            ended
        });
    }

    /// Makes the messages that `take` removes from a topic's delays ready in every queue subscription. Returns their
    /// number.
    pub(in crate::apply) fn end_delays(
        &mut self,
        id: TopicId,
        take: impl FnOnce(&mut Delays) -> Vec<(Timestamp, u64)>,
    ) -> usize {
        let keeps_due_times = self.has_level(Level::Tasks);
        let Some(topic) = self.topics.get_mut(&id) else {
            return 0;
        };
        if let Some(head) = topic.delays.head() {
            self.delay_heads.remove(&(head, id));
        }
        let ready = take(&mut topic.delays);
        for &(due, offset) in &ready {
            if keeps_due_times && topic.retains(offset) {
                topic.delays.ended.insert(offset, due);
            }
            if topic.coalesced.offsets().contains(offset) {
                self.applying.sibling_events.push_back(SiblingEvent::Due(id, offset));
            }
        }
        if let Some(head) = topic.delays.head() {
            self.delay_heads.insert((head, id));
            if head <= self.last {
                self.scheduler.timers.arm(Timer::Topic(id), self.last);
            }
        }
        for sub_id in topic.subscriptions.values() {
            let sub = self.subscriptions.get_mut(sub_id);
            let Some(sub) = sub.filter(|sub| sub.is_queue()) else {
                continue;
            };
            for (_, offset) in &ready {
                let is_open = *offset >= sub.start && !sub.is_finished(*offset);
                if is_open && !sub.retries.contains(*offset) {
                    sub.mark_ready(*offset, offset + 1, &mut self.dirty);
                    if let Some(lanes) = &mut sub.lanes {
                        lanes.set_stage(*offset, Stage::New);
                    }
                }
            }
            self.store.add_work(ready.len() as u64 / 2);
            self.scheduler.runnable.insert(*sub_id);
        }
        ready.len()
    }
}
