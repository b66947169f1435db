//! Converts the records of plain redrives to jobs.

use millpond_protocol::control::{DeadFilter, RedriveTarget};
use millpond_protocol::{Offset, TopicId};

use crate::apply::unknown_topic;
use crate::effect::{Effect, Outcome};
use crate::level::Level;
use crate::queue::{Queue, RecordMeta};
use crate::record::{Change, JobPlan, JobRate, LetterCounts};

impl Queue {
    pub(in crate::apply) fn redrive(
        &mut self,
        at: RecordMeta,
        dead: TopicId,
        names: (&str, &str),
        filter: &DeadFilter,
        (rate_per_s, target): (Option<u32>, RedriveTarget),
        counts: Option<LetterCounts>,
    ) -> Outcome {
        if !self.has_level(Level::Causes) {
            return self.legacy_redrive(at, dead, names, filter, (rate_per_s, target), counts);
        }
        if !self.topics.contains_key(&dead) {
            return unknown_topic();
        }
        let (change, rate) = (Change::Redrive(target), JobRate::per_second(rate_per_s));
        let plan = JobPlan::for_dead_letters(dead, names, filter, change, rate);
        as_redrive(self.start_job(&plan, counts))
    }

    /// Applies a `RedriveStep` record. A step proposed just before the level was raised advances the job.
    pub(in crate::apply) fn redrive_step(
        &mut self,
        at: RecordMeta,
        key: u64,
        letters: &[Offset],
        next: Offset,
        out: &mut Vec<Effect>,
    ) -> Outcome {
        match self.is_redrive_job(key) {
            true => as_redrive(self.job_step(at, key, letters.iter().copied(), &[], next, out)),
            false => self.legacy_redrive_step(at, key, letters, next, out),
        }
    }

    pub(in crate::apply) fn redrive_cancel(&mut self, key: u64) -> Outcome {
        match self.is_redrive_job(key) {
            true => as_redrive(self.cancel_job(key)),
            false => self.legacy_redrive_cancel(key),
        }
    }

    fn is_redrive_job(&self, key: u64) -> bool {
        self.has_level(Level::Causes) && self.redrive_view(key).is_some()
    }
}

fn as_redrive(outcome: Outcome) -> Outcome {
    match outcome {
        Outcome::Job(status) => Outcome::Redrive(status.redrive_view()),
        other => other,
    }
}
