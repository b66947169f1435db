//! Builds JSON responses.

use axum::http::header::{
    CACHE_CONTROL, CONTENT_TYPE, LINK, RETRY_AFTER, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use millpond_api::json::{self, Created, Taken};
use millpond_api::settings::{Change, Settings, Spelling, resolve};
use millpond_protocol::{ErrorCode, WireError};
use serde::Serialize;
use serde_json::Value;

use super::sorted;
use crate::http::refusal::Refusal;

pub(super) type Handled = Result<Response, Refusal>;

pub(super) fn ok(body: &impl Serialize) -> Handled {
    Ok(respond(StatusCode::OK, body))
}

/// Like [`ok`], but faster. It is compiled anew for each type, so only the routes that every job passes use it.
pub(super) fn ok_fast(body: &impl Serialize) -> Handled {
    let mut bytes = sorted::to_vec(body);
    bytes.push(b'\n');
    Ok(respond_with(StatusCode::OK, "application/json", bytes))
}

/// Responds with JSON that is already text.
pub(super) fn ok_text(json: String) -> Handled {
    Ok(respond_with(
        StatusCode::OK,
        "application/json",
        (json + "\n").into(),
    ))
}

/// Responds to a take that ends without messages.
pub(in crate::http) fn nothing_taken() -> Response {
    respond(
        StatusCode::OK,
        &Taken {
            messages: Vec::new(),
            lease_ms: None,
            processing_timeout_ms: None,
        },
    )
}

/// Responds to a `PUT` with `object`, and says whether the request has created it.
pub(super) fn created(object: impl Serialize, is_new: bool) -> Handled {
    let status = if is_new {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    };
    Ok(respond(
        status,
        &Created {
            object,
            created: is_new,
        },
    ))
}

/// Responds to a `PUT` of a topic or subscription that exists. It succeeds only if creating it with `change` gives the same
/// settings.
pub(super) fn existing<S: Settings>(object: &impl Serialize, change: &Change<S>) -> Handled {
    let requested = resolve(None, change).map_err(|error| error.error(Spelling::Keys))?;
    let view = json::value(object);
    let differences = json::differences(&view, &json::value(&requested.settings));
    if differences.is_empty() {
        return created(view, false);
    }
    let details: Vec<_> = differences.into_iter().map(|(_, detail)| detail).collect();
    let text = format!(
        "{} already exists with other settings: {}; change it with PATCH",
        view["name"],
        details.join("; ")
    );
    Err(WireError::new(ErrorCode::AlreadyExists, text).into())
}

/// Responds with one page of a list. `next` is the query string of the following page, if there is one.
pub(super) fn page(items: impl Iterator<Item: Serialize>, next: Option<String>) -> Handled {
    let items = items.map(|item| json::value(&item)).collect();
    with_next(respond_json(StatusCode::OK, &items), next)
}

/// Responds with one page of JSON lines. `next` is as for [`page`].
pub(super) fn lines(items: impl Iterator<Item: Serialize>, next: Option<String>) -> Handled {
    let body: String = items
        .map(|item| json::value(&item).to_string() + "\n")
        .collect();
    with_next(
        respond_with(StatusCode::OK, "application/x-ndjson", body.into()),
        next,
    )
}

fn with_next(mut response: Response, next: Option<String>) -> Handled {
    let link = next.map(|query| format!("<?{query}>; rel=\"next\""));
    if let Some(Ok(link)) = link.map(HeaderValue::try_from) {
        response.headers_mut().insert(LINK, link);
    }
    Ok(response)
}

pub(in crate::http) fn refuse(Refusal { status, error }: &Refusal) -> Response {
    let mut response = respond(*status, &json::Error::from(error.clone()));
    let headers = response.headers_mut();
    if matches!(
        *status,
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
    ) {
        let seconds = error.retry_after_ms.unwrap_or(1).div_ceil(1_000);
        headers.insert(RETRY_AFTER, seconds.into());
    }
    if *status == StatusCode::UNAUTHORIZED {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

fn respond(status: StatusCode, body: &impl Serialize) -> Response {
    respond_json(status, &json::value(body))
}

fn respond_json(status: StatusCode, body: &Value) -> Response {
    let mut bytes = serde_json::to_vec(body).expect("a JSON value has only string keys");
    bytes.push(b'\n');
    respond_with(status, "application/json", bytes)
}

fn respond_with(status: StatusCode, content_type: &'static str, mut bytes: Vec<u8>) -> Response {
    bytes.shrink_to_fit();
    let mut response = Response::new(bytes.into());
    *response.status_mut() = status;
    // A browser must neither guess that a payload is HTML, nor keep one or a token in its cache.
    for (name, value) in [
        (CONTENT_TYPE, content_type),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CACHE_CONTROL, "no-store"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}
