//! The facts about a queue's outage errors, from `Level::Outages` on. `pace.rs` draws the conclusions.
//!
//! A *streak* is the failures of a task, or of one fair key of a task, since its last success. A job is *failing* from
//! an outage error until it is finished or shows a sign of work. Invariants:
//!
//! - `failing` and `failing_by_age` have the same jobs: the members whose `Retry::failing_since` has a time.
//! - `Outages::failing` has their number for each task that has any.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use millpond_protocol::Timestamp;
use serde::{Deserialize, Serialize};

use super::{TaskId, Tasks};
use crate::record::{HeldJobs, Hold, KeyHash, OutageWaits};

/// With this many streaks in a queue, a new one replaces that of the key which has been quiet longest. That costs only the
/// pace of that key. Replaying a log depends on this value.
const STREAKS_MAX: usize = 1_024;

/// A task, or one of its fair keys.
pub type Scope = (TaskId, Option<KeyHash>);

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outages {
    pub streaks: BTreeMap<Scope, Streak>,
    /// As the leader has last logged them.
    pub waits: Option<OutageWaits>,
    /// The last resume of the queue, and those of single tasks since.
    resumed_at: Timestamp,
    tasks_resumed_at: BTreeMap<TaskId, Timestamp>,
    failing: BTreeMap<TaskId, u64>,
}

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Streak {
    pub since: Timestamp,
    pub last_at: Timestamp,
    /// The outage errors, and those among them that were the first of their job.
    pub errors: u32,
    pub first_errors: u32,
    /// The different jobs that have failed. Other errors count too under `breaker_after`.
    pub jobs: u32,
    /// In a task's streak, the fair key of all its failures, while they have the same.
    pub only_key: Option<KeyHash>,
    /// Set by a `Pace` record or by `breaker_after`.
    pub held: HeldJobs,
}

impl Outages {
    /// Returns the streak that a failure at `now` continues or begins.
    pub fn continue_streak(&mut self, scope: Scope, now: Timestamp) -> &mut Streak {
        if self.streaks.len() >= STREAKS_MAX && !self.streaks.contains_key(&scope) {
            let of_keys = self.streaks.iter().filter(|((_, key), _)| key.is_some());
            if let Some((&quietest, _)) = of_keys.min_by_key(|(_, it)| it.last_at) {
                self.streaks.remove(&quietest);
            }
        }
        let streak =
            self.streaks.entry(scope).or_insert(Streak { since: now, ..Streak::default() });
        streak.last_at = now;
        streak
    }

    /// Applies a `Pace` record.
    pub fn set_pace(&mut self, waits: OutageWaits, holds: &[Hold]) {
        self.waits = Some(waits);
        for hold in holds {
            if let Some(streak) = self.streaks.get_mut(&(TaskId(hold.task), hold.key))
                && streak.since == hold.since
            {
                streak.held = streak.held.max(hold.jobs);
            }
        }
    }

    pub fn note_success(&mut self, (task, key): Scope) {
        self.streaks.remove(&(task, None));
        self.streaks.remove(&(task, key));
    }

    /// Ends the streaks of a task and of its keys.
    pub fn end_streaks(&mut self, task: TaskId) {
        while let Some((&scope, _)) = self.streaks.range(scopes_of(task)).next() {
            self.streaks.remove(&scope);
        }
    }

    /// Forgets what depends on the lanes, which are about to be filled again.
    pub(super) fn forget_members(&mut self) {
        self.failing.clear();
        self.streaks.retain(|(_, key), _| key.is_none());
    }

    pub fn resumed_at(&self, task: TaskId) -> Timestamp {
        *self.tasks_resumed_at.get(&task).unwrap_or(&self.resumed_at)
    }

    /// Returns the streaks that concern a job: its task's, unless a single key has caused that, and its key's.
    pub fn streaks_of(&self, (task, key): Scope) -> impl Iterator<Item = (Scope, &Streak)> {
        let scopes = [(task, None)].into_iter().chain(key.map(|_| (task, key)));
        let found = scopes.filter_map(|scope| Some((scope, self.streaks.get(&scope)?)));
        found.filter(|(_, it)| it.only_key.is_none())
    }

    /// Returns whether a task has a failing job or a streak.
    pub fn concern(&self, task: TaskId) -> bool {
        self.has_failing_jobs(task) || self.streaks.range(scopes_of(task)).next().is_some()
    }

    /// Returns the tasks that have failing jobs.
    pub fn failing_tasks(&self) -> impl Iterator<Item = TaskId> {
        self.failing.keys().copied()
    }

    pub fn failing_jobs(&self, task: TaskId) -> u64 {
        self.failing.get(&task).copied().unwrap_or(0)
    }

    pub fn has_failing_jobs(&self, task: TaskId) -> bool {
        self.failing.contains_key(&task)
    }
}

impl Tasks {
    /// Ends a task's outage at an operator's request, and restarts the clocks of its jobs.
    pub fn resume(&mut self, id: TaskId, now: Timestamp) {
        self.row_mut(id).breaker.reset();
        if !self.is_legacy {
            self.outages.end_streaks(id);
            self.outages.tasks_resumed_at.insert(id, now);
        }
    }

    /// Does the same for all tasks.
    pub fn resume_all(&mut self, now: Timestamp) {
        self.stored_mut().failing = 0;
        self.end_outages();
        if !self.is_legacy {
            self.outages.tasks_resumed_at.clear();
            self.outages.resumed_at = now;
        }
    }

    pub fn end_outages(&mut self) {
        self.rows_mut().for_each(|task| task.breaker.reset());
        self.outages.streaks.clear();
    }

    /// Replaces the breakers of level 4. An outage goes on, and every job's clock starts at its next outage error.
    pub fn upgrade(&mut self, now: Timestamp) {
        self.is_legacy = false;
        self.is_changed = true;
        self.marks.clear();
        for (id, task) in (0..).map(TaskId).zip(&mut self.stored.rows) {
            task.marked = 0;
            if let Some(outage) = std::mem::take(&mut task.breaker).outage() {
                let streak = self.outages.continue_streak((id, None), now);
                streak.since = outage.since;
                if outage.is_holding {
                    streak.held = HeldJobs::All;
                }
                // The least that opened such a breaker.
                streak.errors = 2;
                streak.jobs = 1;
            }
        }
    }

    /// Notes that a member has been failing since `first_at`, unless that is known.
    pub fn note_failing(&mut self, id: TaskId, offset: u64, first_at: Timestamp) {
        if !self.failing.contains(offset) {
            self.failing.insert_new(offset, first_at.0);
            self.failing_by_age.insert_new(age_key(id, first_at, offset), ());
            *self.outages_mut().failing.entry(id).or_default() += 1;
        }
    }

    pub(super) fn forget_failing(&mut self, id: TaskId, offset: u64) {
        if let Some(count) = self.outages.failing.get_mut(&id)
            && let Some(first_at) = self.failing.remove(offset)
        {
            self.failing_by_age.delete(age_key(id, Timestamp(first_at), offset));
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.outages.failing.remove(&id);
            }
        }
    }

    pub fn outages_mut(&mut self) -> &mut Outages {
        self.is_changed = true;
        &mut self.outages
    }

    pub fn outages(&self) -> &Outages {
        &self.outages
    }

    /// Returns the number of a task's jobs that have been failing since `before` or longer, and since when the first has.
    pub fn failing_since(&self, id: TaskId, before: Timestamp) -> Option<(u64, Timestamp)> {
        let (first, _) = self.failing_by_age(id, before).next()?;
        Some((self.failing_by_age.count(age_keys(id, before)), first))
    }

    /// Returns those jobs, oldest first, each as the time since which it has been failing and its offset.
    pub(super) fn failing_by_age(
        &self,
        id: TaskId,
        before: Timestamp,
    ) -> impl Iterator<Item = (Timestamp, u64)> {
        let keys = self.failing_by_age.keys(age_keys(id, before));
        keys.map(|key| (Timestamp((key >> OFFSET_BITS) as u64), key as u64 & OFFSET_MAX))
    }

    /// Panics unless the indexes of the failing jobs agree with each other and with the tasks of the members.
    pub(super) fn check_failing(&self, tasks: &BTreeMap<u64, TaskId>) {
        let mut counts = BTreeMap::<_, u64>::new();
        for (offset, first_at) in self.failing.range(..) {
            let id = tasks[&offset];
            assert!(self.failing_by_age.contains(age_key(id, Timestamp(*first_at), offset)));
            *counts.entry(id).or_default() += 1;
        }
        assert_eq!(self.failing.len(), self.failing_by_age.len());
        assert_eq!(counts, self.outages.failing);
    }
}

const OFFSET_BITS: u32 = u64::BITS - TaskId::BITS;
const OFFSET_MAX: u64 = (1 << OFFSET_BITS) - 1;

fn age_keys(id: TaskId, before: Timestamp) -> RangeInclusive<u128> {
    age_key(id, Timestamp(0), 0)..=age_key(id, before, OFFSET_MAX)
}

fn age_key(id: TaskId, first_at: Timestamp, offset: u64) -> u128 {
    (u128::from(id.0) << u64::BITS | u128::from(first_at.0)) << OFFSET_BITS | u128::from(offset)
}

fn scopes_of(task: TaskId) -> RangeInclusive<Scope> {
    (task, None)..=(task, Some(KeyHash(u64::MAX)))
}
