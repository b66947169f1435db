//! Builds JSON responses.

use std::io::{self, Write};

use axum::http::header::{
    CACHE_CONTROL, CONTENT_TYPE, LINK, RETRY_AFTER, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use bytes::Bytes;
use millpond_api::json::{self, Created, Taken};
use millpond_api::settings::{Change, Settings, Spelling, resolve};
use millpond_protocol::{ErrorCode, WireError};
use serde::Serialize;
use serde_json::Value;
use serde_json::ser::Formatter;
use smallvec::SmallVec;

use crate::http::refusal::Refusal;

pub(crate) type Handled = Result<Reply, Refusal>;

/// A response without the headers that all have.
pub(crate) struct Reply {
    status: StatusCode,
    content_type: &'static str,
    header: Option<(HeaderName, HeaderValue)>,
    body: Bytes,
}

impl Reply {
    pub(crate) fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.header = Some((name, value));
        self
    }

    /// Completes the response. `headers` must be empty, and only lends its memory.
    pub(crate) fn into_response(self, mut headers: HeaderMap) -> Response<Bytes> {
        // A browser must neither guess that a payload is HTML, nor keep one or a token in its cache.
        let common = [
            (CONTENT_TYPE, HeaderValue::from_static(self.content_type)),
            (X_CONTENT_TYPE_OPTIONS, const { HeaderValue::from_static("nosniff") }),
            (CACHE_CONTROL, const { HeaderValue::from_static("no-store") }),
        ];
        for (name, value) in common.into_iter().chain(self.header) {
            headers.insert(name, value);
        }
        let mut response = Response::new(self.body);
        (*response.status_mut(), *response.headers_mut()) = (self.status, headers);
        response
    }
}

pub(crate) fn ok(body: &impl Serialize) -> Handled {
    Ok(respond(StatusCode::OK, body))
}

/// Responds with a body from `direct`, whose size is about `expected_bytes`.
pub(crate) fn ok_direct(body: &impl Serialize, expected_bytes: usize) -> Handled {
    let mut text = Text(SmallVec::with_capacity(expected_bytes));
    let mut serializer = serde_json::Serializer::with_formatter(&mut text, VerbatimJson);
    body.serialize(&mut serializer).expect("a response has only string keys");
    text.0.push(b'\n');
    let bytes = if text.0.spilled() { text.0.into_vec() } else { text.0.to_vec() };
    Ok(respond_with(StatusCode::OK, "application/json", bytes))
}

/// A response that is being written. A short one is allocated once, when its size is known.
struct Text(SmallVec<u8, 512>);

impl Write for Text {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.extend_from_slice_copy(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes compact JSON, and takes byte strings to be JSON text already. Parsing that text would lose the order of its
/// fields and the digits of large numbers.
struct VerbatimJson;

impl Formatter for VerbatimJson {
    fn write_byte_array<W: ?Sized + Write>(&mut self, out: &mut W, json: &[u8]) -> io::Result<()> {
        out.write_all(json)
    }
}

/// Responds with JSON that is already text.
pub(crate) fn ok_text(json: String) -> Handled {
    Ok(respond_with(StatusCode::OK, "application/json", (json + "\n").into()))
}

/// Responds to a take that ends without messages.
pub(in crate::http) fn nothing_taken() -> Response<Bytes> {
    let reply = respond(
        StatusCode::OK,
        &Taken { messages: Vec::new(), lease_ms: None, processing_timeout_ms: None },
    );
    reply.into_response(HeaderMap::new())
}

/// Responds to a `PUT` with `object`, and says whether the request has created it.
pub(crate) fn created(object: impl Serialize, is_new: bool) -> Handled {
    let status = if is_new { StatusCode::CREATED } else { StatusCode::OK };
    Ok(respond(status, &Created { object, created: is_new }))
}

/// Responds to a `PUT` of a topic or subscription that exists. It succeeds only if creating it with `change` gives the same
/// settings.
pub(crate) fn existing<S: Settings>(object: &impl Serialize, change: &Change<S>) -> Handled {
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
pub(crate) fn page(items: impl Iterator<Item: Serialize>, next: Option<String>) -> Handled {
    let items = items.map(|item| json::value(&item)).collect();
    with_next(respond_json(StatusCode::OK, &items), next)
}

/// Responds with one page of JSON lines. `next` is as for [`page`].
pub(crate) fn lines(items: impl Iterator<Item: Serialize>, next: Option<String>) -> Handled {
    let body: String = items.map(|item| json::value(&item).to_string() + "\n").collect();
    with_next(respond_with(StatusCode::OK, "application/x-ndjson", body.into()), next)
}

fn with_next(reply: Reply, next: Option<String>) -> Handled {
    let link = next.map(|query| format!("<?{query}>; rel=\"next\""));
    Ok(match link.map(HeaderValue::try_from) {
        Some(Ok(link)) => reply.with_header(LINK, link),
        _ => reply,
    })
}

pub(in crate::http) fn refuse(refusal: &Refusal) -> Response<Bytes> {
    refused(refusal).into_response(HeaderMap::new())
}

pub(crate) fn refused(Refusal { status, error }: &Refusal) -> Reply {
    let reply = respond(*status, &json::Error::from(error.clone()));
    match *status {
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
            let seconds = error.retry_after_ms.unwrap_or(1).div_ceil(1_000);
            reply.with_header(RETRY_AFTER, seconds.into())
        }
        StatusCode::UNAUTHORIZED => {
            reply.with_header(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))
        }
        _ => reply,
    }
}

fn respond(status: StatusCode, body: &impl Serialize) -> Reply {
    respond_json(status, &json::value(body))
}

fn respond_json(status: StatusCode, body: &Value) -> Reply {
    let mut bytes = serde_json::to_vec(body).expect("a JSON value has only string keys");
    bytes.push(b'\n');
    respond_with(status, "application/json", bytes)
}

fn respond_with(status: StatusCode, content_type: &'static str, mut bytes: Vec<u8>) -> Reply {
    bytes.shrink_to_fit();
    Reply { status, content_type, header: None, body: bytes.into() }
}
