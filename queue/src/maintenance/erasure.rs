//! The queue's part in erasure. All of it needs `Level::Outages`.
//!
//! A message is *spent* if nothing keeps it, but its topic cannot trim it because an earlier one must stay. A topic with a
//! history reclaims such a message at once, which takes it out of every read and replay. Any other topic waits for
//! compaction, or for the broker's next pass of erasure, which also has the pages of the tables rewritten.

use std::ops::Range;

use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};

use crate::effect::Proposal;
use crate::level::Level;
use crate::limits::STEP_ROWS_MAX;
use crate::queue::Queue;
use crate::record::{OffsetRun, Record};
use crate::state::dirty;
use crate::state::subscription::Subscription;
use crate::state::subscription::tasks::Task;
use crate::state::topic::Topic;
use crate::state::volatile::timers::Timer;

/// The number of offsets that are examined at a time.
const WINDOW: u64 = STEP_ROWS_MAX as u64;
/// The number of topics that one step of a search visits at most.
const TOPICS_MAX: usize = 256;

/// The progress of a search for spent messages through all topics.
#[derive(Clone, Debug, Default)]
pub struct SpentSearch {
    topic: u32,
    /// The offsets of that topic that remain to be searched, once the search has reached it.
    offsets: Option<Range<u64>>,
    pub is_done: bool,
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

impl Queue {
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

    /// Proposes to reclaim the next spent messages of a topic with a history.
    pub(crate) fn propose_reclaim_spent(
        &mut self,
        id: TopicId,
        now: Timestamp,
        out: &mut Vec<Proposal>,
    ) {
        let has_news =
            |it: &Topic| !it.maybe_spent.is_empty() || it.spent_scanned < it.replay_end(now);
        let topic = self.topics.get(&id);
        if !topic.is_some_and(|it| self.hides_spent(it) && has_news(it)) {
            return;
        }
        // Earlier messages are left to a trim.
        let kept = self.kept(id).unwrap_or(0);
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        let from = kept.max(topic.first);
        let start = topic.spent_scanned.max(from);
        let end = topic.replay_end(now);
        if start < end {
            topic.maybe_spent.insert_range(start, end);
        }
        // Without a retention, time alone makes no message spent.
        topic.spent_scanned = match topic.config.retention_ms {
            0 => u64::MAX,
            _ => topic.spent_scanned.max(end),
        };
        topic.maybe_spent.remove_below(from);
        let Some(start) = topic.maybe_spent.next_present(0) else {
            return;
        };
        let end = topic.maybe_spent.end().min(start + WINDOW);
        topic.maybe_spent.remove_below(end);
        if !topic.maybe_spent.is_empty() {
            self.scheduler.timers.arm(Timer::Topic(id), now);
        }
        let ranges = self.unneeded_at(now, id, start..end, usize::MAX);
        if !ranges.is_empty() {
            out.push(Proposal::Log(Record::LetGo { topic: id, ranges }));
        }
    }

    /// Returns the first `max` runs among `offsets` that a read must leave out, although the log may still have them.
    #[must_use]
    pub fn removed_runs(&self, id: TopicId, offsets: Range<u64>, max: usize) -> Vec<Range<u64>> {
        let mut runs = Vec::new();
        let topic = self.topics.get(&id);
        let Some(topic) = topic.filter(|_| self.has_level(Level::Outages)) else {
            return runs;
        };
        let mut at = offsets.start;
        while runs.len() < max
            && let Some(start) = topic.reclaimed.next_present(at)
            && start < offsets.end
        {
            let end = topic.reclaimed.next_absent(start).min(offsets.end);
            let pinned = self.pins.next_body(id, Offset(start), Offset(end));
            let end = pinned.map_or(end, |offset| offset.0);
            runs.extend((start < end).then_some(start..end));
            at = end.max(start + 1);
        }
        runs
    }

    /// Returns whether a subscription's message is gone, so that nothing may show its errors any more.
    #[must_use]
    pub fn is_gone(&self, id: SubscriptionId, offset: Offset) -> bool {
        self.subscriptions.get(&id).is_some_and(|sub| {
            self.is_reclaimed(sub.topic, offset, offset.next())
                && sub.is_finished(offset.0)
                && !sub.dead.contains(offset.0)
                && !sub.parked.contains(offset.0)
        })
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

    /// Continues a search by one step, and returns the contents of the `LetGo` records that it calls for. It does not pass
    /// a topic that has yet to end a history which was over at `began`.
    pub fn search_spent(
        &self,
        search: &mut SpentSearch,
        began: Timestamp,
    ) -> Vec<(TopicId, Vec<OffsetRun>)> {
        let mut found = Vec::new();
        let mut offsets_left = WINDOW;
        for _ in 0..TOPICS_MAX {
            let Some((&id, topic)) = self.topics.range(TopicId(search.topic)..).next() else {
                // A bulk action outlasts its topic, and a record without ranges needs none.
                found.extend(self.has_stale_selections().then_some((TopicId(0), Vec::new())));
                search.is_done = true;
                break;
            };
            if offsets_left == 0 || topic.forgets_at().is_some_and(|due| due <= began) {
                break;
            }
            let left = search.offsets.take().filter(|_| search.topic == id.0);
            let left = left.unwrap_or_else(|| 0..topic.replay_end(began));
            let start = topic.next_retained(left.start);
            if start < left.end {
                let end = left.end.min(start + offsets_left);
                offsets_left -= end - start;
                let runs = self.unneeded_at(began, id, start..end, usize::MAX);
                found.extend((!runs.is_empty()).then_some((id, runs)));
                search.topic = id.0;
                search.offsets = Some(end..left.end);
            } else if found.iter().any(|(of, _)| *of == id) {
                // Those records may make more errors stale.
                search.offsets = Some(left);
                break;
            } else {
                found.extend(self.has_stale_errors(id, began).then_some((id, Vec::new())));
                search.topic = id.0 + 1;
            }
        }
        found
    }

    /// Returns whether a record that [`Self::search_spent`] has called for would still have an effect.
    #[must_use]
    pub fn awaits_reclaim(&self, id: TopicId, runs: &[OffsetRun], began: Timestamp) -> bool {
        let is_left = |run: &OffsetRun| {
            let offsets = run.offset.0..run.offset.0 + u64::from(run.count);
            !self.unneeded_at(began, id, offsets, 1).is_empty()
        };
        match runs {
            [] => self.has_stale_errors(id, began) || self.has_stale_selections(),
            runs => runs.iter().any(is_left),
        }
    }

    /// Returns whether a topic reclaims its spent messages at once.
    pub(super) fn hides_spent(&self, topic: &Topic) -> bool {
        self.has_level(Level::Outages) && topic.history_ms() > 0
    }

    fn has_stale_selections(&self) -> bool {
        let mut all = self.bulk_actions.all.values();
        self.has_level(Level::Failures) && all.any(|it| it.erased_selection().is_some())
    }

    fn has_stale_errors(&self, id: TopicId, by: Timestamp) -> bool {
        let topic = self.topics.get(&id);
        let mut subs = topic.into_iter().flat_map(|it| self.subscriptions_of(it));
        subs.any(|sub| {
            let mut tasks = sub.tasks().into_iter().flat_map(|tasks| tasks.rows());
            has_stale_opening(sub, by) || tasks.any(|(_, task)| self.has_stale_error(sub, task, by))
        })
    }

    fn has_stale_error(&self, sub: &Subscription, task: &Task, by: Timestamp) -> bool {
        task.last_failure.as_ref().is_some_and(|last| {
            !last.error.is_empty() && last.at <= by && self.is_gone(sub.id, Offset(last.offset))
        })
    }
}

/// Returns whether a subscription still has a failure that opened its breaker by this time, although nothing shows it.
fn has_stale_opening(sub: &Subscription, by: Timestamp) -> bool {
    let flow = &sub.flow;
    let is_shown = flow.outage.is_some() || sub.has_key_outages() || flow.gone().is_some();
    !is_shown && flow.opened_by.as_ref().is_some_and(|it| it.at <= by)
}
