//! The failures of a job that cost it no attempt.

use millpond_protocol::call;
use serde::Serialize;

use crate::json::Time;

/// The outage errors of a task's job that cost it no attempt, since it was sent or last redriven. Its other counts and
/// its history leave them out.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct OutageFailures<'a> {
    count: u32,
    first_at: Time,
    last_at: Time,
    /// The code of the last one.
    code: u32,
    /// Its text, at most 256 bytes.
    error: &'a str,
}

impl<'a> From<&'a call::OutageFailures> for OutageFailures<'a> {
    fn from(failures: &'a call::OutageFailures) -> Self {
        Self {
            count: failures.count,
            first_at: Time(failures.first_at),
            last_at: Time(failures.last_at),
            code: failures.code,
            error: &failures.error,
        }
    }
}
