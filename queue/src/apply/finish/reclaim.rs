//! Reclaims messages that nothing needs any more, and forgets the errors and selections that refer to them.

use std::collections::BTreeSet;
use std::ops::Range;

use millpond_protocol::{Offset, TopicId};

use crate::effect::Applied;
use crate::level::Level;
use crate::limits::STEP_ROWS_MAX;
use crate::queue::Queue;
use crate::record::OffsetRun;
use crate::rules::storage::erasure::has_stale_opening;
use crate::state::dirty;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Applies a `Reclaim` record: reclaims these messages and handled dead letters, except any that have become needed
    /// since it was proposed. It stops at a number of messages with rows, and dispatch proposes the rest.
    pub(crate) fn reclaim(&mut self, id: TopicId, ranges: &[OffsetRun]) -> Applied {
        let mut rows_left =
            if self.has_level(Level::Accounting) { STEP_ROWS_MAX } else { usize::MAX };
        for (nth, range) in ranges.iter().enumerate() {
            let Some(topic) = self.topics.get(&id) else {
                break;
            };
            let first = range.offset;
            let whole_end = range.offset.0 + u64::from(range.count);
            let max = rows_left.saturating_add(1);
            let mut rows = BTreeSet::from_iter(topic.overrides.keys(first.0..whole_end).take(max));
            if self.has_level(Level::Failures) {
                rows.extend(topic.aliases.keys(first.0..whole_end).take(max));
            }
            let end = Offset(rows.iter().nth(rows_left).copied().unwrap_or(whole_end));
            rows_left -= rows.len().min(rows_left);
            self.reclaim_dead_letters(id, first.0, end.0);
            self.reclaim_unneeded(id, first.0..end.0);
            if end.0 < whole_end
                && let Some(topic) = self.topics.get_mut(&id)
            {
                topic.left_to_reclaim = ranges[nth..].to_vec();
                topic.left_to_reclaim[0] =
                    OffsetRun { offset: end, count: (whole_end - end.0) as u32 };
                self.scheduler.timers.arm(Timer::Topic(id), self.last);
                break;
            }
        }
        let starts = ranges.iter().map(|range| range.offset.0);
        let ends = ranges.iter().map(|it| it.offset.0 + u64::from(it.count));
        if let Some((first, end)) = starts.min().zip(ends.max()) {
            self.mark_history_stale(id, first..end);
        }
        // Without a history, a task's last error outlasts its job until a pass of erasure logs a record without ranges.
        if ranges.is_empty() || self.topics.get(&id).is_some_and(|it| self.hides_spent(it)) {
            self.forget_errors(id);
        }
        if ranges.is_empty() {
            self.forget_selections();
        }
        Applied::Done
    }

    /// Reclaims those of these messages that are no longer needed, and the bodies that only they have referred to.
    fn reclaim_unneeded(&mut self, id: TopicId, offsets: Range<u64>) {
        let runs = self.unneeded_at(self.last, id, offsets, usize::MAX);
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        let mut aliases = Vec::new();
        for run in runs {
            let first = run.offset.0;
            let end = run.offset.0 + u64::from(run.count);
            topic.reclaim(first, end, &mut self.dirty);
            aliases.extend(topic.aliases.pop_many(first..end, usize::MAX));
            // From `Level::Causes` on. Debounces would fill the set for as long as an earlier message waits.
            if topic.ledger.is_some() {
                self.edits.forget(id, first..end, &mut self.dirty);
            }
        }
        for (_, body @ (topic, Offset(offset))) in aliases {
            self.unpin_body(body);
            // A pass of erasure has already passed it. A body is no alias, so this goes no deeper.
            self.reclaim_unneeded(topic, offset..offset + 1);
            self.mark_history_stale(topic, offset..offset + 1);
        }
    }

    /// Releases a reference to a body, which may have been the last thing that kept its message.
    pub(crate) fn unpin_body(&mut self, (id, offset): (TopicId, Offset)) {
        self.pins.unpin_body((id, offset));
        self.recheck_spent(id, offset);
    }

    /// Has a message examined again, because it has lost something that kept it.
    pub(crate) fn recheck_spent(&mut self, id: TopicId, offset: Offset) {
        let topic = self.topics.get_mut(&id);
        if topic.is_some_and(|topic| topic.note_maybe_spent(offset.0..offset.0 + 1)) {
            self.scheduler.timers.arm(Timer::Topic(id), self.last);
        }
    }

    /// Has all messages of a topic examined again, because its settings or its subscriptions have changed.
    pub(crate) fn rescan_spent(&mut self, id: TopicId) {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.spent_scanned = 0;
            if topic.history_ms() > 0 && topic.first < topic.next {
                self.scheduler.timers.arm(Timer::Topic(id), self.last);
            }
        }
    }

    /// Drops the text of each task's last failure in a topic if the job that failed is gone, and the failure that has
    /// opened a breaker if that has closed.
    pub(crate) fn forget_errors(&mut self, id: TopicId) {
        let topic = self.topics.get(&id);
        let Some(topic) = topic.filter(|_| self.has_level(Level::Outages)) else {
            return;
        };
        let mut forgotten = Vec::new();
        for sub in self.subscriptions_of(topic) {
            let tasks = sub.tasks().into_iter().flat_map(|tasks| tasks.rows());
            let tasks = tasks.filter(|(_, task)| self.has_stale_error(sub, task, self.last));
            forgotten.extend(tasks.map(|(task, _)| (sub.id, task)));
        }
        let closed = self.subscriptions_of(topic);
        let closed = closed.filter(|sub| has_stale_opening(sub, self.last));
        for id in Vec::from_iter(closed.map(|sub| sub.id)) {
            if let Some(sub) = self.subscriptions.get_mut(&id) {
                sub.flow.opened_by = None;
                self.dirty.mark(dirty::flow(id, 0));
            }
        }
        for (sub, task) in forgotten {
            let sub = self.subscriptions.get_mut(&sub);
            if let Some(tasks) = sub.and_then(Subscription::tasks_mut)
                && let Some(failure) = &mut tasks.row_mut(task).last_failure
            {
                failure.error = String::new();
            }
        }
    }

    /// Drops the texts that the ended bulk actions have looked for.
    pub(crate) fn forget_selections(&mut self) {
        if !self.has_stale_selections() {
            return;
        }
        for action in self.bulk_actions.all.values_mut() {
            if let Some(erased) = action.erased_selection() {
                action.plan.selection = erased;
            }
        }
        self.dirty.mark(dirty::BULK_ACTIONS);
    }
}

impl Topic {
    /// Notes that these messages have lost something that kept them. Returns whether the topic's timer must run.
    pub(crate) fn note_maybe_spent(&mut self, offsets: Range<u64>) -> bool {
        if self.history_ms() == 0 || offsets.end <= self.first {
            return false;
        }
        // The scan has yet to reach the later ones.
        let start = offsets.start.max(self.first);
        let end = offsets.end.min(self.spent_scanned);
        if start < end {
            self.maybe_spent.remove_below(self.first);
            self.maybe_spent.insert_range(start, end);
        }
        start < end || self.spent_scanned == 0
    }
}
