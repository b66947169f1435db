//! The workers that have registered with a subscription, and the tasks that each has. Volatile: after a restart or a
//! failover, workers learn that they are unknown, and register again.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use millpond_protocol::Timestamp;
use millpond_protocol::rules::TaskRules;

use crate::limits::{LOST_WORKER_LISTED_MS, LOST_WORKERS_MAX, WORKER_ALIVE_MS};

/// A worker's description of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registration {
    /// Identifies one run of a worker. The caller makes sure that no token can use the ids of another.
    pub id: String,
    /// The name that its takes give.
    pub name: String,
    pub version: Option<String>,
    pub library: Option<String>,
    pub uptime_ms: u64,
    /// The number of the subscription's jobs that it can run at once.
    pub slots: Option<u32>,
    /// Whether it drains, if this request says so.
    pub draining: Option<bool>,
}

/// The tasks that a worker has in one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statement {
    pub default_attempts: Option<u32>,
    pub policies: BTreeMap<String, TaskRules>,
}

/// The tasks that one take accepts of one subscription.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskChoice {
    /// The id of the registration, whose tasks it accepts. Any task is accepted while that is unknown.
    pub worker: Option<Arc<str>>,
    pub except: BTreeSet<String>,
}

/// The state of the settings that a worker declares for its queue. The worker's policies depend on those settings.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeclarationState {
    InForce,
    /// Other code has replaced them, so the worker is outdated or a rollback has begun.
    Waiting,
    /// They are refused, or have not been judged yet.
    Refused,
}

#[derive(Debug)]
pub struct Worker {
    pub state: DeclarationState,
    pub registration: Registration,
    /// Workers that run the same code share one.
    pub statement: Arc<Statement>,
    pub started_at: Timestamp,
    pub seen_at: Timestamp,
    pub is_draining: bool,
}

#[derive(Debug, Default)]
pub struct Workers {
    /// By the ids of their registrations. A silent worker stays until its room is needed.
    pub all: BTreeMap<String, Worker>,
    /// When their statements were last compared with the stored policies.
    pub compared_at: Timestamp,
}

/// Returns the number that distinguishes the worker with this registration from others of its name.
pub fn instance_of(id: &str) -> u32 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(id) as u32
}

impl Worker {
    pub fn is_alive(&self, now: Timestamp) -> bool {
        now.ms_since(self.seen_at) < WORKER_ALIVE_MS
    }

    pub fn has_task(&self, name: &str) -> bool {
        self.statement.policies.contains_key(name)
    }
}

impl Workers {
    /// Notes a request of a worker. Returns false if it is unknown.
    pub fn refresh(&mut self, id: &str, now: Timestamp) -> bool {
        self.all.get_mut(id).map(|it| it.seen_at = now).is_some()
    }

    pub fn alive(&self, now: Timestamp) -> impl Iterator<Item = &Worker> {
        self.all.values().filter(move |worker| worker.is_alive(now))
    }

    /// Returns the silent workers that are listed as lost, starting with the latest. A worker that has stopped is not in `all`.
    pub fn lost(&self, now: Timestamp) -> Vec<&Worker> {
        let silent = self.all.values().filter(|worker| !worker.is_alive(now));
        let is_recent = |worker: &&Worker| now.ms_since(worker.seen_at) < LOST_WORKER_LISTED_MS;
        let mut lost = Vec::from_iter(silent.filter(is_recent));
        lost.sort_by_key(|worker| std::cmp::Reverse(worker.seen_at));
        lost.truncate(LOST_WORKERS_MAX);
        lost
    }

    /// Returns the different statements of the live workers by their states, and then the most recently started first.
    pub fn ranked(&self, now: Timestamp) -> Vec<(&Statement, DeclarationState)> {
        let mut workers = Vec::from_iter(self.alive(now));
        workers.sort_by_key(|worker| (worker.state, std::cmp::Reverse(worker.started_at)));
        let mut seen = BTreeSet::new();
        workers.retain(|worker| seen.insert(Arc::as_ptr(&worker.statement)));
        workers.into_iter().map(|it| (&*it.statement, it.state)).collect()
    }

    /// Returns the different statements of the live workers, each with the number of its workers. That of the most
    /// recently started worker comes first.
    pub fn statements(&self, now: Timestamp) -> Vec<(&Statement, u32)> {
        let mut workers = Vec::from_iter(self.alive(now));
        workers.sort_by_key(|worker| std::cmp::Reverse(worker.started_at));
        let mut all: Vec<(&Statement, u32)> = Vec::new();
        for Worker { statement, .. } in workers {
            let mut known = all.iter_mut();
            match known.find(|(known, _)| std::ptr::eq(*known, &**statement)) {
                Some((_, count)) => *count += 1,
                None => all.push((statement, 1)),
            }
        }
        all
    }
}
