//! Makes a topic forget its recently finished messages, which frees their bodies and their history.
//!
//! From `Level::Successors` on, it also forgets the *orphaned* ones, whose only history went with a deleted subscription.
//! Nothing lists those, so no one could ask for their erasure.

use std::collections::BTreeSet;
use std::ops::Range;

use millpond_protocol::{SubscriptionId, TopicId};

use crate::apply::unknown_topic;
use crate::effect::Applied;
use crate::level::Level;
use crate::limits::STEP_ROWS_MAX;
use crate::queue::Queue;
use crate::state::offsets::set::{CHUNK, OffsetSet};
use crate::state::topic::Topic;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Applies a `ForgetFinished` record. It forgets the periods whose history has expired, and
    /// then the oldest messages until at most `keep` are left. It stops after `STEP_ROWS_MAX`
    /// messages that have rows, and dispatch proposes another record for the rest.
    pub(in crate::apply) fn forget_finished(&mut self, id: TopicId, keep: u64) -> Applied {
        let Some(topic) = self.topics.get_mut(&id) else {
            return unknown_topic();
        };
        topic.finished.is_forgetting_proposed = false;
        let mut rows_left = STEP_ROWS_MAX;
        while let Some(topic) = self.topics.get(&id).filter(|_| rows_left > 0)
            && let Some(oldest) = topic.finished.oldest()
        {
            let count = if topic.forgets_at() <= Some(self.last) {
                u64::MAX
            } else {
                topic.finished.offsets().len().saturating_sub(keep)
            };
            if count == 0 {
                break;
            }
            let start = oldest.offsets.bounds().start;
            let end = end_of_first(&oldest.offsets, count);
            let (rows, end) = first_rows(topic, start..end, rows_left);
            rows_left -= rows.len();
            let mut forgotten = OffsetSet::default();
            forgotten.insert_within(&oldest.offsets, start..end);
            self.forget_messages(id, &forgotten, start..end, rows);
        }
        self.forget_errors(id);
        self.scheduler.timers.arm(Timer::Topic(id), self.last);
        Applied::Done
    }

    /// Forgets all of a topic's recently finished messages. If there are too many for one record,
    /// later records forget the rest.
    pub(in crate::apply) fn forget_all_finished(&mut self, id: TopicId) {
        let topic = self.topics.get_mut(&id);
        if let Some(topic) = topic.filter(|topic| !topic.finished.offsets().is_empty()) {
            topic.finished.expire_all();
            self.forget_finished(id, 0);
        }
    }

    /// Notes the messages that may be orphaned by the deletion of a subscription. They include its unfinished ones, which
    /// an erasure in another subscription has had to spare.
    pub(in crate::apply) fn note_orphans_of(&mut self, id: SubscriptionId) {
        if let Some((sub, topic)) = self.subscription_and_topic(id).filter(|(it, _)| it.is_queue())
        {
            let finished = sub.history.retained.ascending(0).next();
            let first = finished.map_or(u64::MAX, |(run, _)| run.start).min(sub.next_unfinished(0));
            self.note_orphans_from(topic.id, first);
        }
    }

    /// Notes that a topic's messages from `first` on may be orphaned.
    pub(in crate::apply) fn note_orphans_from(&mut self, id: TopicId, first: u64) {
        let topic = self.topics.get(&id).filter(|_| self.has_level(Level::Successors));
        let end = topic.map_or(0, |topic| topic.finished.offsets().end());
        if first < end {
            self.history.mark_orphaned(id, first..end);
        }
    }

    /// Forgets a bounded number of one topic's orphaned messages.
    pub(super) fn forget_orphaned(&mut self) {
        let Some((id, offsets)) = self.history.pop_orphaned() else {
            return;
        };
        let Some(topic) = self.topics.get(&id) else {
            return;
        };
        let remembered = topic.finished.offsets();
        let Some(start) = remembered.next_present(offsets.start).filter(|at| *at < offsets.end)
        else {
            return;
        };
        let (recorded, end) = self.first_recorded(topic, start..offsets.end);
        let (rows, end) = first_rows(topic, start..end, STEP_ROWS_MAX);
        let mut orphaned = OffsetSet::default();
        orphaned.insert_difference(remembered, &recorded, start..end);
        if !orphaned.is_empty() {
            self.forget_messages(id, &orphaned, start..end, rows);
            self.scheduler.timers.arm(Timer::Topic(id), self.last);
        }
        if end < offsets.end {
            self.history.mark_orphaned(id, end..offsets.end);
        }
    }

    /// Returns the first of these messages that are in some subscription's history, and the offset up to which it has
    /// found all. That is greater than the first offset.
    fn first_recorded(&self, topic: &Topic, offsets: Range<u64>) -> (OffsetSet, u64) {
        let runs_max = STEP_ROWS_MAX.div_ceil(topic.subscriptions.len().max(1));
        let mut recorded = OffsetSet::default();
        let mut end = offsets.end;
        for sub in self.subscriptions_of(topic) {
            for (nth, (run, ending)) in sub.history.retained.ascending(offsets.start).enumerate() {
                if nth == runs_max || run.start >= end {
                    end = end.min(run.start);
                    break;
                }
                if !ending.is_tombstone() {
                    recorded.insert_range(run.start, run.end.min(end));
                }
            }
        }
        (recorded, end)
    }

    /// Forgets messages that lie `within` a range. `rows` are the offsets in that range that have rows.
    fn forget_messages(
        &mut self,
        id: TopicId,
        forgotten: &OffsetSet,
        within: Range<u64>,
        rows: BTreeSet<u64>,
    ) {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.forget(forgotten, within.clone());
            topic.note_maybe_spent(within.clone());
        }
        for offset in rows.into_iter().filter(|at| forgotten.contains(*at)) {
            self.release_rows(id, offset);
        }
        self.mark_history_stale(id, within);
    }

    /// Removes the rows of a trimmed message, unless it is unfinished somewhere or was finished recently.
    pub(in crate::apply) fn release_rows(&mut self, id: TopicId, offset: u64) {
        if !self.is_reopened(id, offset)
            && let Some(topic) = self.topics.get_mut(&id)
            && offset < topic.first
            && !topic.remembers(offset)
        {
            topic.overrides.remove(offset);
            topic.coalesced.remove(offset..offset + 1);
            if let Some(body) = topic.aliases.remove(offset) {
                self.unpin_body(body);
            }
        }
    }
}

/// Returns the first `max` of these messages that have rows to release, and the offset at which the next such one is.
fn first_rows(topic: &Topic, Range { start, end }: Range<u64>, max: usize) -> (BTreeSet<u64>, u64) {
    let trimmed = start..end.min(topic.first).max(start);
    let aliases = topic.aliases.keys(start..end).take(max + 1);
    let overrides = topic.overrides.keys(trimmed.clone()).take(max + 1);
    let coalesced = topic.coalesced.keys(trimmed).take(max + 1);
    let mut rows = BTreeSet::from_iter(aliases.chain(overrides).chain(coalesced));
    let end = rows.iter().nth(max).copied().unwrap_or(end);
    rows.retain(|offset| *offset < end);
    (rows, end)
}

/// Returns the offset after the first `count` members of a set, or after all if it has fewer. `count` must not be 0.
fn end_of_first(set: &OffsetSet, count: u64) -> u64 {
    if count >= set.len() {
        return set.end();
    }
    let mut at = 0;
    let mut left = count;
    // Advance by whole chunks while they fit into the count, and then by single offsets.
    while let Some(start) = set.next_present(at) {
        let end = (start + 1).next_multiple_of(CHUNK);
        (at, left) = match set.count_between(start, end) {
            whole if whole <= left => (end, left - whole),
            _ => (start + 1, left - 1),
        };
        if left == 0 {
            break;
        }
    }
    at
}
