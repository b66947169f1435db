//! Keeps groups up to date as their follow-ups and parts end and are removed.
//!
//! A change to a few members updates the group's counts at once. A change to very many schedules a
//! *review* instead: later steps compare each member's row with the state of its message.

use std::ops::Range;

use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};

use super::{Budget, MEMBER_COST};
use crate::level::Level;
use crate::limits::{GROUP_RECHECK_MS, MEMBERS_AT_ONCE_MAX};
use crate::planted::tasks::TaskBug;
use crate::queue::Queue;
use crate::record::GroupId;
use crate::state::dead_letter::DeadLetter;
use crate::state::groups::{Group, Link, Part, PartId, PartState, Review};
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::history::JobResult;
use crate::state::subscription::ledger::Cause;

const ERASED: &str = "the part was removed on request, and its result with it";
const PURGED: &str = "the part's queue was purged or deleted, and its result with it";

impl Queue {
    /// Counts the unfinished members among `offsets`, which are about to be finished.
    #[inline]
    pub(in crate::apply) fn note_members_ending(
        &mut self,
        id: SubscriptionId,
        offsets: Range<u64>,
        cause: Cause,
    ) {
        if !self.groups.is_empty() {
            self.end_members(id, offsets, cause);
        }
    }

    /// Notes that a purge has removed a topic's messages below `end`. The results of the parts
    /// among them are erased too.
    pub(in crate::apply) fn note_members_purged(&mut self, topic: TopicId, end: u64) {
        let subs = self.topics.get(&topic).into_iter();
        let subs = subs.flat_map(|it| self.subscriptions_of(it));
        let deleted = self.groups.deleted_in(topic).map(|(id, _)| id);
        for id in Vec::from_iter(subs.map(|sub| sub.groups.known_as).chain(deleted)) {
            self.review(topic, id, 0..end, end);
        }
    }

    /// Notes that an operator has removed a dead letter.
    pub(in crate::apply) fn note_letter_purged(&mut self, letter: &DeadLetter) {
        if let Some(part) = self.link_of_letter(letter).and_then(|(_, link)| link.part) {
            self.mark_erased(part);
        }
    }

    /// Prevents any later queue subscription from receiving a message. No current subscription may
    /// still be waiting for it.
    pub(in crate::apply) fn cancel_for_topic(&mut self, id: TopicId, offset: u64) {
        if self.topics.get(&id).is_some_and(|it| it.retains(offset)) {
            self.edits.cancel(id, offset, &mut self.dirty);
            self.book(id, offset..offset + 1, Cause::Cancelled);
        }
    }

    /// Removes the results of erased parts, and schedules a visit to the groups of erased
    /// follow-ups, so that they can be removed.
    pub(in crate::apply) fn note_members_erased(&mut self, id: SubscriptionId, erased: &OffsetSet) {
        for offset in erased.iter() {
            let Some((topic, link)) = self.link_of(id, offset) else {
                continue;
            };
            if let Some(part) = link.part {
                self.erase_result(part, ERASED);
                self.mark_erased(part);
            }
            if link.is_follow_up {
                self.schedule_visit(self.groups.id_at((topic, Offset(offset))), self.last);
            }
        }
    }

    /// Stores a copy of the result that came with a part's ack. Below `Level::Failures`, the result
    /// of an earlier run has not been removed, and is kept instead.
    pub(in crate::apply) fn keep_part_result(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        result: &JobResult,
    ) {
        if let Some(part) = self.link_of(id, offset).and_then(|(_, link)| link.part)
            && !self.groups.results.contains(part)
        {
            self.groups.results.insert_new(part, result.clone());
        }
    }

    /// Reviews the next members of a subscription.
    pub(super) fn continue_review(&mut self, key: u64, budget: &mut Budget) {
        let Some(review) = self.groups.reviews.remove(key) else {
            return;
        };
        let id = SubscriptionId(key as u32);
        let max = budget.members();
        let links = self.groups.links.range((id, review.from)..(id, review.end));
        let links = links.take(max).map(|((_, offset), link)| (offset, *link));
        let links = Vec::from_iter(links);
        budget.spend(1 + links.len() as u64 * MEMBER_COST);
        if let Some((last, _)) = links.get(max - 1) {
            let from = last + 1;
            (self.groups.reviews).insert_new(key, Review { from, ..review });
        }
        for (offset, link) in links {
            self.review_member(id, (review.topic, Offset(offset)), link);
            if let Some(part) = link.part.filter(|_| offset < review.erased_below) {
                self.erase_result(part, PURGED);
            }
        }
    }

    /// Returns when to check whether a group is still needed, once its follow-up has stopped
    /// waiting.
    pub(super) fn next_check(&self, (topic, _): GroupId) -> Timestamp {
        let history_ms = self.topics.get(&topic).map_or(0, |it| it.history_ms());
        // Check again before a long history ends, because it may be shortened or purged.
        self.last.plus_ms(history_ms.min(GROUP_RECHECK_MS))
    }

    fn end_members(&mut self, id: SubscriptionId, offsets: Range<u64>, cause: Cause) {
        let Some(sub) = self.subscriptions.get(&id) else {
            return;
        };
        let count = sub.groups.all.count_between(offsets.start, offsets.end);
        let topic = sub.topic;
        let known_as = sub.groups.known_as;
        let state = match cause {
            _ if count == 0 => return,
            Cause::Acked => PartState::Succeeded,
            Cause::DeadLettered => PartState::Dead,
            _ if count > MEMBERS_AT_ONCE_MAX => return self.review(topic, known_as, offsets, 0),
            _ => PartState::Removed,
        };
        let mut from = offsets.start;
        for _ in 0..count {
            let sub = &self.subscriptions[&id];
            let Some(offset) = sub.groups.all.next_present(from) else {
                return;
            };
            from = offset + 1;
            let link = (!sub.is_finished(offset)).then(|| self.groups.link((known_as, offset)));
            let link = link.flatten().unwrap_or_default();
            if let Some(part) = link.part {
                self.count_part(part, state);
            }
            if link.is_follow_up {
                self.note_follow_up_ended((topic, Offset(offset)));
            }
        }
    }

    /// Schedules a review, in which later steps compare the members among `offsets` with their
    /// messages. `id` is a `GroupMembers::known_as`.
    pub(super) fn review(
        &mut self,
        topic: TopicId,
        id: SubscriptionId,
        Range { start, end }: Range<u64>,
        erased_below: u64,
    ) {
        let first = match self.runner(id) {
            Some(sub) => sub.groups.all.next_present(start),
            None => Some(start),
        };
        if let Some(from) = first.filter(|from| *from < end) {
            let review = Review { topic, from, end, erased_below };
            self.groups.review(id, review);
            self.arm_group_timer(self.last);
        }
    }

    fn review_member(&mut self, id: SubscriptionId, place: (TopicId, Offset), link: Link) {
        let state = link.part.and_then(|it| self.groups.parts.get(it));
        let is_open = state.is_some_and(|part| part.state.is_open());
        let is_finished = match self.runner(id) {
            Some(sub) => sub.is_finished(place.1.0),
            None => !self.is_kept_for_successor(id, place, is_open),
        };
        if link.is_follow_up && is_finished {
            self.note_follow_up_ended(place);
        }
        let Some(part) = link.part else {
            return;
        };
        if !is_finished && !TaskBug::ReplayedPartUncounted.is_injected() {
            self.count_part(part, PartState::Unfinished);
        } else if is_open {
            // An ack or a death would have been counted at once, so this part ended in some other
            // way.
            self.count_part(part, PartState::Removed);
        }
    }

    /// Updates a part's state and its group's counts after its message has reached this state. No
    /// other function changes the state of a part.
    pub(super) fn count_part(&mut self, id: PartId, reached: PartState) {
        let has_repeats = self.has_level(Level::Failures);
        let change = |part: &mut Part| {
            let state = match reached {
                _ if !part.state.has_succeeded() => reached,
                PartState::Unfinished if has_repeats => PartState::Repeating,
                _ => PartState::Succeeded,
            };
            part.is_erased = false;
            (std::mem::replace(&mut part.state, state), state)
        };
        let Some((before, state)) = self.groups.parts.edit_in_run(id, change) else {
            return;
        };
        if has_repeats && before.has_succeeded() && reached == PartState::Succeeded {
            // Remove the result of the earlier run. If this ack has a result, it is stored next.
            self.groups.results.remove(id);
        }
        let has_died = has_repeats && reached == PartState::Dead;
        if before == state && !has_died {
            return;
        }
        let count = |group: &mut Group| {
            *group.counts.of(before) -= 1;
            *group.counts.of(state) += 1;
            if has_died {
                group.first_dead = Some(group.first_dead.map_or(id.index, |it| it.min(id.index)));
            }
            group.counts.open() == 0
        };
        if self.groups.rows.edit(id.group, count) == Some(true) {
            self.schedule_visit(id.group, self.last);
        }
    }

    /// Marks a part that is dead or removed as erased, so that the next retry of its follow-up
    /// leaves it out.
    fn mark_erased(&mut self, id: PartId) {
        if self.has_level(Level::Failures) {
            self.groups.parts.edit(id, |part| {
                part.is_erased = matches!(part.state, PartState::Dead | PartState::Removed);
            });
        }
    }

    fn note_follow_up_ended(&mut self, place: (TopicId, Offset)) {
        let id = self.groups.id_at(place);
        if self.groups.get(id).is_some_and(|it| it.cascade.is_none()) {
            self.schedule_visit(id, self.next_check(id));
        }
    }

    fn erase_result(&mut self, part: PartId, reason: &str) {
        let erase = |result: &mut JobResult| result.value = Err(reason.into());
        self.groups.results.edit(part, erase);
    }
}
