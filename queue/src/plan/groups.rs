//! The read-only side of the rules of groups: whether a follow-up waits, whether its group is kept, and which edits may
//! touch its members.

use millpond_protocol::call::TokenLimits;
use millpond_protocol::control::RedriveTarget;
use millpond_protocol::scope::Action;
use millpond_protocol::{ErrorCode, Offset, SubscriptionId, Timestamp, TopicId, WireError};

use crate::queue::Queue;
use crate::record::{
    BulkRecord, Change, Collection, EditRecord, GroupId, GroupsRecord, Record, Rights,
};
use crate::state::dead_letter::DeadLetter;
use crate::state::groups::{CascadeKind, Group, Link, PartId, QueueName};

impl Queue {
    /// Returns the record to log before a caller's `record` and its `Operator` record, if it may cancel or redrive a
    /// follow-up. Without that, it leaves every follow-up with parts alone.
    #[must_use]
    pub fn rights_record(
        &self,
        record: &Record<'_>,
        limits: &TokenLimits,
    ) -> Option<Record<'static>> {
        let may_cascade = match record {
            Record::Redrive { .. } | Record::Bulk(BulkRecord::Redrive(_)) => true,
            Record::Steer(edit) => match &**edit {
                EditRecord::Edit { change, .. } => cascade_of(change).is_some(),
                EditRecord::StartBulkAction(plan) | EditRecord::StartCounted(plan, _) => {
                    cascade_of(&plan.change).is_some()
                }
                _ => false,
            },
            _ => false,
        };
        (may_cascade && !self.groups.is_empty()).then(|| {
            let mut scopes = TokenLimits::default();
            scopes.allow.clone_from(&limits.allow);
            Record::Groups(GroupsRecord::Rights(Rights(scopes)))
        })
    }

    /// Checks that a caller may make a change to the parts of the follow-ups among these offsets.
    ///
    /// # Errors
    /// Names a topic of those parts that the caller may not administer.
    pub fn check_reach(
        &self,
        collection: &Collection,
        change: &Change,
        offsets: &[Offset],
        limits: &TokenLimits,
    ) -> Result<(), WireError> {
        for offset in offsets {
            let reached = self.cascade_from(collection, change, offset.0);
            let group = reached.and_then(|(id, _)| self.groups.get(id));
            let mut queues = group.iter().flat_map(|group| &group.queues);
            if let Some(queue) = queues.find(|queue| !may_edit(limits, &queue.name)) {
                let text = format!(
                    "this job runs after parts in topic {:?}, and the action would reach them too; \
                     use a token that has admin:{0}",
                    queue.name.topic
                );
                return Err(WireError::new(ErrorCode::Unauthorized, text));
            }
        }
        Ok(())
    }

    /// Returns whether the message that was published at `body` is a follow-up that has not been allowed to run. A copy
    /// of it would run at once.
    #[must_use]
    pub fn is_unreleased(&self, body: (TopicId, Offset)) -> bool {
        self.groups.get(body).is_some_and(|it| !it.is_released)
    }

    /// Returns the group whose parts a change to one message reaches, and what it does to them.
    pub(crate) fn cascade_from(
        &self,
        collection: &Collection,
        change: &Change,
        offset: u64,
    ) -> Option<(GroupId, CascadeKind)> {
        let kind = cascade_of(change).filter(|_| !self.groups.is_empty())?;
        let (id, offset) = match (collection, kind) {
            (Collection::Subscription(id), CascadeKind::Cancel) => (*id, offset),
            (Collection::DeadLetters { topic, .. }, CascadeKind::Redrive) => {
                let letter = self.dead_letter_at(*topic, Offset(offset))?;
                (letter.subscription_id, letter.source_offset.0)
            }
            _ => return None,
        };
        let (topic, link) = self.link_of(id, offset)?;
        link.is_follow_up.then_some(((topic, Offset(offset)), kind))
    }

    /// Returns whether the rights behind the current record cover all parts of a group.
    pub(crate) fn may_reach(&self, id: GroupId) -> bool {
        let (group, rights) = (self.groups.get(id), self.groups.acting.as_ref());
        let mut queues = group.iter().flat_map(|group| &group.queues);
        queues.all(|queue| rights.is_some_and(|rights| may_edit(&rights.0, &queue.name)))
    }

    /// Returns whether a dead letter must not be copied to a new offset, where its group would not know it: it is a
    /// follow-up that has not been released, or a part that such a follow-up can still wait for.
    pub(crate) fn must_return_in_place(&self, letter: &DeadLetter) -> bool {
        let is_awaited = |id: GroupId| {
            let group = self.groups.get(id).filter(|group| !group.is_released);
            let sub = group.and_then(|group| self.subscriptions.get(&group.home.id));
            sub.is_some_and(|sub| !sub.is_finished(id.1.0) || sub.dead.contains(id.1.0))
        };
        let link = self.link_of(letter.subscription_id, letter.source_offset.0);
        let part = link.and_then(|(_, link)| link.part);
        self.is_unreleased(letter.body) || part.is_some_and(|part| is_awaited(part.group))
    }

    /// Returns a part and the time of its result, if only its group still has that result.
    pub(crate) fn lasting_result(
        &self,
        id: SubscriptionId,
        offset: u64,
    ) -> Option<(PartId, Timestamp)> {
        let part = self.link_of(id, offset)?.1.part?;
        let (sub, topic) = self.subscription_and_topic(id)?;
        let result = self
            .groups
            .results
            .get(part)
            .filter(|it| it.value.is_ok())?;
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
        Some((sub.topic, self.groups.link((id, offset))?))
    }

    /// Returns whether a group's follow-up waits for its parts.
    pub(crate) fn is_waiting(&self, (_, offset): GroupId, group: &Group) -> bool {
        let sub = self.subscriptions.get(&group.home.id);
        !group.is_released && sub.is_some_and(|sub| !sub.is_finished(offset.0))
    }

    /// Returns whether a group has an unfinished part, or a follow-up that can still run or be looked up.
    pub(crate) fn is_kept(&self, id: GroupId, group: &Group) -> bool {
        // A dead letter pins its body, and so does a message that has returned below its ack floor.
        let has_follow_up = || self.remembers(id.0, id.1) || self.pins.has_body(id);
        !group.is_forgotten() && (group.counts.unfinished > 0 || has_follow_up())
    }
}

/// Returns whether a caller may cancel or redrive the parts in a subscription.
pub(crate) fn may_edit(limits: &TokenLimits, queue: &QueueName) -> bool {
    limits.allows(Action::Admin, Some(&queue.topic))
}

/// Returns what a change to a follow-up does to its parts.
fn cascade_of(change: &Change) -> Option<CascadeKind> {
    match change {
        Change::Cancel | Change::CancelRunning => Some(CascadeKind::Cancel),
        Change::Redrive(RedriveTarget::Subscription) => Some(CascadeKind::Redrive),
        _ => None,
    }
}
