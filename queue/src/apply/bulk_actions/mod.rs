//! Starts, advances and cancels bulk actions: edits of many messages, redrives, purges of dead letters and SQS move tasks.
//!
//! A step changes its messages and moves the bulk action's cursor in one record, and checks each message again.

mod edits;
mod moves;
mod redrive;

use millpond_protocol::call::EditResult;
use millpond_protocol::{ErrorCode, Offset, Timestamp};

pub(super) use self::redrive::RedriveRequest;
use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::limits::MOVE_TASKS_MAX;
use crate::planted::{self, Bug};
use crate::queue::{Queue, RecordMeta};
use crate::record::{BulkActionPlan, BulkActionRate, Change, LetterCounts};
use crate::rules::errors::unknown_bulk_action;
use crate::state::bulk_actions::action::{BulkAction, BulkActionPace, Pool};
use crate::state::bulk_actions::table::{FINISHED_BULK_ACTIONS_MAX, RUNNING_BULK_ACTIONS_MAX};
use crate::state::dead_letter::DeadLetterMatcher;
use crate::state::dirty;
use crate::state::topic::Topic;
use crate::state::volatile::timers::Timer;

/// The number of extra slots, beyond `RUNNING_BULK_ACTIONS_MAX`, that are reserved for plain
/// purges. A large `DeadPurge` request runs as a bulk action, and must not fail because of slow
/// bulk actions that its client knows nothing about.
const PURGE_SLOTS: usize = 64;
const FILTERED_OUT: &str = "the destination's filter would discard a message; change the filter, or name another destination";

impl Queue {
    /// Starts a bulk action. If the caller has already counted the matching dead letters, it passes
    /// `counts`, and they are not counted again.
    pub(super) fn start_bulk_action(
        &mut self,
        plan: &BulkActionPlan,
        counts: Option<LetterCounts>,
    ) -> Applied {
        let mut action = BulkAction::new(plan.clone(), self.offsets_of(&plan.collection));
        let is_plain = !plan.selection.tests_content() && !plan.selection.tests_failure();
        let is_plain_purge =
            is_plain && plan.change == Change::Purge && plan.rate == BulkActionRate::Unlimited;
        let limit = RUNNING_BULK_ACTIONS_MAX + if is_plain_purge { PURGE_SLOTS } else { 0 };
        let pool = self.pool_of(&action);
        let running =
            self.bulk_actions.running().filter(|(_, action)| self.pool_of(action) == pool);
        if running.count() >= limit {
            let noun = if pool == Pool::Redrives { "redrives" } else { "bulk actions" };
            let message = format!(
                "the limit of {limit} concurrent {noun} is reached; wait for one or cancel one"
            );
            return Applied::error(ErrorCode::LimitReached, message);
        }
        if self.has_level(Level::Causes)
            && let Some((dead, topic, subscription)) = plan.counted_source()
            && let Some(dead) = self.topics.get(&dead)
        {
            let matcher = DeadLetterMatcher::of(topic, subscription, plan.selection.clone());
            let counts = counts.unwrap_or_else(|| self.count_letters(dead, &matcher));
            action.counted = counts.matching.min(action.changes_left());
            // Only the count of a plain selection is exact. A count by failure misses the dead
            // letters whose error text is only in the log, so such an action must run even if none
            // were counted.
            if is_plain && counts.redrivable == 0 {
                action.skip_rest();
            }
        }
        self.add_bulk_action(action)
    }

    pub(super) fn add_bulk_action(&mut self, action: BulkAction) -> Applied {
        self.bulk_actions.next += 1;
        self.store_bulk_action(self.bulk_actions.next, action)
    }

    /// Changes the messages at `offsets`, counts the messages at `skipped` as skipped, and moves
    /// the bulk action's cursor to `next`.
    pub(super) fn bulk_action_step(
        &mut self,
        at: RecordMeta,
        key: u64,
        offsets: impl ExactSizeIterator<Item = Offset>,
        skipped: &[Offset],
        next: Offset,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let Some(mut action) = self.bulk_actions.all.remove(&key) else {
            return Applied::Error(unknown_bulk_action(key));
        };
        if !action.is_running() {
            return self.store_bulk_action(key, action);
        }
        action.pace.proposed = false;
        action.pace.charge(offsets.len(), action.plan.rate);
        if let rate @ (BulkActionRate::PerHour(_) | BulkActionRate::PerDay(_)) = action.plan.rate
            && self.has_level(Level::Tasks)
        {
            action.resumes_at = Some(BulkActionPace::after(at.timestamp, offsets.len(), rate));
        }
        // Offsets before the cursor belong to a step that was proposed twice.
        let remaining = action.next..action.end;
        // A move task stops at the first message that it cannot move, which keeps the order of the rest.
        let stop = skipped.first().filter(|_| action.task.is_some());
        for offset in offsets.filter(|offset| remaining.contains(&offset.0)) {
            if action.is_running() && stop.is_none_or(|stop| offset < *stop) {
                self.change_match(at, &mut action, offset.0, out);
            }
        }
        for _ in skipped.iter().filter(|offset| remaining.contains(&offset.0)) {
            action.skipped += 1;
            action.fail_move(FILTERED_OUT);
        }
        action.next = next.0.clamp(action.next, action.end);
        self.store_bulk_action(key, action)
    }

    fn change_match(
        &mut self,
        at: RecordMeta,
        action: &mut BulkAction,
        offset: u64,
        out: &mut Vec<Effect>,
    ) {
        if let Pool::Moves(id) = action.pool() {
            match self.move_one(at, id, offset, action.destination(), out) {
                Ok(is_moved) => {
                    action.changed += u64::from(is_moved);
                    self.stats.counters.redriven += u64::from(is_moved);
                }
                Err(reason) => action.fail_move(reason),
            }
            // Other messages may have been blocked by this one's retry, or by a session being drained for it.
            return self.wake(id);
        }
        let plan = &action.plan;
        if self.has_left_selection(plan, offset, at.timestamp) {
            action.skipped += 1;
            return;
        }
        match self.edit_one(at, &plan.collection, &plan.change, offset, out) {
            EditResult::Changed => action.changed += 1,
            EditResult::Leased
            | EditResult::NotFound
            | EditResult::Unsorted
            | EditResult::NoRoom
            | EditResult::WaitsForParts
            | EditResult::PartsForbidden
            | EditResult::Handled => action.skipped += 1,
            _ => {}
        }
    }

    pub(super) fn cancel_bulk_action(&mut self, key: u64) -> Applied {
        if let Some(mut action) = self.bulk_actions.all.remove(&key) {
            action.is_cancelled |= action.is_running();
            return self.store_bulk_action(key, action);
        }
        self.legacy_redrive_cancel(key);
        match self.bulk_action_status(key) {
            Ok(status) => Applied::BulkAction(Box::new(status)),
            Err(error) => Applied::Error(error),
        }
    }

    /// Resets the pace of every bulk action after a startup or a failover.
    pub(super) fn resume_bulk_actions(&mut self, now: Timestamp) {
        if planted::is(Bug::RestartForgetsJobs) {
            self.bulk_actions
                .all
                .retain(|_, action| !action.is_running() || action.pool() != Pool::Edits);
        }
        let running = self.bulk_actions.all.iter_mut().filter(|(_, action)| action.is_running());
        // A move task resumes without waiting for its rate limit, as it did in earlier releases.
        let running = running.map(|(key, action)| match action.task {
            Some(_) => (key, &mut action.pace, BulkActionRate::Unlimited, None),
            None => (key, &mut action.pace, action.plan.rate, action.resumes_at),
        });
        for (key, pace, rate, resumes_at) in running {
            *pace = BulkActionPace::resumed(rate, now);
            pace.not_before = pace.not_before.max(resumes_at.unwrap_or(now));
            self.scheduler.timers.arm(Timer::BulkAction(*key), pace.not_before);
        }
    }

    /// Puts a bulk action into the table, and schedules its next step.
    fn store_bulk_action(&mut self, key: u64, mut action: BulkAction) -> Applied {
        let status = Box::new(action.status(key));
        self.scheduler.bulk_actions_to_read.remove(&key);
        if action.is_running() {
            let due = action.pace.not_before.max(self.last);
            self.scheduler.timers.arm(Timer::BulkAction(key), due);
        } else {
            action.plan.selection.counted = None;
            self.scheduler.timers.drop(Timer::BulkAction(key));
            self.forget_oldest_bulk_action(self.pool_of(&action));
        }
        self.bulk_actions.all.insert(key, action);
        self.dirty.mark(dirty::BULK_ACTIONS);
        Applied::BulkAction(status)
    }

    /// Makes room in a pool for one more bulk action that has ended.
    fn forget_oldest_bulk_action(&mut self, pool: Pool) {
        let kept = match pool {
            Pool::Moves(_) => MOVE_TASKS_MAX,
            Pool::Edits | Pool::Redrives => FINISHED_BULK_ACTIONS_MAX,
        };
        let newest_first = self.bulk_actions.all.iter().rev();
        let ended =
            newest_first.filter(|(_, action)| !action.is_running() && self.pool_of(action) == pool);
        for key in Vec::from_iter(ended.skip(kept - 1).map(|(key, _)| *key)) {
            self.bulk_actions.all.remove(&key);
        }
    }

    fn pool_of(&self, action: &BulkAction) -> Pool {
        if self.has_level(Level::Causes) { action.pool() } else { Pool::Edits }
    }

    pub(super) fn count_letters(
        &self,
        dead: &Topic,
        matcher: &DeadLetterMatcher<'_>,
    ) -> LetterCounts {
        let mut counts = LetterCounts::default();
        // Only a subscription of the dead-letter topic can handle a dead letter.
        if dead.subscriptions.is_empty() {
            counts.matching = matcher.count(&dead.dead_letters);
            counts.redrivable = counts.matching;
            return counts;
        }
        for (offset, _) in matcher.select(&dead.dead_letters) {
            counts.add(self.is_redrivable(dead, offset));
        }
        counts
    }
}
