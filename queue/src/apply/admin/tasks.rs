//! Applies the records that configure a queue of tasks, and assigns each task name a row in the
//! subscription's table of tasks.

use millpond_protocol::control::LeaseName;
use millpond_protocol::rules::TaskRules;
use millpond_protocol::{ErrorCode, Offset, SubscriptionId, Timestamp, WireError};
use smallvec::SmallVec;

use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::limits::UNRUNNABLE_REPORTED_MS;
use crate::queue::{Queue, RecordMeta};
use crate::record::{TaskChange, TaskNames, TaskRecord};
use crate::rules::jobs::tasks::no_room;
use crate::state::dirty;
use crate::state::subscription::Subscription;
use crate::state::subscription::dispatch::Unrunnable;
use crate::state::subscription::flow::Bucket;
use crate::state::subscription::lanes::Stage;
use crate::state::subscription::tasks::{
    TASKS_MAX, TASKS_OF_JOBS_MAX, TASKS_OF_QUEUE_MAX, Task, TaskId, Tasks,
};

impl Queue {
    pub(crate) fn apply_tasks(
        &mut self,
        at: RecordMeta,
        record: &TaskRecord,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let id = record.subscription;
        let applied = self
            .check_task_queue(id)
            .and_then(|()| self.legacy_require(Level::Tasks, ErrorCode::InvalidPolicy));
        let applied = applied.and_then(|()| self.change_tasks(at, id, &record.change, out));
        self.wake(id);
        applied.map_or_else(Applied::Error, |()| Applied::Done)
    }

    /// Returns the row of each job's task. Adds a row for each new name while there is room. The
    /// list is empty if the subscription is not a queue of tasks.
    pub(in crate::apply) fn number_tasks<'a>(
        &mut self,
        id: SubscriptionId,
        names: impl Iterator<Item = Option<&'a str>>,
    ) -> SmallVec<TaskId, 8> {
        if !self.has_tasks(id) {
            return SmallVec::new();
        }
        let mut is_full = false;
        let now = self.last;
        let number = |name: Option<&str>| {
            let tasks = self.tasks_mut(id)?;
            if let Some(known) = tasks.id(name?) {
                tasks.row_mut(known).active_at = now;
                return Some(known);
            }
            // Searching for an unused row reads every row, so do not search again after one
            // failure.
            let name = name.filter(|_| !is_full)?;
            let added = self.add_task(id, name, TASKS_OF_JOBS_MAX);
            is_full = added.is_none();
            added
        };
        let numbers = names.map(number).map(Option::unwrap_or_default).collect();
        if let Some(tasks) = self.tasks_mut(id).filter(|_| is_full) {
            tasks.stored_mut().has_overflowed = true;
        }
        numbers
    }

    fn change_tasks(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        change: &TaskChange,
        out: &mut Vec<Effect>,
    ) -> Result<(), WireError> {
        let now = at.timestamp;
        match change {
            TaskChange::State { default_attempts, policies } => {
                let policies = policies.iter().map(|(name, it)| (name, it.clone().into()));
                self.state_policies(id, *default_attempts, policies.collect(), now)?;
            }
            TaskChange::StateRules { default_attempts, policies } => {
                let policies = policies.iter().map(|(name, it)| (name, it.0.clone()));
                self.state_policies(id, *default_attempts, policies.collect(), now)?;
            }
            TaskChange::Withdraw => self.withdraw_policies(id, now),
            TaskChange::Control { task, resets, paused, limits } => {
                self.control_task(id, task, *resets, (*limits).into(), *paused, now)?;
            }
            TaskChange::ControlRules { task, resets, paused, overrides } => {
                self.control_task(id, task, *resets, overrides.0.clone(), *paused, now)?;
            }
            TaskChange::Sort { generation, messages, tasks } => {
                let tasks = self.number_tasks(id, tasks.iter());
                self.sort_backlog(at, id, *generation, messages, &tasks, out);
            }
            TaskChange::SortDead { from, offsets, tasks } => {
                self.sort_dead(id, from.0, offsets, tasks)
            }
            TaskChange::Index(jobs) => self.index_earlier(id, jobs),
            TaskChange::SetAside { offsets } => {
                let sub = self.subscriptions.get_mut(&id);
                sub.into_iter().for_each(|sub| sub.set_aside(offsets));
            }
            TaskChange::Pace { waits, holds } => {
                if let Some(tasks) = self.tasks_mut(id) {
                    tasks.outages_mut().set_pace(*waits, holds);
                }
            }
            TaskChange::Unrunnable { leases } => {
                for (lease, reason) in leases {
                    self.note_unrunnable(id, *lease, reason, now);
                }
            }
        }
        Ok(())
    }

    fn control_task(
        &mut self,
        id: SubscriptionId,
        task: &String,
        resets: bool,
        overrides: TaskRules,
        paused: Option<bool>,
        now: Timestamp,
    ) -> Result<(), WireError> {
        self.name_tasks(id, [task], now);
        self.named_task(id, task)?.configure(now, |task| {
            let earlier = std::mem::take(&mut task.overrides);
            task.overrides = if resets { overrides } else { overrides.or(earlier) };
            match paused {
                Some(true) => _ = task.paused_at.get_or_insert(now),
                Some(false) => task.paused_at = None,
                None => {}
            }
        });
        if let Some(tasks) = self.tasks_mut(id).filter(|_| paused == Some(false))
            && let Some(task) = tasks.id(task)
        {
            tasks.resume(task, now);
        }
        Ok(())
    }

    /// Stores every policy that fits, and fails if one does not.
    fn state_policies(
        &mut self,
        id: SubscriptionId,
        default_attempts: Option<u32>,
        policies: Vec<(&String, TaskRules)>,
        now: Timestamp,
    ) -> Result<(), WireError> {
        self.name_tasks(id, policies.iter().map(|(name, _)| *name), now);
        if let Some(stored) = self.tasks_mut(id).map(Tasks::stored_mut) {
            stored.is_stated = true;
            stored.default_attempts = default_attempts;
        }
        let mut result = Ok(());
        for (name, policy) in policies {
            match self.named_task(id, name) {
                Ok(task) => task.configure(now, |task| task.policy = Some(policy)),
                Err(error) => result = Err(error),
            }
        }
        self.tasks_mut(id).into_iter().for_each(Tasks::count_stated);
        self.reindex_last_attempts(id);
        result
    }

    fn withdraw_policies(&mut self, id: SubscriptionId, now: Timestamp) {
        let Some(tasks) = self.tasks_mut(id) else {
            return;
        };
        let stored = tasks.stored_mut();
        stored.is_stated = false;
        stored.default_attempts = None;
        for task in tasks.rows_mut().filter(|task| task.policy.is_some()) {
            task.configure(now, |task| task.policy = None);
        }
        tasks.count_stated();
        self.reindex_last_attempts(id);
    }

    /// Makes a subscription a queue of tasks, unless it is one. Its backlog is then sorted again.
    pub(super) fn begin_tasks(&mut self, id: SubscriptionId, now: Timestamp) {
        if !self.has_tasks(id) {
            self.subscriptions.mark_task_queue(id);
            self.rebuild_lanes(id, now);
            self.flow_rules_changed(id, now);
        }
    }

    /// Adds rows for the tasks that a worker or an operator names, as far as there is room.
    ///
    /// Earlier jobs may have found no room for their task names, and may belong to the new rows. In
    /// that case the backlog is sorted again.
    fn name_tasks<'a>(
        &mut self,
        id: SubscriptionId,
        names: impl IntoIterator<Item = &'a String>,
        now: Timestamp,
    ) {
        self.begin_tasks(id, now);
        let mut has_added = false;
        for name in names {
            match self.named_task(id, name) {
                Ok(task) => task.active_at = now,
                Err(_) => has_added |= self.add_task(id, name, TASKS_OF_QUEUE_MAX).is_some(),
            }
        }
        if let Some(tasks) = self.tasks_mut(id).filter(|_| has_added)
            && std::mem::take(&mut tasks.stored_mut().has_overflowed)
            && !tasks.row(TaskId::OTHER).jobs.is_empty()
        {
            self.rebuild_lanes(id, now);
        }
    }

    /// Returns the row of a task, which `name_tasks` has added unless there was no room.
    fn named_task(&mut self, id: SubscriptionId, name: &str) -> Result<&mut Task, WireError> {
        let rows_max = self.task_rows_max();
        let task = self.tasks_mut(id).and_then(|tasks| tasks.id(name));
        let found = self.tasks_mut(id).zip(task);
        let found = found.map(|(tasks, task)| tasks.row_mut(task));
        found.ok_or_else(|| no_room(name, rows_max))
    }

    fn add_task(&mut self, id: SubscriptionId, name: &str, names_max: usize) -> Option<TaskId> {
        // A name that comes only from a job may not use the last `reserved` rows. The same number
        // of rows is reserved in the queue and in the whole broker.
        let reserved = TASKS_OF_QUEUE_MAX - names_max;
        let now = self.last;
        let is_stray_limit_reached =
            || self.sum_of_task_queues(Tasks::unstated_count) >= TASKS_MAX - reserved;
        let has_room =
            self.free_task_rows() > reserved && (reserved == 0 || !is_stray_limit_reached());
        let tasks = self.tasks_mut(id)?;
        tasks.add(name, has_room && tasks.name_count() < names_max, now)
    }

    fn sort_dead(&mut self, id: SubscriptionId, from: u64, offsets: &[Offset], names: &TaskNames) {
        let numbers = self.number_tasks(id, names.iter());
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        for (Offset(offset), task) in offsets.iter().zip(numbers) {
            if sub.dead.contains(*offset)
                && let Some(tasks) = sub.tasks_mut()
            {
                tasks.note_death(*offset, Some(task));
            }
        }
        if let Some((stored, last)) = sub.tasks_mut().map(Tasks::stored_mut).zip(offsets.last())
            && stored.dead_sorted_to == from
        {
            stored.dead_sorted_to = last.0.saturating_add(1);
        }
    }

    /// Records that a worker could not run a job, which is about to be released. Refunds the
    /// rate-limit tokens that its delivery used.
    fn note_unrunnable(
        &mut self,
        id: SubscriptionId,
        lease: LeaseName,
        reason: &str,
        now: Timestamp,
    ) {
        let is_current = self.timed_lease(id, lease).is_some();
        let Some(sub) = self.subscriptions.get_mut(&id).filter(|_| is_current) else {
            return;
        };
        if let Some(bucket) = Bucket::of(&sub.rules) {
            sub.flow.full_at_ns = bucket.refund(sub.flow.full_at_ns);
            self.dirty.mark(dirty::flow(id, 0));
        }
        if let Some(task) = sub.task_mut(lease.offset.0)
            && let Some(bucket) = task.bucket()
        {
            task.full_at_ns = bucket.refund(task.full_at_ns);
        }
        if let Some(lanes) = &mut sub.lanes {
            lanes.refund_key(lease.offset.0, now);
        }
        let task = sub.task_id(lease.offset.0).unwrap_or_default();
        let earlier = sub.dispatch.unrunnable.get(&task).filter(|it| it.until > now);
        let report = Unrunnable {
            since: earlier.map_or(now, |it| it.since),
            until: now.plus_ms(UNRUNNABLE_REPORTED_MS),
            reason: reason.to_owned(),
        };
        sub.dispatch.unrunnable.insert(task, report);
    }

    fn tasks_mut(&mut self, id: SubscriptionId) -> Option<&mut Tasks> {
        self.subscriptions.get_mut(&id)?.tasks_mut()
    }
}

impl Subscription {
    fn set_aside(&mut self, offsets: &[Offset]) {
        self.dispatch.lanes.is_aside_proposed = false;
        let Some(lanes) = self.lanes.as_mut().filter(|it| it.layout.sets_aside()) else {
            return;
        };
        for Offset(offset) in offsets {
            let ticket = match lanes.members.get(*offset).map(|it| it.stage()) {
                Some(Stage::New) => None,
                Some(Stage::Due(ticket)) => Some(ticket),
                _ => continue,
            };
            lanes.set_stage(*offset, Stage::Aside(ticket));
        }
    }
}
