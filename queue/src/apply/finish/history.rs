//! Writes the history of finished messages, and drops it when their topic no longer remembers them.
//!
//! Dropping is deferred. Removing messages only marks their subscriptions, and each log entry then
//! drops a bounded number of rows. No rule reads the rows that are waiting to be dropped.

use std::ops::Range;
use std::sync::Arc;

use millpond_protocol::{SubscriptionId, TopicId};

use crate::level::Level;
use crate::limits::{HISTORY_DROP_COST_MIN, REMOVED_RUNS_MAX, STEP_ROWS_MAX};
use crate::queue::{Queue, RecordMeta};
use crate::record::Record;
use crate::state::subscription::history::Ending;
use crate::state::subscription::ledger::Cause;
use crate::state::subscription::redelivery::Retry;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Records that the unfinished ones among `offsets` end now. The subscription must keep a history.
    pub(super) fn record_ending(
        &mut self,
        id: SubscriptionId,
        offsets: Range<u64>,
        cause: Cause,
        by: Arc<str>,
    ) {
        self.drop_forgotten_endings(id, offsets.clone());
        let level = self.rule_level();
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let Some(topic) = self.topics.get_mut(&sub.topic) else {
            return;
        };
        let at = self.last;
        let outlasts_trims = topic.ledger.is_some();
        let ending = Ending { cause, at, by };
        let is_removal = matches!(cause, Cause::Purged | Cause::Dropped)
            || topic.reclaimed.contains(offsets.start);
        if is_removal && outlasts_trims && offsets.start < topic.first {
            // The message returned below the topic's first offset, so no later trim will drop its
            // attempts. Mark them now.
            self.history.mark_stale(id, offsets.clone());
        }
        let remembered = topic.finished.offsets().len();
        let mut from = offsets.start;
        let mut runs = 0;
        while let Some(run) = sub.next_unfinished_run(from..offsets.end) {
            from = run.end;
            runs += 1;
            if is_removal && runs > REMOVED_RUNS_MAX {
                break;
            } else if is_removal {
                sub.history.end_removed(run, &ending);
            } else if outlasts_trims || run.start >= topic.first {
                topic.remember(run.clone(), at);
                sub.history.end(run, &ending, topic, level);
            }
        }
        if topic.finished.offsets().len() > remembered {
            let due = at.plus_ms(topic.history_ms());
            self.scheduler.timers.arm(Timer::Topic(topic.id), due);
        }
    }

    /// When messages that the topic had forgotten have returned to this subscription, drops the
    /// endings that its other subscriptions still have for them.
    ///
    /// Consecutive endings are stored as one run, so an ending can outlive its result while a
    /// neighboring message is remembered. The topic is about to remember the message again, which
    /// would make that ending visible as a success without a result.
    fn drop_forgotten_endings(&mut self, id: SubscriptionId, offsets: Range<u64>) {
        let sub = self.subscriptions.get(&id);
        let sub = sub.filter(|sub| offsets.start < sub.ack_floor && self.has_level(Level::Outages));
        let Some(topic) = sub.and_then(|sub| self.topics.get(&sub.topic)) else {
            return;
        };
        let trimmed = offsets.start..offsets.end.min(topic.first);
        for offset in trimmed.filter(|at| !topic.remembers(*at)) {
            for other in topic.subscriptions.values() {
                let other = self.subscriptions.get_mut(other);
                if let Some(other) = other.filter(|it| it.is_finished(offset)) {
                    other.history.erase(offset..offset + 1, topic, self.last);
                }
            }
        }
    }

    /// Records the attempts of a message whose retry entry is being dropped.
    pub(in crate::apply) fn record_attempts(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        retry: &Retry,
    ) {
        if let Some(sub) = self.subscriptions.get_mut(&id)
            && let Some(topic) = self.topics.get(&sub.topic)
            && sub.keeps_history(topic)
        {
            sub.history.add_attempts(offset, retry, topic, self.last);
        }
    }

    /// Notes that a topic has removed some of these messages.
    pub(crate) fn mark_history_stale(&mut self, id: TopicId, offsets: Range<u64>) {
        self.note_forgotten(id, offsets.clone());
        let topic = self.topics.get(&id).filter(|topic| {
            let finished = topic.finished.offsets();
            let are_remembered = finished.contains(offsets.start)
                && finished.next_absent(offsets.start) >= offsets.end;
            topic.history_ms() > 0 && !are_remembered
        });
        for id in topic.iter().flat_map(|topic| topic.subscriptions.values()) {
            let sub = self.subscriptions.get(id);
            if sub.is_some_and(|sub| sub.history.has_retained()) {
                self.history.mark_stale(*id, offsets.clone());
            }
        }
    }

    /// Drops a topic's whole history if its settings no longer ask for one.
    pub(in crate::apply) fn drop_unwanted_history(&mut self, id: TopicId) {
        let Some(topic) = self.topics.get(&id).filter(|it| it.history_ms() == 0) else {
            return;
        };
        for id in topic.subscriptions.values() {
            if let Some(sub) = self.subscriptions.get_mut(id) {
                sub.history.clear();
            }
        }
        self.forget_all_finished(id);
    }

    /// Drops a bounded number of history rows of removed messages, once per log entry and after
    /// each trim. The cost is counted in rows and not with `Queue::work`, so that every member of a
    /// cluster drops the same ones.
    pub(in crate::apply) fn drop_stale_history(&mut self, at: RecordMeta, record: &Record<'_>) {
        let is_due = at.record_id.record == 0
            || matches!(record, Record::Trim { .. } | Record::ForgetFinished { .. });
        if !is_due {
            return;
        }
        if self.history.has_orphaned() {
            self.forget_orphaned();
        }
        self.drop_stale_blocks();
        if !self.history.has_stale() {
            return;
        }
        // Vary the subscription at which the search starts, so that subscriptions that are marked
        // repeatedly cannot starve the others.
        let first = at.timestamp.0 % u64::from(self.subscriptions.next_id().0.max(1));
        let mut cost = 0;
        while cost < STEP_ROWS_MAX as u64
            && let Some((id, offsets)) = self.history.pop_stale(first)
        {
            let rows = self.drop_first_removed(id, offsets);
            // Only the partitions at the ends of a range are read, however many rows lie between them.
            cost += HISTORY_DROP_COST_MIN + rows.min(STEP_ROWS_MAX as u64);
        }
    }

    /// Drops the rows of the first range of removed messages among `offsets`, and marks the rest of
    /// `offsets` as stale again. Returns the number of rows dropped.
    fn drop_first_removed(&mut self, id: SubscriptionId, offsets: Range<u64>) -> u64 {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return 0;
        };
        let Some(topic) = self.topics.get(&sub.topic) else {
            return 0;
        };
        let start = topic.next_forgotten(offsets.start);
        let Some(start) = start.filter(|start| *start < offsets.end) else {
            return 0;
        };
        let (rows, end) = sub.history.drop_removed(start..topic.next_remembered(start), topic);
        if end < offsets.end {
            self.history.mark_stale(id, end..offsets.end);
        }
        rows
    }
}
