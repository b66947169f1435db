//! The texts of errors that `apply` returns, or stores in a failure.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use std::sync::Arc;

use millpond_protocol::call::compared_error;
use millpond_protocol::{ErrorCode, Timestamp, WireError};

use crate::record::FailureKind;
use crate::state::subscription::redelivery::{Failure, Retry};

/// Formats a duration in the largest unit that divides it.
pub(crate) fn duration(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let unit = units.into_iter().find(|(unit, _)| ms.is_multiple_of(*unit));
    let (unit_ms, name) = unit.unwrap_or((1, "ms"));
    format!("{}{name}", ms / unit_ms)
}

pub(crate) fn unknown_bulk_action(bulk_action: u64) -> WireError {
    let text =
        format!("there is no bulk action {bulk_action}; list them with `millpond bulk list`");
    WireError::new(ErrorCode::OffsetOutOfRange, text)
}

/// Returns the error text of a dead letter that an operator has made.
#[must_use]
pub fn operator_error(operator: &str) -> String {
    format!("dead-lettered by {operator}")
}

/// Returns the last item in the history of a message that an operator dead-letters. It keeps the code of the last
/// failure, so that the same selection by code finds the dead letter. A job with outage errors also keeps its text.
pub(crate) fn operator_failure(
    retry: Option<&Retry>,
    operator: &Arc<str>,
    at: Timestamp,
) -> Failure {
    let last = retry.and_then(Retry::last_error);
    let kept = last.filter(|(_, text)| !text.is_empty() && retry.and_then(Retry::outage).is_some());
    Failure {
        at,
        duration_ms: 0,
        consumer: Arc::clone(operator),
        kind: FailureKind::Reject,
        code: last.map_or(0, |(code, _)| code),
        error: match kept {
            Some((_, text)) => Arc::clone(text),
            None => compared_error(&operator_error(operator)).into(),
        },
    }
}

/// Returns the error for a missing schedule. Error codes are closed, so it has that of a missing job.
pub(crate) fn unknown_schedule(name: &str) -> WireError {
    let name: String = name.chars().take(200).collect();
    let text = format!("there is no schedule {name:?}; list them with `millpond schedule list`");
    WireError::new(ErrorCode::OffsetOutOfRange, text)
}
