//! The running jobs and the latest finished ones, by number.

use std::collections::BTreeMap;

use millpond_protocol::{SubscriptionId, Timestamp};

use super::job::{Job, MoveDetails, Pool};
use super::legacy::Redrive;

/// The number of finished jobs of a pool whose status is kept.
pub const FINISHED_JOBS_MAX: usize = 64;
/// Maximum number of jobs of a pool that run at once.
pub const RUNNING_JOBS_MAX: usize = 64;

#[derive(Debug, Default)]
pub struct Jobs {
    pub all: BTreeMap<u64, Job>,
    /// Empty from `Level::Causes` on.
    pub legacy: BTreeMap<u64, Redrive>,
    /// The number of the latest job.
    pub next: u64,
}

/// A job as snapshots store it from `Level::Causes` on: with its number, `counted` and `task`.
pub type StoredJob = (u64, Job, u64, Option<MoveDetails>);

impl Jobs {
    pub fn restore(&mut self, (stored, times): (Vec<StoredJob>, BTreeMap<u64, Timestamp>)) {
        let whole = |(key, job, counted, task)| {
            (
                key,
                Job {
                    counted,
                    task,
                    resumes_at: times.get(&key).copied(),
                    ..job
                },
            )
        };
        self.all = stored.into_iter().map(whole).collect();
    }

    pub fn stored(&self) -> impl Iterator<Item = StoredJob> {
        self.all
            .iter()
            .map(|(key, job)| (*key, job.clone(), job.counted, job.task.clone()))
    }

    /// Returns the `resumes_at` of the jobs that have one. If there are any, snapshots store them after the jobs.
    pub fn resumption_times(&self) -> BTreeMap<u64, Timestamp> {
        let all = self.all.iter();
        all.filter_map(|(key, job)| Some((*key, job.resumes_at?)))
            .collect()
    }

    pub fn running(&self) -> impl Iterator<Item = (u64, &Job)> {
        let all = self.all.iter().map(|(key, job)| (*key, job));
        all.filter(|(_, job)| job.is_running())
    }

    /// Returns the move tasks of a subscription, newest first. Only the first may be running.
    pub fn moves(&self, id: SubscriptionId) -> impl Iterator<Item = (u64, &Job)> {
        let all = self.all.iter().rev().map(|(key, job)| (*key, job));
        all.filter(move |(_, job)| job.pool() == Pool::Moves(id))
    }
}
