//! The injected bugs of tasks, coalescing, groups and saved values. They have a type of their own, because the released
//! `Bug` cannot grow.

use std::sync::atomic::{AtomicU8, Ordering};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskBug {
    /// Snapshots omit the cancelled jobs that are still running.
    StoppingNotInSnapshot,
    /// A success replaces a copy or a redriven job that has not run.
    UntriedCopyReplaced,
    /// A running job loses its task when the queue is sorted again.
    ReorderForgetsTasks,
    /// The wait after an outage error ignores the task's backoff.
    OutageIgnoresBackoff,
    /// A resume does not restart the clocks of failing jobs.
    ResumeKeepsClocks,
    /// Every outage error restarts its job's clock.
    OutageClockRestarts,
    /// Jobs always start in the order of their sends.
    FairOrderIgnored,
    /// Sorting a queue again resumes its tasks.
    ReorderEndsPause,
    /// A running job counts against no limit until it is sorted again.
    UnsortedRunsUncounted,
    /// A cancelled job stops counting as running at once.
    CancelFreesPlace,
    /// The demand omits the jobs of a task that no live worker has.
    DemandNeedsWorker,
    /// Any change to a task fills its rate's bucket.
    ChangeGrantsBurst,
    /// A job whose task is not known yet stands for a send with more attempts.
    UnsortedCoversAttempts,
    /// A copy ranks by its own offset instead of its original's send.
    CopyRanksAsNew,
    /// A copy loses its coalesce key.
    CopyLosesKey,
    /// A success replaces no older job of its coalesce key.
    SuccessKeepsRetries,
    /// The parts of a repeated follow-up are stored again.
    RepeatStoresParts,
    /// A part that a replay brings back stays counted as failed.
    ReplayedPartUncounted,
    /// A follow-up runs although some of its parts were removed.
    RemovedPartOverlooked,
    /// After a restart, no group is visited until another record changes one.
    RestartForgetsGroups,
    /// A cancelled follow-up leaves its running parts alone.
    CancelSparesRunningParts,
    /// A job's saved values go when it dies.
    DeathDropsValues,
    /// A job's clock runs while the job is due and is not tried.
    UntriedTimeCounts,
    /// Neither a release nor a new step stops a job's clock.
    RecoveryKeepsClock,
}

static CHOSEN: AtomicU8 = AtomicU8::new(u8::MAX);

impl TaskBug {
    /// Selects the bug to inject from now on, or none.
    #[cfg(planted)]
    pub fn choose(bug: Option<Self>) {
        CHOSEN.store(bug.map_or(u8::MAX, |bug| bug as u8), Ordering::SeqCst);
    }

    #[inline]
    pub(crate) fn is_injected(self) -> bool {
        cfg!(planted) && CHOSEN.load(Ordering::Relaxed) == self as u8
    }
}
