//! The model's rules for an operator's edits and their bulk actions (I15).

use millpond_protocol::call::{BulkActionState, EditResult, PendingState};
use millpond_protocol::control::{DeadReason, RedriveTarget};
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};
use millpond_queue::{Applied, BulkActionPlan, Change, Collection, EditItem, EditRecord, Record};

use crate::coverage::Rule;
use crate::rules::apply::Observed;
use crate::state::*;

/// A bulk action that changes every match in `next..end`.
#[derive(Clone, Debug)]
pub struct BulkAction {
    pub plan: BulkActionPlan,
    pub next: u64,
    pub end: u64,
    changed: u64,
    skipped: u64,
    /// The matches that a redrive had at its start.
    counted: u64,
    is_cancelled: bool,
    started_at: Timestamp,
}

impl BulkAction {
    pub fn state(&self) -> BulkActionState {
        match self.next < self.end && !self.is_at_limit() {
            _ if self.is_cancelled => BulkActionState::Cancelled,
            true => BulkActionState::Running,
            false => BulkActionState::Finished,
        }
    }

    /// Returns its state, and the numbers of changed and of skipped messages.
    pub fn progress(&self) -> (BulkActionState, u64, u64) {
        let missed = match self.state() {
            BulkActionState::Finished => self.counted.saturating_sub(self.changed),
            _ => 0,
        };
        (self.state(), self.changed, self.skipped.max(missed))
    }

    fn is_at_limit(&self) -> bool {
        self.plan.limit == Some(self.changed)
    }
}

impl Model {
    pub fn apply_edits(&mut self, record: &EditRecord, applied: &Observed<'_>) {
        if let Some((bulk_action, offsets, next)) = step_of(record) {
            if self.redrives.contains_key(&bulk_action) {
                return self.redrive_step(bulk_action, &offsets, next, applied);
            }
            if let Some(&(sub, task)) = self.move_actions.get(&bulk_action) {
                return self.move_step(sub, task, &offsets, next, applied);
            }
        }
        match (record, applied.outcome) {
            (EditRecord::Edit { collection, change, items }, Applied::Edited(found)) => {
                let edit = |item: &EditItem| {
                    (item.offset, self.edit(collection, change, item.offset.0, applied))
                };
                let expected: Vec<_> = items.iter().map(edit).collect();
                let found: Vec<_> = found.iter().map(|one| (one.offset, one.result)).collect();
                assert_eq!(found, expected, "{record:?}");
            }
            (EditRecord::StartBulkAction(plan), Applied::BulkAction(status)) => {
                self.fresh_id(4, status.job);
                let (next, end) = self.range_of(&plan.collection);
                let mut bulk_action = BulkAction {
                    plan: plan.clone(),
                    next,
                    end,
                    changed: 0,
                    skipped: 0,
                    counted: status.total,
                    is_cancelled: false,
                    started_at: applied.stamp,
                };
                if let (Collection::DeadLetters { topic, .. }, Change::Redrive(_)) =
                    (&plan.collection, &plan.change)
                {
                    let matches = Vec::from_iter(
                        (next..end).filter(|at| self.is_selected(plan, *at, applied.stamp)),
                    );
                    assert_eq!(
                        status.total,
                        (matches.len() as u64).min(plan.limit.unwrap_or(u64::MAX))
                    );
                    if matches.iter().all(|at| self.is_handled(*topic, *at)) {
                        bulk_action.next = end;
                        bulk_action.skipped = status.total;
                    }
                }
                self.bulk_actions.insert(status.job, bulk_action);
            }
            (EditRecord::BulkActionStep { bulk_action, items, next }, Applied::BulkAction(_)) => {
                self.bulk_action_step(*bulk_action, items, *next, applied)
            }
            (
                EditRecord::BulkActionStepSkipping { bulk_action: key, items, expiring, next },
                Applied::BulkAction(_),
            ) => {
                let bulk_action = self.bulk_actions.get_mut(key).unwrap();
                assert!(
                    matches!(bulk_action.plan.change, Change::Reschedule(_) | Change::Redrive(_)),
                    "{bulk_action:?}"
                );
                if bulk_action.state() == BulkActionState::Running {
                    bulk_action.skipped +=
                        expiring.iter().filter(|at| at.0 >= bulk_action.next).count() as u64;
                }
                self.bulk_action_step(*key, items, *next, applied)
            }
            (EditRecord::CancelBulkAction { bulk_action }, Applied::BulkAction(_)) => {
                let bulk_action = self.bulk_actions.get_mut(bulk_action).unwrap();
                if bulk_action.state() == BulkActionState::Running {
                    bulk_action.is_cancelled = true;
                    self.reached.insert(Rule::BulkActionCancelled);
                }
            }
            (record, outcome) => panic!("{outcome:?} is no outcome of {record:?}"),
        }
    }

    /// Checks that a step which dispatch proposes for an edit names exactly the matches that it passes.
    pub fn check_edit_step(&self, key: u64, step: &EditRecord, now: Timestamp) {
        let bulk_action = &self.bulk_actions[&key];
        let (_, mut offsets, next) = step_of(step).unwrap();
        assert_eq!(bulk_action.state(), BulkActionState::Running);
        assert!(bulk_action.next < next.0 && next.0 <= bulk_action.end, "I15: {bulk_action:?}");
        if let EditRecord::BulkActionStepSkipping { expiring, .. } = step {
            offsets.extend(expiring);
        }
        for at in bulk_action.next..next.0 {
            // The model does not know a jittered due time yet.
            let is_jittered = matches!(bulk_action.plan.collection, Collection::Subscription(id)
                if self.subs.get(&id).is_some_and(|sub| matches!(sub.items[at as usize].state, State::Scheduled { from, to } if from != to)));
            let is_right =
                offsets.contains(&Offset(at)) == self.is_candidate(&bulk_action.plan, at, now);
            assert!(is_right || is_jittered, "{at} in {step:?} of {bulk_action:?}");
        }
    }

    pub fn has_pending_step(&self, key: u64) -> bool {
        self.pending.iter().any(|record| match record {
            Record::Edit(step) => step_of(step).is_some_and(|(bulk_action, ..)| bulk_action == key),
            _ => false,
        })
    }

    fn range_of(&self, collection: &Collection) -> (u64, u64) {
        let range = match collection {
            Collection::Delayed(id) | Collection::DeadLetters { topic: id, .. } => {
                self.topics.get(id).map(|topic| (topic.first, topic.next()))
            }
            Collection::Subscription(id) => {
                self.subs.get(id).map(|sub| (sub.unfinished_after(0), sub.items.len() as u64))
            }
        };
        range.unwrap_or_default()
    }

    /// Applies a step, whose messages may have changed since they were selected.
    fn bulk_action_step(
        &mut self,
        key: u64,
        items: &[EditItem],
        next: Offset,
        applied: &Observed<'_>,
    ) {
        let mut bulk_action = self.bulk_actions[&key].clone();
        if bulk_action.state() != BulkActionState::Running {
            return;
        }
        let plan = bulk_action.plan.clone();
        for at in items.iter().map(|item| item.offset.0) {
            if at < bulk_action.next {
                self.reached.insert(Rule::StepRepeated);
                continue;
            }
            if bulk_action.is_at_limit() {
                break;
            }
            let is_unfinished = matches!(plan.collection, Collection::Subscription(id)
                if self.subs.get(&id).is_some_and(|sub| !sub.items[at as usize].is_finished()));
            if is_unfinished && !self.is_selected(&plan, at, applied.stamp) {
                bulk_action.skipped += 1;
                self.reached.insert(Rule::LeftSelection);
                continue;
            }
            match self.edit(&plan.collection, &plan.change, at, applied) {
                EditResult::Changed => bulk_action.changed += 1,
                EditResult::Leased
                | EditResult::NotFound
                | EditResult::NoRoom
                | EditResult::Handled => bulk_action.skipped += 1,
                _ => {}
            }
        }
        bulk_action.next = bulk_action.next.max(next.0);
        if bulk_action.is_at_limit() {
            self.reached.insert(Rule::BulkActionLimited);
        }
        if bulk_action.started_at < self.started_at
            && bulk_action.state() == BulkActionState::Finished
        {
            self.reached.insert(Rule::BulkActionFinishedAfterRestart);
        }
        self.bulk_actions.insert(key, bulk_action);
    }

    /// Returns whether a bulk action's next step must name this offset.
    pub fn is_candidate(&self, plan: &BulkActionPlan, at: u64, now: Timestamp) -> bool {
        self.is_selected(plan, at, now)
            && match self.edit_result(&plan.collection, &plan.change, at, now) {
                EditResult::Changed
                | EditResult::NotFound
                | EditResult::NoRoom
                | EditResult::Handled => true,
                EditResult::Leased => plan.change != Change::RunNow,
                _ => false,
            }
    }

    fn is_selected(&self, plan: &BulkActionPlan, at: u64, now: Timestamp) -> bool {
        let selection = &plan.selection;
        if !selection.offsets.is_empty() && !selection.offsets.contains(&Offset(at)) {
            return false;
        }
        match &plan.collection {
            Collection::Delayed(id) => self
                .topics
                .get(id)
                .is_some_and(|topic| topic.messages[at as usize].ready_at() > now),
            Collection::Subscription(id) => self.subs.get(id).is_some_and(|sub| {
                let item = &sub.items[at as usize];
                let state = match self.available(sub, at) {
                    None => PendingState::Leased,
                    Some((due, _)) if due <= now => PendingState::Ready,
                    Some(_) if item.is_retrying => PendingState::Retrying,
                    Some(_) => PendingState::Delayed,
                };
                let code = item.history.last().map(|(.., code)| *code);
                !item.is_finished()
                    && selection.state.is_none_or(|wanted| wanted == state)
                    && (selection.code.is_none() || selection.code == code)
            }),
            dead => self.letter_in(dead, at).is_some_and(|letter| {
                selection.reason.is_none_or(|reason| letter.reasons == [reason])
            }),
        }
    }

    fn letter_in(&self, collection: &Collection, at: u64) -> Option<&ExpectedLetter> {
        let Collection::DeadLetters { topic, source_topic, subscription } = collection else {
            return None;
        };
        let letter = self.topics.get(topic)?.messages[at as usize].letter.as_ref();
        letter
            .filter(|letter| letter.topic_name == *source_topic && letter.sub_name == *subscription)
    }

    fn edit_result(
        &self,
        collection: &Collection,
        change: &Change,
        at: u64,
        now: Timestamp,
    ) -> EditResult {
        let result = match collection {
            Collection::Delayed(id) => self.result_in_topic(*id, at, now),
            Collection::Subscription(id) => self.result_in_subscription(*id, change, at, now),
            Collection::DeadLetters { topic, .. } => match (self.letter_in(collection, at), change)
            {
                (None, _) => Some(EditResult::Finished),
                (Some(_), Change::Redrive(_)) if self.is_handled(*topic, at) => {
                    Some(EditResult::Handled)
                }
                (Some(letter), Change::Redrive(RedriveTarget::Subscription))
                    if !self.subs.contains_key(&letter.sub) =>
                {
                    None
                }
                (Some(letter), Change::Redrive(_)) if !self.topics.contains_key(&letter.topic) => {
                    None
                }
                (Some(_), Change::Redrive(target)) if !self.can_arrive(*topic, at, *target) => {
                    Some(EditResult::NoRoom)
                }
                (Some(_), _) => Some(EditResult::Changed),
            },
        };
        result.unwrap_or(EditResult::NotFound)
    }

    /// Returns whether a message is handled, and every queue subscription that it has entered has finished it.
    fn has_run_everywhere(&self, id: TopicId, at: u64) -> bool {
        let has_entered = |sub: &&Sub| sub.topic == id && sub.is_queue() && sub.start <= at;
        let mut subs = self.subs.values().filter(has_entered);
        !self.is_unhandled(id, at) && subs.all(|sub| sub.items[at as usize].is_finished())
    }

    fn result_in_topic(&self, id: TopicId, at: u64, now: Timestamp) -> Option<EditResult> {
        let topic = self.topics.get(&id)?;
        let message = topic.messages.get(at as usize)?;
        let is_leased = |sub: &SubscriptionId| {
            let item = self.subs[sub].items.get(at as usize);
            item.is_some_and(|item| item.lease().is_some())
        };
        Some(
            if self.has_run_everywhere(id, at)
                || at < topic.first
                || topic.cancelled.contains(&at)
                || topic.gone.contains(&at)
            {
                EditResult::Finished
            } else if message.ready_at() <= now {
                EditResult::NotDelayed
            } else if self.subs_of(id).iter().any(is_leased) {
                EditResult::Leased
            } else {
                EditResult::Changed
            },
        )
    }

    fn result_in_subscription(
        &self,
        id: SubscriptionId,
        change: &Change,
        at: u64,
        now: Timestamp,
    ) -> Option<EditResult> {
        let sub = self.subs.get(&id).filter(|sub| at >= sub.start)?;
        let item = sub.items.get(at as usize)?;
        Some(match self.available(sub, at) {
            _ if *change == Change::RunAgain => self.result_of_running_again(sub, at),
            None if item.is_finished() => EditResult::Finished,
            None if *change == Change::CancelRunning => EditResult::Changed,
            None => EditResult::Leased,
            Some((due, _)) if due <= now && *change == Change::RunNow => EditResult::NotDelayed,
            Some(_) => EditResult::Changed,
        })
    }

    fn result_of_running_again(&self, sub: &Sub, at: u64) -> EditResult {
        let item = &sub.items[at as usize];
        let message = self.message(sub, at);
        let topic = &self.topics[&sub.topic];
        let is_stored = at >= topic.first && !topic.gone.contains(&at);
        let mut letters = self.letters();
        let is_dead = letters.any(|(_, _, letter)| (letter.sub, letter.offset) == (sub.id, at))
            || is_stored
                && (message.letter.is_some() || item.state == State::Dead && item.is_parked);
        let new_bytes = (!self.is_held(sub.topic, at)).then_some(message.bytes);
        if !item.is_finished() {
            EditResult::Unfinished
        } else if is_dead {
            EditResult::Dead
        } else if !is_stored && !topic.memory.trimmed.contains(&at) {
            EditResult::NotRetained
        } else if !self.has_room(sub.topic, new_bytes) {
            EditResult::NoRoom
        } else {
            EditResult::Changed
        }
    }

    /// Changes one message if it can be changed, and returns the result.
    fn edit(
        &mut self,
        collection: &Collection,
        change: &Change,
        at: u64,
        applied: &Observed<'_>,
    ) -> EditResult {
        let result = self.edit_result(collection, change, at, applied.stamp);
        let rule = match (result, collection) {
            (EditResult::Changed, Collection::Delayed(id)) => {
                self.edit_in_topic(*id, change, at, applied)
            }
            (EditResult::Changed, Collection::Subscription(id)) => {
                self.edit_in_subscription(*id, change, at, applied)
            }
            (EditResult::Changed, Collection::DeadLetters { topic, .. }) => {
                self.edit_letter(*topic, change, at, applied)
            }
            (EditResult::Leased, _) => Rule::EditOfLeased,
            _ => return result,
        };
        self.reached.insert(rule);
        result
    }

    fn edit_in_topic(
        &mut self,
        id: TopicId,
        change: &Change,
        at: u64,
        applied: &Observed<'_>,
    ) -> Rule {
        for sub in self.subs_of(id) {
            let item = self.subs[&sub].items.get(at as usize);
            // An untried message follows its topic's delay.
            if item.is_some_and(|item| {
                item.is_waiting() && (*change == Change::Cancel || !item.is_untried())
            }) {
                self.edit_in_subscription(sub, change, at, applied);
            }
        }
        let topic = self.topics.get_mut(&id).unwrap();
        if *change == Change::Cancel {
            topic.cancelled.insert(at);
            return Rule::DelayCancelled;
        }
        topic.messages[at as usize].moved_to = Some(due_of(change, applied.stamp));
        Rule::DelayMoved
    }

    fn edit_in_subscription(
        &mut self,
        id: SubscriptionId,
        change: &Change,
        at: u64,
        applied: &Observed<'_>,
    ) -> Rule {
        if self.is_proposed(id, at) {
            self.reached.insert(Rule::EditOvertakesLease);
        }
        let item = self.item(id, at);
        match change {
            Change::CancelRunning if item.lease().is_some() => {
                self.revoke(id, at, Ending::Cancelled);
                self.item(id, at).state = State::Gone;
                Rule::CancelledRunning
            }
            Change::Cancel | Change::CancelRunning => {
                item.state = State::Gone;
                Rule::Cancelled
            }
            Change::RunAgain => {
                item.redrives = 0;
                item.is_parked = false;
                item.has_run_again = true;
                self.make_ready_again(id, at, applied);
                Rule::RanAgain
            }
            Change::DeadLetter { .. } => {
                item.failed_at = Some(applied.place);
                self.dead_letter_message(id, at, vec![DeadReason::Rejected], applied);
                Rule::DeadLetteredByOperator
            }
            _ => {
                let due = due_of(change, applied.stamp);
                item.state = State::Scheduled { from: due, to: due };
                item.is_rescheduled = true;
                match change {
                    Change::RunNow => Rule::RunNow,
                    _ => Rule::Rescheduled,
                }
            }
        }
    }

    fn edit_letter(
        &mut self,
        dead: TopicId,
        change: &Change,
        at: u64,
        applied: &Observed<'_>,
    ) -> Rule {
        let letter = self.take_letter(dead, at, applied).unwrap();
        let Change::Redrive(target) = change else {
            self.counts.purged += 1;
            return Rule::PurgedByBulkAction;
        };
        match target {
            RedriveTarget::Subscription => self.revive(letter.sub, &letter, applied),
            RedriveTarget::Topic => self.copy(letter.topic, &letter, applied),
        }
        self.counts.redriven += 1;
        Rule::RedrivenByBulkAction
    }
}

/// Returns the new due time. The past means now.
fn due_of(change: &Change, now: Timestamp) -> Timestamp {
    match change {
        Change::Reschedule(due) => now.max(*due),
        _ => now,
    }
}

/// Returns the bulk action, the offsets to change and the next offset of a step.
pub fn step_of(record: &EditRecord) -> Option<(u64, Vec<Offset>, Offset)> {
    let (EditRecord::BulkActionStep { bulk_action, next, .. }
    | EditRecord::BulkActionStepSkipping { bulk_action, next, .. }) = record
    else {
        return None;
    };
    Some((*bulk_action, record.items().iter().map(|item| item.offset).collect(), *next))
}
