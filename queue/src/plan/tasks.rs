//! Keeps the list of registered workers, and plans the records that store their policies and an operator's controls.
//!
//! During a deployment, workers state different policies for one task. That of the most recently started live worker
//! counts, so both a deployment and a rollback take effect with their first worker. But policies change only together with
//! the settings of their queue, so a worker whose settings are not in force gives a policy only to a task that has none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millpond_protocol::call::ControlTask;
use millpond_protocol::control::LeaseName;
use millpond_protocol::limits::NAME_BYTES_MAX;
use millpond_protocol::rules::{TaskRule, TaskRules};
use millpond_protocol::{ErrorCode, SubscriptionId, Timestamp, WireError};

use crate::level::Level;
use crate::limits::{
    REGISTRATIONS_MAX, STATED_TASKS_MAX, STATEMENT_TASKS_MAX, STATEMENTS_COMPARED_MS,
    WORKER_REMEMBERED_MS,
};
use crate::queue::Queue;
use crate::record::{Record, StoredRules, TaskChange, TaskLimits, TaskRecord};
use crate::state::subscription::Subscription;
use crate::state::subscription::tasks::{
    DeclarationState, Registration, Statement, Worker, Workers,
};

impl Queue {
    /// Adds a worker to a subscription, or replaces its tasks. The caller then logs [`Self::stated_policies`].
    pub fn register_worker(
        &mut self,
        id: SubscriptionId,
        registration: Registration,
        statement: Statement,
        now: Timestamp,
    ) -> Result<(), WireError> {
        self.check_task_queue(id)?;
        check_statement(&statement)?;
        self.check_room_for_tasks(id, &statement, now)?;
        self.forget_workers(now, |workers| {
            let listed_ms = workers.lost(now).last().map(|it| now.ms_since(it.seen_at) + 1);
            listed_ms.unwrap_or(0).max(WORKER_REMEMBERED_MS)
        });
        let Some(workers) = self.subscriptions.get(&id).map(|it| &it.dispatch.workers) else {
            return Ok(());
        };
        let mut statements = workers.all.values().map(|worker| &worker.statement);
        let shared = statements.find(|known| ***known == statement).cloned();
        let earlier = workers.all.get(&registration.id);
        let start = Timestamp(now.0.saturating_sub(registration.uptime_ms.saturating_mul(1_000)));
        let started_at = earlier.map_or(start, |worker| worker.started_at);
        let state = earlier.map_or(DeclarationState::InForce, |worker| worker.state);
        // A worker that was lost while it drained may be started again with the same id.
        let is_draining = earlier.is_some_and(|worker| worker.is_draining && worker.is_alive(now));
        let new_tasks = shared.as_ref().map_or(statement.policies.len(), |_| 0);
        self.make_room_for_worker(earlier.is_none().into(), new_tasks, now)?;
        if let Some(sub) = self.subscriptions.get_mut(&id) {
            let workers = &mut sub.dispatch.workers;
            workers.compared_at = Timestamp(0);
            let worker = Worker {
                state,
                statement: shared.unwrap_or_else(|| Arc::new(statement)),
                registration,
                started_at,
                seen_at: now,
                is_draining,
            };
            workers.all.insert(worker.registration.id.clone(), worker);
            sub.dispatch.takers.regroup(workers);
        }
        self.scheduler.registered_with.insert(id);
        self.wake(id);
        Ok(())
    }

    /// Notes a request of a worker that has registered. Returns false if the subscription does not know it.
    pub fn refresh_worker(&mut self, id: SubscriptionId, worker: &str, now: Timestamp) -> bool {
        self.restart_idle_time(id);
        let sub = self.subscriptions.get_mut(&id);
        sub.is_some_and(|sub| sub.dispatch.workers.refresh(worker, now))
    }

    /// Returns the tasks that a worker has stated, or none if the subscription does not know it.
    #[must_use]
    pub fn tasks_of_worker(&self, id: SubscriptionId, worker: &str) -> Vec<String> {
        let worker =
            self.subscriptions.get(&id).and_then(|sub| sub.dispatch.workers.all.get(worker));
        worker.map(|it| it.statement.policies.keys().cloned().collect()).unwrap_or_default()
    }

    /// Notes whether a worker drains. That changes only how it is listed.
    pub fn set_worker_draining(&mut self, id: SubscriptionId, worker: &str, is_draining: bool) {
        let sub = self.subscriptions.get_mut(&id);
        if let Some(worker) = sub.and_then(|sub| sub.dispatch.workers.all.get_mut(worker)) {
            worker.is_draining = is_draining;
        }
    }

    /// Removes a worker that has stopped.
    pub fn unregister_worker(&mut self, id: SubscriptionId, worker: &str) {
        if let Some(dispatch) = self.subscriptions.get_mut(&id).map(|sub| &mut sub.dispatch)
            && let Some(worker) = dispatch.workers.all.remove(worker)
        {
            dispatch.taker_names.remove(&worker.registration.name);
            dispatch.workers.compared_at = Timestamp(0);
            dispatch.takers.regroup(&dispatch.workers);
            self.restart_idle_time(id);
        }
    }

    /// Returns `None` if the subscription does not know the worker.
    #[must_use]
    pub fn declaration_state(&self, id: SubscriptionId, worker: &str) -> Option<DeclarationState> {
        Some(self.subscriptions.get(&id)?.dispatch.workers.all.get(worker)?.state)
    }

    /// Notes whether the settings that a worker has for its queue are in force, and so whether its policies count.
    pub fn set_declaration_state(
        &mut self,
        id: SubscriptionId,
        worker: &str,
        state: DeclarationState,
    ) {
        if let Some(workers) = self.subscriptions.get_mut(&id).map(|it| &mut it.dispatch.workers)
            && let Some(worker) = workers.all.get_mut(worker)
            && std::mem::replace(&mut worker.state, state) != state
        {
            workers.compared_at = Timestamp(0);
        }
    }

    /// Notes that a worker's settings replace those of the other workers, and returns the record of its policies. The
    /// caller logs both in one entry.
    pub fn deploy_policies(
        &mut self,
        id: SubscriptionId,
        worker: &str,
        now: Timestamp,
    ) -> Option<TaskRecord> {
        let workers = &mut self.subscriptions.get_mut(&id)?.dispatch.workers;
        for (name, one) in &mut workers.all {
            one.state = if name == worker {
                DeclarationState::InForce
            } else {
                one.state.max(DeclarationState::Waiting)
            };
        }
        workers.compared_at = Timestamp(0);
        self.stated_policies(id, now)
    }

    /// Returns whether one of a worker's tasks has another policy than the worker has stated.
    #[must_use]
    pub fn has_other_policies(&self, id: SubscriptionId, worker: &str) -> bool {
        let sub = self.subscriptions.get(&id);
        let found =
            sub.and_then(|sub| Some((sub, &sub.dispatch.workers.all.get(worker)?.statement)));
        found.is_some_and(|(sub, statement)| {
            statement.policies.iter().any(|(name, policy)| {
                stored_policy(sub, name)
                    .is_some_and(|it| *it != as_stored(policy, statement, self.rule_level()))
            })
        })
    }

    /// Returns a warning for each setting that a worker has stated, and that applies only once the level is raised.
    #[must_use]
    pub fn statement_warnings(&self, id: SubscriptionId, worker: &str) -> Vec<String> {
        let sub = self.subscriptions.get(&id).filter(|_| !self.has_level(Level::NEWEST));
        let worker = sub.and_then(|sub| sub.dispatch.workers.all.get(worker));
        let policies = worker.into_iter().flat_map(|it| it.statement.policies.values());
        let stated = policies.fold(TaskRules::new(), |all, one| all.or(one.clone()));
        Vec::from_iter(stated.given().filter_map(|rule| self.check_rule_level(rule).err()))
    }

    /// Returns the record that brings the stored policies into line with those of the live workers, if they differ. Unless
    /// a worker has just registered, they are compared only once a second.
    pub fn stated_policies(&mut self, id: SubscriptionId, now: Timestamp) -> Option<TaskRecord> {
        let level = self.rule_level();
        let sub = self.subscriptions.get_mut(&id)?;
        if now.ms_since(sub.dispatch.workers.compared_at) < STATEMENTS_COMPARED_MS {
            return None;
        }
        let change = changed_policies(sub, level, now);
        // A difference is found again until its record has been applied, so that no worker takes a job before that.
        if change.is_none() {
            sub.dispatch.workers.compared_at = now;
        }
        change.map(|change| TaskRecord { subscription: id, change })
    }

    /// Returns the record that must precede the release of jobs that their worker cannot run.
    #[must_use]
    pub fn unrunnable_record(
        &self,
        id: SubscriptionId,
        leases: impl Iterator<Item = (LeaseName, String)>,
    ) -> Option<Record<'static>> {
        let current = leases.filter(|(lease, _)| self.timed_lease(id, *lease).is_some());
        let distinct = BTreeMap::from_iter(current.map(|item| (item.0.offset, item)));
        let leases = Vec::from_iter(distinct.into_values());
        (!leases.is_empty()).then(|| record(id, TaskChange::Unrunnable { leases }))
    }

    /// Checks an operator's change to a task, and returns its record.
    pub fn control_task_record(
        &self,
        id: SubscriptionId,
        control: &ControlTask,
    ) -> Result<Record<'static>, WireError> {
        self.check_task_queue(id)?;
        check_name(&control.task)?;
        let overrides = self.checked_overrides(control.rules()).map_err(invalid)?;
        let task = control.task.clone();
        let resets = control.reset;
        let paused = control.paused;
        let limits = TaskLimits::from(&overrides);
        let change = if TaskRules::from(limits) != overrides {
            TaskChange::ControlRules { task, resets, paused, overrides: StoredRules(overrides) }
        } else {
            TaskChange::Control { task, resets, paused, limits }
        };
        Ok(record(id, change))
    }

    fn checked_overrides(&self, mut rules: TaskRules) -> Result<TaskRules, String> {
        if rules.burst.is_some() && rules.rate_per_day.is_none_or(|rate| rate == 0) {
            return Err("a burst needs a rate; give both".to_owned());
        }
        rules.burst = rules.burst.filter(|burst| *burst > 0);
        for rule in rules.given() {
            if rule.overridden_as.is_none() {
                return Err(format!("only a task's code can set {}", rule.field));
            }
            self.check_rule_level(rule)?;
        }
        check_rules(&rules).map(|()| rules)
    }

    fn check_rule_level(&self, TaskRule { field, level, .. }: TaskRule) -> Result<(), String> {
        if level <= self.rule_level().number() {
            return Ok(());
        }
        Err(format!(
            "{} does not apply yet, because it needs feature level {level}; upgrade every member, and run `millpond cluster upgrade`",
            field.trim_end_matches("_ms")
        ))
    }

    /// Checks that more registrations and stated tasks fit, if need be in place of workers that have gone silent.
    fn make_room_for_worker(
        &mut self,
        registrations: usize,
        tasks: usize,
        now: Timestamp,
    ) -> Result<(), WireError> {
        let fits = |queue: &Self| {
            let ids = queue.scheduler.registered_with.iter();
            let subs = ids.filter_map(|id| queue.subscriptions.get(id));
            let workers = subs.flat_map(|sub| sub.dispatch.workers.all.values());
            let mut seen = BTreeSet::new();
            let distinct = workers.clone().filter(|it| seen.insert(Arc::as_ptr(&it.statement)));
            let stated: usize = distinct.map(|it| it.statement.policies.len()).sum();
            stated + tasks <= STATED_TASKS_MAX
                && workers.count() + registrations <= REGISTRATIONS_MAX
        };
        if !fits(self) {
            self.forget_workers(now, |_| 0);
        }
        fits(self).then_some(()).ok_or_else(|| {
            let text = format!(
                "a broker keeps at most {REGISTRATIONS_MAX} registrations of workers, whose different lists have at most \
                 {STATED_TASKS_MAX} tasks in all"
            );
            WireError::new(ErrorCode::LimitReached, text)
        })
    }

    /// Forgets the workers that are not alive, and have been silent for as long as `silence_ms` returns for their queue.
    fn forget_workers(&mut self, now: Timestamp, silence_ms: impl Fn(&Workers) -> u64) {
        self.scheduler.registered_with.retain(|id| {
            self.subscriptions.get_mut(id).is_some_and(|sub| {
                let workers = &mut sub.dispatch.workers;
                let before = workers.all.len();
                let silence_ms = silence_ms(workers);
                workers
                    .all
                    .retain(|_, it| it.is_alive(now) || now.ms_since(it.seen_at) < silence_ms);
                if workers.all.len() < before {
                    sub.dispatch.takers.regroup(workers);
                }
                !workers.all.is_empty()
            })
        });
    }
}

fn changed_policies(sub: &Subscription, level: Level, now: Timestamp) -> Option<TaskChange> {
    let statements = sub.dispatch.workers.ranked(now);
    let tasks = sub.tasks();
    let (first, best_state) = *statements.first()?;
    let is_any_in_force = best_state == DeclarationState::InForce;
    let kept = tasks.map(|it| it.stored()).filter(|it| it.is_stated && !is_any_in_force);
    let default_attempts = kept.map_or(first.default_attempts, |it| it.default_attempts);
    let mut wanted = BTreeMap::new();
    for (statement, state) in &statements {
        // A program may wait for ever beside another that shares its queue. That must not freeze its own tasks.
        let counts = is_any_in_force && *state != DeclarationState::Refused;
        for (name, policy) in &statement.policies {
            if counts || stored_policy(sub, name).is_none() {
                wanted.entry(name).or_insert_with(|| as_stored(policy, statement, level));
            }
        }
    }
    let changed =
        wanted.into_iter().filter(|(name, policy)| stored_policy(sub, name) != Some(policy));
    let changed = changed.map(|(name, policy)| (name.clone(), policy));
    let policies = Vec::from_iter(changed.take(STATEMENT_TASKS_MAX));
    let head = tasks.map(|it| (it.stored().is_stated, it.stored().default_attempts));
    if head == Some((true, default_attempts)) && policies.is_empty() {
        return None;
    }
    let policies = policies.into_iter().map(|(name, it)| (name, StoredRules(it))).collect();
    Some(TaskChange::StateRules { default_attempts, policies })
}

fn stored_policy<'a>(sub: &'a Subscription, name: &str) -> Option<&'a TaskRules> {
    let tasks = sub.tasks()?;
    tasks.row(tasks.id(name)?).policy.as_ref()
}

/// Returns a policy as it is stored. A task keeps the default of a worker that has it, whatever newer workers state.
fn as_stored(policy: &TaskRules, statement: &Statement, level: Level) -> TaskRules {
    let mut stored = policy.clone().at_level(level.number());
    stored.max_attempts = policy.max_attempts.or(statement.default_attempts);
    stored
}

fn check_statement(statement: &Statement) -> Result<(), WireError> {
    let count = statement.policies.len() as u64;
    within("the number of tasks", count, 0, STATEMENT_TASKS_MAX as u64).map_err(invalid)?;
    let defaults = TaskRules::new().max_attempts(statement.default_attempts.unwrap_or(1));
    check_rules(&defaults).map_err(invalid)?;
    for (name, policy) in &statement.policies {
        check_name(name)?;
        check_rules(policy).map_err(|text| invalid(format!("the task {name:?}: {text}")))?;
    }
    Ok(())
}

fn check_rules(rules: &TaskRules) -> Result<(), String> {
    rules.check().or_else(|it| within(it.name, it.found, it.min, it.max))
}

fn check_name(name: &str) -> Result<(), WireError> {
    let bytes = name.len() as u64;
    let max = NAME_BYTES_MAX as u64;
    within("the length of a task's name in bytes", bytes, 1, max).map_err(invalid)
}

fn within(name: &str, value: u64, min: u64, max: u64) -> Result<(), String> {
    let is_valid = (min..=max).contains(&value).then_some(());
    is_valid.ok_or_else(|| format!("{name} must be from {min} to {max}, not {value}"))
}

fn invalid(text: String) -> WireError {
    WireError::new(ErrorCode::InvalidPolicy, text)
}

fn record(subscription: SubscriptionId, change: TaskChange) -> Record<'static> {
    Record::Tasks(Box::new(TaskRecord { subscription, change }))
}
