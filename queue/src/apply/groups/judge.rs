//! Decides what becomes of a waiting follow-up. No other rule releases one.

use std::sync::Arc;

use millpond_protocol::Timestamp;
use millpond_protocol::control::DeadReason;

use crate::level::Level;
use crate::limits::GROUP_PAUSE_MS;
use crate::planted::tasks::TaskBug;
use crate::queue::{Queue, RecordMeta};
use crate::record::{FailureKind, GroupId};
use crate::rules::errors::duration;
use crate::state::groups::Group;
use crate::state::subscription::redelivery::Failure;

impl Queue {
    /// Releases or dead-letters a waiting follow-up if its parts have ended or its deadline has passed. Returns the time
    /// of the next visit.
    pub(super) fn judge(&mut self, at: RecordMeta, id: GroupId, group: &Group) -> Timestamp {
        if group.counts.open() > 0 && self.last < group.deadline {
            return group.deadline;
        }
        // A seek or a deletion may be about to return some of the parts.
        let mut queues = group.queues.iter().filter_map(|it| self.runner(it.name.id));
        let are_parts_held = self.has_level(Level::Failures) && queues.any(|sub| sub.is_held());
        let offset = group.offset(id);
        let error = error_of(group);
        let home = self.runner(group.home.id).map_or(group.home.id, |it| it.id);
        let Some(sub) = self.subscriptions.get_mut(&home) else {
            return self.last;
        };
        // Wait if a seek or a purge may be about to finish the follow-up. Also wait if it must be
        // dead-lettered but is not sorted yet, because a dead letter needs its message's lane.
        if are_parts_held || sub.is_held() || (error.is_some() && sub.is_unsorted(offset)) {
            return self.last.plus_ms(GROUP_PAUSE_MS);
        }
        let Some(error) = error else {
            sub.groups.unreleased.delete(offset);
            self.groups.rows.edit(id, |group| group.is_released = true);
            self.move_due(home, offset, self.last);
            // Lanes deliver nothing while a due retry has not been woken, and a `Wake` record would cost another commit.
            if self.has_level(Level::Holds)
                && let Some(sub) = self.subscriptions.get_mut(&home)
            {
                sub.wake_retries(self.last, 1);
            }
            return self.next_check(id);
        };
        let mut retry = *sub.retries.take(offset).unwrap_or_default();
        self.pins.unpin_record(retry.record_id());
        retry.remember(Failure {
            at: at.timestamp,
            duration_ms: 0,
            consumer: Arc::default(),
            kind: FailureKind::Reject,
            code: 0,
            error: error.into(),
        });
        retry.set_record_id(Some(at.record_id));
        self.dead_letter_message(at, home, offset, retry, DeadReason::Rejected);
        self.wake(home);
        self.next_check(id)
    }
}

/// Returns the reason why a follow-up must not run, or `None` if it may run.
fn error_of(group: &Group) -> Option<String> {
    let counts = group.counts;
    let total = group.counts.total() - group.counts.left_out;
    if group.wait.is_partial || counts.removed > 0 && TaskBug::RemovedPartOverlooked.is_injected() {
        return None;
    }
    let was = |count| if count == 1 { "was" } else { "were" };
    let timeout = duration(group.wait.timeout_ms);
    let failures = [
        (counts.dead, "died".to_owned()),
        (counts.removed, format!("{} removed", was(counts.removed))),
        (counts.unfinished, format!("{} unfinished after {timeout}", was(counts.unfinished))),
    ];
    let mut failures = failures.into_iter().filter(|(count, _)| *count > 0);
    let (count, what) = failures.next()?;
    let noun = if total == 1 { "part" } else { "parts" };
    let first = format!("{count} of {total} {noun} {what}");
    Some(failures.fold(first, |text, (count, what)| format!("{text}, {count} {what}")))
}
