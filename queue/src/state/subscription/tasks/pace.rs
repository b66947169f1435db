//! Sets the pace of tasks that have outage errors. A mistake here costs time, but never loses a
//! job.
//!
//! A job is *doubtful* if it is likely to fail: its task or key is in an outage, or it has been
//! tried before and its task still has failing jobs. Doubtful jobs may use only a part of a
//! worker's slots, so that healthy tasks keep running.
//!
//! No durable state depends on this file, so it can be tuned without a feature level. `apply` needs
//! only two of its results, the holds and the waits, and gets them in a `Pace` record. The holds
//! are derived from the streaks, and so survive a restart. `watch.rs` tracks what the leader learns
//! from running jobs.
//!
//! Only a job's first outage error counts towards a hold. Jobs that are known to fail therefore slow only retries.

use millpond_protocol::Timestamp;
use millpond_protocol::call::TaskOutage;

use super::outages::{Scope, Streak};
use super::{BreakerRules, DoubtfulRun, JobKind, TaskId};
use crate::record::{HeldJobs, Hold, OutageWaits, TaskChange};
use crate::state::subscription::Subscription;
use crate::state::subscription::flow::Allowance;

/// A failing job waits half as long as it has been failing, and at most a minute, less a jitter of up to a quarter.
const WAITS: OutageWaits = OutageWaits { age_percent: 50, max_ms: 60_000, jitter_percent: 25 };
/// With this many first errors in a streak, all jobs start only as probes.
const FIRST_ERRORS_TO_HOLD: u32 = 5;
/// With this many errors in a streak, retries start only as probes.
const ERRORS_TO_PROBE: u32 = 16;
const PROBES_RUNNING_MAX: usize = 2;
/// The gap between probes is one part in this many of the streak's age, so a false alarm is over soon.
const GAP_PARTS_OF_AGE: u64 = 4;
/// The gap between probes is at most `breaker_probe`, and at least one part in this many of that.
const GAP_PARTS_OF_PROBE: u64 = 64;
/// The jobs that are likely to fail get one in this many of a worker's slots.
const SLOT_PARTS: u32 = 2;

/// Returns how many doubtful jobs a worker with this many slots may run at once.
pub fn doubtful_slots(slots: u32) -> usize {
    (slots / SLOT_PARTS).max(1) as usize
}

/// Returns whether the tasks that have failing jobs run more than their part of all running jobs.
pub fn exceeds_failing_share(failing: u64, all: u64) -> bool {
    failing * u64::from(SLOT_PARTS) > all
}

impl Streak {
    fn holds(&self) -> HeldJobs {
        if self.first_errors >= FIRST_ERRORS_TO_HOLD {
            HeldJobs::All
        } else if self.errors >= ERRORS_TO_PROBE {
            self.held.max(HeldJobs::Failing)
        } else {
            self.held
        }
    }

    /// Returns whether the streak amounts to more than a few jobs that have each failed once.
    fn is_outage(&self) -> bool {
        self.errors > self.first_errors && self.errors > 1 || self.holds() > HeldJobs::None
    }

    fn allows_only_probes(&self, kind: JobKind) -> bool {
        match kind {
            JobKind::Untried => self.holds() == HeldJobs::All,
            JobKind::Tried => self.holds() > HeldJobs::None,
        }
    }

    fn gap_ms(&self, rules: BreakerRules) -> u64 {
        let gap_ms = self.last_at.ms_since(self.since) / GAP_PARTS_OF_AGE;
        gap_ms.clamp(rules.probe_ms.div_ceil(GAP_PARTS_OF_PROBE), rules.probe_ms)
    }
}

impl Subscription {
    /// Returns the `Pace` change with the holds and waits that have not been logged yet, if there
    /// are any.
    pub fn pace_change(&self) -> Option<TaskChange> {
        let outages = self.tasks()?.outages();
        let streaks = outages.streaks.iter();
        let new = streaks.filter(|(_, it)| it.holds() > it.held && it.only_key.is_none());
        let holds = Vec::from_iter(new.map(|(&(task, key), it)| Hold {
            task: task.0,
            key,
            since: it.since,
            jobs: it.holds(),
        }));
        let has_news = !holds.is_empty() || outages.waits != Some(WAITS);
        has_news.then_some(TaskChange::Pace { waits: WAITS, holds })
    }

    /// Returns whether a job of this scope and kind is doubtful, which means likely to fail.
    pub fn is_doubtful(&self, scope: Scope, kind: JobKind) -> bool {
        self.tasks().is_some_and(|tasks| {
            let task = tasks.row(scope.0);
            let outages = tasks.outages();
            // After the longest wait has passed, a job that still fails would have failed again.
            let last = task.last_success_at.zip(task.last_failure.as_ref());
            let has_recovered =
                last.is_some_and(|(at, failure)| at.ms_since(failure.at) > WAITS.max_ms);
            kind == JobKind::Tried && outages.has_failing_jobs(scope.0) && !has_recovered
                || outages.streaks_of(scope).any(|(_, it)| it.is_outage())
        })
    }

    /// Returns the streaks that let such a job start only as a probe.
    pub fn probed_streaks(
        &self,
        scope: Scope,
        kind: JobKind,
    ) -> impl Iterator<Item = (Scope, &Streak)> {
        let streaks = self.tasks().into_iter().flat_map(move |it| it.outages().streaks_of(scope));
        streaks.filter(move |(scope, it)| {
            it.allows_only_probes(kind) && !self.dispatch.watch.has_lapsed(*scope, it)
        })
    }

    pub fn is_probed(&self, scope: Scope, kind: JobKind) -> bool {
        self.probed_streaks(scope, kind).next().is_some()
    }

    /// Returns `None` if a job of this scope and kind need not be a probe. Otherwise returns
    /// whether a probe may start in addition to `runs`.
    pub fn probe_allowance<'a>(
        &self,
        scope: Scope,
        kind: JobKind,
        runs: impl Iterator<Item = &'a DoubtfulRun> + Clone,
        now: Timestamp,
    ) -> Option<Allowance> {
        let rules = BreakerRules::of(&self.rules);
        let allowance = |((task, key), streak): (Scope, &Streak)| {
            let own = runs
                .clone()
                .filter(|it| it.scope.0 == task && (key.is_none() || it.scope.1 == key));
            let probes = own.filter(|it| it.is_probe && it.started_at >= streak.since);
            let has_room = probes.clone().filter(|it| !it.has_saved).count() < PROBES_RUNNING_MAX;
            let due = probes
                .map(|it| it.started_at)
                .fold(streak.last_at, Ord::max)
                .plus_ms(streak.gap_ms(rules));
            Allowance {
                count: u64::from(has_room && due <= now),
                more_at: Some(due).filter(|due| has_room && *due > now),
            }
        };
        self.probed_streaks(scope, kind).map(allowance).min_by_key(|it| it.count)
    }

    pub fn has_task_outage(&self, id: TaskId) -> bool {
        self.tasks().is_some_and(|tasks| {
            let streak = tasks.outages().streaks.get(&(id, None));
            streak.is_some_and(Streak::is_outage) || tasks.row(id).breaker.outage().is_some()
        })
    }

    /// Describes a task's outage, if it has one.
    pub fn task_outage(&self, id: TaskId) -> Option<TaskOutage> {
        let tasks = self.tasks()?;
        let streak = tasks.outages().streaks.get(&(id, None)).filter(|it| it.is_outage())?;
        let mut outage = TaskOutage::default();
        outage.since = streak.since;
        outage.probe_at = streak.last_at.plus_ms(streak.gap_ms(BreakerRules::of(&self.rules)));
        let first = tasks.failing_since(id, Timestamp(u64::MAX));
        let first_at = first.map_or(outage.since, |(_, at)| at);
        outage.free_until =
            first_at.max(tasks.outages().resumed_at(id)).plus_ms(self.outage_max_ms(id));
        Some(outage)
    }
}
