//! Plain redrives below `Level::Causes`, which had a cursor and rules of their own.

use std::sync::Arc;

use millpond_protocol::control::{DeadFilter, RedriveTarget};
use millpond_protocol::{ErrorCode, Offset, TopicId};

use crate::apply::unknown_topic;
use crate::effect::{Effect, Outcome};
use crate::level::Level;
use crate::queue::{Queue, RecordMeta};
use crate::record::LetterCounts;
use crate::state::dead_letter::DeadLetterMatcher;
use crate::state::dirty;
use crate::state::jobs::job::JobPace;
use crate::state::jobs::legacy::Redrive;
use crate::state::jobs::table::{FINISHED_JOBS_MAX, RUNNING_JOBS_MAX};
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Turns the redrives into jobs, under the same numbers and timers.
    pub(in crate::apply) fn upgrade_redrives(&mut self) {
        for (key, redrive) in std::mem::take(&mut self.jobs.legacy) {
            self.jobs.all.insert(key, redrive.to_job());
        }
        self.dirty.mark(dirty::JOBS);
        self.dirty.mark(dirty::EDIT_JOBS);
    }

    pub(in crate::apply) fn legacy_redrive(
        &mut self,
        at: RecordMeta,
        topic: TopicId,
        (source_topic, subscription): (&str, &str),
        filter: &DeadFilter,
        (rate_per_s, target): (Option<u32>, RedriveTarget),
        counts: Option<LetterCounts>,
    ) -> Outcome {
        let Some(dead) = self.topics.get(&topic) else {
            return unknown_topic();
        };
        if self.running_redrives() >= RUNNING_JOBS_MAX {
            let message = format!(
                "the limit of {RUNNING_JOBS_MAX} concurrent redrives is reached; wait for one or cancel one"
            );
            return Outcome::error(ErrorCode::LimitReached, message);
        }
        let matcher = DeadLetterMatcher::new(source_topic, subscription, filter);
        let LetterCounts {
            matching,
            redrivable,
        } = counts.unwrap_or_else(|| self.count_letters(dead, &matcher));
        // The part of its total that a job does not redrive is reported as skipped.
        let total = match self.has_level(Level::Accounting) {
            true => matching,
            false => redrivable,
        };
        let mut job = Redrive {
            topic,
            source_topic: Arc::from(source_topic),
            subscription: Arc::from(subscription),
            filter: filter.clone(),
            rate_per_s: rate_per_s.filter(|rate| *rate > 0),
            target,
            next: dead.first,
            end: dead.next,
            total: total.min(filter.limit.unwrap_or(u64::MAX)),
            done: 0,
            finished: false,
            cancelled: false,
            pace: JobPace::default(),
        };
        job.finished = job.total == 0 || redrivable == 0;
        self.jobs.next += 1;
        let key = self.jobs.next;
        let view = job.view(key);
        self.jobs.legacy.insert(key, job);
        self.forget_redrives();
        self.dirty.mark(dirty::JOBS);
        self.scheduler.timers.arm(Timer::Job(key), at.timestamp);
        Outcome::Redrive(view)
    }

    pub(in crate::apply) fn legacy_redrive_step(
        &mut self,
        at: RecordMeta,
        key: u64,
        letters: &[Offset],
        next: Offset,
        out: &mut Vec<Effect>,
    ) -> Outcome {
        let Some(job) = self.jobs.legacy.get_mut(&key) else {
            return unknown_redrive();
        };
        job.pace.proposed = false;
        self.dirty.mark(dirty::JOBS);
        if job.finished {
            return Outcome::Redrive(job.view(key));
        }
        let job = job.clone();
        let matcher = DeadLetterMatcher::new(&job.source_topic, &job.subscription, &job.filter);
        let mut done = 0;
        for letter in letters {
            // The dead letter may have been handled or removed since the step was proposed.
            let belongs = self.topics.get(&job.topic).is_some_and(|dead| {
                let found = dead.dead_letters.get(letter.0);
                found.is_some_and(|found| {
                    matcher.matches(letter.0, &found)
                        && self.is_redrivable(dead, letter.0)
                        && self.can_return(job.topic, letter.0, &found, job.target)
                })
            });
            if belongs {
                self.return_letter(at, job.topic, letter.0, job.target, out);
                done += 1;
            }
        }
        self.counters.redriven += done;
        let Some(job) = self.jobs.legacy.get_mut(&key) else {
            return unknown_redrive();
        };
        job.done += done;
        job.next = next.0.max(job.next);
        job.finished = job.next >= job.end || job.done >= job.total;
        let view = job.view(key);
        self.forget_redrives();
        self.scheduler.timers.arm(Timer::Job(key), at.timestamp);
        Outcome::Redrive(view)
    }

    pub(in crate::apply) fn legacy_redrive_cancel(&mut self, key: u64) -> Outcome {
        let Some(job) = self.jobs.legacy.get_mut(&key) else {
            return unknown_redrive();
        };
        if !job.finished {
            (job.finished, job.cancelled) = (true, true);
        }
        self.dirty.mark(dirty::JOBS);
        Outcome::Redrive(job.view(key))
    }

    fn running_redrives(&self) -> usize {
        self.jobs
            .legacy
            .values()
            .filter(|job| !job.finished)
            .count()
    }

    /// Removes the oldest finished redrives beyond `FINISHED_JOBS_MAX`.
    fn forget_redrives(&mut self) {
        let finished = self
            .jobs
            .legacy
            .iter()
            .rev()
            .filter(|(_, job)| job.finished);
        for key in Vec::from_iter(finished.skip(FINISHED_JOBS_MAX).map(|(key, _)| *key)) {
            self.jobs.legacy.remove(&key);
        }
    }
}

fn unknown_redrive() -> Outcome {
    Outcome::error(
        ErrorCode::OffsetOutOfRange,
        "no redrive has this number; list the redrives to find it",
    )
}
