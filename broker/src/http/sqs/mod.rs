//! The SQS API.

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use millpond_protocol::{ErrorCode, WireError};
use millpond_wal::storage::Storage;

use super::ApiState;

/// Handles one request, on the broker that serves.
pub(super) async fn handle<S: Storage>(
    _state: &ApiState<S>,
    parts: Parts,
    _body: Bytes,
) -> Response {
    let error = WireError::new(ErrorCode::Version, "the SQS API is not available");
    refuse(&parts, StatusCode::NOT_IMPLEMENTED, &error)
}

/// Returns the response to a request that the listener has refused.
pub(super) fn refuse(_parts: &Parts, status: StatusCode, error: &WireError) -> Response {
    (status, error.message.clone()).into_response()
}
