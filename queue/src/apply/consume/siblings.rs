//! The rules for the jobs of one coalesce key in one subscription, which are *siblings*.
//!
//! 1. At most one sibling is leased. A lease for another is refused, and that job is *held* until
//!    the run has ended.
//! 2. A job that is due replaces the older waiting siblings whose demands it covers. It takes over
//!    their backoff.
//! 3. The oldest of those siblings keeps its place in line, and is replaced only when its turn
//!    comes. If each newer job went to the back of the line instead, a backlog would postpone the
//!    run for ever.
//! 4. A job that succeeds replaces the older siblings that have failed, and those that were due
//!    when it started. From `Level::Successors` on, it also replaces the older debounced ones that
//!    have not started. Its other older siblings, such as dead ones, lose their saved values.
//!
//! A copy of a job, such as a resent dead letter, counts as having been sent when its original was.
//! It merges only by rule 4. A replayed job is not replaced before it has run again, even if it is
//! still delayed. A job that is sent again after a purge replaces none that is newer, and the
//! success of a newer one replaces it.
//!
//! Dispatch does not know these rules, and may propose a lease that they refuse. Deliveries are
//! therefore sent only after their lease records have been applied. Each operation reads a bounded
//! number of siblings. Beyond that bound, jobs merge later or not at all, but rule 1 always holds.

use std::collections::BTreeSet;
use std::ops::Range;

use millpond_protocol::{SubscriptionId, TopicId};

use crate::level::Level;
use crate::planted::tasks::TaskBug;
use crate::queue::Queue;
use crate::rules::messages::demands::Demands;
use crate::rules::messages::successors::COMPARED_MAX;
use crate::state::dead_letter::DeadLetter;
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;
use crate::state::subscription::lanes::Stage;
use crate::state::subscription::ledger::Cause;
use crate::state::subscription::siblings::{Rank, Sibling};
use crate::state::topic::Topic;
use crate::state::topic::coalesced::{KeyDigest, Lineage};
use crate::state::volatile::sibling_events::SiblingEvent;

// Replaying a log depends on these values.
/// The maximum number of older siblings that are examined after a success.
const SUPERSEDED_MAX: usize = 256;
/// The number of held jobs that are released when a run ends. Several are released, so that their
/// priorities decide which one runs next.
const RELEASED_MAX: usize = 16;

impl Queue {
    /// Applies the rules for siblings to all pending sibling events.
    pub(in crate::apply) fn settle_siblings(&mut self) {
        while let Some(event) = self.applying.sibling_events.pop_front() {
            match event {
                SiblingEvent::Due(topic, offset) => self.on_job_due(topic, offset),
                SiblingEvent::Waiting(id, offset) => self.on_job_waiting(id, offset),
                SiblingEvent::Acked(id, rank, job) => {
                    self.supersede(id, rank, job);
                    self.release_siblings(id, job.key);
                }
                SiblingEvent::Left(id, job) => self.release_siblings(id, job.key),
            }
        }
    }

    /// Returns the first of these messages that has a coalesce key.
    pub(super) fn next_coalesced(&self, id: SubscriptionId, offsets: Range<u64>) -> Option<u64> {
        let (sub, topic) = self.subscription_and_topic(id)?;
        let listed = sub.siblings.next_in(offsets.clone());
        listed.into_iter().chain(topic.coalesced.next_in(offsets)).min()
    }

    /// Holds or replaces a job whose lease is about to be granted, if its siblings require that. Returns whether it did.
    pub(super) fn yield_to_sibling(&mut self, id: SubscriptionId, offset: u64) -> bool {
        let now = self.last;
        let Some((sub, topic)) = self.with_siblings(id) else {
            return false;
        };
        let lineage = sub.lineage(offset, topic);
        let Some(lineage @ Lineage { key, .. }) =
            lineage.filter(|_| sub.is_due(offset, topic, now))
        else {
            return false;
        };
        let ready_at = sub.ready_since(offset, topic).map_or(now, |at| at.min(now));
        let is_busy = sub.running_sibling(key).is_some();
        let successor = sub.successor_of(offset, topic, now);
        if !is_busy && successor.is_none() {
            return false;
        }
        // Give the job a retry entry, so that it or its successor can be delivered out of offset
        // order.
        self.move_due(id, offset, ready_at);
        if let Some(sub) = self.subscriptions.get_mut(&id).filter(|_| is_busy) {
            sub.siblings.add_exempt(offset, lineage, now);
            sub.hold_sibling(offset, key);
        }
        if let Some(new) = successor {
            self.hand_over(id, offset, new);
        }
        true
    }

    /// Notes a lease that has been granted.
    pub(super) fn note_sibling_lease(&mut self, id: SubscriptionId, offset: u64) {
        if let Some(sub) = self.subscriptions.get_mut(&id)
            && let Some(topic) = self.topics.get(&sub.topic)
            && let Some(lineage) = sub.lineage(offset, topic)
        {
            sub.siblings.note_lease(offset, lineage, self.last);
        }
    }

    /// Registers the replayed jobs that are still delayed as siblings that must not be replaced.
    /// Otherwise they would be registered as new jobs when their delays end.
    pub(in crate::apply) fn note_siblings_replayed(
        &mut self,
        id: SubscriptionId,
        replayed: &OffsetSet,
    ) {
        let Range { start, end } = replayed.bounds();
        if self.has_level(Level::Outages)
            && let Some(sub) = self.subscriptions.get_mut(&id).filter(|sub| sub.is_queue())
            && let Some(topic) = self.topics.get(&sub.topic)
            && topic.coalesced.next_in(start..end).is_some()
        {
            let delayed = topic.delays.offsets(start, end);
            for offset in delayed.filter(|at| replayed.contains(*at)) {
                if let Some(lineage) = topic.coalesced.lineage(offset) {
                    sub.siblings.add_exempt(offset, lineage, self.last);
                }
            }
        }
    }

    /// Notes that a message waits with a new due time.
    pub(in crate::apply) fn note_sibling_waiting(&mut self, id: SubscriptionId, offset: u64) {
        let sub = self.subscriptions.get(&id);
        if sub.is_some_and(|sub| sub.siblings.contains(offset)) {
            let event = SiblingEvent::Waiting(id, offset);
            self.applying.sibling_events.push_back(event);
        }
    }

    /// Notes that the unfinished ones among `offsets` are about to be finished.
    pub(in crate::apply) fn note_siblings_finished(
        &mut self,
        id: SubscriptionId,
        offsets: Range<u64>,
        cause: Cause,
    ) {
        let keeps_key = cause == Cause::DeadLettered && !self.has_level(Level::Outages);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        if keeps_key
            && let Some(topic) = self.topics.get(&sub.topic)
            && let Some(key) = sub.coalesce_key(offsets.start, topic)
            && sub.dead.contains(offsets.start)
        {
            sub.siblings.dead.insert(offsets.start, key);
        }
        while let Some((rank, job)) = sub.siblings.pop_in(offsets.clone()) {
            let is_undated = |topic: &Topic| topic.is_undated_copy(rank.offset);
            if cause == Cause::Acked
                && !sub.saved_values.is_empty()
                && !self.topics.get(&sub.topic).is_some_and(is_undated)
            {
                sub.discard_outdated_values(job.key, rank.sent_as);
            }
            let follows_debounce =
                |topic: &Topic| topic.coalesced.debounced.has_below(job.key, rank.offset);
            if sub.siblings.of_key(job.key, 0).next().is_some()
                || cause == Cause::Acked
                    && self.topics.get(&sub.topic).is_some_and(follows_debounce)
            {
                self.applying.sibling_events.push_back(match cause {
                    Cause::Acked => SiblingEvent::Acked(id, rank, job),
                    _ => SiblingEvent::Left(id, job),
                });
            }
        }
    }

    /// Replaces a waiting job that has expired, if it was only keeping a place in line for a newer
    /// job (rule 3). Returns whether it was replaced.
    pub(in crate::apply) fn replace_expired(&mut self, id: SubscriptionId, offset: u64) -> bool {
        let both = self.with_siblings(id);
        let successor = both.and_then(|(sub, topic)| sub.successor_of(offset, topic, self.last));
        successor.inspect(|new| self.replace_sibling(id, offset, *new)).is_some()
    }

    /// Returns the lineage of an unfinished message: its coalesce key and the offset at which it
    /// was first sent. Its dead letter or its copy inherits that. Returns `None` below
    /// `Level::Outages`.
    pub(in crate::apply) fn lineage_of(&self, id: SubscriptionId, offset: u64) -> Option<Lineage> {
        let both = self.subscription_and_topic(id);
        let (sub, topic) = both.filter(|_| self.has_level(Level::Outages))?;
        sub.lineage(offset, topic)
    }

    /// Returns the lineage of a dead letter's message. Call it before `forget_death`.
    pub(in crate::apply) fn lineage_of_letter(
        &self,
        dead: TopicId,
        location: u64,
        letter: &DeadLetter,
    ) -> Option<Lineage> {
        let own = self.topics.get(&dead)?.dead_letters.lineages.get(location);
        own.map(|it| *it).or_else(|| {
            let sub = self.subscriptions.get(&letter.subscription_id)?;
            let sent_as = letter.source_offset.0;
            let key = *sub.siblings.dead.get(sent_as)?;
            Some(Lineage { key, sent_as })
        })
    }

    /// Gives a topic's last message, which is a copy, the lineage of its original.
    pub(in crate::apply) fn pass_on_lineage(&mut self, id: TopicId, lineage: Option<Lineage>) {
        let keeps_send = self.has_level(Level::Outages);
        if let Some((mut lineage, topic)) = lineage.zip(self.topics.get_mut(&id))
            && let Some(copy) = (topic.first..topic.next).next_back()
            && !TaskBug::CopyLosesKey.is_injected()
        {
            if TaskBug::CopyRanksAsNew.is_injected() {
                lineage.sent_as = copy;
            }
            if keeps_send {
                return topic.coalesced.insert_copy(copy, lineage);
            }
            lineage.sent_as = copy;
            topic.coalesced.insert_lineage(copy, lineage);
        }
    }

    fn on_job_due(&mut self, id: TopicId, offset: u64) {
        let Some(topic) = self.topics.get(&id) else {
            return;
        };
        let Some(terms) = topic.coalesced.get(offset) else {
            return;
        };
        let subs = Vec::from_iter(topic.subscriptions.values().copied());
        if subs.is_empty() {
            return self.replace_unclaimed(id, offset);
        }
        let job = Sibling::new(terms.key, self.last);
        for id in subs {
            let Some((sub, topic)) = self.with_siblings(id) else {
                continue;
            };
            let is_new = |at: u64| {
                sub.coalesce_key(at, topic) == Some(terms.key)
                    && !sub.is_finished(at)
                    && sub.leases.get(at).is_none()
                    && !sub.retries.contains(at)
                    && !topic.delays.contains(at)
            };
            if !is_new(offset) {
                continue;
            }
            // Register the previous job with this key too, because it may have been sent before the
            // subscription existed. Do not do so after a seek, when it may be a replayed job.
            let previous = terms.previous.filter(|at| sub.delivery_base == 0 && is_new(*at));
            if let Some(sub) = self.subscriptions.get_mut(&id) {
                for offset in previous.into_iter().chain([offset]) {
                    sub.siblings.add(offset, job);
                }
            }
            self.replace_older(id, offset);
        }
    }

    /// Applies rules 2 and 3 to a job that has become due.
    fn replace_older(&mut self, id: SubscriptionId, new: u64) {
        let Some((sub, topic)) = self.with_siblings(id) else {
            return;
        };
        let Some(terms) = topic.coalesced.get(new) else {
            return;
        };
        let older = sub.siblings.of_key(terms.key, 0).take_while(|at| *at < new);
        let mut older = Vec::from_iter(older.take(COMPARED_MAX));
        // With order by key, there can be any number of waiting siblings, and only the last one
        // directly precedes the new job. Include it even if it is beyond `COMPARED_MAX`.
        let last = older.last().copied();
        older.extend(terms.previous.filter(|at| Some(*at) > last));
        older.retain(|old| sub.may_replace(*old, new, topic, self.last));
        let Some((&oldest, others)) = older.split_first() else {
            return;
        };
        for old in others {
            self.hand_over(id, *old, new);
        }
        let both = self.with_siblings(id);
        if both.is_some_and(|(sub, topic)| !sub.keeps_place_for(oldest, new, topic)) {
            self.hand_over(id, oldest, new);
        }
    }

    fn on_job_waiting(&mut self, id: SubscriptionId, offset: u64) {
        let Some((sub, topic)) = self.with_siblings(id) else {
            return;
        };
        let Some(job) = sub.siblings.get(offset) else {
            return;
        };
        if let Some(new) = sub.successor_of(offset, topic, self.last) {
            self.hand_over(id, offset, new);
        }
        self.release_siblings(id, job.key);
    }

    /// Applies rule 4 after the success of `job`.
    fn supersede(&mut self, id: SubscriptionId, rank: Rank, job: Sibling) {
        let Some((sub, topic)) = self.with_siblings(id) else {
            return;
        };
        let new = rank.offset;
        if self.has_level(Level::Outages) && topic.is_undated_copy(new)
            || TaskBug::SuccessKeepsRetries.is_injected()
        {
            return;
        }
        let has_same_place = |old| {
            let both = Demands::of_stored(topic, new).zip(Demands::of_stored(topic, old));
            both.is_some_and(|(new, old)| new.have_place_of(&old, Some(sub)))
        };
        let is_superseded = |old: &u64| {
            let is_served =
                |it: Sibling| it.may_merge && it.since < job.since && has_same_place(*old);
            let other = sub.siblings.get(*old);
            sub.leases.get(*old).is_none()
                && sub.siblings.rank(job.key, *old) < rank
                && !topic.is_outdated_by(new, *old)
                && other.is_some_and(|it| {
                    it.has_started || is_served(it) || TaskBug::UntriedCopyReplaced.is_injected()
                })
        };
        // A job at a higher offset can be older than this one only if it is a copy.
        let before = sub.siblings.of_key(job.key, 0).take_while(|at| *at < new);
        let candidates = before.chain(sub.siblings.copies_of_key(job.key, new + 1));
        let mut older = BTreeSet::from_iter(candidates.take(SUPERSEDED_MAX).filter(is_superseded));
        // Or if it has been sent again after a purge. Its run would undo this one's.
        if rank.sent_as == new {
            let after = sub.siblings.of_key(job.key, new + 1).take(COMPARED_MAX);
            let is_stale =
                |at: &u64| topic.is_outdated_by(*at, new) && sub.leases.get(*at).is_none();
            older.extend(after.filter(is_stale));
        }
        // A debounced job has no time of its own to keep. It would only undo this one's work.
        let debounced = topic.coalesced.debounced.offsets_below(job.key, new).take(COMPARED_MAX);
        older.extend(debounced.filter(|old| {
            sub.is_untried(*old, topic) && has_same_place(*old) && !topic.is_outdated_by(new, *old)
        }));
        for old in older {
            self.replace_sibling(id, old, new);
        }
    }

    /// Replaces the waiting job `old` with `new`. If `old` has a retry entry, `new` takes over its
    /// due time and its position among the retries, which may be after a replayed message.
    fn hand_over(&mut self, id: SubscriptionId, old: u64, new: u64) {
        let Some((sub, topic)) = self.subscription_and_topic(id) else {
            return;
        };
        let due = sub.retries.get(old).and_then(|retry| retry.due());
        let Some(due) = due.filter(|due| !sub.has_expired(new, topic, *due)) else {
            return self.replace_sibling(id, old, new);
        };
        let held_for = sub.siblings.get(old).filter(|_| sub.retries.is_held(old));
        let is_overtaken = sub.overtaken.contains(old);
        let member = sub.lanes.as_ref().and_then(|lanes| lanes.members.get(old));
        let ticket = member
            .map(|it| it.stage())
            .filter(|it| matches!(it, Stage::Due(_) | Stage::Aside(Some(_))));
        let is_backoff = sub.retries.get(old).is_some_and(|it| it.follows_failure());
        self.replace_sibling(id, old, new);
        self.move_due_with(id, new, due, |retry| retry.inherits_backoff |= is_backoff);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        if is_overtaken {
            sub.overtaken.insert_range(new..new + 1);
        }
        if let Some(job) = held_for {
            sub.hold_sibling(new, job.key);
        } else if let Some((stage, lanes)) = ticket.zip(sub.lanes.as_mut()) {
            lanes.set_stage(new, stage);
        }
    }

    fn replace_sibling(&mut self, id: SubscriptionId, old: u64, new: u64) {
        if let Some(sub) = self.subscriptions.get_mut(&id) {
            sub.siblings.note_replacement(old, new);
            if let Some(topic) = self.topics.get_mut(&sub.topic) {
                topic.coalesced.note_replacement(old, new);
            }
        }
        self.skip_message(id, old, Cause::Replaced);
        if let Some(topic) = self.subscriptions.get(&id).map(|sub| sub.topic) {
            self.note_replacement(topic, Some(id), old, new, self.last);
        }
    }

    /// Makes the oldest held jobs of a key ready again, unless one of its jobs is running.
    fn release_siblings(&mut self, id: SubscriptionId, key: KeyDigest) {
        let sub = self.subscriptions.get_mut(&id);
        let sub = sub.filter(|sub| !sub.is_being_emptied() && sub.running_sibling(key).is_none());
        let held = sub.map(|sub| sub.siblings.pop_held(key, RELEASED_MAX));
        for offset in held.into_iter().flatten() {
            self.release_sibling(id, offset);
        }
    }

    fn release_sibling(&mut self, id: SubscriptionId, offset: u64) {
        let Some((sub, topic)) = self.subscription_and_topic(id) else {
            return;
        };
        let retry = sub.retries.get(offset);
        let Some(retry) = retry.filter(|_| sub.retries.is_held(offset)) else {
            return;
        };
        if retry.delivery > 0 || retry.redrives() > 0 || topic.delays.contains(offset) {
            let due = retry.due().unwrap_or(self.last);
            return self.move_due(id, offset, due);
        }
        // The retry entry existed only to hold the job. Without it, the job is again an untried
        // message that is delivered in offset order.
        if let Some(sub) = self.subscriptions.get_mut(&id) {
            sub.retries.take(offset);
            sub.mark_ready(offset, offset + 1, &mut self.dirty);
            if let Some(lanes) = &mut sub.lanes {
                lanes.set_stage(offset, Stage::New);
            }
        }
        self.wake(id);
    }

    /// Returns a subscription and its topic, if the rules for siblings apply to it.
    fn with_siblings(&self, id: SubscriptionId) -> Option<(&Subscription, &Topic)> {
        let both = self.subscription_and_topic(id);
        both.filter(|(sub, _)| sub.is_queue() && !sub.is_being_emptied())
    }
}
