//! Decodes JSON payloads.

use std::sync::Weak;

use serde::Deserialize;

/// The payload is not JSON of the expected type. No retry can change that.
///
/// If a handler returns the error from [`Job::json`](crate::Job::json), the worker rejects the message as undecodable.
/// With a [`Delivery`](crate::Delivery), call `delivery.reject(error.into())`.
#[derive(Debug, thiserror::Error)]
#[error("the payload cannot be decoded as JSON: {cause}")]
pub struct DecodeError {
    cause: serde_json::Error,
    /// Lets the job's worker count this error for as long as it exists. See `consumer/error_hints.rs`.
    pub(crate) job: Weak<()>,
}

impl DecodeError {
    /// Returns the parser's error, which has the line and the column.
    #[must_use]
    pub fn json_error(&self) -> &serde_json::Error {
        &self.cause
    }
}

pub(crate) fn decode<'a, T: Deserialize<'a>>(payload: &'a [u8]) -> Result<T, DecodeError> {
    serde_json::from_slice(payload).map_err(|cause| DecodeError { cause, job: Weak::new() })
}
