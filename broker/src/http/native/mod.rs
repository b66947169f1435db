//! The HTTP API under `/v1`. It translates between JSON and the service layer, which checks the caller's rights.
//!
//! `crates/api/src/routes.rs` lists every route. The requests and responses are the types of `millpond_api::json`.
//! `openapi.json` is generated from both, and `tests/clients/http_api/test_openapi.py` checks the real responses against it.
//!
//! The handlers are grouped by subject. All of them use `io`, and those in `tasks` also use `delivery`.

mod delivery;
mod io;
pub(super) mod json_calls;
mod messages;
mod queues;
mod routes;
mod system;
mod tasks;

use std::collections::BTreeMap;

use axum::http::header::{ALLOW, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use matchit::{Params, Router};
use millpond_protocol::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use millpond_protocol::limits::{PAYLOAD_BYTES_MAX, REPLACEMENT_BYTES_MAX};
use millpond_protocol::{ErrorCode, TraceContext, WireError};

use self::io::request::ApiRequest;
pub(super) use self::io::request::Received;
use self::io::response::{Handled, Reply, refused};
pub(super) use self::io::response::{nothing_taken, refuse};
use self::io::route::Route;
use self::routes::ROUTES;
use super::refusal::Refusal;

const OPENAPI: &str = include_str!("openapi.json");
const NO_ROUTE: &str = "there is no such route; /v1/openapi.json lists the routes";
/// The maximum size of a list of settlements: a full batch with the longest reasons, escaped.
const SETTLE_BYTES_MAX: usize = 4 << 20;
/// The maximum size of the edited parts of a dead letter, with room for base64 and escapes.
const RESEND_BYTES_MAX: usize = 2 * REPLACEMENT_BYTES_MAX;
/// The maximum size of a schedule, whose message may be escaped throughout.
const SCHEDULE_BYTES_MAX: usize = 512 << 10;
/// The maximum size of all settings and schedules of an application, or of all its tasks.
const DECLARE_BYTES_MAX: usize = 2 << 20;
/// The maximum size of a full list of messages to look up, with the longest names.
const LOOKUP_BYTES_MAX: usize = 1 << 20;
const LOOKUP_PATH: &str = "/v1/messages/state";
/// The maximum size of any other body that carries no messages.
const SETTINGS_BYTES_MAX: usize = 64 << 10;
/// The most headers that a request's map may have room for, if it is kept for the response.
const KEPT_HEADERS_MAX: usize = 12;

/// The router of the API. Each path has one route for each of its methods.
pub(super) struct Routes(Router<Vec<&'static Route>>);

impl Routes {
    pub(super) fn new() -> Self {
        let mut by_path = BTreeMap::<_, Vec<_>>::new();
        for route in ROUTES {
            by_path.entry(route.path).or_default().push(route);
        }
        let mut router = Router::new();
        for (path, routes) in by_path {
            let inserted = router.insert(path, routes);
            inserted.expect("the paths of the routes do not conflict");
        }
        Self(router)
    }

    /// Handles one request, on the broker that serves.
    pub(super) fn handle(
        &self,
        parts: Parts,
        received: Received,
    ) -> impl Future<Output = Response<Bytes>> + use<> {
        let handling = self.start(&parts, received);
        // The headers share the connection's read buffer, so they must not outlive this call during a long poll.
        let is_head = parts.method == Method::HEAD;
        let mut headers = parts.headers;
        if headers.capacity() <= KEPT_HEADERS_MAX {
            headers.clear()
        } else {
            headers = HeaderMap::new()
        }
        async move {
            let reply = match handling {
                Ok(handling) => handling.await.unwrap_or_else(|refusal| refused(&refusal)),
                Err(reply) => *reply,
            };
            let mut response = reply.into_response(headers);
            if is_head {
                let length = std::mem::take(response.body_mut()).len();
                response.headers_mut().insert(CONTENT_LENGTH, length.into());
            }
            response
        }
    }

    /// Passes a request to the handler of its route, or refuses it.
    fn start(
        &self,
        parts: &Parts,
        received: Received,
    ) -> Result<BoxFuture<'static, Handled>, Box<Reply>> {
        let found = self.0.at(parts.uri.path());
        let found = found.map_err(|_| no_route(parts.uri.path()))?;
        let method = match parts.method {
            Method::HEAD => Method::GET,
            ref other => other.clone(),
        };
        let route = found.value.iter().find(|route| route.method == method);
        let route = route.ok_or_else(|| wrong_method(found.value.iter().map(|it| &it.method)))?;
        let request = prepare(route, &found.params, parts, received);
        Ok((route.handler)(request.map_err(|refusal| refused(&refusal))?))
    }
}

fn prepare(
    route: &Route,
    path: &Params<'_, '_>,
    parts: &Parts,
    received: Received,
) -> Result<ApiRequest, Refusal> {
    let decoded = || {
        path.iter().map(|(name, value)| {
            let value = percent_encoding::percent_decode_str(value).decode_utf8();
            value.map(|value| (name, value))
        })
    };
    if decoded().any(|it| it.is_err()) {
        return Err(Refusal::malformed("the URL's path is not valid UTF-8"));
    }
    check_encoding(&parts.headers)?;
    let mut request = ApiRequest::new(route, received, decoded().flatten(), &parts.uri)?;
    request.trace = trace_context(&parts.headers).map(Box::new);
    request.idempotency_key = idempotency_key(route, &parts.headers)?;
    Ok(request)
}

fn trace_context(headers: &HeaderMap) -> Option<TraceContext> {
    let pairs = headers.iter();
    TraceContext::from_headers(pairs.map(|(name, value)| (name.as_str(), value.as_bytes())))
}

/// Returns a copy of the `Idempotency-Key` header. A route that would ignore it refuses it.
fn idempotency_key(route: &Route, headers: &HeaderMap) -> Result<Option<Bytes>, Refusal> {
    let mut values = headers.get_all("idempotency-key").iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if !route.query.contains(&"unique") {
        return Err(Refusal::malformed(
            "the Idempotency-Key header is supported only for publishing to one topic, and any other repeated \
             request takes effect again; send the request without it",
        ));
    }
    if values.next().is_some() || !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&value.len()) {
        return Err(Refusal::malformed(format!(
            "the Idempotency-Key header must be given once, and have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes"
        )));
    }
    Ok(Some(Bytes::copy_from_slice(value.as_bytes())))
}

fn check_encoding(headers: &HeaderMap) -> Result<(), Refusal> {
    let encoding = headers.get(CONTENT_ENCODING);
    if encoding.is_some_and(|name| name != "identity") {
        let text = "compressed bodies are not supported; send the body without Content-Encoding";
        let error = WireError::new(ErrorCode::Malformed, text);
        return Err(Refusal::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, error));
    }
    Ok(())
}

/// Returns the maximum size of the body of a request for `path`.
pub(super) fn body_bytes_max(path: &str) -> usize {
    match path.rsplit('/').next() {
        _ if path.starts_with("/v1/schedules/") => SCHEDULE_BYTES_MAX,
        Some("messages" | "batch" | "ack-and-publish") => PAYLOAD_BYTES_MAX,
        _ if path == "/v1/groups" => PAYLOAD_BYTES_MAX,
        _ if path == "/v1/take" => SETTLE_BYTES_MAX,
        _ if path == "/v1/declare" || path == "/v1/workers" => DECLARE_BYTES_MAX,
        _ if path == LOOKUP_PATH => LOOKUP_BYTES_MAX,
        Some("settle") => SETTLE_BYTES_MAX,
        Some("resend") => RESEND_BYTES_MAX,
        _ => SETTINGS_BYTES_MAX,
    }
}

/// Returns whether a request changes nothing, so that its response may be dropped.
pub(super) fn is_read(parts: &Parts) -> bool {
    matches!(parts.method, Method::GET | Method::HEAD) || parts.uri.path() == LOOKUP_PATH
}

/// Handles a request that needs no token: for the OpenAPI document, or for a page that does not exist.
pub(super) fn public(parts: &Parts) -> Response<Bytes> {
    let reply = match (parts.uri.path(), &parts.method) {
        ("/v1/openapi.json", &Method::GET | &Method::HEAD) => {
            let mut response = Response::new(Bytes::from_static(OPENAPI.as_bytes()));
            let json = HeaderValue::from_static("application/json");
            response.headers_mut().insert(CONTENT_TYPE, json);
            return response;
        }
        ("/v1/openapi.json", _) => wrong_method([Method::GET].iter()),
        (path, _) if lacks_version(path) => not_found(
            "every path of the HTTP API starts with /v1; put /v1 before this one, as in /v1/topics",
        ),
        (path, _) => no_route(path),
    };
    reply.into_response(HeaderMap::new())
}

/// Returns whether a path is meant for a route, but does not start with `/v1`.
pub(super) fn is_misplaced(path: &str) -> bool {
    lacks_version(path) || stray_prefix(path).is_some()
}

/// Returns what stands before a path's `/v1`, such as the `/0` of a URL that was once Redis's.
fn stray_prefix(path: &str) -> Option<&str> {
    match path.split_once("/v1/")? {
        ("", rest) => rest.starts_with("v1/").then_some("/v1"),
        (prefix, _) => Some(prefix),
    }
}

/// A stray prefix does not get 404, from which clients conclude that the broker is too old for the route.
fn no_route(path: &str) -> Reply {
    let Some(prefix) = stray_prefix(path) else {
        return not_found(NO_ROUTE);
    };
    let text = format!(
        "the broker's URL ends in the path {prefix:.100}, but it must have none; remove that path from the URL, \
         or have your proxy strip it"
    );
    refused(&WireError::new(ErrorCode::Malformed, text).into())
}

/// Returns whether a path starts as a route does after its `/v1`.
fn lacks_version(path: &str) -> bool {
    let first = path.split('/').nth(1);
    let mut routes = ROUTES.iter();
    routes.any(|route| route.path.split('/').nth(2) == first)
}

fn not_found(text: &str) -> Reply {
    let error = WireError::new(ErrorCode::Malformed, text);
    refused(&Refusal::new(StatusCode::NOT_FOUND, error))
}

fn wrong_method<'a>(allowed: impl Iterator<Item = &'a Method>) -> Reply {
    let text = "this route does not take that method; the Allow header lists those that it takes";
    let error = WireError::new(ErrorCode::Malformed, text);
    let names = allowed.map(|method| match method.as_str() {
        "GET" => "GET,HEAD",
        other => other,
    });
    let allow = HeaderValue::try_from(Vec::from_iter(names).join(","));
    let allow = allow.expect("the name of a method is valid in a header");
    refused(&Refusal::new(StatusCode::METHOD_NOT_ALLOWED, error)).with_header(ALLOW, allow)
}
