//! Handles the registrations of workers, and records the facts about tasks that their takes and
//! releases reveal.

use std::collections::BTreeMap;

use millpond_protocol::control::LeaseName;
use millpond_protocol::{SubscriptionId, Timestamp, WireError};
use millpond_queue::{DeclarationState, Registration, Statement, TaskChoice, TaskRecord};
use millpond_wal::storage::Storage;

use crate::host::clock::Clock;
use crate::shard::Shard;
use crate::shard::admin::{declared, subscriptions};
use crate::shard::io::Target;
use crate::shard::respond::Origin;

/// The maximum number of missing tasks that are reported to a worker.
const MISSING_TASKS_MAX: usize = 100;

/// One queue in a worker's request.
#[derive(Clone)]
pub struct WorkerQueue {
    pub target: Target,
    pub presence: Presence,
    /// True if the worker sends declarations under its own name. Their outcome then decides whether
    /// its policies take effect.
    pub declares: bool,
}

#[derive(Clone)]
pub enum Presence {
    Stated { slots: Option<u32>, statement: Statement },
    Alive,
    Stopped,
}

/// The result of registering a worker with one queue.
pub struct Standing {
    pub(crate) target: Target,
    /// The record that must be logged before the worker takes a job.
    pub(crate) policies: Option<TaskRecord>,
    pub(crate) advice: Advice,
}

/// The facts about a queue that a registration returns to its worker.
#[derive(Default)]
pub(crate) struct Advice {
    /// The tasks that have ready jobs, but that no live worker can run.
    pub missing_tasks: Vec<String>,
    pub ignores_excepted_tasks: bool,
    pub warnings: Vec<String>,
}

/// Released leases that their worker cannot run, by the subscription that granted them, each with the reason.
pub(crate) type Unrunnable = BTreeMap<SubscriptionId, Vec<(LeaseName, String)>>;

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Records a worker's registration, heartbeat or stop for one queue. Returns `None` if the
    /// worker is not registered with the queue afterwards.
    pub(crate) fn note_worker(
        &mut self,
        worker: &Registration,
        WorkerQueue { target, presence, declares }: WorkerQueue,
    ) -> Result<Option<Standing>, WireError> {
        let id = subscriptions::id(&self.queue, &target)?;
        let now = self.timestamper.now();
        let earlier = self.queue.declaration_state(id, &worker.id);
        match presence {
            Presence::Stated { slots, statement } => {
                let worker = Registration { slots, ..worker.clone() };
                self.queue.register_worker(id, worker, statement, now)?;
                self.more_to_dispatch = true;
            }
            Presence::Alive if self.queue.refresh_worker(id, &worker.id, now) => {}
            Presence::Alive => return Ok(None),
            Presence::Stopped => {
                self.queue.unregister_worker(id, &worker.id);
                return Ok(None);
            }
        }
        if let Some(is_draining) = worker.draining {
            self.queue.set_worker_draining(id, &worker.id, is_draining);
        }
        let state = match declares {
            true => earlier.unwrap_or(DeclarationState::Refused),
            false if declared::has_refused_settings(&self.queue, id, &target) => {
                DeclarationState::Refused
            }
            false => DeclarationState::InForce,
        };
        self.queue.set_declaration_state(id, &worker.id, state);
        Ok(Some(Standing {
            target,
            policies: self.queue.stated_policies(id, now),
            advice: Advice {
                missing_tasks: self.queue.missing_tasks(id, MISSING_TASKS_MAX, now),
                ignores_excepted_tasks: self.queue.ignores_excepted_tasks(id),
                warnings: self.queue.statement_warnings(id, &worker.id),
            },
        }))
    }

    /// Records that a library's worker has requested jobs from this subscription. Returns false if
    /// the worker has to register again.
    pub(in crate::shard) fn note_worker_take(
        &mut self,
        id: SubscriptionId,
        choice: &TaskChoice,
        now: Timestamp,
    ) -> bool {
        if !self.queue.has_tasks(id) {
            return true;
        }
        choice.worker.as_ref().is_none_or(|worker| self.queue.refresh_worker(id, worker, now))
    }

    /// Logs that a worker cannot run these jobs. The record of their releases must follow.
    pub(in crate::shard) fn push_unrunnable(&mut self, id: SubscriptionId, all: &mut Unrunnable) {
        let leases = all.remove(&id).into_iter().flatten();
        if let Some(record) = self.queue.unrunnable_record(id, leases) {
            self.push(&record, Origin::Own);
        }
    }
}
