//! Finishes messages. Every message that leaves a subscription goes through `Queue::finish`, which enters the cause in
//! the ledger and in the history.

mod causes;
mod dead_letters;
mod erase;
mod evict;
mod expire;
mod forget;
mod history;
mod operator;
mod own_ttls;
mod reclaim;
mod redriven;

use std::ops::Range;
use std::sync::Arc;

use millpond_protocol::{SubscriptionId, TopicId};

use self::causes::note_cause;
use super::legacy::unseen::legacy_note_seen;
use crate::level::Level;
use crate::queue::Queue;
use crate::state::subscription::ledger::{Cause, Ledger};
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Finishes those of `offsets` that are unfinished, and notes that the topic may be trimmable. The caller must have
    /// removed their leases and retries. Offsets below the ack floor must all be unfinished.
    pub(crate) fn finish(&mut self, id: SubscriptionId, offsets: Range<u64>, cause: Cause) {
        self.finish_by(id, offsets, cause, |queue| {
            let is_requested = matches!(cause, Cause::Cancelled | Cause::Purged | Cause::Skipped);
            is_requested.then(|| queue.history.operator.clone())
        });
    }

    /// Like `finish`. `by` returns the consumer or the operator behind it, and is called only if a history is kept.
    pub(super) fn finish_by(
        &mut self,
        id: SubscriptionId,
        offsets: Range<u64>,
        cause: Cause,
        by: impl FnOnce(&Self) -> Option<Arc<str>>,
    ) {
        if cause != Cause::NotAddressed && self.keeps_history(id) {
            let by = by(self).unwrap_or_default();
            self.record_ending(id, offsets.clone(), cause, by);
        }
        self.prune_foreign(id);
        self.note_siblings_finished(id, offsets.clone(), cause);
        self.note_members_ending(id, offsets.clone(), cause);
        let keeps_foreign = self.has_level(Level::Tasks);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        self.store.add_work(1);
        let before = sub.ack_floor;
        let topic = sub.topic;
        self.scheduler.finishes.add(topic, offsets.clone());
        let mut has_untested = false;
        if let Some(topic) = self.topics.get_mut(&topic) {
            if cause != Cause::Filtered && !topic.dead_letters.unseen.is_empty() {
                legacy_note_seen(&mut topic.dead_letters.unseen, sub, offsets.clone());
            }
            has_untested = note_cause(sub, topic, offsets.clone(), cause);
            topic.invalidate_usage(offsets.clone());
            // A message that stays in the history is examined for removal later, when the history
            // forgets it.
            let is_remembered = sub.is_queue()
                && !matches!(cause, Cause::NotAddressed | Cause::Dropped | Cause::Purged);
            if !is_remembered && topic.note_maybe_spent(offsets.clone()) {
                self.scheduler.timers.arm(Timer::Topic(topic.id), self.last);
            }
            (topic.schedules).note_endings(sub, offsets.clone(), cause, self.last);
            if offsets.start < before && offsets.start >= topic.first && topic.ledger.is_some() {
                // A returned message may have been the topic's first unhandled one.
                self.applying.topics_to_trim.insert(topic.id);
            }
        }
        let count = sub.mark_finished(offsets.clone(), &mut self.dirty);
        sub.prune_saved_values(offsets.clone());
        if let Some(ledger) = &mut sub.ledger {
            match cause {
                Cause::NotAddressed if keeps_foreign && sub.foreign.contains(offsets.start) => {
                    ledger.pass_over(count)
                }
                _ => ledger.count(cause, count),
            }
        }
        match cause {
            Cause::Acked => sub.counters.acked += count,
            Cause::Filtered => sub.counters.filtered += count,
            _ => {}
        }
        if sub.ack_floor > before {
            self.applying.topics_to_trim.insert(topic);
        }
        if sub.dispatch.awaits_fewer_retries || sub.lanes.is_some() {
            self.scheduler.runnable.insert(id);
        }
        self.recheck_dead_letters(topic, offsets.clone());
        if has_untested {
            self.discard_unclaimed(topic, offsets.clone());
        }
        for offset in offsets.start..offsets.end.min(before) {
            self.close_reopened(topic, offset);
        }
    }

    /// Makes dispatch check whether the dead letters among these finished messages are now handled.
    fn recheck_dead_letters(&mut self, id: TopicId, offsets: Range<u64>) {
        let topic = self.topics.get_mut(&id);
        let Some(topic) = topic.filter(|topic| !topic.dead_letters.is_empty()) else {
            return;
        };
        let end = offsets.end.min(topic.dead_letters_scanned);
        if offsets.start < end {
            topic.dead_letters_to_recheck.insert_range(offsets.start, end);
        }
        self.scheduler.timers.arm(Timer::Topic(id), self.last);
    }

    /// Finishes every unfinished message below `end`, redriven ones included. None may have a lease or a retry.
    pub(super) fn finish_below(&mut self, id: SubscriptionId, end: u64, cause: Cause) {
        self.finish_within(id, 0..end, cause);
    }

    /// Like `finish_below`, for a range.
    pub(super) fn finish_within(
        &mut self,
        id: SubscriptionId,
        Range { start, end }: Range<u64>,
        cause: Cause,
    ) {
        while let Some(sub) = self.subscriptions.get(&id) {
            match sub.next_unfinished(start) {
                first if first >= end => return,
                first if first < sub.ack_floor => self.finish(id, first..first + 1, cause),
                first => return self.finish(id, first..end, cause),
            }
        }
    }

    /// Starts a subscription's ledger with the messages that are unfinished now.
    pub(crate) fn open_ledger(&mut self, id: SubscriptionId) {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let next = self.topics.get(&sub.topic).map_or(0, |topic| topic.next);
        let unfinished = sub.backlog(next);
        let mut ledger = Ledger::new(self.last, unfinished, next);
        ledger.is_partial = unfinished < next - sub.start;
        sub.ledger = Some(ledger);
    }
}
