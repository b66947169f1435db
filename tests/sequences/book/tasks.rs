//! The policies and controls of one subscription's tasks, and their effect on each job.
//!
//! Jobs without a task share the row with the empty name.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use serde_json::{Map, Value, json};

use super::{Account, Book, Lease};
use crate::features::{BACKOFF_S, TASK_HEADER, merge};

#[derive(Default)]
pub struct Tasks {
    /// Whether the subscription has become a queue of tasks.
    pub are_known: bool,
    pub rows: BTreeMap<String, Task>,
    /// The attempts that a worker has stated for the jobs whose task no worker has stated.
    pub default_attempts: Option<u64>,
    /// The messages with a failure that their history may lack.
    pub excused: BTreeSet<u64>,
    /// The messages that have ever failed.
    pub failed: BTreeSet<u64>,
}

#[derive(Default)]
pub struct Task {
    /// Its entry in the registration that has decided last, or null.
    pub policy: Value,
    pub is_paused: bool,
    /// The limits of an operator, spelled as in a policy.
    pub overrides: Map<String, Value>,
    /// The times of its deliveries under the present rate.
    deliveries: Vec<u64>,
    /// The number of its outage errors since the last success.
    streak: u64,
    /// The same for each fair key, which only a success of that key resets.
    streaks_of_keys: BTreeMap<String, u64>,
}

#[derive(Copy, Clone, PartialEq, Eq)]
pub struct Rate {
    pub per_minute: u64,
    pub burst: u64,
}

/// The cost of a failure, according to the manual.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Cost {
    Attempt,
    Nothing,
    Unknown,
}

impl Tasks {
    /// Books the registration of the worker that decides. The tasks that it lacks keep their policies and their default.
    pub fn register(&mut self, registration: &Value) {
        self.default_attempts = registration["max_attempts"].as_u64();
        for policy in registration["tasks"].as_array().unwrap() {
            let mut stated = json!({"max_attempts": self.default_attempts});
            merge(&mut stated, policy.clone());
            self.change(policy, |task| task.policy = stated);
        }
    }

    /// Books an operator's request to pause, resume, limit or reset a task.
    pub fn control(&mut self, request: &Value) {
        self.change(request, |task| {
            task.is_paused = request["paused"].as_bool().unwrap_or(task.is_paused);
            if request["reset"] == true {
                task.overrides.clear();
            }
            for limit in ["rate", "burst", "max_in_flight"] {
                let given = request.get(limit).cloned();
                task.overrides.extend(given.map(|it| (limit.into(), it)));
            }
        });
    }

    /// Changes the task that `request` names. Only another rate may give it a new burst.
    fn change(&mut self, request: &Value, change: impl FnOnce(&mut Task)) {
        self.are_known = true;
        let task = self.row(request["task"].as_str().unwrap());
        let before = task.rate();
        change(task);
        if task.rate() != before {
            task.deliveries.clear();
        }
    }

    fn row(&mut self, name: &str) -> &mut Task {
        self.rows.entry(name.to_owned()).or_default()
    }

    /// Returns whether the task is known to have this property.
    pub fn is(&self, name: &str, property: impl FnOnce(&Task) -> bool) -> bool {
        self.rows.get(name).is_some_and(property)
    }
}

impl Task {
    pub fn rate(&self) -> Option<Rate> {
        let per_minute = self.limit("rate").as_str()?.strip_suffix("/min")?;
        Some(Rate {
            per_minute: per_minute.parse().unwrap(),
            burst: self.limit("burst").as_u64().unwrap(),
        })
    }

    pub fn max_in_flight(&self) -> Option<u64> {
        self.limit("max_in_flight").as_u64()
    }

    pub fn is_limited(&self) -> bool {
        self.rate().is_some() || self.max_in_flight().is_some()
    }

    /// Returns whether it may be held. When exactly is a matter of pace, but one error never holds it.
    pub fn may_be_down(&self) -> bool {
        self.streak > 1 || self.streaks_of_keys.values().any(|errors| *errors > 1)
    }

    /// Returns whether its ready jobs may have to wait for a reason of its own.
    pub fn may_be_held(&self) -> bool {
        self.is_paused || self.is_limited() || self.may_be_down()
    }

    fn limit(&self, name: &str) -> &Value {
        self.overrides.get(name).unwrap_or(&self.policy[name])
    }
}

impl Account {
    pub fn change_settings(&mut self, changes: Value) {
        merge(&mut self.settings, changes);
    }

    /// Returns whether a breaker may be open for a task's jobs.
    pub fn may_probe(&self, task: &str) -> bool {
        self.has_breaker() || self.tasks.is(task, Task::may_be_down)
    }

    /// Returns the limit of a task's jobs whose send has chosen none. The subscription's own limit is a cap.
    pub fn attempts_of(&self, task: &str) -> Option<u64> {
        let cap = self.settings["max_attempts"].as_u64()?;
        let stated = self.tasks.rows.get(task).and_then(|it| it.policy["max_attempts"].as_u64());
        Some(stated.or(self.tasks.default_attempts).map_or(cap, |it| it.min(cap)))
    }

    fn is_outage(&self, task: &str, code: u32) -> bool {
        let has_code = |settings: &Value| {
            let codes = settings["breaker_codes"].as_array();
            codes.is_some_and(|codes| codes.contains(&code.into()))
        };
        let is_queues = self.tasks.are_known && has_code(&self.settings);
        is_queues || self.tasks.is(task, |task| has_code(&task.policy))
    }
}

impl Book {
    pub fn task_of(&self, offset: u64) -> &str {
        let header = &self.message(offset)["headers"][TASK_HEADER];
        header.as_str().unwrap_or_default()
    }

    /// Returns the number of failures at which a job dies, if that is known. An SQS queue counts deliveries instead.
    pub fn limit_of(&self, index: usize, offset: u64) -> Option<u64> {
        let own = self.message(offset)["max_attempts"].as_u64();
        let account = &self.accounts[index];
        let cap = account.settings["max_attempts"].as_u64()?;
        match own {
            // The cap applies once a worker has registered.
            Some(own) if account.worker.is_some() => Some(own.min(cap)),
            Some(own) => Some(own),
            None => account.attempts_of(self.task_of(offset)),
        }
    }

    /// Checks a delivery against the controls of its task and the job's limit, once its lease is among the held ones.
    pub fn deliver_job(&mut self, index: usize, lease: &Lease, now_s: u64) -> Result<()> {
        let name = self.task_of(lease.offset).to_owned();
        let offset = lease.offset;
        let account = &self.accounts[index];
        if !account.tasks.are_known {
            return Ok(());
        }
        self.check_last_attempt(index, lease)?;
        let held = account.held.iter().map(|it| it.offset);
        let running = Vec::from_iter(held.filter(|at| self.task_of(*at) == name));
        let task = self.accounts[index].tasks.row(&name);
        ensure!(!task.is_paused, "a job of a paused task is delivered: {offset} of `{name}`");
        let limit = task.max_in_flight();
        ensure!(
            limit.is_none_or(|limit| running.len() as u64 <= limit),
            "a task runs more jobs than its limit: `{name}` runs {running:?}, despite {limit:?}"
        );
        let Some(Rate { per_minute, burst }) = task.rate() else {
            return Ok(());
        };
        task.deliveries.push(now_s);
        ensure!(
            super::account::is_within_rate(&task.deliveries, per_minute * 60, burst),
            "a task exceeds its rate: `{name}` was delivered at {:?} s",
            task.deliveries
        );
        Ok(())
    }

    fn check_last_attempt(&self, index: usize, lease: &Lease) -> Result<()> {
        let account = &self.accounts[index];
        let offset = lease.offset;
        let failures = account.debts[&offset].failures;
        let limit = self.limit_of(index, offset);
        let (Some(told), Some(failures), Some(limit)) = (lease.last_attempt, failures, limit)
        else {
            return Ok(());
        };
        let is_last = u64::from(failures) + 1 >= limit;
        ensure!(
            told == is_last || (is_last && account.may_probe(self.task_of(offset))),
            "a job has a wrong `last_attempt`: {told} for {offset}, after {failures} of {limit} failures"
        );
        Ok(())
    }

    pub(super) fn note_success(&mut self, index: usize, offset: u64) {
        let name = self.task_of(offset).to_owned();
        let key = self.message(offset)["key"].to_string();
        let task = self.accounts[index].tasks.row(&name);
        task.streak = 0;
        task.streaks_of_keys.remove(&key);
    }

    /// Books a nack: its cost, the time of the retry, and the job's death at its limit.
    pub fn fail(&mut self, index: usize, lease: &Lease, code: u32, now_s: u64) {
        let offset = lease.offset;
        let is_first = !self.accounts[index].tasks.failed.contains(&offset);
        let mut cost = self.cost_of_failure(index, lease, code);
        if self.may_expire_by(index, offset, now_s) {
            cost = Cost::Unknown;
        }
        let wait_s = match cost {
            Cost::Attempt => self.backoff_s(index, offset),
            // Later waits grow.
            Cost::Nothing if is_first => self.backoff_s(index, offset),
            _ => None,
        };
        let limit = self.limit_of(index, offset);
        let account = &mut self.accounts[index];
        account.tasks.failed.insert(offset);
        if cost != Cost::Attempt {
            account.tasks.excused.insert(offset);
        }
        let debt = account.debt(offset);
        debt.is_released = false;
        debt.due_s = wait_s.map(|wait_s| now_s + wait_s);
        debt.failures = match cost {
            Cost::Attempt if limit.is_some() => debt.failures.map(|count| count + 1),
            Cost::Nothing => debt.failures,
            _ => None,
        };
        let is_spent = |count| Some(u64::from(count)) >= limit;
        if cost == Cost::Attempt && debt.failures.is_some_and(is_spent) {
            account.note_death(offset);
        }
    }

    /// Notes a failure in its task's streaks, and returns its cost. No job of a sequence fails for as long as `outage_max`.
    fn cost_of_failure(&mut self, index: usize, lease: &Lease, code: u32) -> Cost {
        let name = self.task_of(lease.offset).to_owned();
        let key = self.message(lease.offset)["key"].to_string();
        let account = &mut self.accounts[index];
        let is_outage = account.is_outage(&name, code);
        let has_keys = account.has_key_rules();
        let errors = u64::from(is_outage || account.tasks.is(&name, Task::may_be_down));
        let task = account.tasks.row(&name);
        task.streak += errors;
        if has_keys {
            *task.streaks_of_keys.entry(key).or_default() += errors;
        }
        // A push has no receipt, and rules of its own.
        if is_outage && !lease.receipt.is_empty() {
            Cost::Nothing
        } else if is_outage || account.may_probe(&name) {
            Cost::Unknown
        } else {
            Cost::Attempt
        }
    }

    /// Returns the wait after a failure that costs an attempt. The queue and the tasks have waits that do not grow.
    fn backoff_s(&self, index: usize, offset: u64) -> Option<u64> {
        let account = &self.accounts[index];
        if let Some(own_ms) = self.message(offset)["backoff_initial_ms"].as_u64() {
            let is_first = account.debts[&offset].failures == Some(0);
            return is_first.then_some(own_ms / 1_000);
        }
        let task = account.tasks.rows.get(self.task_of(offset));
        let stated_ms = task.and_then(|task| task.policy["backoff_initial_ms"].as_u64());
        Some(stated_ms.map_or(BACKOFF_S, |ms| ms / 1_000))
    }
}
