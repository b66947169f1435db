//! Notes a failed attempt in its task's row, and finds out whether it costs an attempt.

use millpond_protocol::Timestamp;
use millpond_protocol::call::{Durations, compared_error};

use super::lease_end::{EndedLease, LeaseEnd};
use super::outages::JobFailure;
use crate::level::Level;
use crate::queue::Queue;
use crate::record::FailureKind;
use crate::state::subscription::redelivery::OutageFailures;
use crate::state::subscription::tasks::{Event, LastFailure, Task};
use crate::table::shared_text;

/// A failure that costs its job no attempt.
pub(super) struct FreeFailure {
    pub wait_ms: u64,
    /// `None` below `Level::Outages`.
    pub summary: Option<OutageFailures>,
    /// True if the task itself does not list this code as an outage code. The breakers of fair keys
    /// then still count the failure when they set their pace.
    pub is_for_breaker: bool,
}

impl Queue {
    /// Records in a job's task how its lease has ended. Returns `None` unless the ending is a
    /// failure that costs no attempt.
    pub(super) fn end_for_task(
        &mut self,
        ended: &EndedLease<'_>,
        ending: LeaseEnd,
        now: Timestamp,
    ) -> Option<FreeFailure> {
        self.note_run_for_outages(ended, ending, now);
        let (kind, code, delay_ms) = match ending {
            LeaseEnd::Failure { kind, code, delay_ms, .. } => (kind, code, delay_ms),
            LeaseEnd::Reject { code, .. } => (FailureKind::Reject, code, None),
            // A worker that stops releases its jobs without a delay, which says nothing about their task.
            LeaseEnd::Release { delay_ms: Some(1..), .. } if self.has_level(Level::Failures) => {
                let sub = self.subscriptions.get_mut(&ended.sub)?;
                sub.note_task_release(ended.offset, now);
                return None;
            }
            _ => return None,
        };
        let sub = self.subscriptions.get_mut(&ended.sub)?;
        let task = sub.task_id(ended.offset)?;
        let error = shared_text(match compared_error(ended.error) {
            "" => kind.as_str(),
            error => error,
        });
        let failure = JobFailure { task, kind, code, error, delay_ms };
        note_failure(sub.tasks_mut()?.row_mut(task), ended, &failure, now);
        if !matches!(kind, FailureKind::Nack | FailureKind::ProcessingTimeout) {
            return None;
        }

        let had_outage = sub.has_task_outage(task);
        let (wait_ms, summary) = if self.has_level(Level::Outages) {
            self.waive_outage_error(ended, &failure, now).unzip()
        } else {
            (self.legacy_waive_by_breaker(ended, &failure, now), None)
        };
        let sub = self.subscriptions.get_mut(&ended.sub)?;
        // When each task has a breaker, the subscription reports their openings as its own.
        if sub.rules.has_breaker() && sub.breaks_by_task() && !had_outage {
            sub.counters.breaker_openings += u64::from(sub.has_task_outage(task));
        }
        Some(FreeFailure {
            wait_ms: wait_ms?,
            is_for_breaker: summary.is_some() && !sub.is_stated_code(task, code),
            summary,
        })
    }
}

fn note_failure(task: &mut Task, ended: &EndedLease<'_>, failure: &JobFailure, now: Timestamp) {
    task.last_failure = Some(LastFailure {
        at: now,
        offset: ended.offset,
        consumer: ended.consumer.to_string(),
        kind: failure.kind,
        code: failure.code,
        error: failure.error.to_string(),
    });
    task.streak.get_or_insert((now, 0)).1 += 1;
    let running = ended.run.start().map(|at| Durations::between(at, now, 1));
    task.activity.note(Event::Failed(running.unwrap_or_default()), now);
}
