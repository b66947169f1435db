//! The HTTP API under `/v1`.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use millpond_protocol::{ErrorCode, WireError};
use millpond_wal::storage::DirStorage;
use serde_json::{Value, json};

use super::refusal::Refusal;
use crate::service::Context;
use crate::service::auth::Caller;

pub(super) struct Routes;

impl Routes {
    pub(super) fn new() -> Self {
        Self
    }

    pub(super) async fn handle(
        &self,
        _: Arc<Context<DirStorage>>,
        _: Caller,
        parts: Parts,
        _: Bytes,
    ) -> Response {
        public(&parts)
    }
}

pub(super) fn body_bytes_max(_path: &str) -> usize {
    64 << 10
}

pub(super) fn public(_parts: &Parts) -> Response {
    let error = WireError::new(ErrorCode::Malformed, "there is no such route");
    refuse(&Refusal::new(StatusCode::NOT_FOUND, error))
}

pub(super) fn refuse(Refusal { status, error }: &Refusal) -> Response {
    let body = error_json(error).to_string();
    let mut response = (*status, [(CONTENT_TYPE, "application/json")], body).into_response();
    if let Some(ms) = error.retry_after_ms {
        response
            .headers_mut()
            .insert(RETRY_AFTER, ms.div_ceil(1_000).into());
    }
    if *status == StatusCode::UNAUTHORIZED {
        let scheme = axum::http::HeaderValue::from_static("Bearer");
        response.headers_mut().insert(WWW_AUTHENTICATE, scheme);
    }
    response
}

pub(super) fn error_json(error: &WireError) -> Value {
    json!({
        "code": error.code,
        "class": error.code.class(),
        "message": error.message,
        "retry_after_ms": error.retry_after_ms,
    })
}
