//! Tracks the rights of the client that requested a cancel or a redrive of follow-ups. Those rights
//! decide whether the action may also change their parts.
//!
//! A `Rights` record states the rights for the next record. If that record starts a bulk action,
//! they are passed on to each step.

use crate::effect::Applied;
use crate::queue::Queue;
use crate::record::Record;
use crate::state::history::Task;

impl Queue {
    /// Makes the rights behind `record` the current ones.
    #[inline]
    pub(in crate::apply) fn begin_with_rights(&mut self, record: &Record<'_>) {
        if !self.groups.rights.is_empty() && !matches!(record, Record::Operator { .. }) {
            self.groups.acting = self.groups.rights.remove(Task::of(record).key());
        }
    }

    /// Passes the current rights on to the steps that remain after a record with this outcome.
    #[inline]
    pub(in crate::apply) fn end_with_rights(&mut self, outcome: &Applied) {
        let Some(rights) = self.groups.acting.take() else {
            return;
        };
        let number = match outcome {
            Applied::BulkAction(status) => status.job,
            Applied::Redrive(view) => view.job,
            _ => return,
        };
        if self.bulk_actions.all.get(&number).is_some_and(|it| it.is_running()) {
            self.groups.rights.insert(Task::BulkAction(number).key(), rights);
        }
    }
}
