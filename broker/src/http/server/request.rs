//! Takes one request from its headers to its response.
//!
//! 1. Check the host and the credentials, and admit the connection. Nothing has been reserved or read so far.
//! 2. Reserve memory for the body, and read it.
//! 3. Handle the request here if this broker serves, or else on the leader.
//! 4. Reserve memory for the response, until it has been written.

use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{AUTHORIZATION, CONNECTION};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Request, Response};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use millpond_protocol::{ErrorCode, WireError};
use millpond_wal::storage::DirStorage;
use tokio::time::{Instant, sleep};

use super::connection::Connection;
use super::guard::{self, Api, Sender};
use super::{ApiServer, body, forward};
use crate::http::refusal::Refusal;
use crate::http::{ApiState, native, sqs};
use crate::memory::Share;
use crate::service::cluster::Cluster;

/// The maximum size of an SQS request: a message of 1 MiB, escaped.
const SQS_BODY_BYTES_MAX: usize = 4 << 20;
/// How long a follower waits to learn of a token that the leader has just created.
const NEW_TOKEN_WAIT: Duration = Duration::from_millis(500);
const NEW_TOKEN_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Handles a request from a client.
pub(super) async fn handle(
    connection: &Connection,
    request: Request<Incoming>,
) -> Response<Full<Bytes>> {
    let Connection { server, state, .. } = connection;
    let (parts, incoming) = request.into_parts();
    let api = Api::of(&parts);
    let response = match admit(connection, api, &parts).await {
        Ok(Some(sender)) => {
            let bytes_max = body_bytes_max(server, api, &parts);
            match body::read(server, incoming, bytes_max, sender.share()).await {
                Ok((body, permits)) if server.context.cluster.is_serving_here() => {
                    let share = sender.share().clone();
                    let response = dispatch(server, state, sender, parts, body).await;
                    drop(permits);
                    charge(server, response, &share).await
                }
                Ok((body, _permits)) => {
                    Box::pin(forward::send(server, state, sender, parts, body)).await
                }
                Err(refusal) => refuse_and_close(connection, api, &parts, refusal).await,
            }
        }
        Ok(None) => collect(native::public(&parts)).await,
        Err(refusal) => refuse_and_close(connection, api, &parts, refusal).await,
    };
    let metrics = &server.context.metrics;
    metrics
        .api
        .responded(api.name(), response.status().as_u16());
    response.map(Full::new)
}

/// Checks a request's headers. Returns `None` for a public page.
async fn admit(
    connection: &Connection,
    api: Api,
    parts: &Parts,
) -> Result<Option<Sender>, Refusal> {
    let context = &connection.server.context;
    if !context.config.tokens_required() {
        guard::check_browser(&connection.server.config, &parts.headers)?;
    }
    if api == Api::Public {
        return Ok(None);
    }
    let sender = match Sender::identify(context, api, parts) {
        Ok(sender) => sender,
        Err(_)
            if !context.cluster.is_serving_here() && parts.headers.contains_key(AUTHORIZATION) =>
        {
            Box::pin(identify_on_follower(&connection.server, api, parts)).await?
        }
        Err(error) => return Err(error.into()),
    };
    let admitted = connection.seat.lock().admit(context, sender.share());
    admitted.inspect_err(|error| context.metrics.refused(error.code))?;
    Ok(Some(sender))
}

/// Looks for credentials that this member did not know at first. It applies the log a heartbeat after the leader.
async fn identify_on_follower(
    server: &ApiServer,
    api: Api,
    parts: &Parts,
) -> Result<Sender, Refusal> {
    let (context, started) = (&server.context, Instant::now());
    loop {
        sleep(NEW_TOKEN_POLL_INTERVAL).await;
        match Sender::identify(context, api, parts) {
            Ok(sender) => return Ok(sender),
            Err(_) if started.elapsed() < NEW_TOKEN_WAIT => {}
            // A member that is cut off or catching up cannot tell, and a client does not retry after a 401.
            Err(_) if !context.health.is_member_ready() => {
                return Err(Cluster::not_leader(None).into());
            }
            Err(error) if error.code == ErrorCode::Recovering => {
                let text = "the token is not known here; it may have been revoked";
                return Err(WireError::new(ErrorCode::Unauthorized, text).into());
            }
            Err(error) => return Err(error.into()),
        }
    }
}

fn body_bytes_max(server: &ApiServer, api: Api, parts: &Parts) -> usize {
    let of_route = match api {
        Api::Sqs => SQS_BODY_BYTES_MAX,
        Api::Native | Api::Public => native::body_bytes_max(parts.uri.path()),
    };
    of_route.min(server.config.max_body_bytes as usize)
}

/// Passes a request to its API, on the broker that serves.
pub(super) async fn dispatch(
    server: &ApiServer,
    state: &ApiState<DirStorage>,
    sender: Sender,
    parts: Parts,
    body: Bytes,
) -> Response<Body> {
    match sender {
        Sender::Native(mut caller) => {
            caller.address = Some(state.client);
            let context = state.context.clone();
            Box::pin(server.routes.handle(context, caller, parts, body)).await
        }
        Sender::Sqs(_) => Box::pin(sqs::handle(state, parts, body)).await,
    }
}

/// Attaches a permit to a response's body.
pub(super) async fn charge(
    server: &ApiServer,
    response: Response<Body>,
    share: &Share,
) -> Response<Bytes> {
    let response = collect(response).await;
    let permit = body::reserve_response(server, response.body().len(), share).await;
    response.map(|bytes| body::charged(bytes, permit))
}

/// Returns a refusal in the format of the request's API.
pub(super) async fn refuse(api: Api, parts: &Parts, refusal: Refusal) -> Response<Bytes> {
    let response = match api {
        Api::Sqs => sqs::refuse(parts, refusal.status, &refusal.error),
        Api::Native | Api::Public => native::refuse(&refusal),
    };
    collect(response).await
}

async fn refuse_and_close(
    connection: &Connection,
    api: Api,
    parts: &Parts,
    refusal: Refusal,
) -> Response<Bytes> {
    connection.has_unread_input.store(true, Ordering::Relaxed);
    let mut response = refuse(api, parts, refusal).await;
    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(CONNECTION, close);
    response
}

async fn collect(response: Response<Body>) -> Response<Bytes> {
    let (head, body) = response.into_parts();
    let body = body.collect().await;
    let body = body.expect("both APIs build their responses in memory");
    Response::from_parts(head, body.to_bytes())
}
