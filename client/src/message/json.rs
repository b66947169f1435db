//! Decodes JSON payloads, and tracks decode errors so that a worker can tell when a handler returns one.

use std::sync::{Arc, Weak};

use serde::Deserialize;

/// The payload is not JSON of the expected type. No retry can change that.
///
/// If a handler returns the error from [`Job::json`](crate::Job::json), the worker rejects the message as undecodable.
/// With a [`Delivery`](crate::Delivery), call `delivery.reject(error.into())`.
#[derive(Debug, thiserror::Error)]
#[error("the payload cannot be decoded as JSON: {cause}")]
pub struct DecodeError {
    cause: serde_json::Error,
    /// Counted by the job's [`DecodeErrorTracker`] for as long as this error exists.
    job: Weak<()>,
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

/// Counts the [`DecodeError`]s of one job that have not been dropped yet.
///
/// A handler's error type only has to implement `Display`, so the worker cannot downcast it. The count lets the worker
/// find a `DecodeError` inside any wrapper, such as `anyhow::Error` or the application's own enum: if the count falls
/// when the handler's return value is dropped, that value contained one.
#[derive(Clone, Default)]
pub(crate) struct DecodeErrorTracker(Arc<()>);

impl DecodeErrorTracker {
    pub fn track(&self, mut error: DecodeError) -> DecodeError {
        error.job = Arc::downgrade(&self.0);
        error
    }

    pub fn live_errors(&self) -> usize {
        Arc::weak_count(&self.0)
    }
}
