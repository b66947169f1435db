//! The jobs that a schedule has published: what has become of the last, and which one a slot would overlap.

use millpond_protocol::call::{MessageOutcome, ScheduledJob, ScheduledJobState as State};
use millpond_protocol::control::MessageState;
use millpond_protocol::{Offset, Timestamp, TopicId};

use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::topic::last_job::LastJob;
use crate::state::topic::schedule::ScheduleRow;

/// A state, the time that goes with it, and an error.
type Standing = (State, Option<Timestamp>, Option<String>);

impl Queue {
    /// Returns the unfinished message for which the schedule drops a slot at `now`, if there is one.
    ///
    /// A job that the live workers cannot run does not count once the schedule has another message, which they may be
    /// able to run. Otherwise the next job would only wait beside it, so each change adds at most one such job.
    pub(super) fn overlapped_job(
        &self,
        topic: TopicId,
        row: &ScheduleRow,
        now: Timestamp,
    ) -> Option<Offset> {
        let mut offsets = row.offsets().filter(|_| row.schedule.skips_overlap);
        offsets.find(|at| {
            let is_outdated = at.0 < row.outdated_end;
            self.is_unfinished(topic, *at) && !(is_outdated && self.is_stranded(topic, *at, now))
        })
    }

    /// Returns whether, in every subscription that has yet to finish a message, the live workers cannot run it.
    fn is_stranded(&self, topic: TopicId, offset: Offset, now: Timestamp) -> bool {
        self.topics.get(&topic).is_some_and(|topic| {
            !topic.subscriptions.is_empty()
                && self
                    .subscriptions_of(topic)
                    .all(|sub| sub.is_finished(offset.0) || self.is_unrunnable(sub.id, offset, now))
        })
    }

    /// Says why a slot would be dropped at `now` because of an overlap, if it would.
    pub(super) fn overlap_reason(
        &self,
        topic: &Topic,
        row: &ScheduleRow,
        now: Timestamp,
    ) -> Option<String> {
        let offset = self.overlapped_job(topic.id, row, now)?;
        let job = format!("the job at offset {offset}");
        let mut subs = self.subscriptions_of(topic);
        let Some(sub) = subs.find(|sub| !sub.is_finished(offset.0)) else {
            return Some(format!("{job} waits: the topic has no subscription"));
        };
        let name = &sub.name;
        if sub.leases.get(offset.0).is_some() {
            return Some(format!("{job} is still running in {name}"));
        }
        let reasons = self.explain(sub.id, offset, now).map(|it| it.reasons);
        Some(match reasons.unwrap_or_default().first() {
            Some(reason) => format!("{job} waits in {name}: {}", reason.text),
            None => format!("{job} waits in {name}"),
        })
    }

    /// Returns the state of a schedule's last message, without its ID. With several subscriptions, a failure in any of them
    /// comes first, and a success last.
    pub(super) fn last_job(
        &self,
        topic: &Topic,
        row: &ScheduleRow,
        now: Timestamp,
    ) -> Option<ScheduledJob> {
        let offset = row.last_offset?;
        let known = row.last_job.as_ref();
        let published_at = known.map(|known| known.published_at);
        let published_at = published_at.or_else(|| topic.index.published_by(offset.0));
        let unfinished = || {
            let mut subs = self.subscriptions_of(topic);
            let (state, error) = match subs.find(|sub| !sub.is_finished(offset.0)) {
                Some(sub) => unfinished_state(sub, topic, offset.0, now),
                None if self.is_unfinished(topic.id, offset) => (State::Ready, None),
                None => return None,
            };
            Some((state, published_at, error))
        };
        let failed = known.and_then(|known| self.failure_of(known, offset));
        let standing = failed.or_else(unfinished).or_else(|| match known {
            Some(known) if known.is_incomplete => None,
            Some(known) => {
                let acked = known.acked_at.map(|at| ended(MessageOutcome::Acked, at));
                acked.or_else(|| Some(ended(MessageOutcome::Filtered, known.filtered_at?)))
            }
            None => self.ending_in_history(topic, offset, now),
        });
        let mut job = ScheduledJob::default();
        job.offset = offset;
        (job.state, job.at, job.error) = standing.unwrap_or((State::Forgotten, published_at, None));
        Some(job)
    }

    /// Returns the first unsuccessful ending that no redrive or seek has undone.
    fn failure_of(&self, job: &LastJob, offset: Offset) -> Option<Standing> {
        let ending = job.failures.iter().find(|ending| {
            let sub = self.subscriptions.get(&ending.subscription);
            sub.is_none_or(|sub| sub.is_finished(offset.0))
        })?;
        let (state, at, cause) = ended(ending.cause.outcome(), ending.at);
        let error = (!ending.error.is_empty()).then(|| ending.error.clone());
        Some((state, at, error.or(cause)))
    }

    /// Looks up a finished message that was published below `Level::Tasks`.
    fn ending_in_history(&self, topic: &Topic, offset: Offset, now: Timestamp) -> Option<Standing> {
        let mut best = None;
        let mut is_known = true;
        for sub in self.subscriptions_of(topic) {
            if !sub.is_addressed(offset.0) {
                continue;
            }
            let found = self.explain(sub.id, offset, now).unwrap_or_default();
            match found.outcome.zip(found.finished_at) {
                None => is_known = false,
                Some((outcome @ MessageOutcome::Acked, at)) => best = Some(ended(outcome, at)),
                Some((outcome @ MessageOutcome::Filtered, at)) => {
                    best.get_or_insert_with(|| ended(outcome, at));
                }
                Some((outcome, at)) => {
                    let (state, at, cause) = ended(outcome, at);
                    let error = found.last_error().map(str::to_owned);
                    return Some((state, at, cause.or(error.filter(|it| !it.is_empty()))));
                }
            }
        }
        best.filter(|_| is_known)
    }
}

/// Returns the state of an unfinished message, and its last error.
fn unfinished_state(
    sub: &Subscription,
    topic: &Topic,
    offset: u64,
    now: Timestamp,
) -> (State, Option<String>) {
    let retry = sub.retries.get(offset);
    let failure = retry.as_ref().and_then(|retry| retry.last_error());
    let state = match sub.state_of(offset, topic, now) {
        MessageState::Leased => State::Running,
        MessageState::Scheduled if retry.as_ref().is_some_and(|it| it.is_retrying()) => {
            State::Retrying
        }
        MessageState::Scheduled => State::Delayed,
        _ => State::Ready,
    };
    let error = failure.map(|(_, error)| error.to_string());
    (state, error.filter(|error| !error.is_empty()))
}

fn ended(outcome: MessageOutcome, at: Timestamp) -> Standing {
    let (state, cause) = match outcome {
        MessageOutcome::Acked => (State::Succeeded, None),
        MessageOutcome::Dead => (State::Dead, None),
        MessageOutcome::Cancelled => (State::Cancelled, None),
        _ => (State::Removed, Some(outcome.as_str().to_owned())),
    };
    (state, Some(at), cause)
}
