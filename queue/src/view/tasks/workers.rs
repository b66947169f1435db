//! Describes a queue's workers, and the jobs that they run.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::call::{ListWorkers, RunningJob, WorkerStatus};
use millpond_protocol::{Offset, SubscriptionId, Timestamp};

use crate::limits::TAKER_NAME;
use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::subscription::lease::LeaseRun;
use crate::state::subscription::redelivery::Retry;
use crate::state::subscription::tasks::instance_of;

impl Queue {
    /// Returns the number of a subscription's workers that match the `task` and `lost` of a call, and those after the first
    /// `skip`. Live ones are in the order of their names. A consumer that does not register is a live worker without tasks.
    ///
    /// A worker is described only when the iterator reaches it. The first one visits every run of leases.
    pub fn task_workers(
        &self,
        id: SubscriptionId,
        call: &ListWorkers,
        skip: usize,
        now: Timestamp,
    ) -> Option<(usize, impl Iterator<Item = WorkerStatus>)> {
        let (sub, topic) = self.subscription_and_topic(id)?;
        let workers = &sub.dispatch.workers;
        let task = call.task.as_deref();
        let registered = if call.lost { workers.lost(now) } else { workers.alive(now).collect() };
        let wanted =
            registered.into_iter().filter(|worker| task.is_none_or(|task| worker.has_task(task)));
        let mut all = Vec::from_iter(
            wanted.map(|it| (it.registration.name.as_str(), Some(it.seen_at), Some(it))),
        );
        // The Celery bridge finds its own workers by a task that only they state.
        if task.is_none() && !call.lost {
            let plain = self.plain_consumers(sub, now);
            all.extend(plain.map(|(name, seen_at)| (name, seen_at, None)));
        }
        if !call.lost {
            all.sort_by_key(|(name, ..)| *name);
        }
        let running = LazyCell::new(move || {
            let mut running = BTreeMap::<_, u64>::new();
            for run in sub.leases.iter() {
                let holder = (self.holder_name(sub, run), holder_instance(sub, run));
                *running.entry(holder).or_default() += run.end - run.first;
            }
            running
        });
        let total = all.len();
        let rest = all.into_iter().skip(skip);
        let described = rest.map(move |(name, seen_at, worker)| {
            let mut status = WorkerStatus::default();
            status.topic = topic.name.to_string();
            status.subscription = sub.name.to_string();
            status.name = name.to_owned();
            status.seen_at = seen_at;
            status.instance = worker.map(|it| instance_of(&it.registration.id));
            // After a restart or a failover, only the name of a lease's holder is known.
            let is_own =
                |holder: Option<u32>| holder.zip(status.instance).is_none_or(|(a, b)| a == b);
            let of_name = running.range((name, None)..=(name, Some(u32::MAX)));
            let own = of_name.filter(|((_, holder), _)| is_own(*holder));
            status.running = own.map(|(_, count)| *count).sum();
            if let Some(worker) = worker {
                let own = &worker.registration;
                status.version = own.version.clone();
                status.library = own.library.clone();
                status.started_at = Some(worker.started_at);
                status.slots = own.slots;
                status.draining = worker.is_draining;
                status.tasks = worker.statement.policies.keys().cloned().collect();
            }
            status
        });
        Some((total, described))
    }

    /// Returns the number of a subscription's leased messages, or of those of one task, and the `limit` of them that
    /// started first. Their `id` is left empty.
    #[must_use]
    pub fn leased_jobs(
        &self,
        id: SubscriptionId,
        task: Option<&str>,
        limit: usize,
    ) -> (usize, Vec<RunningJob>) {
        let Some((sub, topic)) = self.subscription_and_topic(id) else {
            return (0, Vec::new());
        };
        let (wanted, total) = match task.map(|name| Some((sub.tasks()?, sub.tasks()?.id(name)?))) {
            None => (None, sub.leases.count() as usize),
            Some(Some((tasks, task))) => (Some(task), tasks.row(task).jobs.running as usize),
            Some(None) => return (0, Vec::new()),
        };
        let mut runs = Vec::from_iter(sub.leases.iter());
        runs.sort_by_key(|run| (run.start().is_none(), run.start(), run.first));
        let runs = runs.into_iter();
        let leases = runs.flat_map(|run| (run.first..run.end).map(move |offset| (offset, run)));
        let own = leases.filter(|(offset, _)| wanted.is_none() || sub.task_id(*offset) == wanted);
        let describe = |(offset, run): (u64, &LeaseRun)| {
            let name = self.task_of(id, Offset(offset));
            let retry = sub.retries.get(offset);
            let first = Retry::default();
            let retry = retry.as_deref().unwrap_or(&first);
            let mut job = RunningJob::default();
            job.topic = topic.name.to_string();
            job.subscription = sub.name.to_string();
            job.offset = Offset(offset);
            job.task = name.map(str::to_owned);
            job.worker = self.holder_name(sub, run).to_owned();
            job.instance = holder_instance(sub, run);
            job.started_at = run.start();
            job.attempt = retry.failures + 1;
            job.max_attempts = self.max_attempts(sub, offset, retry);
            job
        };
        (total, own.take(limit.min(total)).map(describe).collect())
    }

    /// Returns the names of the consumers that do not register, each with the time of its last take, if it has no session.
    pub(in crate::view) fn plain_consumers<'a>(
        &'a self,
        sub: &'a Subscription,
        now: Timestamp,
    ) -> impl Iterator<Item = (&'a str, Option<Timestamp>)> {
        // A registered worker that has gone silent is not alive, although its name is still among those of the takes.
        let registered = sub.dispatch.workers.all.values();
        let mut names = BTreeSet::from_iter(registered.map(|it| it.registration.name.as_str()));
        let takers = sub.dispatch.taker_names.active(now);
        let takers = takers.map(|(name, at)| (name, Some(at)));
        let sessions = sub.sessions.iter().filter_map(|id| self.sessions.get(id));
        let all = takers.chain(sessions.map(|session| (&*session.consumer, None)));
        all.filter(move |(name, _)| names.insert(name))
    }

    fn holder_name<'a>(&'a self, sub: &'a Subscription, run: &LeaseRun) -> &'a str {
        let session = self.sessions.get(&run.session);
        let taker = || sub.leases.taker_of(run).unwrap_or(TAKER_NAME);
        session.map_or_else(taker, |session| &session.consumer)
    }
}

fn holder_instance(sub: &Subscription, run: &LeaseRun) -> Option<u32> {
    sub.leases.takes.instance(run.term?.taken_at)
}
