//! The queue's part in erasure.
//!
//! A message is *spent* if nothing keeps it, but its topic cannot trim it because an earlier one must stay. A topic with a
//! history reclaims such a message at once, which takes it out of every read and replay. Any other topic waits for
//! compaction, or for the broker's next pass of erasure, which also has the pages of the tables rewritten.

use std::ops::Range;

use millpond_protocol::{Offset, Timestamp, TopicId};

use crate::effect::Proposal;
use crate::limits::STEP_ROWS_MAX;
use crate::queue::Queue;
use crate::record::{OffsetRun, Record};
use crate::rules::storage::erasure::has_stale_opening;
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

impl Queue {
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
            out.push(Proposal::Log(Record::Reclaim { topic: id, ranges }));
        }
    }

    /// Returns the first `max` runs among `offsets` that a read must leave out, although the log may still have them.
    #[must_use]
    pub fn removed_runs(&self, id: TopicId, offsets: Range<u64>, max: usize) -> Vec<Range<u64>> {
        let mut runs = Vec::new();
        let Some(topic) = self.topics.get(&id) else {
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

    /// Continues a search by one step, and returns the contents of the `Reclaim` records that it calls for. It does not pass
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

    fn has_stale_errors(&self, id: TopicId, by: Timestamp) -> bool {
        let topic = self.topics.get(&id);
        let mut subs = topic.into_iter().flat_map(|it| self.subscriptions_of(it));
        subs.any(|sub| {
            let mut tasks = sub.tasks().into_iter().flat_map(|tasks| tasks.rows());
            has_stale_opening(sub, by) || tasks.any(|(_, task)| self.has_stale_error(sub, task, by))
        })
    }
}
