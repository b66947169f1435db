//! Reads the index of a topic's messages by task, and finds the messages that it lacks.

use std::ops::Range;

use millpond_protocol::{Offset, TopicId};

use crate::limits::{SORT_STEP_MAX, TASK_SLICE_WORK_MAX};
use crate::queue::Queue;
use crate::record::IndexedJobs;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::topic::task_index::TaskCursor;

/// The offsets of some messages, each with the topic and offset of its body.
pub(super) type Bodies = Vec<(Offset, (TopicId, Offset))>;

impl Queue {
    /// Returns a cursor over the jobs of these tasks.
    pub(crate) fn task_cursor<'a>(&self, topic: &'a Topic, tasks: &[String]) -> TaskCursor<'a> {
        let indexed_from = self.unindexed(topic).map_or(0, |offsets| offsets.end);
        topic.by_task.cursor(tasks, indexed_from)
    }

    /// Returns a test of whether a slice that begins now has done enough work. The jobs of one task may be so scattered
    /// that each costs several pages.
    pub(crate) fn task_slice_limit(&self) -> impl Fn() -> bool {
        let limit = self.work() + TASK_SLICE_WORK_MAX;
        move || self.work() >= limit
    }

    /// Returns the offsets that a topic's index does not cover, unless it holds none of them.
    pub(crate) fn unindexed(&self, topic: &Topic) -> Option<Range<u64>> {
        let offsets = topic.by_task.unindexed(topic.next);
        let holds_one = !offsets.is_empty() && self.next_held(topic, offsets.start) < offsets.end;
        holds_one.then_some(offsets)
    }

    /// Returns the topic of a queue of tasks, or else that of its dead letters, if its index lacks messages.
    pub(super) fn topic_to_index(&self, sub: &Subscription) -> Option<(&Topic, Range<u64>)> {
        sub.tasks()?;
        let ids = [Some(sub.topic), sub.dead_topic].into_iter().flatten();
        let mut topics = ids.filter_map(|id| self.topics.get(&id));
        topics.find_map(|topic| Some((topic, self.unindexed(topic)?)))
    }

    /// Returns the next messages that the sorter is to read for an index, and the empty result of that.
    pub(super) fn jobs_to_index(&self, sub: &Subscription) -> Option<(Bodies, IndexedJobs)> {
        let (topic, offsets) = self.topic_to_index(sub)?;
        let held_from = |from| Some(self.next_held(topic, from)).filter(|at| *at < offsets.end);
        let held = std::iter::successors(held_from(offsets.start), |at| held_from(at + 1));
        let with_body = |at| {
            let mut subs = self.subscriptions_of(topic);
            let letter = subs.find_map(|sub| self.dead_letter_of(sub, at));
            let own = || self.body_of(topic.id, Offset(at));
            (Offset(at), letter.map_or_else(own, |letter| letter.body))
        };
        let max = SORT_STEP_MAX.div_ceil(topic.subscriptions.len().max(1));
        let jobs = IndexedJobs {
            topic: topic.id,
            from: Offset(offsets.start),
            end: Offset(offsets.start),
            labels: Vec::new(),
        };
        Some((held.take(max).map(with_body).collect(), jobs))
    }
}
