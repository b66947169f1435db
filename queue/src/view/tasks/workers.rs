//! Describes a queue's live workers, and the jobs that they run.

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::call::{RunningJob, WorkerStatus};
use millpond_protocol::{Offset, SubscriptionId, Timestamp};

use crate::limits::TAKER_NAME;
use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::subscription::lease::LeaseRun;
use crate::state::subscription::redelivery::Retry;

impl Queue {
    /// Returns a subscription's live workers by name, including the consumers that do not register. Visits every run of
    /// leases.
    #[must_use]
    pub fn task_workers(&self, id: SubscriptionId, now: Timestamp) -> Vec<WorkerStatus> {
        let Some((sub, topic)) = self.subscription_and_topic(id) else {
            return Vec::new();
        };
        let mut running = BTreeMap::<_, u64>::new();
        for run in sub.leases.iter() {
            *running.entry(self.holder_name(sub, run)).or_default() += run.end - run.first;
        }
        let named = |name: &str, seen_at| {
            let mut status = WorkerStatus::default();
            (status.topic, status.subscription) = (topic.name.to_string(), sub.name.to_string());
            (status.name, status.seen_at) = (name.to_owned(), seen_at);
            status.running = running.get(name).copied().unwrap_or(0);
            status
        };
        let workers = &sub.dispatch.workers;
        let mut all = Vec::from_iter(workers.alive(now).map(|worker| {
            let own = &worker.registration;
            let mut status = named(&own.name, Some(worker.seen_at));
            (status.version, status.library) = (own.version.clone(), own.library.clone());
            (status.started_at, status.slots) = (Some(worker.started_at), own.slots);
            status.tasks = worker.statement.policies.keys().cloned().collect();
            status
        }));
        // A registered worker that has gone silent is not alive, although its name is still among those of the takes.
        let mut names =
            BTreeSet::from_iter(workers.all.values().map(|it| it.registration.name.as_str()));
        let takers = sub
            .dispatch
            .taker_names
            .active(now)
            .map(|(name, at)| (name, Some(at)));
        let sessions = sub.sessions.iter().filter_map(|id| self.sessions.get(id));
        let others = takers.chain(sessions.map(|session| (&*session.consumer, None)));
        all.extend(
            others
                .filter(|(name, _)| names.insert(name))
                .map(|(name, at)| named(name, at)),
        );
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// Returns a subscription's leased messages, or those of one task, by offset. Their `id` is left empty.
    #[must_use]
    pub fn leased_jobs(&self, id: SubscriptionId, task: Option<&str>) -> Vec<RunningJob> {
        let Some((sub, topic)) = self.subscription_and_topic(id) else {
            return Vec::new();
        };
        let leases = sub.leases.iter();
        let leases = leases.flat_map(|run| (run.first..run.end).map(move |offset| (offset, run)));
        let describe = |(offset, run): (u64, &LeaseRun)| {
            let name = self.task_of(id, Offset(offset));
            if task.is_some() && name != task {
                return None;
            }
            let (retry, first) = (sub.retries.get(offset), Retry::default());
            let retry = retry.as_deref().unwrap_or(&first);
            let mut job = RunningJob::default();
            (job.topic, job.subscription) = (topic.name.to_string(), sub.name.to_string());
            (job.offset, job.task) = (Offset(offset), name.map(str::to_owned));
            (job.worker, job.started_at) = (self.holder_name(sub, run).to_owned(), run.start());
            (job.attempt, job.max_attempts) =
                (retry.failures + 1, self.max_attempts(sub, offset, retry));
            Some(job)
        };
        leases.filter_map(describe).collect()
    }

    fn holder_name<'a>(&'a self, sub: &'a Subscription, run: &LeaseRun) -> &'a str {
        let session = self.sessions.get(&run.session);
        let taker = || sub.leases.taker_of(run).unwrap_or(TAKER_NAME);
        session.map_or_else(taker, |session| &session.consumer)
    }
}
