//! Has the core carry out a seek, a purge or a deletion in steps. The models know only the record that does it at once,
//! so they check that the steps have the same result.

use std::ops::ControlFlow::{self, Break, Continue};

use millpond_queue::{Applied, BulkOperation, BulkRecord, Queue, Record};

/// Returns the record that begins `record` in steps, for every second one that can have steps.
pub fn beginning(record: &Record<'_>, log_len: usize) -> Option<Record<'static>> {
    let operation = BulkOperation::of(record).filter(|_| log_len.is_multiple_of(2))?;
    Some(Record::Bulk(BulkRecord::Begin(operation)))
}

/// Returns the step that follows a record with this outcome, or else the outcome of the whole operation.
pub fn next(core: &Queue, outcome: Applied) -> ControlFlow<Applied, Record<'static>> {
    match outcome {
        Applied::Continues(id) => {
            core.check_invariants();
            Continue(core.bulk_step(id).expect("the operation has not ended"))
        }
        Applied::Completed(_, outcome) => Break(*outcome),
        outcome => Break(outcome),
    }
}
