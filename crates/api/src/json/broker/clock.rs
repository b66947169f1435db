//! The manual clock of a broker for tests.

use serde::Serialize;

use crate::json::Time;

/// The clock after it has moved.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ClockAdvanced {
    pub now: Time,
    /// The part of the span that has not passed, because a message became ready.
    pub remaining_ms: u64,
}
