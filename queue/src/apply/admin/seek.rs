//! Moves a subscription: skips the unfinished messages before the target, and replays finished ones from there on.
//!
//! A seek changes only the messages that it skips or replays. Every other message keeps its lease,
//! its due time, its counters and its lane. `overtaken.rs` keeps those messages in order with the
//! replayed ones.

use std::ops::Range;

use millpond_protocol::SubscriptionId;
use millpond_protocol::control::LostReason;

use crate::apply::unknown_subscription;
use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::limits::STEP_ROWS_MAX;
use crate::queue::Queue;
use crate::record::{Keep, StartPosition};
use crate::rules::admin::seek::Seek;
use crate::state::dirty::{self, Dirty};
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;
use crate::state::subscription::ledger::Cause;
use crate::state::topic::Topic;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Applies a whole seek at once. In stream mode, the target becomes the committed offset.
    pub(crate) fn seek(
        &mut self,
        id: SubscriptionId,
        to: StartPosition,
        keep: Keep,
        out: &mut Vec<Effect>,
    ) -> Applied {
        if !self.has_level(Level::Causes) {
            return self.legacy_rebuild_at(id, to, out);
        }
        let Some((sub, topic)) = self.subscription_and_topic(id) else {
            return unknown_subscription();
        };
        let seek = Seek::new(topic, to, keep, self.last);
        let passed = seek.passed(sub);
        let next = topic.next;
        self.begin_seek(id, seek.target);
        if seek.is_to_latest {
            if self.has_level(Level::Failures) {
                // Revoke the leases before the lanes are emptied, because only the lanes know the
                // tasks and the keys of the running jobs.
                self.revoke(id, 0, next, LostReason::Seek, out);
            }
            let sub = self.subscriptions.get_mut(&id);
            if let Some(lanes) = sub.and_then(|sub| sub.lanes.as_mut()) {
                // Every message leaves its lane, so empty the lanes in one go. There may be
                // millions of messages, and on a full disk a seek is not split into steps.
                lanes.restart();
            }
        }
        self.skip(id, passed, seek, out);
        self.replay(id, seek.target..next);
        let sub = &self.subscriptions[&id];
        if let Some(active) = sub.active {
            out.push(Effect::Active { session: active, from: sub.position() });
            if let Some(session) = self.sessions.get_mut(&active) {
                session.live.read = sub.ack_floor;
            }
        }
        self.complete_seek(id, seek.target)
    }

    /// Voids the deliveries and the sorting that were prepared before a seek.
    pub(super) fn begin_seek(&mut self, id: SubscriptionId, target: u64) {
        self.mark_overtaken(id, target);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        // A replayed message must not reuse any of its earlier delivery numbers.
        sub.void_deliveries();
        sub.last_commit = 0;
        let untested_from = sub.untested_from();
        if let Some(sorting) = &mut sub.sorting {
            sorting.generation = self.last;
            if let Some((from, filter)) = untested_from.zip(sub.rules.filter.as_ref()) {
                sorting.filtered_to = from;
                sub.filters.note_seek(filter, target, from);
            }
            self.scheduler.to_sort.insert(id);
        }
        for chunk in [dirty::subscription, dirty::ledger, dirty::retest, dirty::last_commit] {
            self.dirty.mark(chunk(id, 0));
        }
        self.reset_dispatch(id);
    }

    /// Skips the unfinished messages among `offsets`. It keeps the messages that returned too
    /// recently for the seek to cover them, and those whose due time is late enough for the seek to
    /// keep them.
    pub(in crate::apply) fn skip(
        &mut self,
        id: SubscriptionId,
        offsets: Range<u64>,
        seek: Seek,
        out: &mut Vec<Effect>,
    ) {
        let Some((sub, topic)) = self.subscription_and_topic(id) else {
            return;
        };
        let mut kept = seek.due_later(sub, topic, offsets.clone());
        let returned =
            sub.arrivals.range(offsets.clone()).filter(|(_, at)| !seek.skips_returned(topic, *at));
        kept.extend(returned.map(|(offset, _)| offset));
        let mut first = offsets.start;
        for run in kept.runs().chain(std::iter::once(offsets.end..offsets.end)) {
            let end = run.start;
            self.revoke(id, first, end, LostReason::Seek, out);
            self.forget_retries(id, first, end);
            self.finish_within(id, first..end, Cause::Skipped);
            first = run.end;
        }
    }

    /// Replays the finished messages among `offsets`. A replay works from high offsets to low ones,
    /// so the messages after this range must already have been replayed.
    pub(super) fn replay(&mut self, id: SubscriptionId, offsets: Range<u64>) {
        let lasting = self.not_replayed(id, offsets.clone());
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let Some(topic) = self.topics.get_mut(&sub.topic).filter(|it| offsets.end <= it.next)
        else {
            return;
        };
        let replayed = sub.replayable(offsets.clone(), &lasting);
        let covered_from = sub.start.clamp(offsets.start, offsets.end);
        sub.start = sub.start.min(offsets.start);
        self.dirty.mark(dirty::subscription(id, 0));
        if let Some(ledger) = &mut sub.ledger {
            ledger.enter_again(replayed.len());
            ledger.is_partial |= lasting.count_between(offsets.start, covered_from) > 0;
        }
        // Lower the ack floor below the returned messages as well as the replayed ones. A later
        // step then has to move it only across that step's own range.
        let firsts = [&replayed, &sub.reopened].map(|set| set.next_present(offsets.start));
        let Some(first) = firsts.into_iter().flatten().min() else {
            return;
        };
        sub.sort_again(first, &replayed, &mut self.dirty);
        sub.mark_all_sets(&mut self.dirty);
        let returned = sub.lower_ack_floor(first);
        sub.make_unfinished(&replayed, topic, &mut self.dirty);
        sub.mark_all_sets(&mut self.dirty);
        if sub.is_queue() {
            topic.restore_expirations(replayed.bounds());
        }
        topic.invalidate_usage(offsets);
        let topic = topic.id;
        self.note_members_replayed(id, &replayed);
        self.note_siblings_replayed(id, &replayed);
        for offset in returned.iter() {
            self.close_reopened(topic, offset);
        }
    }

    /// Resumes expiry and deliveries after a subscription's messages have been skipped and replayed.
    pub(in crate::apply) fn complete_seek(&mut self, id: SubscriptionId, target: u64) -> Applied {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return unknown_subscription();
        };
        let topic_id = sub.topic;
        sub.age_floor = sub.age_floor.min(target);
        sub.dispatch.age_proposed = sub.age_floor;
        if let Some(topic) = self.topics.get_mut(&topic_id) {
            topic.restart_expiry(target);
        }
        self.dirty.mark(dirty::topic(topic_id, 0));
        self.dirty.mark(dirty::subscription(id, 0));
        self.reset_dispatch(id);
        self.note_subscription(id);
        self.applying.topics_to_trim.insert(topic_id);
        self.scheduler.timers.arm(Timer::Subscription(id), self.last);
        self.scheduler.timers.arm(Timer::Topic(topic_id), self.last);
        self.wake(id);
        Applied::Done
    }
}

impl Subscription {
    /// Lowers the ack floor without changing which messages are finished. Returns the unfinished
    /// messages between the new floor and the old one.
    pub(super) fn lower_ack_floor(&mut self, to: u64) -> OffsetSet {
        let returned = self.unfinished(to..self.ack_floor);
        self.done.insert_gaps(&returned, to..self.ack_floor);
        self.reopened.remove_from(to);
        self.ack_floor = self.ack_floor.min(to);
        returned
    }

    /// Makes these finished messages ready for a first delivery. None of them may be below the ack
    /// floor.
    fn make_unfinished(&mut self, offsets: &OffsetSet, topic: &Topic, dirty: &mut Dirty) {
        self.done.remove_all(offsets);
        self.parked.remove_all(offsets);
        self.kept_by_hook.remove_all(offsets);
        self.foreign.remove_all(offsets);
        self.history.note_reopened();
        let Some(first) = offsets.next_present(0).filter(|first| *first < self.cursor) else {
            return;
        };
        let entries = self.retries.waiting() + self.retries.awaiting_parts();
        if self.lanes.is_some() || entries <= STEP_ROWS_MAX as u64 {
            self.cursor = first;
            self.ready_set.remove_from(first);
            return;
        }
        // Leave the cursor where it is, and add the messages to the ready set instead. If the
        // cursor moved back, a single lease would have to advance it past all those retries again.
        let end = offsets.end().min(self.cursor);
        let mut delayed = OffsetSet::default();
        delayed.extend(topic.delays.offsets(first, end));
        self.ready_set.insert_difference(offsets, &delayed, first..end);
        dirty.mark_sets(self.id, first, end);
    }
}
