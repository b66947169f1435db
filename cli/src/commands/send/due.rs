//! `send --at`: turns a time into the delay of each message.
//!
//! A message carries a delay, which the broker counts from when it stores the message. The delay is therefore computed
//! as late as possible, and is rounded up, so that the message is never early by this machine's clock.

use millpond_api::written::past_due_warning;
use millpond_protocol::Timestamp;
use millpond_protocol::limits::LONG_DELAY_MS_MAX;

use crate::args::ms_until;
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::values::{duration, timestamp};

/// Refuses a time that is too far ahead, and warns of one that has passed.
pub fn check(at: Timestamp, format: Format) -> Result<(), Failure> {
    let ms = ms_until(at);
    let time = timestamp::short(at);
    let distance = duration::format_ms(ms.unsigned_abs());
    if delay_ms(at) > LONG_DELAY_MS_MAX {
        let limit = duration::format_ms(LONG_DELAY_MS_MAX);
        return Err(Failure::Conflict(format!(
            "--at {time} is {distance} ahead, but a message can be delayed by at most {limit}; send it later, or use `millpond schedule create`"
        )));
    }
    if let Some(text) = past_due_warning(at, jiff::Timestamp::now()) {
        output::warn(format, format!("--at {text}"));
    }
    Ok(())
}

/// Returns the delay of a message that is sent now and due at `at`.
pub fn delay_ms(at: Timestamp) -> u64 {
    ms_until(at).try_into().unwrap_or(0)
}

/// Refuses a `--ttl` of zero, which a script may have computed from a deadline that has passed. To the broker it means
/// no limit.
pub fn check_ttl(ttl_ms: Option<u64>) -> Result<(), Failure> {
    match ttl_ms {
        Some(0) => Err(Failure::Conflict(format!("--ttl must be {TTL_RANGE}"))),
        _ => Ok(()),
    }
}

pub const TTL_RANGE: &str = "at least 1ms; leave it out for a message that never expires";
