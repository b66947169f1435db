//! The read-only rules of groups: whether a follow-up waits, whether its group is in use, and which edits may touch its
//! members.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use std::ops::Range;

use millpond_protocol::call::{EditResult, TokenLimits};
use millpond_protocol::control::RedriveTarget;
use millpond_protocol::scope::Action;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};

use crate::level::Level;
use crate::queue::Queue;
use crate::record::{Change, Collection, GroupId};
use crate::state::dead_letter::DeadLetter;
use crate::state::groups::{CascadeKind, Group, Link, PartId, QueueName};
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;

impl Queue {
    /// Returns whether the message that was published at `body` is a follow-up that has not been allowed to run. A copy
    /// of it would run at once.
    #[must_use]
    pub fn is_unreleased(&self, body: (TopicId, Offset)) -> bool {
        let group = self.groups.get(self.groups.id_at(body));
        group.is_some_and(|it| !it.is_released)
    }

    /// Returns the group whose parts a change to one message reaches, and what it does to them.
    pub(crate) fn cascade_from(
        &self,
        collection: &Collection,
        change: &Change,
        offset: u64,
    ) -> Option<(GroupId, CascadeKind)> {
        let kind = self.cascade_of(change).filter(|_| !self.groups.is_empty())?;
        let (place, link) = match (collection, change) {
            (Collection::DeadLetters { topic, .. }, Change::Redrive(_)) => {
                let letter = self.dead_letter_at(*topic, Offset(offset))?;
                let (_, link) = self.link_of_letter(&letter)?;
                ((letter.source, letter.source_offset), link)
            }
            (_, Change::Redrive(_)) => return None,
            (Collection::Subscription(id), _) => {
                let (topic, link) = self.link_of(*id, offset)?;
                ((topic, Offset(offset)), link)
            }
            _ => return None,
        };
        link.is_follow_up.then(|| (self.groups.id_at(place), kind))
    }

    /// Returns whether a change has parts to reach, although with this result it leaves their follow-up as it is.
    ///
    /// It does not look into nested groups, but takes a part that has not succeeded for one that may have such parts.
    pub(crate) fn changes_only_parts(
        &self,
        id: GroupId,
        kind: CascadeKind,
        result: EditResult,
    ) -> bool {
        let group = self.groups.get(id);
        let Some(group) = group.filter(|_| self.has_level(Level::Failures)) else {
            return false;
        };
        let counts = group.counts;
        match (kind, result) {
            (CascadeKind::Cancel, EditResult::Finished) => {
                counts.open() > 0 || (group.has_nested && counts.dead + counts.removed > 0)
            }
            (CascadeKind::Redrive, EditResult::Unfinished) => {
                counts.dead > 0 || (group.has_nested && counts.open() > 0)
            }
            _ => false,
        }
    }

    /// Returns what a change to a follow-up does to its parts.
    pub(crate) fn cascade_of(&self, change: &Change) -> Option<CascadeKind> {
        match change {
            Change::Cancel | Change::CancelRunning => Some(CascadeKind::Cancel),
            Change::Redrive(RedriveTarget::Subscription) => Some(CascadeKind::Redrive),
            Change::Redrive(RedriveTarget::Topic) | Change::RunAgain => {
                self.has_level(Level::Failures).then_some(CascadeKind::Redrive)
            }
            _ => None,
        }
    }

    /// Returns whether the rights behind the current record cover all parts of a group.
    pub(crate) fn may_reach(&self, id: GroupId) -> bool {
        let group = self.groups.get(id);
        let rights = self.groups.acting.as_ref();
        let mut queues = group.iter().flat_map(|group| &group.queues);
        queues.all(|queue| rights.is_some_and(|rights| may_edit(&rights.0, &queue.name)))
    }

    /// Returns whether a dead letter must not be copied within its topic. From `Level::Failures` on, the copy takes its role.
    pub(crate) fn must_return_in_place(&self, letter: &DeadLetter) -> bool {
        !self.has_level(Level::Failures) && self.is_needed_by_group(letter)
    }

    /// Returns whether a dead letter would start a follow-up early, because another message of that job has its role.
    pub(crate) fn would_not_wait(&self, letter: &DeadLetter) -> bool {
        // A dead letter from any other topic is that of a hook, which does not run the job.
        self.has_level(Level::Failures)
            && letter.body.0 == letter.source
            && self.is_unreleased(letter.body)
            && !(self.link_of_letter(letter)).is_some_and(|(_, link)| link.is_follow_up)
    }

    /// Returns whether a dead letter is a follow-up that has not been released, or a part that such a follow-up can still
    /// wait for.
    pub(crate) fn is_needed_by_group(&self, letter: &DeadLetter) -> bool {
        let is_awaited = |id: GroupId| {
            let group = self.groups.get(id).filter(|group| !group.is_released);
            let home = group.and_then(|it| Some((self.runner(it.home.id)?, it.offset(id))));
            home.is_some_and(|(sub, at)| !sub.is_finished(at) || sub.dead.contains(at))
        };
        let part = self.link_of_letter(letter).and_then(|(_, link)| link.part);
        self.is_unreleased(letter.body) || part.is_some_and(|part| is_awaited(part.group))
    }

    /// Returns the subscription that now runs the members which the tables of groups have under this ID.
    pub(crate) fn runner(&self, id: SubscriptionId) -> Option<&Subscription> {
        self.subscriptions.get(&id).or_else(|| {
            let deleted = self.groups.deleted.get(id.0.into())?;
            let successor = self.subscription_id(deleted.topic, &deleted.name)?;
            (self.subscriptions.get(&successor)).filter(|sub| sub.groups.known_as == id)
        })
    }

    pub(crate) fn runner_mut(&mut self, id: SubscriptionId) -> Option<&mut Subscription> {
        let id = self.runner(id)?.id;
        self.subscriptions.get_mut(&id)
    }

    /// Returns those of `offsets` that a queue must not replay, because they are follow-ups that wait for another one.
    pub(crate) fn withheld_from(&self, sub: &Subscription, offsets: Range<u64>) -> OffsetSet {
        let mut withheld = OffsetSet::default();
        let topic = self.topics.get(&sub.topic);
        let Some(topic) = topic.filter(|_| sub.is_queue() && !self.groups.is_empty()) else {
            return withheld;
        };
        for other in self.subscriptions_of(topic) {
            if other.id != sub.id || !self.has_level(Level::Failures) {
                withheld.insert_within(other.groups.unreleased.offsets(), offsets.clone());
            }
        }
        for (id, _) in self.groups.deleted_in(topic.id) {
            if self.runner(id).is_none() && !offsets.is_empty() {
                let follow_ups = self.groups.follow_ups(id, offsets.clone());
                withheld
                    .extend(follow_ups.filter(|at| self.is_unreleased((topic.id, Offset(*at)))));
            }
        }
        withheld
    }

    /// Returns a part and the time of its result, if only its group still has that result.
    pub(crate) fn lasting_result(
        &self,
        id: SubscriptionId,
        offset: u64,
    ) -> Option<(PartId, Timestamp)> {
        let part = self.link_of(id, offset)?.1.part?;
        let (sub, topic) = self.subscription_and_topic(id)?;
        let result = self.groups.results.get(part).filter(|it| it.value.is_ok())?;
        let has_history = !sub.history.endings(offset, topic).is_empty();
        (sub.is_finished(offset) && !has_history).then_some((part, result.at))
    }

    /// Returns the topic and the roles of a subscription's message, if it is a follow-up or a part.
    #[inline]
    pub(crate) fn link_of(&self, id: SubscriptionId, offset: u64) -> Option<(TopicId, Link)> {
        if self.groups.is_empty() {
            return None;
        }
        let sub = self.subscriptions.get(&id);
        let sub = sub.filter(|sub| sub.groups.all.contains(offset))?;
        Some((sub.topic, self.groups.link((sub.groups.known_as, offset))?))
    }

    /// Returns the ID under which a dead letter's subscription has it as a member, and its roles. That subscription may have
    /// been deleted.
    pub(crate) fn link_of_letter(&self, letter: &DeadLetter) -> Option<(SubscriptionId, Link)> {
        let offset = letter.source_offset.0;
        if let Some(sub) = self.subscriptions.get(&letter.subscription_id) {
            return Some((sub.groups.known_as, self.link_of(sub.id, offset)?.1));
        }
        let id = self.groups.left_by(letter.source, &letter.subscription)?;
        Some((id, self.groups.link((id, offset))?))
    }

    /// Returns whether a group's follow-up waits for its parts.
    pub(crate) fn is_waiting(&self, id: GroupId, group: &Group) -> bool {
        let sub = self.runner(group.home.id);
        !group.is_released && sub.is_some_and(|sub| !sub.is_finished(group.offset(id)))
    }

    /// Returns whether a group has an unfinished part, or a follow-up that can still run or be looked up.
    pub(crate) fn is_in_use(&self, id: GroupId, group: &Group) -> bool {
        // A dead letter pins its body, and so does a message that has returned below its ack floor.
        group.counts.open() > 0
            || self.remembers(id.0, Offset(group.offset(id)))
            || self.pins.has_body(group.body(id))
    }
}

/// Returns whether a caller may cancel or redrive the parts in a subscription.
pub(crate) fn may_edit(limits: &TokenLimits, queue: &QueueName) -> bool {
    // Replay depends on this, so it compares only names, without the rule of `TokenLimits::allows` for dead letters.
    limits.allow.is_empty()
        || limits.allow.iter().any(|it| it.allows(Action::Admin, Some(&queue.topic)))
}

/// Returns whether a change to a follow-up is refused unless its caller may reach all the parts. The others have never
/// needed that right, so they reach the parts that they may.
pub(crate) fn needs_whole_reach(change: &Change) -> bool {
    !matches!(change, Change::RunAgain | Change::Redrive(RedriveTarget::Topic))
}
