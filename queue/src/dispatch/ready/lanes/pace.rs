//! Limits a dispatch pass to the pace of the tasks that have outage errors.
//! `state/subscription/tasks/pace.rs` decides that pace, and which jobs are *doubtful*, meaning
//! likely to fail.

use millpond_protocol::Timestamp;

use super::tasks::TaskPass;
use crate::dispatch::ready::Dispatcher;
use crate::effect::Proposal;
use crate::record::{Record, TaskRecord};
use crate::state::subscription::Subscription;
use crate::state::subscription::tasks::{
    DoubtfulRun, JobKind, Scope, TaskId, Tasks, doubtful_slots, exceeds_failing_share,
};
use crate::state::volatile::timers::{Timer, Timers};

/// Reviews the doubtful runs, and proposes the `Pace` record that new failures call for.
pub(in crate::dispatch::ready) fn maintain_pace(
    sub: &mut Subscription,
    timers: &mut Timers,
    now: Timestamp,
    out: &mut Vec<Proposal>,
) {
    if let Some(at) = sub.review_runs(now) {
        timers.arm(Timer::Subscription(sub.id), at);
    }
    if std::mem::take(&mut sub.dispatch.watch.has_new_failures)
        && let Some(change) = sub.pace_change()
    {
        let subscription = sub.id;
        out.push(Proposal::Log(Record::Tasks(Box::new(TaskRecord { subscription, change }))));
    }
}

impl TaskPass {
    /// Returns whether the tasks that have failing jobs must let the others go first.
    pub(super) fn favors_healthy_tasks(&self, tasks: &Tasks) -> bool {
        let running = |id| tasks.row(id).jobs.running + self.given.get(&id).unwrap_or(&0);
        exceeds_failing_share(
            tasks.outages().failing_tasks().map(running).sum(),
            tasks.running + self.tickets,
        )
    }

    /// Notes a time at which a held task allows a delivery without a new record.
    pub(super) fn wake_at(&mut self, at: Option<Timestamp>) {
        self.more_at = self.more_at.into_iter().chain(at).min();
    }
}

impl Dispatcher<'_> {
    /// Returns how many more such jobs the pace lets the consumer being served start.
    pub(super) fn paced_room(&self, pass: &mut TaskPass, scope: Scope, kind: JobKind) -> u64 {
        if !self.sub.is_doubtful(scope, kind) {
            return u64::MAX;
        }
        let runs = self.sub.dispatch.watch.doubtful.iter().chain(&pass.doubtful);
        let probes = self.sub.probe_allowance(scope, kind, runs, self.now);
        pass.wake_at(probes.and_then(|it| it.more_at));
        let allowed = probes.map_or(u64::MAX, |it| it.count);
        let slots = self.free_doubtful_slots(pass);
        pass.has_declined |= allowed > 0 && slots == 0;
        allowed.min(slots)
    }

    /// Returns how many more doubtful jobs the consumer being served may run. Only a registered worker has a limit.
    pub(in crate::dispatch::ready) fn free_doubtful_slots(&self, pass: &TaskPass) -> u64 {
        let registration = self.worker(self.taker).map(|it| &it.registration);
        let Some((id, slots)) = registration.and_then(|it| Some((it.id.as_str(), it.slots?)))
        else {
            return u64::MAX;
        };
        let runs = self.sub.dispatch.watch.doubtful.iter().chain(&pass.doubtful);
        let own = runs.filter(|it| it.worker.as_deref() == Some(id));
        doubtful_slots(slots).saturating_sub(own.count()) as u64
    }

    /// Counts a job that the consumer being served gets against its task's limits and pace.
    pub(in crate::dispatch::ready) fn count_job(
        &self,
        pass: &mut TaskPass,
        task: TaskId,
        offset: u64,
        kind: JobKind,
    ) {
        if self.sub.tasks().is_none_or(|tasks| !tasks.is_restricted(task)) {
            return;
        }
        pass.count(task);
        let scope = (task, self.sub.fair_key(offset));
        let is_probe = self.sub.is_probed(scope, kind);
        let worker = self.choice(self.taker).and_then(|it| it.worker.clone());
        if is_probe || worker.is_some() && self.sub.is_doubtful(scope, kind) {
            pass.doubtful.push(DoubtfulRun {
                offset,
                scope,
                started_at: self.now,
                is_probe,
                has_saved: false,
                worker,
            });
        }
    }
}
