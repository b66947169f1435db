//! Lets a task's breaker decide whether a failure costs an attempt, below `Level::Outages`.

use millpond_protocol::Timestamp;

use crate::apply::consume::{EndedLease, JobFailure};
use crate::queue::Queue;
use crate::record::FailureKind;
use crate::state::subscription::tasks::{BreakerRules, Charge, FailedAttempt, FailureClass};

impl Queue {
    /// Returns the job's wait if the failure costs no attempt.
    pub(in crate::apply) fn legacy_waive_by_breaker(
        &mut self,
        ended: &EndedLease<'_>,
        failure: &JobFailure,
        now: Timestamp,
    ) -> Option<u64> {
        let id = failure.task;
        let offset = ended.offset;
        let sub = self.subscriptions.get(&ended.sub)?;
        let tasks = sub.tasks()?;
        let rules = BreakerRules::of(&sub.rules);
        let class = if failure.kind == FailureKind::Nack && sub.is_outage_code(id, failure.code) {
            FailureClass::Suspicious(FailedAttempt {
                started_at: ended.run.logged_start().unwrap_or(now),
                is_last: self.is_last_attempt(sub, offset),
                retrying: tasks.row(id).jobs.retrying,
                failing: tasks.row(id).marked,
                last_success_at: tasks.row(id).last_success_at,
            })
        } else if let Some(after) = sub.tasks_break_after() {
            let in_queue = tasks.stored().failing;
            FailureClass::Counted { after, in_queue }
        } else {
            FailureClass::Ignored
        };

        let tasks = self.subscriptions.get_mut(&ended.sub)?.tasks_mut()?;
        let mut mark = tasks.marks.get(offset).map(|mark| *mark);
        let breaker = &mut tasks.row_mut(id).breaker;
        let is_new = breaker.is_new_to_streak(mark);
        let charge = breaker.fail(offset, &mut mark, class, rules, now);
        if let Some(mark) = mark {
            tasks.set_mark(id, offset, mark);
        }
        if is_new && matches!(class, FailureClass::Counted { .. }) {
            let failing = &mut tasks.stored_mut().failing;
            *failing = failing.saturating_add(1);
        }
        match charge {
            Charge::Free { wait_ms } => failure.delay_ms.or(Some(wait_ms)),
            Charge::Attempt => None,
        }
    }
}
