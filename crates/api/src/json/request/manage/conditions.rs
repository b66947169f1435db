//! Refuses a condition without a value in a request that changes messages.
//!
//! Such a condition would narrow nothing. It usually comes from a variable that was never set.

use millpond_protocol::WireError;

use crate::json::request::Fields;

/// The fields that narrow a selection.
const CONDITIONS: [&str; 19] = [
    "code",
    "counted",
    "error",
    "error_contains",
    "error_shape",
    "failing_for",
    "failing_for_ms",
    "filter",
    "finished_before",
    "finished_since",
    "limit",
    "offset",
    "offsets",
    "reason",
    "search",
    "since",
    "state",
    "tasks",
    "until",
];

/// The conditions that are narrow even if they are empty: they select the failures without a text, or nothing.
const MAY_BE_EMPTY: [&str; 3] = ["error", "error_shape", "tasks"];

/// Fails if a condition is null.
pub fn refuse_null_conditions(fields: &Fields) -> Result<(), WireError> {
    let found = CONDITIONS.into_iter().find(|name| fields.is_null(name));
    found.map_or(Ok(()), |name| Err(refusal(fields, name, "null")))
}

/// Fails if a condition is an empty text or an empty array.
pub fn refuse_empty_conditions(fields: &Fields) -> Result<(), WireError> {
    let is_empty = |name: &&str| fields.is(name, "") || fields.item_count(name) == Some(0);
    let found = CONDITIONS.into_iter().filter(|name| !MAY_BE_EMPTY.contains(name)).find(is_empty);
    found.map_or(Ok(()), |name| Err(refusal(fields, name, "empty")))
}

fn refusal(fields: &Fields, name: &str, value: &str) -> WireError {
    fields
        .invalid(name, format!("is {value}; give it a value, or leave it out to select without it"))
}
