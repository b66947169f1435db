//! One task: its stated policy, an operator's controls, its counts and its latest outcomes.

use millpond_protocol::Timestamp;
use millpond_protocol::rules::TaskRules;
use serde::{Deserialize, Serialize};

use super::activity::Activity;
use super::legacy::Breaker;
use crate::planted::tasks::TaskBug;
use crate::record::FailureKind;
use crate::state::subscription::flow::{Allowance, Bucket, nanos};
use crate::state::subscription::lanes::Stage;

/// A stated task keeps its row for this long after its last job. Replaying a log depends on this value.
const STATED_KEPT_MS: u64 = 24 * 3_600_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Task {
    pub name: String,
    /// The settings in its code.
    #[serde(with = "super::stored_rules::policy")]
    pub policy: Option<TaskRules>,
    pub paused_at: Option<Timestamp>,
    /// An operator's settings, which replace the policy's.
    #[serde(with = "super::stored_rules::overrides")]
    pub overrides: TaskRules,
    /// When the rate's bucket will be full again, in nanoseconds of broker time.
    pub full_at_ns: u64,
    pub breaker: Breaker,
    pub jobs: JobCounts,
    /// The number of its unfinished jobs with a failure that the breaker has counted.
    pub marked: u64,
    pub dead: u64,
    /// When it was last named by a job, a worker's changed policy or an operator.
    pub active_at: Timestamp,
    pub last_success_at: Option<Timestamp>,
    pub last_failure: Option<LastFailure>,
    pub last_dead_at: Option<Timestamp>,
    /// The time of the first failed attempt since the last success, and the number of those.
    pub streak: Option<(Timestamp, u64)>,
    /// The first release with a delay since the last success, from `Level::Failures` on. It is stored after the rows.
    #[serde(skip)]
    pub released_since: Option<Timestamp>,
    /// `None` until its first outage error at `Level::Holds`. It is stored after the rows.
    #[serde(skip)]
    pub held: Option<HeldTime>,
    #[serde(skip)]
    pub activity: Activity,
}

/// The time for which a task has been held while its probes failed. No success resets it, so that each job can compare it
/// with an earlier reading.
#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
pub struct HeldTime {
    pub total_ms: u64,
    /// The task's last outage error. The time since then is not in the total.
    pub counted_to: Timestamp,
}

/// A task's unfinished jobs.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobCounts {
    pub ready: u64,
    pub running: u64,
    pub delayed: u64,
    pub retrying: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LastFailure {
    pub at: Timestamp,
    pub offset: u64,
    pub consumer: String,
    pub kind: FailureKind,
    pub code: u32,
    pub error: String,
}

impl JobCounts {
    pub fn of_stage(&mut self, stage: Stage) -> &mut u64 {
        match stage {
            Stage::New | Stage::Due(_) | Stage::Aside(_) => &mut self.ready,
            Stage::Leased => &mut self.running,
            Stage::Delayed => &mut self.delayed,
            Stage::Backoff | Stage::Isolated => &mut self.retrying,
        }
    }

    pub fn is_empty(self) -> bool {
        self == Self::default()
    }
}

impl Task {
    pub(super) fn named(name: &str, now: Timestamp) -> Self {
        Self { name: name.to_owned(), active_at: now, ..Self::default() }
    }

    pub(super) fn note_stage(&mut self, offset: u64, before: Option<Stage>, after: Option<Stage>) {
        if let Some(stage) = before {
            let count = self.jobs.of_stage(stage);
            *count = count.saturating_sub(1);
        }
        if let Some(stage) = after {
            *self.jobs.of_stage(stage) += 1;
        }
        if before == Some(Stage::Leased) {
            self.breaker.end_probe(|probe| probe == offset);
        }
        if self.jobs.ready + self.jobs.running + self.jobs.retrying == 0 {
            // Nothing is left to probe with, so the next failure is judged afresh.
            self.breaker.close();
            self.released_since = None;
        }
    }

    pub(super) fn forget_members(&mut self) {
        self.paused_at.take_if(|_| TaskBug::ReorderEndsPause.is_injected());
        self.jobs = JobCounts::default();
        self.marked = 0;
        self.breaker.end_probe(|_| true);
    }

    /// Makes a change that may alter the rate. The task keeps at most the tokens that it has, so no change grants a burst.
    pub fn configure(&mut self, now: Timestamp, change: impl FnOnce(&mut Self)) {
        let before = self.bucket();
        change(self);
        self.active_at = now;
        self.full_at_ns = match (before, self.bucket()) {
            (Some(before), Some(after)) if !TaskBug::ChangeGrantsBurst.is_injected() => {
                after.continued(before, self.full_at_ns, now)
            }
            _ => 0,
        };
    }

    /// Returns one setting: the operator's, or else that of the code.
    pub fn rule<T>(&self, read: impl Fn(&TaskRules) -> Option<T>) -> Option<T> {
        read(&self.overrides).or_else(|| read(self.policy.as_ref()?))
    }

    pub fn bucket(&self) -> Option<Bucket> {
        self.rule(|it| it.rate_per_day.map(|_| Bucket::of_task(it)))?
    }

    pub fn max_in_flight(&self) -> Option<u32> {
        self.rule(|it| it.max_in_flight).filter(|max| *max > 0)
    }

    /// Returns how many more of its jobs may run at once.
    pub fn free_leases(&self) -> u64 {
        let max = self.max_in_flight().into_iter().chain(self.breaker.ramp());
        let free = |max: u32| u64::from(max).saturating_sub(self.jobs.running);
        max.min().map_or(u64::MAX, free)
    }

    /// Returns how many more leases its pause and its limits allow, beyond `given` that are not applied yet.
    pub fn allowance(&self, given: u64, now: Timestamp) -> Allowance {
        let free = match self.paused_at {
            Some(_) => 0,
            None => self.free_leases().saturating_sub(given),
        };
        let Some(bucket) = self.bucket().filter(|_| free > 0) else {
            return Allowance { count: free, more_at: None };
        };
        let full_at_ns = bucket.take(self.full_at_ns, given, now);
        let count = bucket.tokens(full_at_ns, now).min(free);
        let more_at = (count == 0).then(|| bucket.first_token_at(full_at_ns));
        Allowance { count, more_at }
    }

    /// Returns whether anything of its own may hold its jobs back.
    pub fn is_restricted(&self) -> bool {
        self.paused_at.is_some()
            || self.free_leases() < u64::MAX
            || self.bucket().is_some()
            || self.breaker.outage().is_some()
    }

    pub fn has_controls(&self) -> bool {
        self.paused_at.is_some() || !self.overrides.is_empty()
    }

    /// Returns whether its row may go to another name. A row that the current record has named may not, nor one
    /// whose successor would get a new burst.
    pub fn is_unused(&self, now: Timestamp) -> bool {
        let kept_ms = self.policy.as_ref().map_or(0, |_| STATED_KEPT_MS);
        self.jobs.is_empty()
            && self.dead == 0
            && !self.has_controls()
            && self.full_at_ns <= nanos(now)
            && self.active_at.plus_ms(kept_ms) < now
    }
}
