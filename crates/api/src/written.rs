//! The rules for values as people and data tools write them, which the command line and the HTTP API both apply.

use millpond_parse::duration;
use millpond_protocol::Timestamp;
use serde_json::Value;

use crate::settings::whole_number;
use crate::timestamp;

/// A time that is at most this old stands for the present, and gets no warning.
const JUST_PASSED_MS_MAX: u64 = 5_000;

/// Returns the text of a key or a header's value. A fraction has no exact text: `1.50` would become `1.5`.
#[must_use]
pub fn exact_text(value: Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text),
        _ => (value.is_boolean() || value.is_i64() || value.is_u64()).then(|| value.to_string()),
    }
}

/// Returns a number in a message's field, which may also be written `"5"` or `5.0`.
#[must_use]
pub fn field_number(value: &Value) -> Option<u64> {
    whole_number(value).or_else(|| value.as_str()?.parse().ok())
}

/// Returns the warning that a due time has passed. That is no error, so that a failed request can be repeated at any time.
#[must_use]
pub fn past_due_warning(at: Timestamp, now: jiff::Timestamp) -> Option<String> {
    let ms = Timestamp(now.as_microsecond().try_into().ok()?).ms_since(at);
    (ms > JUST_PASSED_MS_MAX).then(|| {
        let time = timestamp::short(at);
        let distance = duration::format_ms(ms);
        format!("{time} was {distance} ago, so the messages are due at once")
    })
}
