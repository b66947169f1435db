//! The subscription's side of its tasks: their policies, and what leases, acks and failures do to a task's row.

use std::ops::Range;

use millpond_protocol::call::Durations;
use millpond_protocol::rules::{SubscriptionRules, TaskOrder};
use millpond_protocol::{SubscriptionId, Timestamp};

use super::{Event, Task, TaskId, Tasks};
use crate::planted::tasks::TaskBug;
use crate::state::subscription::Subscription;
use crate::state::subscription::flow::{BREAKER_MS_DEFAULT, PROBE_MS_DEFAULT};
use crate::state::subscription::lease::LeaseRun;

/// The settings of the subscription that the outages of its tasks follow.
#[derive(Copy, Clone, Debug)]
pub struct BreakerRules {
    pub(super) probe_ms: u64,
    pub max_ms: u64,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobKind {
    Untried = 0,
    /// It has a retry entry.
    Tried = 1,
}

impl BreakerRules {
    pub fn of(rules: &SubscriptionRules) -> Self {
        Self {
            probe_ms: rules.breaker_probe_ms.unwrap_or(PROBE_MS_DEFAULT),
            max_ms: rules.breaker_max_ms.unwrap_or(BREAKER_MS_DEFAULT),
        }
    }
}

impl Subscription {
    /// Returns `None` unless it is a queue of tasks.
    pub fn tasks(&self) -> Option<&Tasks> {
        self.lanes.as_ref()?.tasks.as_deref()
    }

    pub fn tasks_mut(&mut self) -> Option<&mut Tasks> {
        self.lanes.as_mut()?.tasks.as_deref_mut()
    }

    /// Returns the task of an unfinished job that has been sorted, or that was running when the lanes were rebuilt.
    pub fn task_id(&self, offset: u64) -> Option<TaskId> {
        let lanes = self.lanes.as_ref().filter(|it| it.tasks.is_some())?;
        let unsorted = || Some(TaskId(*self.tasks()?.unsorted.get(offset)? as u16));
        lanes.members.get(offset).map(|it| it.task()).or_else(unsorted)
    }

    pub fn task(&self, offset: u64) -> Option<&Task> {
        Some(self.tasks()?.row(self.task_id(offset)?))
    }

    pub fn task_mut(&mut self, offset: u64) -> Option<&mut Task> {
        let id = self.task_id(offset)?;
        Some(self.tasks_mut()?.row_mut(id))
    }

    pub fn job_kind(&self, offset: u64) -> JobKind {
        if self.retries.contains(offset) { JobKind::Tried } else { JobKind::Untried }
    }

    /// Returns whether the subscription's breaker rules open the breakers of its tasks, and never one of its own. With
    /// fair sharing they stay with the keys, which stand for tenants, and the pusher judges outages itself.
    pub fn breaks_by_task(&self) -> bool {
        self.tasks().is_some() && !self.rules.is_fair() && !self.rules.is_push()
    }

    /// Returns `breaker_after`, if it applies to each task.
    pub fn tasks_break_after(&self) -> Option<u32> {
        self.rules.breaker_after.filter(|_| self.breaks_by_task())
    }

    /// Returns whether a task or its queue makes a nack with this code an outage error.
    pub fn is_outage_code(&self, id: TaskId, code: u32) -> bool {
        let has_queues_codes = if self.tasks().is_some_and(|it| it.is_legacy) {
            self.breaks_by_task()
        } else {
            !self.rules.is_push()
        };
        let of_queue = self.rules.breaker_codes.as_deref().unwrap_or_default();
        self.is_stated_code(id, code) || has_queues_codes && of_queue.contains(&code)
    }

    pub fn is_stated_code(&self, id: TaskId, code: u32) -> bool {
        let policy = self.tasks().and_then(|it| it.row(id).policy.as_ref());
        policy.is_some_and(|it| it.breaker_codes.iter().flatten().any(|own| *own == code))
    }

    /// Lists a job among the failing ones of its task. An unsorted job is listed when it enters its lane.
    pub fn index_failing(&mut self, offset: u64, first_at: Timestamp) {
        let member = self.lanes.as_ref().and_then(|it| it.members.get(offset));
        if let Some((tasks, member)) = self.tasks_mut().zip(member) {
            tasks.note_failing(member.task(), offset, first_at);
        }
    }

    /// Keeps the tasks of the running jobs, before the lanes are rebuilt.
    pub fn keep_running_tasks(&mut self) {
        if self.tasks().is_none_or(|it| it.is_legacy) || TaskBug::ReorderForgetsTasks.is_injected()
        {
            return;
        }
        for offset in Vec::from_iter(self.leases.iter().flat_map(|run| run.first..run.end)) {
            if let Some((id, tasks)) = self.task_id(offset).zip(self.tasks_mut()) {
                tasks.unsorted.insert(offset, id.0.into());
            }
        }
    }

    /// Returns whether a job's attempts depend on its task, which is not known yet.
    pub fn awaits_task(&self, offset: u64) -> bool {
        self.tasks().is_some_and(|it| it.stored().is_stated && !it.is_legacy)
            && self.task_id(offset).is_none()
            && !TaskBug::UnsortedCoversAttempts.is_injected()
    }

    /// Returns whether its setting or its age rules out any other order of tasks. `fair_from` is that of the queue.
    pub fn promises_sending_order(&self, fair_from: SubscriptionId) -> bool {
        let order = self.rules.task_order;
        order.map_or(self.id < fair_from, |it| it != TaskOrder::Fair)
    }

    /// Returns whether a take gets the tasks that it excepts. Where keys take turns, passing over a task would set its
    /// whole backlog aside.
    pub fn ignores_excepted_tasks(&self, fair_from: SubscriptionId) -> bool {
        self.lanes.as_ref().is_some_and(|it| it.layout.uses_keys)
            || self.promises_sending_order(fair_from)
    }

    /// Returns the number of failures after which a message dies, if its send has chosen `own`, or 0 for none.
    ///
    /// Where workers state policies, the subscription's setting is an operator's cap and no default.
    pub fn max_attempts(&self, offset: u64, own: u16) -> u32 {
        let own = Some(u32::from(own)).filter(|own| *own > 0);
        let Some(tasks) = self.tasks().filter(|it| it.stored().is_stated) else {
            return own.unwrap_or(self.config.max_attempts);
        };
        let id = || self.task_id(offset).or_else(|| tasks.task_of_dead(offset));
        let chosen = own.or_else(|| tasks.stated_attempts(id()?));
        chosen.unwrap_or(u32::MAX).min(self.config.max_attempts)
    }

    /// Returns how long the outage errors of a task's job cost it no attempt.
    pub fn outage_max_ms(&self, id: TaskId) -> u64 {
        let task = self.tasks().map(|tasks| tasks.row(id));
        let own = task.and_then(|task| task.rule(|it| it.outage_max_ms));
        own.unwrap_or_else(|| BreakerRules::of(&self.rules).max_ms)
    }

    /// Returns whether its task allows a lease of this message.
    pub fn task_admits(&self, offset: u64, now: Timestamp) -> bool {
        let task = self.task(offset).filter(|task| task.is_restricted());
        task.is_none_or(|task| {
            // Only the breaker of level 4 allows no more than a probe here.
            let rules = BreakerRules::of(&self.rules);
            let probe = task.breaker.probe_allowance(self.job_kind(offset), rules, now);
            task.allowance(0, now).count > 0 && probe.is_none_or(|probe| probe.count > 0)
        })
    }

    /// Notes a new lease of a job that has been ready since `ready_at`, if that is known.
    pub fn note_task_lease(&mut self, offset: u64, ready_at: Option<Timestamp>, now: Timestamp) {
        let kind = self.job_kind(offset);
        let rules = BreakerRules::of(&self.rules);
        let is_legacy = self.tasks().is_some_and(|it| it.is_legacy);
        let Some(task) = self.task_mut(offset) else {
            return;
        };
        if let Some(bucket) = task.bucket() {
            task.full_at_ns = bucket.take(task.full_at_ns, 1, now);
        }
        if is_legacy {
            task.breaker.note_lease(offset, kind, rules, now);
        }
        let waiting = Event::Delivered(since(ready_at, now));
        task.activity.note(waiting, now);
    }

    /// Notes the success of jobs that are still members. `run` is their lease, unless that had ended.
    pub fn note_task_acks(&mut self, offsets: Range<u64>, run: Option<&LeaseRun>, now: Timestamp) {
        if self.tasks().is_none() {
            return;
        }
        let rules = BreakerRules::of(&self.rules);
        let started_at = run.map_or(Some(Timestamp(0)), LeaseRun::logged_start);
        let running = since(run.and_then(LeaseRun::start), now);
        for offset in offsets {
            let Some(id) = self.task_id(offset) else {
                continue;
            };
            self.end_streaks_of(id, offset);
            let Some(tasks) = self.tasks_mut() else {
                return;
            };
            tasks.stored_mut().failing = 0;
            if tasks.is_legacy {
                let mark = tasks.marks.get(offset).map(|mark| *mark);
                tasks.row_mut(id).breaker.succeed(mark, started_at, rules, now);
            }
            let task = tasks.row_mut(id);
            task.last_success_at = Some(now);
            task.streak = None;
            task.active_at = now;
            task.released_since = None;
            task.activity.note(Event::Acked(running), now);
        }
    }

    /// Notes that a handler has released a job with a delay.
    pub fn note_task_release(&mut self, offset: u64, now: Timestamp) {
        if self.task(offset).is_some_and(|task| task.released_since.is_none())
            && let Some(task) = self.task_mut(offset)
        {
            task.released_since = Some(now);
        }
    }

    /// Ends the streaks of a job's task and key, because that job works.
    pub fn end_streaks_of(&mut self, id: TaskId, offset: u64) {
        self.note_success_for_detour(id, offset);
        let key = self.fair_key(offset);
        if let Some(tasks) = self.tasks_mut() {
            tasks.outages_mut().note_success((id, key));
        }
    }

    /// Notes that a job which is still a member dies.
    pub fn note_task_death(&mut self, offset: u64, now: Timestamp) {
        if let Some(task) = self.task_mut(offset) {
            task.last_dead_at = Some(now);
            task.active_at = now;
            task.activity.note(Event::Died, now);
        }
    }

    /// Returns the first of the dead letters whose tasks the sorter has yet to read.
    pub fn first_unsorted_dead(&self) -> Option<u64> {
        let tasks = self.tasks().filter(|it| it.dead.len() < self.dead.len())?;
        self.dead.first_in(tasks.stored().dead_sorted_to..)
    }
}

impl LeaseRun {
    /// Returns when its attempt began, as far as this member knows.
    pub fn start(&self) -> Option<Timestamp> {
        self.started_at.or(self.logged_start())
    }

    /// Returns when its attempt began, unless it is a session's, for which the log does not show that.
    pub fn logged_start(&self) -> Option<Timestamp> {
        self.term.map(|term| term.taken_at)
    }
}

fn since(start: Option<Timestamp>, now: Timestamp) -> Durations {
    start.map_or_else(Durations::default, |start| Durations::between(start, now, 1))
}
