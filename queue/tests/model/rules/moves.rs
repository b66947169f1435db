//! The model's rules for move tasks. A task moves every message that waits when it is reached, each exactly once.

use millpond_protocol::control::RedriveTarget;
use millpond_protocol::{ErrorCode, Offset, SubscriptionId, Timestamp, TopicId};
use millpond_queue::{Applied, MoveState, MoveView};

use crate::coverage::Rule;
use crate::rules::apply::{Observed, reasons};
use crate::state::*;

#[derive(Clone, Debug)]
pub struct Move {
    pub view: MoveView,
    destination: Option<TopicId>,
    /// The offsets that the task has yet to examine.
    next: u64,
    end: u64,
}

impl Model {
    pub fn start_move(
        &mut self,
        id: SubscriptionId,
        destination: Option<TopicId>,
        rate_per_s: Option<u32>,
        applied: &Observed<'_>,
    ) {
        let Some(sub) = self.subs.get(&id) else {
            applied.accepted(&[ErrorCode::UnknownSubscription]);
            return;
        };
        let is_missing = destination.is_some_and(|topic| !self.topics.contains_key(&topic));
        if !applied.accepted(&reasons(&[
            (!sub.is_queue(), ErrorCode::WrongMode),
            (sub.running_move().is_some(), ErrorCode::AlreadyExists),
            (destination == Some(sub.topic), ErrorCode::InvalidPolicy),
            (is_missing, ErrorCode::UnknownTopic),
        ])) {
            return;
        }
        let Applied::Move(started) = applied.outcome else {
            panic!("a move must return its task: {:?}", applied.outcome);
        };
        let view = MoveView {
            id: started.id,
            destination: destination.map(|topic| self.topics[&topic].name.clone()),
            rate_per_s,
            started_at: applied.stamp,
            total: sub.count(Item::is_waiting),
            moved: 0,
            state: MoveState::Running,
        };
        assert_eq!(*started, view);
        let mut task = Move {
            view,
            destination,
            next: sub.items.iter().take_while(|i| i.is_finished()).count() as u64,
            end: sub.items.len() as u64,
        };
        if task.next == task.end {
            task.view.state = MoveState::Completed;
        }
        let bulk_action = applied.core.list_bulk_actions(&Default::default()).pop().unwrap().job;
        self.move_actions.insert(bulk_action, (id, started.id));
        self.fresh_id(5, started.id);
        self.subs.get_mut(&id).unwrap().moves.push(task);
    }

    pub fn cancel_move(&mut self, id: SubscriptionId, task: u64, applied: &Observed<'_>) {
        let running = self.running_move(id, task);
        let refusals = reasons(&[(running.is_none(), ErrorCode::OffsetOutOfRange)]);
        if let (true, Some(task)) = (applied.accepted(&refusals), running) {
            task.view.state = MoveState::Cancelled;
            assert_eq!(*applied.outcome, Applied::Move(task.view.clone()));
            self.reached.insert(Rule::MoveCancelled);
        }
    }

    pub fn move_step(
        &mut self,
        id: SubscriptionId,
        number: u64,
        offsets: &[Offset],
        next: Offset,
        applied: &Observed<'_>,
    ) {
        let Some(mut task) = self.running_move(id, number).cloned() else {
            return;
        };
        task.next = next.0;
        if task.next >= task.end {
            task.view.state = MoveState::Completed;
        }
        for offset in offsets {
            // The message may have been taken or finished since the step was proposed.
            if !self.item(id, offset.0).is_waiting() {
                continue;
            }
            let is_moved = match task.destination {
                Some(topic) => self.move_to(id, offset.0, topic, applied),
                None => self.move_back(id, offset.0, applied),
            };
            if !is_moved {
                task.view.state = applied.core.moves(id).remove(0).state;
                assert!(matches!(task.view.state, MoveState::Failed(_)), "{task:?}");
                self.reached.insert(Rule::MoveFailed);
                break;
            }
            task.view.moved += 1;
            self.counts.redriven += 1;
        }
        *self.running_move(id, number).unwrap() = task;
    }

    /// Appends a message to `topic` as a new one with the same body. Returns false if the topic is gone or full.
    fn move_to(
        &mut self,
        id: SubscriptionId,
        at: u64,
        topic: TopicId,
        applied: &Observed<'_>,
    ) -> bool {
        let bytes = self.message(&self.subs[&id], at).bytes;
        if !self.topics.contains_key(&topic) || !self.has_room(topic, Some(bytes)) {
            return false;
        }
        let moved = self.message(&self.subs[&id], at);
        let own = moved.letter.as_ref().map(|letter| letter.own);
        let (max_attempts, initial_ms) = own.unwrap_or((moved.max_attempts, moved.initial_ms));
        let message = Message {
            published: applied.stamp,
            delay_ms: 0,
            moved_to: None,
            ttl_ms: 0,
            max_attempts,
            initial_ms,
            letter: None,
            copy: true,
            ..*moved
        };
        self.add_message(topic, message);
        self.item(id, at).state = State::Gone;
        self.reached.insert(Rule::MovedToDestination);
        true
    }

    /// Returns a dead letter to the subscription in which it failed, or else to that topic. Returns false if the
    /// message is no dead letter, if both are gone, or if the topic is full.
    fn move_back(&mut self, id: SubscriptionId, at: u64, applied: &Observed<'_>) -> bool {
        let sub = &self.subs[&id];
        let letter = self.message(sub, at).letter.as_ref();
        if !letter.is_some_and(|letter| self.topics.contains_key(&letter.topic))
            || !self.can_arrive(sub.topic, at, RedriveTarget::Subscription)
        {
            return false;
        }
        let letter = self.take_letter(sub.topic, at, applied).unwrap();
        if self.subs.contains_key(&letter.sub) {
            self.revive(letter.sub, &letter, applied)
        } else {
            self.copy(letter.topic, &letter, applied)
        }
        self.reached.insert(Rule::MovedBack);
        true
    }

    /// Checks that a step keeps to the task's rate and holds exactly the waiting messages of its range.
    pub fn check_move_step(
        &self,
        bulk_action: u64,
        offsets: &[Offset],
        next: Offset,
        now: Timestamp,
    ) {
        let (subscription, task) = &self.move_actions[&bulk_action];
        let sub = &self.subs[subscription];
        let running = sub.running_move().expect("the task is running");
        assert_eq!(running.view.id, *task);
        assert!(!self.is_step_pending(*task), "two steps of {running:?}");
        let range = running.next..next.0.min(running.end);
        let waiting = range.filter(|at| sub.items[*at as usize].is_waiting());
        assert_eq!(offsets, waiting.map(Offset).collect::<Vec<_>>(), "{sub:?}");
        if let Some(rate) = running.view.rate_per_s.map(u64::from) {
            let ms = now.ms_since(running.view.started_at) + 1;
            // Each step is paid for afterwards, and a restart forgets the last one.
            let unpaid = (rate / 10).max(1) * u64::from(self.recovery_epoch);
            let moved = running.view.moved + offsets.len() as u64;
            assert!(moved <= rate * ms / 1_000 + unpaid, "too fast: {running:?}");
        }
    }

    /// Checks that every task without a rate limit has a step under way.
    pub fn check_no_move_left(&self) {
        for task in self.subs.values().filter_map(Sub::running_move) {
            let is_paced = task.view.rate_per_s.is_some();
            assert!(is_paced || self.is_step_pending(task.view.id), "{task:?}");
        }
    }

    fn is_step_pending(&self, number: u64) -> bool {
        let mut all = self.move_actions.iter();
        all.any(|(bulk_action, (_, task))| *task == number && self.has_pending_step(*bulk_action))
    }

    fn running_move(&mut self, id: SubscriptionId, number: u64) -> Option<&mut Move> {
        let last = self.subs.get_mut(&id)?.moves.last_mut();
        last.filter(|task| task.view.id == number && task.view.state == MoveState::Running)
    }
}

impl Sub {
    pub fn running_move(&self) -> Option<&Move> {
        let last = self.moves.last();
        last.filter(|task| task.view.state == MoveState::Running)
    }
}
