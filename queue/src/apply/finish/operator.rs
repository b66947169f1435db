//! Tracks which operator requested a record, for the history of the messages that the record
//! finishes.
//!
//! An `Operator` record names the operator of the next record. If that record starts a bulk action
//! or an operation with steps, the name is passed on to each step.

use std::sync::Arc;

use millpond_protocol::call::BulkActionState;

use crate::effect::Applied;
use crate::queue::Queue;
use crate::record::{BulkOperation, Collection, EditRecord, Record};
use crate::state::history::Task;

impl Queue {
    /// Returns the `Operator` record to log directly before an operator's `record`. Returns `None`
    /// if `record` cannot finish any message whose history is kept.
    #[must_use]
    pub fn operator_record<'a>(&self, record: &Record<'_>, name: &'a str) -> Option<Record<'a>> {
        let of_collection = |collection: &Collection| match collection {
            Collection::Delayed(topic) | Collection::DeadLetters { topic, .. } => Some(*topic),
            Collection::Subscription(id) => self.subscriptions.get(id).map(|sub| sub.topic),
        };
        let topic = match record {
            Record::Edit(edit) => match &**edit {
                EditRecord::Edit { collection, .. } => of_collection(collection)?,
                EditRecord::StartBulkAction(plan) => of_collection(&plan.collection)?,
                _ => return None,
            },
            Record::DeadPurge { topic, .. } => *topic,
            other => self.topic_of_reset(BulkOperation::of(other)?)?,
        };
        let is_kept = self.topics.get(&topic)?.history_ms() > 0;
        (is_kept && !name.is_empty()).then_some(Record::Operator { name })
    }

    pub(in crate::apply) fn name_operator(&mut self, name: &str) -> Applied {
        self.history.set_operator(Task::NextRecord, name.into());
        Applied::Done
    }

    /// Makes the operator behind `record` the current one.
    #[inline]
    pub(in crate::apply) fn begin_for_operator(&mut self, record: &Record<'_>) {
        if !self.history.has_operators() {
            return;
        }
        let task = Task::of(record);
        self.history.operator = self.history.take_operator(task).unwrap_or_default();
    }

    /// Passes the current operator on to the steps that remain after a record with this outcome.
    #[inline]
    pub(in crate::apply) fn end_for_operator(&mut self, outcome: &Applied) {
        if self.history.operator.is_empty() {
            return;
        }
        let name: Arc<str> = std::mem::take(&mut self.history.operator);
        match outcome {
            Applied::Continues(id) => self.history.set_operator(Task::Reset(*id), name),
            Applied::BulkAction(status) if status.state == BulkActionState::Running => {
                self.history.set_operator(Task::BulkAction(status.job), name);
            }
            _ => {}
        }
    }
}
