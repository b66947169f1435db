//! Keeps a job in its group when it becomes unfinished again.
//!
//! A job can return in three ways: at its own offset, as a copy at a new offset, or in the
//! *successor* of a deleted subscription, which is the next subscription with the same name. A copy
//! takes over the job's link to its group, and a successor takes over the ID under which the links
//! are stored.
//!
//! After that, the same rule applies to all three: a part is counted as unfinished, and a follow-up
//! waits again. Below `Level::Failures`, all of that happens only for a retry at the job's own
//! offset.

use std::ops::Range;

use millpond_protocol::{Offset, SubscriptionId, TopicId};

use crate::level::Level;
use crate::queue::Queue;
use crate::record::GroupId;
use crate::state::dead_letter::DeadLetter;
use crate::state::groups::{Deleted, FollowUpCopy, KeyHolder, Link, Moved, PartState};
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::ledger::Cause;

impl Queue {
    /// Makes a finished member unfinished again. A follow-up waits anew, so call this before it gets its retry entry.
    pub(in crate::apply) fn note_member_returning(&mut self, id: SubscriptionId, offset: u64) {
        let Some((topic, link)) = self.link_of(id, offset) else {
            return;
        };
        if let Some(part) = link.part {
            self.count_part(part, PartState::Unfinished);
        }
        if link.is_follow_up
            && let Some(sub) = self.subscriptions.get_mut(&id)
        {
            sub.groups.unreleased.insert(offset, ());
            let group = self.groups.id_at((topic, Offset(offset)));
            let now = self.last;
            self.groups.rows.edit(group, |group| {
                group.is_released = false;
                group.deadline = now.plus_ms(group.wait.timeout_ms);
            });
            self.schedule_visit(group, now);
        }
    }

    /// Notes that a seek has made these messages unfinished again. The parts may be too many to count at once.
    pub(in crate::apply) fn note_members_replayed(
        &mut self,
        id: SubscriptionId,
        replayed: &OffsetSet,
    ) {
        let sub = self.subscriptions.get(&id);
        let Some(sub) = sub.filter(|it| !it.groups.all.is_empty() && !replayed.is_empty()) else {
            return;
        };
        let topic = sub.topic;
        let known_as = sub.groups.known_as;
        self.review(topic, known_as, replayed.bounds(), 0);
        if self.has_level(Level::Failures) {
            let follow_ups = self.groups.follow_ups(known_as, replayed.bounds());
            for offset in Vec::from_iter(follow_ups.filter(|at| replayed.contains(*at))) {
                self.wait_again(id, offset);
            }
        }
    }

    /// Transfers a dead letter's roles in groups to the copy that has just been appended to its
    /// topic. If the message is a follow-up, returns its group.
    pub(in crate::apply) fn note_letter_copied(
        &mut self,
        letter: &DeadLetter,
        copy: u64,
    ) -> Option<GroupId> {
        let (id, link) =
            (self.link_of_letter(letter)).filter(|_| self.has_level(Level::Failures))?;
        let topic = letter.source;
        self.move_member(topic, id, link, letter.source_offset.0, copy);
        let runner = self.runner(id);
        let runner = runner.filter(|it| !it.is_finished(copy)).map(|it| it.id);
        // A follow-up that was released is about to wait again, unless its subscription is gone.
        let will_wait = link.is_follow_up && runner.is_some() && self.has_level(Level::Holds);
        if will_wait || self.is_unreleased((topic, Offset(copy))) {
            self.keep_from_other_queues(topic, copy, runner);
        }
        match runner {
            Some(runner) if link.is_follow_up => self.wait_again(runner, copy),
            Some(runner) => self.note_member_returning(runner, copy),
            None => {
                self.topics.get_mut(&topic)?.keep_backlog();
                self.review(topic, id, copy..copy + 1, 0);
            }
        }
        (link.is_follow_up).then(|| self.groups.id_at((topic, Offset(copy))))
    }

    /// Transfers a member's roles in groups to the copy that is left for the next subscription when
    /// this one is deleted. Returns whether any roles were transferred.
    pub(in crate::apply) fn leave_member_to_copy(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        copy: u64,
    ) -> bool {
        let link = self.link_of(id, offset);
        let Some((topic, link)) = link.filter(|_| self.has_level(Level::Failures)) else {
            return false;
        };
        let known_as = self.subscriptions[&id].groups.known_as;
        self.move_member(topic, known_as, link, offset, copy);
        true
    }

    /// Leaves the members of a subscription that is about to be removed to the next one of its name.
    ///
    /// Below `Level::Failures` they end instead, and the follow-ups that have not been released are cancelled.
    pub(in crate::apply) fn abandon_members(&mut self, id: SubscriptionId) {
        let sub = self.subscriptions.get(&id);
        let Some(sub) = sub.filter(|sub| !sub.groups.all.is_empty()) else {
            return;
        };
        let topic = sub.topic;
        let known_as = sub.groups.known_as;
        if self.has_level(Level::Failures) {
            let deleted = Deleted { topic, name: sub.name.clone() };
            self.groups.deleted.insert(known_as.0.into(), deleted);
            return self.review(topic, known_as, 0..u64::MAX, 0);
        }
        let unreleased = sub.groups.unreleased.offsets().clone();
        self.review(topic, known_as, 0..u64::MAX, u64::MAX);
        for offset in unreleased.iter() {
            self.cancel_for_topic(topic, offset);
        }
    }

    /// Gives a new queue the members that a deleted one of its name has left. Call it before deciding which messages the
    /// queue starts with, and `resume_members` afterwards.
    pub(in crate::apply) fn take_over_members(&mut self, id: SubscriptionId) {
        if let Some(sub) = self.subscriptions.get_mut(&id).filter(|it| it.is_queue())
            && let Some(known_as) = self.groups.left_by(sub.topic, &sub.name)
        {
            sub.groups.known_as = known_as;
            sub.groups.all.extend(self.groups.members(known_as));
        }
    }

    /// Resumes the members that a new queue has taken over: its unfinished parts are counted again,
    /// and its unfinished follow-ups wait again.
    pub(in crate::apply) fn resume_members(&mut self, id: SubscriptionId) {
        let sub = self.subscriptions.get(&id);
        let Some(sub) = sub.filter(|sub| !sub.groups.all.is_empty()) else {
            return;
        };
        let topic = sub.topic;
        let known_as = sub.groups.known_as;
        self.review(topic, known_as, 0..u64::MAX, 0);
        for offset in Vec::from_iter(self.groups.follow_ups(known_as, 0..u64::MAX)) {
            if !self.subscriptions[&id].is_finished(offset) {
                self.wait_again(id, offset);
            } else if self.is_unreleased((topic, Offset(offset)))
                && let Some(sub) = self.subscriptions.get_mut(&id)
            {
                sub.groups.unreleased.insert(offset, ());
            }
        }
    }

    /// Finishes a new follow-up in every queue of its topic but its own.
    pub(in crate::apply) fn keep_from_other_queues(
        &mut self,
        topic: TopicId,
        offset: u64,
        own: Option<SubscriptionId>,
    ) {
        for sub in self.waiting_in(topic, offset) {
            if Some(sub) != own && self.subscriptions[&sub].is_queue() {
                self.skip_message(sub, offset, Cause::NotAddressed);
            }
        }
    }

    /// Returns whether a topic is keeping an unfinished member of a deleted subscription for its
    /// successor.
    ///
    /// The topic's ledger does not track replays, so it may list a replayed part as handled. If
    /// `is_open` is true, it is therefore enough that the topic still stores the part.
    pub(super) fn is_kept_for_successor(
        &self,
        id: SubscriptionId,
        (topic, Offset(offset)): (TopicId, Offset),
        is_open: bool,
    ) -> bool {
        let is_cancelled = (self.edits.cancelled(topic)).is_some_and(|it| it.contains(offset));
        let topic = self.topics.get(&topic).filter(|it| it.retains(offset));
        let ledger = topic.and_then(|topic| topic.ledger.as_ref());
        self.groups.deleted.contains(id.0.into())
            && !is_cancelled
            && ledger.is_some_and(|it| is_open || !it.is_handled(offset))
    }

    /// Ends the parts among `offsets` that a topic was keeping for a successor, because it has just
    /// removed these messages.
    pub(in crate::apply) fn note_members_trimmed(&mut self, topic: TopicId, offsets: Range<u64>) {
        for (id, _) in Vec::from_iter(self.groups.deleted_in(topic)) {
            let places = (id, offsets.start)..(id, offsets.end);
            if self.runner(id).is_none() && self.groups.links.first_in(places).is_some() {
                self.review(topic, id, offsets.clone(), 0);
            }
        }
    }

    /// Forgets a deleted subscription once its last member is gone. Its successor then uses its own
    /// ID in the tables of groups.
    pub(super) fn forget_deleted_if_empty(&mut self, id: SubscriptionId) {
        if self.groups.deleted.contains(id.0.into()) && self.groups.members(id).next().is_none() {
            if let Some(sub) = self.runner_mut(id) {
                sub.groups.known_as = sub.id;
            }
            self.groups.deleted.remove(id.0.into());
        }
    }

    /// Makes a follow-up wait for its parts again, after it has become unfinished without a retry
    /// entry.
    fn wait_again(&mut self, id: SubscriptionId, offset: u64) {
        self.note_member_returning(id, offset);
        self.move_due(id, offset, self.last);
    }

    /// Moves the roles of the member at `from` to the message at `to`, and changes no count.
    fn move_member(&mut self, topic: TopicId, id: SubscriptionId, link: Link, from: u64, to: u64) {
        let (_, body) = self.body_of(topic, Offset(to));
        self.groups.links.delete((id, from));
        self.groups.links.insert_new((id, to), link);
        if let Some(part) = link.part {
            let key = self.groups.parts.edit(part, |part| {
                part.offset = to;
                part.body = (body.0 != to).then_some(body.0);
                part.key
            });
            if let Some(key) = key.flatten() {
                self.groups.keys.insert(key, KeyHolder(topic, body));
            }
        }
        let previous = Offset(from);
        let offset = Offset(to);
        if link.is_follow_up {
            let group @ (_, origin) = self.groups.id_at((topic, previous));
            (self.groups.copies).insert_new((topic, offset), FollowUpCopy { origin, previous });
            (self.groups.rows).edit(group, |it| it.moved = Some(Moved { offset, body }));
        }
        let is_unreleased = link.is_follow_up && self.is_unreleased((topic, offset));
        if let Some(sub) = self.runner_mut(id) {
            sub.groups.all.remove(from);
            sub.groups.all.insert(to);
            if is_unreleased {
                sub.groups.unreleased.delete(from);
                sub.groups.unreleased.insert(to, ());
                // A successor gets a retained message again, even if that has a dead letter.
                if !sub.is_finished(from) {
                    let id = sub.id;
                    self.skip_message(id, from, Cause::Skipped);
                }
            }
        }
        if is_unreleased {
            // Cancel the old offset. It is no longer linked to the group, so a later subscription
            // would run it at once.
            self.cancel_for_topic(topic, from);
        }
    }
}
