//! Applies an action on a follow-up to its parts, a bounded number at a time. The action is a
//! cancel, a redrive, or the removal of the group.

use std::sync::Arc;

use millpond_protocol::call::EditResult;
use millpond_protocol::control::RedriveTarget;
use millpond_protocol::{Offset, Timestamp};

use super::{Budget, EDIT_COST, MEMBER_COST};
use crate::effect::Effect;
use crate::level::Level;
use crate::limits::GROUP_PAUSE_MS;
use crate::planted::tasks::TaskBug;
use crate::queue::{Queue, RecordMeta};
use crate::record::{Change, Collection, GroupId};
use crate::rules::jobs::groups::may_edit;
use crate::state::groups::{
    Cascade, CascadeKind, Group, Part, PartId, PartState, Place, QueueName, parts_from,
};

impl Queue {
    /// Schedules the next steps to cancel or redrive the parts of a group, with the rights of the
    /// current record's requester. This replaces any cancel or redrive that is still in progress.
    pub(in crate::apply) fn start_cascade(&mut self, id: GroupId, kind: CascadeKind) {
        let Some(rights) = self.groups.acting.clone() else {
            return;
        };
        let cascade =
            Cascade::Edit { kind, next: 0, rights, operator: Arc::clone(&self.history.operator) };
        self.groups.rows.edit(id, |group| {
            if !group.is_forgotten() {
                group.cascade = Some(cascade);
            }
        });
        self.schedule_visit(id, self.last);
    }

    /// Cancels or redrives the next parts of a group. Returns the time of the next visit.
    pub(super) fn edit_parts(
        &mut self,
        at: RecordMeta,
        id: GroupId,
        group: &Group,
        budget: &mut Budget,
        out: &mut Vec<Effect>,
    ) -> Timestamp {
        let Some(Cascade::Edit { kind, next, rights, operator }) = &group.cascade else {
            return self.last;
        };
        self.groups.acting = Some(rights.clone());
        self.history.operator = Arc::clone(operator);
        let mut index = *next;
        let mut resume_at = self.last;
        while index < group.counts.total() && !budget.is_spent() {
            let key = PartId { group: id, index };
            let part = self.groups.parts.get(key).map(|part| part.into_owned());
            // A part may have joined in another topic since the rights were checked.
            let queue = part.as_ref().and_then(|it| group.queue(it.subscription));
            let queue = queue.filter(|queue| may_edit(&rights.0, queue));
            let edited = part.zip(queue).and_then(|(part, queue)| match kind {
                CascadeKind::Cancel => self.cancel_part(at, key, &part, queue, out),
                CascadeKind::Redrive => self.redrive_part(at, key, &part, queue, out),
            });
            budget.spend(edited.map_or(1, |_| EDIT_COST));
            if edited == Some(EditResult::NoRoom) && self.last < group.deadline {
                resume_at = self.last.plus_ms(GROUP_PAUSE_MS);
                break;
            }
            index += 1;
        }
        self.groups.acting = None;
        self.history.operator = Arc::default();
        self.groups.rows.edit(id, |group| {
            if index == group.counts.total() {
                group.cascade = None;
            } else if let Some(Cascade::Edit { next, .. }) = &mut group.cascade {
                *next = index;
            }
        });
        resume_at
    }

    /// Removes the next parts of a forgotten group, and the group itself once no part is left.
    /// Returns the time of the next visit.
    pub(super) fn remove_parts(
        &mut self,
        id: GroupId,
        group: &Group,
        budget: &mut Budget,
    ) -> Timestamp {
        let max = budget.members();
        let parts = self.groups.parts.pop_many(parts_from(id, 0), max);
        budget.spend(parts.len() as u64 * MEMBER_COST);
        if let Some((last, _)) = parts.last() {
            let first = PartId { index: 0, ..*last };
            self.groups.results.remove_range(first..=*last);
        }
        for (_, part) in &parts {
            if let Some(key) = part.key {
                self.groups.keys.remove(key);
            }
            let place = (part.subscription, part.offset);
            self.groups.edit_link(place, |link| link.part = None);
            self.forget_if_unlinked(place);
        }
        if parts.len() < max {
            let place = (group.home.id, group.offset(id));
            self.groups.remove(id);
            if let Some(sub) = self.runner_mut(place.0) {
                sub.groups.unreleased.delete(place.1);
            }
            self.forget_if_unlinked(place);
        }
        self.last
    }

    fn forget_if_unlinked(&mut self, (id, offset): Place) {
        if !self.groups.links.contains((id, offset))
            && let Some(sub) = self.runner_mut(id)
        {
            sub.groups.all.remove(offset);
        }
        self.forget_deleted_if_empty(id);
    }

    /// Cancels a part if it is unfinished. That includes a running part, because it could still add
    /// more parts.
    fn cancel_part(
        &mut self,
        at: RecordMeta,
        key: PartId,
        part: &Part,
        queue: &QueueName,
        out: &mut Vec<Effect>,
    ) -> Option<EditResult> {
        // A nested follow-up that has ended may have left parts that still run.
        let nested = self.nested_group(part, queue);
        if let Some(nested) = nested {
            self.start_cascade(nested, CascadeKind::Cancel);
        }
        if !part.state.is_open() {
            return nested.map(|_| EditResult::Finished);
        }
        let runner = self.runner(queue.id).map(|sub| sub.id);
        if runner.is_none() && self.has_level(Level::Failures) {
            // The part's subscription has been deleted, and the topic is keeping the part for the
            // next one.
            if self.waiting_in(queue.topic_id, part.offset).is_empty() {
                self.cancel_for_topic(queue.topic_id, part.offset);
            }
            self.count_part(key, PartState::Removed);
            return Some(EditResult::Changed);
        }
        let change = if TaskBug::CancelSparesRunningParts.is_injected() {
            Change::Cancel
        } else {
            Change::CancelRunning
        };
        let collection = Collection::Subscription(runner.unwrap_or(queue.id));
        Some(self.edit_message(at, &collection, &change, part.offset, out))
    }

    /// Redrives a part if it is dead. If the part is itself a follow-up that has not run yet, also
    /// redrives its parts. An erased part can never return, so the group continues without it.
    fn redrive_part(
        &mut self,
        at: RecordMeta,
        key: PartId,
        part: &Part,
        queue: &QueueName,
        out: &mut Vec<Effect>,
    ) -> Option<EditResult> {
        if part.is_erased {
            self.count_part(key, PartState::LeftOut);
            return Some(EditResult::Changed);
        }
        let sub = self.runner(queue.id)?;
        // A part that has succeeded may have died in a later run.
        let may_be_dead = part.state == PartState::Dead || self.has_level(Level::Failures);
        let letter = may_be_dead.then(|| sub.dead.get(part.offset));
        let letter = letter.flatten().map(|location| *location);
        let result = letter.map(|(topic, offset)| {
            let collection = Collection::DeadLetters {
                topic,
                source_topic: queue.topic.to_string(),
                subscription: queue.subscription.to_string(),
            };
            let change = Change::Redrive(RedriveTarget::Subscription);
            self.edit_message(at, &collection, &change, offset.0, out)
        });
        let waits =
            |id: &GroupId| (self.groups.get(*id)).is_some_and(|it| self.is_waiting(*id, &it));
        if let Some(nested) = self.nested_group(part, queue).filter(waits) {
            self.start_cascade(nested, CascadeKind::Redrive);
            return Some(EditResult::Changed);
        }
        result
    }

    /// Returns the group of a part that is a follow-up too.
    fn nested_group(&self, part: &Part, queue: &QueueName) -> Option<GroupId> {
        let id = self.groups.id_at((queue.topic_id, Offset(part.offset)));
        self.groups.rows.contains(id).then_some(id)
    }
}
