//! Tracks the runs of tasks that have outage errors. Only the leader keeps this state, in memory, to set their pace.

use std::collections::BTreeMap;
use std::sync::Arc;

use millpond_protocol::Timestamp;

use super::clock::WORKING_RUN_MS;
use super::outages::{Outages, Scope, Streak};
use super::{JobKind, TaskId};
use crate::state::subscription::Subscription;

/// A run is no longer likely to fail once it has outlasted its task's last failed run by this much, with no failure meanwhile.
const QUIET_MS: u64 = 120_000;

#[derive(Debug, Default)]
pub struct Watch {
    /// The running jobs that are likely to fail. There is at most one entry for each lease.
    pub doubtful: Vec<DoubtfulRun>,
    /// A streak has grown since the pace was last decided.
    pub has_new_failures: bool,
    /// How long each task's last failed run took.
    pub failed_run_ms: BTreeMap<TaskId, u64>,
    /// The streaks that hold no job any more, each with the time of its last failure. The next failure revives it.
    lapsed: BTreeMap<Scope, Timestamp>,
    detours: BTreeMap<TaskId, Detour>,
}

/// A run of a *doubtful* job, which is a job that is likely to fail (see `pace.rs`). Only the
/// leader that started the run tracks it.
#[derive(Clone, Debug)]
pub struct DoubtfulRun {
    pub offset: u64,
    pub scope: Scope,
    pub started_at: Timestamp,
    pub is_probe: bool,
    /// It has saved something, so it makes room for the next probe.
    pub has_saved: bool,
    /// The id of its worker's registration, while it counts against that worker's slots.
    pub worker: Option<Arc<str>>,
}

/// A job has succeeded ahead of its task's oldest untried jobs, and none of those has since.
#[derive(Copy, Clone, Debug)]
struct Detour {
    offset: u64,
    /// Whether the task has been held again, which shows that the oldest jobs are to blame.
    is_taken: bool,
}

impl Watch {
    pub fn has_lapsed(&self, scope: Scope, streak: &Streak) -> bool {
        self.lapsed.get(&scope) == Some(&streak.last_at)
    }

    /// Forgets the lapses of the streaks that have since grown or ended.
    fn forget_revived(&mut self, outages: Option<&Outages>) {
        let last_at = |scope: &Scope| Some(outages?.streaks.get(scope)?.last_at);
        self.lapsed.retain(|scope, at| last_at(scope) == Some(*at));
    }

    /// Returns the offset near which a task's next untried jobs should be, if they are not to be its oldest.
    pub fn detour(&self, task: TaskId) -> Option<u64> {
        let detour = self.detours.get(&task).filter(|it| it.is_taken);
        detour.map(|it| it.offset)
    }
}

impl Subscription {
    /// Forgets the doubtful runs that have ended, or that have run without a failure for long
    /// enough. Returns the time at which the next one will have run for that long.
    pub fn review_runs(&mut self, now: Timestamp) -> Option<Timestamp> {
        let mut watch = std::mem::take(&mut self.dispatch.watch);
        let outages = self.tasks().map(|it| it.outages());
        let mut next = None;
        watch.doubtful.retain(|run| {
            let is_running = self.leases.get(run.offset).is_some()
                || self.dispatch.proposed_until(run.offset).is_some();
            let streaks = outages.into_iter().flat_map(|it| it.streaks_of(run.scope));
            let streaks = Vec::from_iter(streaks.map(|(scope, it)| (scope, it.last_at)));
            let quiet_since = streaks.iter().map(|it| it.1).fold(run.started_at, Ord::max);
            let failed_ms = *watch.failed_run_ms.get(&run.scope.0).unwrap_or(&0);
            let trusted_at = quiet_since.plus_ms((failed_ms + QUIET_MS).min(WORKING_RUN_MS));
            if is_running && trusted_at <= now {
                watch.lapsed.extend(streaks);
            } else if is_running {
                next = Some(trusted_at.min(next.unwrap_or(trusted_at)));
            }
            is_running && trusted_at > now
        });
        watch.forget_revived(outages);
        for (task, detour) in &mut watch.detours {
            detour.is_taken |= self.is_probed((*task, None), JobKind::Untried);
        }
        self.dispatch.watch = watch;
        next
    }

    /// Restores the speed of a job's task and key until their next failure. The job has released itself, perhaps without
    /// calling their service, so the holds stay and keep the failures of other jobs free.
    pub fn lapse_streaks_of(&mut self, task: TaskId, offset: u64) {
        self.note_success_for_detour(task, offset);
        let scope = (task, self.fair_key(offset));
        let mut watch = std::mem::take(&mut self.dispatch.watch);
        let outages = self.tasks().map(|it| it.outages());
        for (scope, streak) in outages.into_iter().flat_map(|it| it.streaks_of(scope)) {
            // A follower reviews no runs, so it must forget old streaks here.
            if watch.lapsed.insert(scope, streak.last_at).is_none() {
                watch.forget_revived(outages);
            }
        }
        self.dispatch.watch = watch;
    }

    /// Notes a save of a running job. Only one that has failed before shows by this that it may be past its trouble.
    pub fn note_saving_run(&mut self, offset: u64, has_progressed: bool) {
        let mut runs = self.dispatch.watch.doubtful.iter_mut();
        if let Some(run) = runs.find(|it| it.offset == offset) {
            run.has_saved = true;
            run.worker.take_if(|_| has_progressed);
        }
    }

    /// Begins, moves or ends a task's detour. A job is about to end its run without an error.
    pub(super) fn note_success_for_detour(&mut self, task: TaskId, offset: u64) {
        let detour = self.dispatch.watch.detours.get(&task).copied();
        if detour.is_none() && !self.is_probed((task, None), JobKind::Untried)
            || self.job_kind(offset) == JobKind::Tried
        {
            return;
        }
        if self.oldest_untried_beside(offset).is_some_and(|it| it < offset) {
            let is_taken = detour.is_some_and(|it| it.is_taken);
            let detours = &mut self.dispatch.watch.detours;
            detours.insert(task, Detour { offset, is_taken });
        } else {
            self.dispatch.watch.detours.remove(&task);
        }
    }

    /// Returns the first untried job in the lane of a job. Lanes that belong to keys take no detours.
    fn oldest_untried_beside(&self, offset: u64) -> Option<u64> {
        let lanes = self.lanes.as_ref().filter(|it| it.layout.is_by_task())?;
        let id = lanes.members.get(offset)?.lane();
        lanes.keys.get(id.key)?.lane(id.priority)?.main.first()
    }

    /// Returns whether a task's jobs have run for long since the last failure of its streak, although none has ended yet.
    pub fn has_outlasted_outage(&self, id: TaskId, now: Timestamp) -> bool {
        let streak = self.tasks().and_then(|it| it.outages().streaks.get(&(id, None)));
        streak.is_some_and(|it| {
            self.dispatch.watch.has_lapsed((id, None), it)
                && now.ms_since(it.last_at) >= WORKING_RUN_MS
        })
    }
}
