//! A bulk action: one change to every match of a selection, made in logged steps that survive restarts and failovers.

use std::ops::Range;

use millpond_protocol::call::{BulkActionState, BulkActionStatus, Selection};
use millpond_protocol::filter::Filter;
use millpond_protocol::{SubscriptionId, Timestamp, TopicId};
use serde::{Deserialize, Serialize};

use crate::limits::BULK_ACTION_STEP_MAX;
use crate::record::{BulkActionPlan, BulkActionRate, Change, Collection};

const ERASED_TEXT: &str = "(erased)";

/// A bulk action that changes every match in `first..end`. Invariant: `first <= next <= end`.
///
/// The serialized fields are those of data format 7. From `Level::Causes` on, a snapshot adds `counted` and `task`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BulkAction {
    pub plan: BulkActionPlan,
    pub first: u64,
    /// The next offset to examine.
    pub next: u64,
    pub end: u64,
    pub changed: u64,
    pub skipped: u64,
    pub is_cancelled: bool,
    /// The matches that were counted at the start, up to the limit. It is 0 if they were not counted.
    #[serde(skip)]
    pub counted: u64,
    #[serde(skip)]
    pub task: Option<MoveDetails>,
    /// From `Level::Tasks` on, the earliest time for the next step after a startup, if the rate is not per second.
    #[serde(skip)]
    pub resumes_at: Option<Timestamp>,
    #[serde(skip)]
    pub pace: BulkActionPace,
}

/// The additional state of an SQS move task, which is a redrive of a subscription's waiting messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveDetails {
    /// Also its ID in the SQS API.
    pub started_at: Timestamp,
    /// `None` returns each dead letter to where it failed.
    pub destination: Option<(TopicId, String)>,
    /// Why it has stopped at a message that has nowhere to go.
    pub failure: Option<String>,
}

/// The bulk actions that share the limits on how many run and how many are remembered.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Pool {
    Edits,
    Redrives,
    Moves(SubscriptionId),
}

/// Volatile: when the next step may be proposed, and whether one is under way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BulkActionPace {
    pub not_before: Timestamp,
    pub proposed: bool,
}

impl BulkAction {
    pub fn new(plan: BulkActionPlan, offsets: Range<u64>) -> Self {
        Self {
            plan,
            first: offsets.start,
            next: offsets.start,
            end: offsets.end,
            changed: 0,
            skipped: 0,
            is_cancelled: false,
            counted: 0,
            task: None,
            resumes_at: None,
            pace: BulkActionPace::default(),
        }
    }

    /// Ends the bulk action, and counts the matches that it has not changed as skipped.
    pub fn skip_rest(&mut self) {
        self.next = self.end;
        self.skipped = self.counted.saturating_sub(self.changed);
    }

    /// Ends a move task with this reason. It does nothing to other bulk actions, which go on after a match that they
    /// cannot change.
    pub fn fail_move(&mut self, reason: &str) {
        if let Some(task) = &mut self.task {
            task.failure.get_or_insert_with(|| reason.to_owned());
            self.skip_rest();
        }
    }

    /// Returns its selection without the texts that it has looked for, if it has ended and still has any. They are parts of
    /// jobs, such as a customer's address. The names of tasks stay.
    pub fn erased_selection(&self) -> Option<Selection> {
        let mut erased = (!self.is_running()).then(|| self.plan.selection.clone())?;
        let conditions = self.plan.selection.filter.conditions();
        let (of_task, others): (Vec<_>, Vec<_>) =
            conditions.partition(|it| it.starts_with("millpond-task="));
        if !others.is_empty() {
            erased.filter = Filter::new(of_task).unwrap_or_default();
            erased.search.get_or_insert_default();
        }
        let texts = [
            &mut erased.search,
            &mut erased.error,
            &mut erased.error_contains,
            &mut erased.error_shape,
        ];
        for text in texts.into_iter().flatten() {
            ERASED_TEXT.clone_into(text);
        }
        (erased != self.plan.selection).then_some(erased)
    }

    pub fn is_running(&self) -> bool {
        !self.is_cancelled && self.next < self.end && self.changes_left() > 0
    }

    /// Returns the number of changes that its limit still allows.
    pub fn changes_left(&self) -> u64 {
        let limit = self.plan.limit.unwrap_or(u64::MAX);
        limit.saturating_sub(self.changed)
    }

    pub fn pool(&self) -> Pool {
        match (&self.plan.collection, &self.plan.change) {
            (Collection::Subscription(id), _) if self.task.is_some() => Pool::Moves(*id),
            (_, Change::Redrive(_)) => Pool::Redrives,
            _ => Pool::Edits,
        }
    }

    /// Returns the topic that a move task has named as its destination.
    pub fn destination(&self) -> Option<TopicId> {
        Some(self.task.as_ref()?.destination.as_ref()?.0)
    }

    pub fn status(&self, number: u64) -> BulkActionStatus {
        let mut status = BulkActionStatus::default();
        status.job = number;
        status.topic.clone_from(&self.plan.topic);
        status.subscription.clone_from(&self.plan.subscription);
        status.edit = self.plan.change.edit();
        status.selection.clone_from(&self.plan.selection);
        // A list of bulk actions has no room for their sets.
        status.selection.counted = None;
        (status.rate_per_s, status.rate_per_hour, status.rate_per_day) = self.plan.rate.fields();
        status.changed = self.changed;
        status.skipped = self.skipped;
        let found = self.changed.saturating_add(self.skipped);
        status.total = self.counted.max(found).min(self.plan.limit.unwrap_or(u64::MAX));
        let [done, all] = if found < self.counted {
            [found, self.counted]
        } else {
            [self.next, self.end].map(|at| at.saturating_sub(self.first))
        };
        let percent = (done.saturating_mul(100) / all.max(1)).min(100) as u32;
        (status.state, status.percent) = match (self.is_running(), self.is_cancelled) {
            (true, _) => (BulkActionState::Running, percent),
            (false, true) => (BulkActionState::Cancelled, percent),
            (false, false) => (BulkActionState::Finished, 100),
        };
        if status.state == BulkActionState::Finished {
            // Some matches may have been removed before the bulk action reached them.
            status.skipped = self.skipped.max(self.counted.saturating_sub(self.changed));
        }
        status
    }
}

impl BulkActionPace {
    /// Returns the pace after a startup. The time of the last step may be unknown, so a bulk action with a rate pauses
    /// briefly.
    pub fn resumed(rate: BulkActionRate, now: Timestamp) -> Self {
        let gap_ms = rate.per_day().map_or(0, |rate| (86_400_000 / rate.max(1)).clamp(100, 1_000));
        Self { not_before: now.plus_ms(gap_ms), proposed: false }
    }

    /// Returns the number of messages that one step may change. With a rate, that is a tenth of a second's quota.
    pub fn step_max(rate: BulkActionRate) -> usize {
        let quota = rate.per_day().map_or(u64::MAX, |rate| rate / 864_000);
        quota.clamp(1, BULK_ACTION_STEP_MAX as u64) as usize
    }

    /// Notes that a step is under way.
    pub fn begin(&mut self, now: Timestamp) {
        self.proposed = true;
        self.not_before = now;
    }

    /// Delays the next step by the time that `count` changes take at this rate.
    pub fn charge(&mut self, count: usize, rate: BulkActionRate) {
        self.not_before = Self::after(self.not_before, count, rate);
    }

    /// Returns when the time is over that `count` changes take at this rate.
    pub fn after(from: Timestamp, count: usize, rate: BulkActionRate) -> Timestamp {
        let us = rate.per_day().map_or(0, |rate| count as u64 * 86_400_000_000 / rate.max(1));
        Timestamp(from.0.saturating_add(us))
    }
}
