//! The tasks of a subscription: a row for each name that its jobs have in the header `millpond-task`.
//!
//! Every member of the lanes carries the number of its row, and the lanes report each change of its stage here. Without
//! rules about keys, each task has lanes of its own, so dispatch passes a held task at no cost. With them, the lanes
//! belong to the keys, and a job of a held task is *set aside* when dispatch reaches it. Invariants:
//!
//! - A row's counts are those of its members, and of its entries in `dead` and `marks`.
//! - `aside` has exactly the members at an aside stage, and `marks` only members.
//! - A row that a member, a dead letter or `unsorted` refers to is never reused.

mod activity;
mod aside;
mod clock;
mod hooks;
mod legacy;
mod outages;
mod pace;
mod postponed;
mod stored_rules;
mod task;
mod watch;
mod workers;

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::{SubscriptionId, Timestamp};
use serde::{Deserialize, Serialize};

pub use self::activity::Event;
pub use self::aside::AsideKey;
pub use self::hooks::{BreakerRules, JobKind};
pub use self::legacy::{Charge, FailedAttempt, FailureClass, Mark};
pub use self::outages::{Outages, Scope};
pub use self::pace::{doubtful_slots, exceeds_failing_share};
pub use self::task::{JobCounts, LastFailure, Task};
pub use self::watch::{DoubtfulRun, Watch};
pub use self::workers::{
    DeclarationState, Registration, Statement, TaskChoice, Worker, Workers, instance_of,
};
use super::lanes::{Member, Stage};
use crate::level::Level;
use crate::record::KeyHash;
use crate::table::{Owner, Store, Table, TableId, owns_tables};

// Replaying a log depends on these values.
/// The number of names beyond which a queue makes no row for a job's task.
pub const TASKS_OF_JOBS_MAX: usize = 1_000;
/// The same for a task that a worker states or an operator controls, so that stray names cannot crowd those out.
pub const TASKS_OF_QUEUE_MAX: usize = 2_000;
/// The same two limits for all queues: this one, and 1,000 less for a job's task. From `Level::Failures` on, only the
/// latter is left, and stated tasks do not count against it.
pub const TASKS_MAX: usize = 5_000;
/// The number of rows in all queues. One takes about 1 KiB, and once it has jobs up to 23 KiB more for its recent activity.
pub const TASK_ROWS_MAX: usize = 20_000;

/// The number of a task's row.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TaskId(pub u16);

impl TaskId {
    /// The row of the jobs without a name, and of those whose name has no row.
    pub const OTHER: Self = Self(0);
    pub const BITS: u32 = 11;

    /// Returns the key of the task's own lanes.
    pub fn key(self) -> KeyHash {
        KeyHash(self.0.into())
    }

    /// Reverses [`Self::key`].
    pub fn of_key(key: KeyHash) -> Self {
        Self(key.0 as u16)
    }
}

const _: () = assert!(TASKS_OF_QUEUE_MAX < 1 << TaskId::BITS);

#[derive(Debug)]
pub struct Tasks {
    stored: Stored,
    /// Derived from the rows.
    ids: BTreeMap<String, TaskId>,
    /// The number of rows with a policy. Derived from the rows.
    stated: usize,
    /// The number of leased members. Derived from the rows.
    pub running: u64,
    outages: Outages,
    /// Whether the level is below `Level::Outages`, so that `legacy.rs` and `marks` stand in for `outages`.
    pub is_legacy: bool,
    /// Whether `stored` or `outages` may differ from the last snapshot.
    pub is_changed: bool,
    /// The task of each message that is a dead letter, as far as it is known.
    pub dead: Table<u64, u32>,
    /// The offset of each job that is set aside.
    pub aside: Table<AsideKey, u64>,
    pub marks: Table<u64, Mark>,
    /// The task of each job that was running when the lanes were rebuilt, until it is sorted again. Its failure needs that.
    pub unsorted: Table<u64, u32>,
    /// Since when each failing job has been failing, and those jobs by task and that time.
    pub failing: Table<u64, u64>,
    failing_by_age: Table<u128, ()>,
    /// See `postponed.rs`.
    postponed: Table<u128, ()>,
}

owns_tables!(Tasks: dead, aside, marks, unsorted, failing, failing_by_age, postponed);

/// The part that is in no table.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Stored {
    /// By their ids. The first has no name.
    rows: Vec<Task>,
    /// Whether workers have stated their policies, and so leave all retries to the broker.
    pub is_stated: bool,
    /// The limit of a task that states none.
    pub default_attempts: Option<u32>,
    /// The number of different jobs, of any task, that have failed since the last ack of any.
    pub failing: u32,
    /// The dead letters below this offset are in `dead`.
    pub dead_sorted_to: u64,
    /// Whether the row without a name may have jobs whose names found no room.
    pub has_overflowed: bool,
}

impl Tasks {
    /// Creates the subscription's tables 60 to 66.
    pub fn new(id: SubscriptionId, level: Level, store: &Store) -> Self {
        let table = |number| TableId(Owner::Subscription(id), number);
        Self {
            stored: Stored { rows: vec![Task::default()], ..Stored::default() },
            ids: BTreeMap::new(),
            stated: 0,
            running: 0,
            outages: Outages::default(),
            is_legacy: level < Level::Outages,
            is_changed: true,
            dead: Table::new(table(60), store),
            aside: Table::new(table(61), store),
            marks: Table::new(table(62), store),
            unsorted: Table::new(table(63), store),
            failing: Table::new(table(64), store),
            failing_by_age: Table::new(table(65), store),
            postponed: Table::new(table(66), store),
        }
    }

    /// Takes over the contents of a snapshot. Returns false if they are invalid.
    pub fn restore(&mut self, stored: Stored) -> bool {
        self.stored = stored;
        self.is_changed = false;
        self.count_stated();
        self.running = self.rows().fold(0, |sum, (_, it)| it.jobs.running.saturating_add(sum));
        let named = self.rows().skip(1);
        self.ids = named.map(|(id, task)| (task.name.clone(), id)).collect();
        self.ids.len() + 1 == self.stored.rows.len() && self.ids.len() <= TASKS_OF_QUEUE_MAX
    }

    pub fn restore_outages(&mut self, outages: Outages) {
        self.outages = outages;
    }

    pub fn stored_mut(&mut self) -> &mut Stored {
        self.is_changed = true;
        &mut self.stored
    }

    pub fn row_mut(&mut self, id: TaskId) -> &mut Task {
        let index = self.index(id);
        &mut self.stored_mut().rows[index]
    }

    pub fn rows_mut(&mut self) -> impl Iterator<Item = &mut Task> {
        self.stored_mut().rows.iter_mut()
    }

    /// Adds a row for a name that has none. If `may_grow` is false, it replaces the unused row that has been idle longest,
    /// and returns `None` if there is none.
    pub fn add(&mut self, name: &str, may_grow: bool, now: Timestamp) -> Option<TaskId> {
        let task = Task::named(name, now);
        let id = if may_grow {
            self.stored_mut().rows.push(task);
            TaskId(self.stored.rows.len() as u16 - 1)
        } else {
            let kept =
                BTreeSet::from_iter(self.unsorted.range(..).map(|(_, id)| TaskId(*id as u16)));
            let unused =
                self.rows().skip(1).filter(|(id, it)| it.is_unused(now) && !kept.contains(id));
            let (id, _) = unused.min_by_key(|(_, it)| (it.policy.is_some(), it.active_at))?;
            let replaced = std::mem::replace(self.row_mut(id), task);
            self.ids.remove(&replaced.name);
            self.stated -= usize::from(replaced.policy.is_some());
            self.outages.end_streaks(id);
            id
        };
        self.ids.insert(name.to_owned(), id);
        Some(id)
    }

    /// Must follow each change that gives rows a policy or takes it away.
    pub fn count_stated(&mut self) {
        self.stated = self.rows().filter(|(_, it)| it.policy.is_some()).count();
    }

    /// Follows a member from one stage to another. `None` means that it is no member.
    pub fn note_stage(
        &mut self,
        offset: u64,
        member: Member,
        before: Option<Stage>,
        after: Option<Stage>,
    ) {
        let aside = |stage| AsideKey::of(offset, member, stage?);
        if let Some(key) = aside(before) {
            self.aside.delete(key);
        }
        if let Some(key) = aside(after) {
            self.aside.insert_new(key, offset);
        }
        if before.is_some_and(postponed::is_waiting) {
            self.forget_postponed(member.task(), offset);
        }
        let loses_mark =
            after.is_none() && !self.marks.is_empty() && self.marks.remove(offset).is_some();
        let task = self.row_mut(member.task());
        task.marked = task.marked.saturating_sub(loses_mark.into());
        task.note_stage(offset, before, after);
        if after.is_none() {
            if task.jobs.ready + task.jobs.running + task.jobs.retrying == 0 {
                // Nothing is left to probe with.
                self.outages.end_streaks(member.task());
            }
            self.forget_failing(member.task(), offset);
        }
        if before.is_none() && !self.unsorted.is_empty() {
            self.unsorted.remove(offset);
        }
        let [was_leased, is_leased] =
            [before, after].map(|it| u64::from(it == Some(Stage::Leased)));
        self.running = (self.running + is_leased).saturating_sub(was_leased);
    }

    /// Sets the mark of a member whose task is `id`.
    pub fn set_mark(&mut self, id: TaskId, offset: u64, mark: Mark) {
        if !self.marks.contains(offset) {
            self.row_mut(id).marked += 1;
        }
        self.marks.insert(offset, mark);
    }

    /// Forgets all members, because they are about to be sorted again.
    pub fn forget_members(&mut self) {
        self.aside.clear();
        self.marks.clear();
        self.failing.clear();
        self.failing_by_age.clear();
        self.postponed.clear();
        self.outages.forget_members();
        self.running = 0;
        self.rows_mut().for_each(Task::forget_members);
    }

    /// Notes a dead letter. `id` is `None` if its message has not been sorted.
    pub fn note_death(&mut self, offset: u64, id: Option<TaskId>) {
        match id {
            _ if self.dead.contains(offset) => {}
            Some(id) => {
                self.dead.insert_new(offset, id.0.into());
                self.row_mut(id).dead += 1;
            }
            None => self.stored_mut().dead_sorted_to = self.stored.dead_sorted_to.min(offset),
        }
    }

    pub fn forget_death(&mut self, offset: u64) {
        if let Some(id) = self.dead.remove(offset) {
            let task = self.row_mut(TaskId(id as u16));
            task.dead = task.dead.saturating_sub(1);
        }
    }

    pub fn stored(&self) -> &Stored {
        &self.stored
    }

    pub fn id(&self, name: &str) -> Option<TaskId> {
        self.ids.get(name).copied()
    }

    /// Returns the number of rows that have a name.
    pub fn name_count(&self) -> usize {
        self.ids.len()
    }

    /// Returns the number of named rows without a policy.
    pub fn unstated_count(&self) -> usize {
        self.ids.len().saturating_sub(self.stated)
    }

    pub fn row(&self, id: TaskId) -> &Task {
        &self.stored.rows[self.index(id)]
    }

    pub fn rows(&self) -> impl Iterator<Item = (TaskId, &Task)> {
        (0..).map(TaskId).zip(&self.stored.rows)
    }

    /// Returns the rows by name, starting with the one that has none.
    pub fn rows_by_name(&self) -> impl Iterator<Item = (TaskId, &Task)> {
        let ids = [TaskId::OTHER].into_iter();
        ids.chain(self.ids.values().copied()).map(|id| (id, self.row(id)))
    }

    /// Returns whether a task's controls, limits or pace may hold its jobs back.
    pub fn is_restricted(&self, id: TaskId) -> bool {
        self.row(id).is_restricted() || self.outages.concern(id)
    }

    pub fn task_of_dead(&self, offset: u64) -> Option<TaskId> {
        self.dead.get(offset).map(|id| TaskId(*id as u16))
    }

    /// Returns the limit that the code states for a task's jobs.
    pub fn stated_attempts(&self, id: TaskId) -> Option<u32> {
        let own = self.row(id).policy.as_ref().and_then(|it| it.max_attempts);
        own.or(self.stored.default_attempts)
    }

    /// Panics if an invariant is violated.
    pub fn check(&self, members: impl Iterator<Item = (u64, Member)>) {
        let mut expected = vec![Task::default(); self.stored.rows.len()];
        let mut aside = 0;
        let mut postponed = 0;
        let mut ids = BTreeMap::new();
        for (offset, member) in members {
            ids.insert(offset, member.task());
            assert!(!self.unsorted.contains(offset), "a member is sorted");
            let task = &mut expected[usize::from(member.task().0)];
            task.note_stage(offset, None, Some(member.stage()));
            task.marked += u64::from(self.marks.contains(offset));
            let is_waiting = postponed::is_waiting(member.stage());
            postponed += u64::from(is_waiting && self.is_postponed(member.task(), offset));
            if let Some(key) = AsideKey::of(offset, member, member.stage()) {
                assert_eq!(
                    self.aside.get(key).as_deref(),
                    Some(&offset),
                    "a job that is aside is listed"
                );
                aside += 1;
            }
        }
        for (_, id) in self.dead.range(..) {
            expected[*id as usize].dead += 1;
        }
        self.check_failing(&ids);
        let stated = self.rows().filter(|(_, it)| it.policy.is_some());
        assert_eq!(self.stated, stated.count());
        assert_eq!(postponed, self.postponed.len(), "a postponed job waits");
        assert_eq!(self.running, expected.iter().map(|it| it.jobs.running).sum::<u64>());
        let marked: u64 = expected.iter().map(|task| task.marked).sum();
        assert_eq!((aside, marked), (self.aside.len(), self.marks.len()));
        for ((_, task), expected) in self.rows().zip(expected) {
            assert_eq!((task.jobs, task.dead), (expected.jobs, expected.dead));
            assert_eq!(task.marked, expected.marked);
        }
    }

    /// Ids come from disk, so one without a row must not cause a panic.
    fn index(&self, id: TaskId) -> usize {
        let index = usize::from(id.0);
        if index < self.stored.rows.len() { index } else { 0 }
    }
}
