//! Makes a topic forget its recently finished messages, which frees their bodies and their history.

use std::collections::BTreeSet;

use millpond_protocol::TopicId;

use crate::apply::unknown_topic;
use crate::effect::Applied;
use crate::limits::STEP_ROWS_MAX;
use crate::queue::Queue;
use crate::state::offsets::set::{CHUNK, OffsetSet};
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
            let count = match topic.forgets_at() <= Some(self.last) {
                true => u64::MAX,
                false => topic.finished.offsets().len().saturating_sub(keep),
            };
            if count == 0 {
                break;
            }
            let start = oldest.offsets.bounds().start;
            let end = end_of_first(&oldest.offsets, count);
            let trimmed = start..end.min(topic.first).max(start);
            let aliases = topic.aliases.keys(start..end).take(rows_left + 1);
            let overrides = topic.overrides.keys(trimmed.clone()).take(rows_left + 1);
            let coalesced = topic.coalesced.keys(trimmed).take(rows_left + 1);
            let mut passed = BTreeSet::from_iter(aliases.chain(overrides).chain(coalesced));
            let end = passed.iter().nth(rows_left).copied().unwrap_or(end);
            passed.retain(|offset| *offset < end);
            rows_left -= passed.len();
            let mut forgotten = OffsetSet::default();
            forgotten.insert_within(&oldest.offsets, start..end);
            if let Some(topic) = self.topics.get_mut(&id) {
                topic.forget(&forgotten, start..end);
                topic.note_maybe_spent(start..end);
            }
            for offset in passed.into_iter().filter(|at| forgotten.contains(*at)) {
                self.release_rows(id, offset);
            }
            self.mark_history_stale(id, start..end);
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
