//! The progress of jobs, also in the forms that redrives and SQS move tasks have.

use millpond_protocol::call::{JobStatus, ListJobs, ListRedrives, RedriveJob};
use millpond_protocol::control::{RedriveTarget, RedriveView};
use millpond_protocol::{SubscriptionId, WireError};

use crate::limits::MOVE_TASKS_MAX;
use crate::plan::jobs::unknown_job;
use crate::queue::Queue;
use crate::record::Change;
use crate::state::jobs::job::Job;
use crate::state::jobs::table::FINISHED_JOBS_MAX;
use crate::state::subscription::sqs_queue::MoveView;

impl Queue {
    /// Returns the progress of a job.
    ///
    /// # Errors
    /// Fails if there is no such job.
    pub fn job_status(&self, job: u64) -> Result<JobStatus, WireError> {
        let legacy = || Some(self.jobs.legacy.get(&job)?.to_job().status(job));
        let status = self.jobs.all.get(&job).map(|found| found.status(job));
        status.or_else(legacy).ok_or_else(|| unknown_job(job))
    }

    /// Returns the jobs that match the filter, oldest first.
    #[must_use]
    pub fn list_jobs(&self, filter: &ListJobs) -> Vec<JobStatus> {
        let is_wanted = |(_, Job { plan, .. }): &(&u64, &Job)| {
            filter
                .topic
                .as_ref()
                .is_none_or(|topic| *topic == plan.topic)
                && (filter.subscription.is_none() || filter.subscription == plan.subscription)
        };
        let legacy = Vec::from_iter(
            self.jobs
                .legacy
                .iter()
                .map(|(key, job)| (key, job.to_job())),
        );
        let all = self
            .jobs
            .all
            .iter()
            .chain(legacy.iter().map(|(key, job)| (*key, job)));
        // Every SQS queue remembers its own move tasks, which together could be too many for one reply.
        let (ended_moves, others): (Vec<_>, Vec<_>) = all
            .filter(is_wanted)
            .partition(|(_, job)| job.task.is_some() && !job.is_running());
        let listed = ended_moves
            .into_iter()
            .rev()
            .take(FINISHED_JOBS_MAX)
            .chain(others);
        let mut jobs = Vec::from_iter(listed.map(|(key, job)| job.status(*key)));
        jobs.sort_by_key(|job| job.job);
        jobs
    }

    /// Returns the progress of a redrive.
    #[must_use]
    pub fn redrive_view(&self, job: u64) -> Option<RedriveView> {
        let status = self.job_status(job).ok()?;
        status
            .edit
            .action
            .redrive_target()
            .map(|_| status.redrive_view())
    }

    /// Returns the redrives that match the filter, oldest first.
    #[must_use]
    pub fn redrive_jobs(&self, filter: &ListRedrives) -> Vec<RedriveJob> {
        let (topic, subscription) = (filter.topic.clone(), filter.subscription.clone());
        let jobs = self.list_jobs(&ListJobs {
            topic,
            subscription,
        });
        jobs.into_iter().filter_map(as_redrive).collect()
    }

    /// Returns a subscription's latest move tasks, newest first.
    #[must_use]
    pub fn moves(&self, id: SubscriptionId) -> Vec<MoveView> {
        let sub = self.subscriptions.get(&id).into_iter();
        let legacy = sub.flat_map(|sub| &sub.sqs_queue.moves).rev();
        let tasks = self.jobs.moves(id).filter_map(|(_, job)| MoveView::of(job));
        tasks
            .chain(legacy.map(|task| task.view.clone()))
            .take(MOVE_TASKS_MAX)
            .collect()
    }

    /// Returns whether a job is returning dead letters to this subscription.
    pub(crate) fn is_redriving(&self, topic: &str, subscription: &str) -> bool {
        self.jobs.running().any(|(_, Job { plan, pace, .. })| {
            pace.proposed
                && plan.change == Change::Redrive(RedriveTarget::Subscription)
                && (&*plan.topic, plan.subscription.as_deref()) == (topic, Some(subscription))
        })
    }
}

fn as_redrive(status: JobStatus) -> Option<RedriveJob> {
    let (mut job, view) = (RedriveJob::default(), status.redrive_view());
    (job.job, job.target) = (status.job, status.edit.action.redrive_target()?);
    (job.topic, job.subscription) = (status.topic, status.subscription?);
    (job.rate_per_s, job.rate_per_hour) = (status.rate_per_s, status.rate_per_hour);
    job.rate_per_day = status.rate_per_day;
    (job.total, job.done) = (view.total, view.done);
    (job.finished, job.cancelled) = (view.finished, view.cancelled);
    Some(job)
}
