//! Converts the records of move tasks, which empty an SQS queue into other topics, to bulk actions, and moves each message.
//!
//! A message leaves its subscription and arrives at its destination within one record. It keeps its body, and so its
//! identity. Messages that are leased when the task reaches them stay where they are, and so do the later ones of their
//! ordered key.

use millpond_protocol::call::Selection;
use millpond_protocol::control::RedriveTarget;
use millpond_protocol::{ErrorCode, Offset, SubscriptionId, TopicId};

use crate::apply::{unknown_subscription, unknown_topic};
use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::queue::{Queue, RecordMeta};
use crate::record::{BulkActionPlan, BulkActionRate, Change, Collection};
use crate::state::bulk_actions::action::{BulkAction, MoveDetails};
use crate::state::dirty;
use crate::state::subscription::ledger::Cause;
use crate::state::subscription::sqs_queue::{MoveState, MoveTask, MoveView};
use crate::state::topic::Overrides;
use crate::state::topic::usage::Usage;

const NO_ROOM: &str =
    "the destination is at its limit; consume from it or raise the limit, and start another task";

impl Queue {
    pub(in crate::apply) fn start_move(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        destination: Option<TopicId>,
        rate_per_s: Option<u32>,
    ) -> Applied {
        let Some(sub) = self.subscriptions.get(&id) else {
            return unknown_subscription();
        };
        if !sub.is_queue() {
            return Applied::error(
                ErrorCode::WrongMode,
                "messages cannot be moved out of a stream subscription",
            );
        }
        if self.moves(id).iter().any(|task| task.state == MoveState::Running) {
            let text = "this queue already has a running move task; wait for it or cancel it";
            return Applied::error(ErrorCode::AlreadyExists, text);
        }
        if destination == Some(sub.topic) {
            let text = "messages cannot be moved to their own queue; choose another destination";
            return Applied::error(ErrorCode::InvalidPolicy, text);
        }
        let name = match destination.map(|topic| self.topics.get(&topic)) {
            Some(None) => return unknown_topic(),
            found => found.flatten().map(|topic| topic.name.to_string()),
        };
        let end = self.topics.get(&sub.topic).map_or(0, |topic| topic.next);
        let view = MoveView {
            id: at.timestamp.0,
            destination: name,
            rate_per_s: rate_per_s.filter(|rate| *rate > 0),
            started_at: at.timestamp,
            total: sub.backlog(end) - sub.leases.count(),
            moved: 0,
            state: MoveState::Running,
        };
        let next = sub.next_unfinished(0);
        let task = MoveTask { view: view.clone(), destination, next, end };
        if self.has_level(Level::Causes) {
            self.add_move(id, task)
        } else {
            self.legacy_add_move(id, task)
        }
        Applied::Move(view)
    }

    /// Stores a move task as a bulk action.
    pub(in crate::apply) fn add_move(&mut self, id: SubscriptionId, task: MoveTask) {
        let Some(sub) = self.subscriptions.get(&id) else {
            return;
        };
        let MoveTask { view, destination, next, end } = task;
        let topic = self.topics.get(&sub.topic).map(|topic| topic.name.to_string());
        let plan = BulkActionPlan {
            topic: topic.unwrap_or_default(),
            subscription: Some(sub.name.to_string()),
            collection: Collection::Subscription(id),
            change: Change::Redrive(
                destination.map_or(RedriveTarget::Subscription, |_| RedriveTarget::Topic),
            ),
            selection: Selection::all(),
            limit: None,
            rate: BulkActionRate::per_second(view.rate_per_s),
        };
        let mut action = BulkAction::new(plan, next.min(end)..end);
        action.counted = view.total;
        action.changed = view.moved;
        action.task = Some(MoveDetails {
            started_at: view.started_at,
            destination: destination.zip(view.destination),
            failure: None,
        });
        match view.state {
            MoveState::Running | MoveState::Completed => {}
            MoveState::Cancelled => action.is_cancelled = true,
            MoveState::Failed(reason) => action.fail_move(&reason),
        }
        self.add_bulk_action(action);
    }

    /// Applies a `MoveStep` record. A step proposed just before the level was raised advances the task's bulk action.
    pub(in crate::apply) fn move_step(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        task: u64,
        offsets: &[Offset],
        next: Offset,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let Some(key) = self.bulk_action_of_move(id, task) else {
            return self.legacy_move_step(at, id, task, offsets, next, out);
        };
        self.bulk_action_step(at, key, offsets.iter().copied(), &[], next, out);
        Applied::Done
    }

    /// Moves one message. Returns false if it must stay or is gone, and an error if it has nowhere to go.
    pub(in crate::apply) fn move_one(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        offset: u64,
        destination: Option<TopicId>,
        out: &mut Vec<Effect>,
    ) -> Result<bool, &'static str> {
        let Some(sub) = self.subscriptions.get(&id) else {
            return Ok(false);
        };
        let topic = sub.topic;
        let exists = self.topics.get(&topic).is_some_and(|topic| offset < topic.next);
        if !exists || sub.is_finished(offset) || sub.leases.get(offset).is_some() {
            return Ok(false);
        }
        let keeps_order = self.has_level(Level::Holds);
        if keeps_order && sub.has_predecessor(offset) {
            return Ok(false);
        }
        // A copy at the end of the topic would follow the messages of its key that were sent after it.
        let is_return = |to: &TopicId| keeps_order && self.has_failed_in_order(id, offset, *to);
        let Some(destination) = destination.filter(|to| !is_return(to)) else {
            if self.dead_letter_at(topic, Offset(offset)).is_none() {
                return Err(
                    "a message was sent to this queue directly, so it has no source; name a destination",
                );
            }
            if !self.can_arrive(topic, offset, RedriveTarget::Subscription) {
                return Err(NO_ROOM);
            }
            // Return the message only to the subscription in which it failed. If that no longer
            // exists, return it to the whole topic.
            let is_moved = self.redrive_one(at, topic, offset, RedriveTarget::Subscription, out)
                || self.redrive_one(at, topic, offset, RedriveTarget::Topic, out);
            return is_moved
                .then_some(true)
                .ok_or("the source of a message has been deleted; name a destination");
        };
        let Some(target) = self.topics.get(&destination) else {
            return Err("the destination has been deleted");
        };
        let body = self.body_of(topic, Offset(offset));
        let size = self.reference_size(topic, offset);
        let letter = self.dead_letter_at(topic, Offset(offset));
        if self.is_unreleased(body) || letter.is_some_and(|it| self.is_needed_by_group(&it)) {
            return Ok(false);
        }
        if self.has_level(Level::Accounting) && !self.has_room(target, Usage::of(1, size.exact)) {
            return Err(NO_ROOM);
        }
        let overrides = match self.dead_letter_at(topic, Offset(offset)) {
            _ if !self.has_level(Level::Tasks) => Overrides::default(),
            Some(letter) => letter.overrides,
            None => {
                let retry = sub.retries.get(offset).unwrap_or_default();
                self.overrides(sub, offset, &retry).lasting()
            }
        };
        // Each topic salts the digests of its coalesce keys. A moved job therefore coalesces only
        // with jobs that were first sent to the same topic as it was.
        let lineage = match self.dead_letter_at(topic, Offset(offset)) {
            Some(letter) if self.has_level(Level::Outages) => {
                self.lineage_of_letter(topic, offset, &letter)
            }
            _ => self.lineage_of(id, offset),
        };
        self.append_alias(at, destination, body, size, overrides, lineage);
        self.forget_retries(id, offset, offset + 1);
        self.finish(id, offset..offset + 1, Cause::Skipped);
        self.close(id, offset);
        Ok(true)
    }

    /// Returns whether a message of the queue `id` is a dead letter from the ordered queue of the topic `source`.
    fn has_failed_in_order(&self, id: SubscriptionId, offset: u64, source: TopicId) -> bool {
        let sub = &self.subscriptions[&id];
        let letter = self.dead_letter_at(sub.topic, Offset(offset));
        let origin = letter.and_then(|letter| self.subscriptions.get(&letter.subscription_id));
        origin.is_some_and(|it| it.topic == source && it.name == sub.name && it.is_ordered())
    }

    pub(in crate::apply) fn cancel_move(&mut self, id: SubscriptionId, task: u64) -> Applied {
        let view = match self.bulk_action_of_move(id, task) {
            Some(key) => {
                self.cancel_bulk_action(key);
                self.bulk_actions.all.get(&key).and_then(MoveView::of)
            }
            None => self.legacy_cancel_move(id, task),
        };
        let text = "no running move task has this id; list the queue's tasks to find it";
        view.map_or_else(|| Applied::error(ErrorCode::OffsetOutOfRange, text), Applied::Move)
    }

    /// Forgets the move tasks of a subscription that has been deleted.
    pub(in crate::apply) fn forget_moves(&mut self, id: SubscriptionId) {
        for key in Vec::from_iter(self.bulk_actions.moves(id).map(|(key, _)| key)) {
            self.bulk_actions.all.remove(&key);
            self.scheduler.bulk_actions_to_read.remove(&key);
            self.dirty.mark(dirty::BULK_ACTIONS);
        }
    }

    /// Returns the number of a running move task's bulk action.
    fn bulk_action_of_move(&self, id: SubscriptionId, task: u64) -> Option<u64> {
        let (key, action) = self.bulk_actions.moves(id).next()?;
        (action.is_running() && action.task.as_ref()?.started_at.0 == task).then_some(key)
    }
}
