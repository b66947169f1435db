//! Checks that the last update of a coalesce key is not lost. The jobs of one task and key are *siblings*.

use super::{Checked, Checker, Fault, Promise};
use crate::tasks::event::{JobNo, SendOptions};

impl Checker {
    /// Checks that a job can stand for a send that is dropped as its repeat.
    pub(super) fn check_repeat(&mut self, no: JobNo, send: SendOptions) -> Checked {
        self.counts.repeats += 1;
        let job = &self.jobs[no];
        // Excuse: same commit.
        let is_honored = self.is_reconfigured || self.honors(job.options, send);
        require!(
            LastUpdate,
            are_siblings(job.options, send) && is_honored && !job.is_finished,
            "{send:?} was dropped as a repeat of job {no}: {job:?}"
        );
        Ok(())
    }

    pub(super) fn replaced(&mut self, no: JobNo, by: JobNo) -> Checked {
        self.counts.replaced += 1;
        let old = &self.jobs[no];
        let new = &self.jobs[by];
        let text = || format!("job {no} was replaced by job {by}: {old:?} by {new:?}");
        require!(Tried, are_siblings(old.options, new.options) && !old.is_requested, "{}", text());
        require!(SendOrder, new.original >= old.original, "{}", text());
        // Excuse: newer success.
        if new.succeeded_at == Some(self.now) {
            // A debounced job need not wait for its time.
            if old.options.debounce_ms.is_some() {
                self.jobs[no].owed.clear();
            }
            return Ok(());
        }
        require!(
            LastUpdate,
            !new.is_finished && self.honors(new.options, old.options),
            "{}",
            text()
        );
        let owed = std::mem::take(&mut self.jobs[no].owed);
        self.jobs[by].owed.extend(owed);
        Ok(())
    }

    pub(super) fn start_among_siblings(&mut self, no: JobNo) -> Checked {
        let options = self.jobs[no].options;
        for (other, job, run) in self.running() {
            require!(
                NoOverlap,
                !are_siblings(job.options, options),
                "job {no} started beside job {other}: {run:?}"
            );
        }
        require!(
            NoOldRetry,
            !self.jobs[no].is_outdated,
            "job {no} was retried after a later send had succeeded"
        );
        for job in self.jobs.iter_mut().filter(|job| are_siblings(job.options, options)) {
            job.owed.retain(|due| *due > self.now);
        }
        Ok(())
    }

    /// Notes a success for the earlier sends that wait for a retry, or have saved values.
    pub(super) fn outdate_siblings(&mut self, no: JobNo) {
        let options = self.jobs[no].options;
        let original = self.jobs[no].original;
        // Excuse: late ack.
        let running = Vec::from_iter(self.running().map(|(no, ..)| no));
        for (other, job) in self.jobs.iter_mut().enumerate() {
            if are_siblings(job.options, options)
                && job.original < original
                && !running.contains(&other)
            {
                job.is_outdated |= job.attempts.has_failed;
                self.saved.remove(&other);
            }
        }
    }

    /// Returns whether a job with the options `job` gets all that a send has asked for, under the present settings.
    fn honors(&self, job: SendOptions, send: SendOptions) -> bool {
        let uses_keys = self.rules.is_ordered() || self.rules.is_fair();
        self.attempts_of(job) >= self.attempts_of(send)
            && job.backoff_ms == send.backoff_ms
            && (job.priority >= send.priority || self.rules.priorities != Some(true))
            && (job.key == send.key || !uses_keys)
    }
}

fn are_siblings(one: SendOptions, other: SendOptions) -> bool {
    one.coalesce_key.is_some() && (one.task, one.coalesce_key) == (other.task, other.coalesce_key)
}
