//! Serves frames of the wire protocol over HTTP, for a command line that cannot use UDP.
//!
//! The listener has checked the token and the origin, and has forwarded the request to the leader, as for any route.
//! Nothing is kept between requests, so each may come through another member or proxy.
//!
//! ```text
//! request                         response
//! Hello                           Welcome
//! Request, or Call                Response, or Reply
//! OpenProducer                    ProducerOpened
//! OpenProducer, Publish           PublishAck
//! OpenProducer, CloseProducer     ProducerEnded
//! ```
//!
//! An error that has no place in the response frame is an ordinary error of the HTTP API.

use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Response, StatusCode};
use bytes::{Bytes, BytesMut};
use millpond_protocol::control::{CloseProducer, Hello, Leaving, OpenProducer, ProducerEnded};
use millpond_protocol::frame::{self, Frame, FrameError, FrameType, HEADER_BYTES};
use millpond_protocol::hot::{Publish, PublishAck};
use millpond_protocol::{ErrorCode, WireError};

use super::native;
use super::permits::RequestPermits;
use super::refusal::Refusal;
use crate::control_frames;
use crate::resources::memory::charged;
use crate::service::access::auth::Caller;
use crate::service::cluster::Cluster;
use crate::service::publishing::producer;
use crate::service::{Context, admin};
use crate::shard::admin::properties::HasProperties;

/// The path to which frames are posted.
pub const WIRE_PATH: &str = "/v1/wire";
/// The type of both bodies. A web page cannot send it to another origin without a preflight, which the broker refuses.
pub const WIRE_MEDIA_TYPE: &str = "application/vnd.millpond.frames";

/// Returns whether a request is for this module.
pub(super) fn serves(parts: &Parts) -> bool {
    parts.method == Method::POST && parts.uri.path() == WIRE_PATH
}

/// Handles one request, on the broker that serves.
pub(super) async fn handle(
    context: &Context,
    caller: &Caller,
    parts: Parts,
    body: Bytes,
    permits: &RequestPermits,
) -> Response<Bytes> {
    if (parts.headers.get(CONTENT_TYPE)).is_none_or(|given| given != WIRE_MEDIA_TYPE) {
        let text =
            format!("this route is for the `millpond` command, and takes only {WIRE_MEDIA_TYPE}");
        let error = WireError::new(ErrorCode::Malformed, text);
        return native::refuse(&Refusal::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, error));
    }
    let headers = [
        (CONTENT_TYPE, WIRE_MEDIA_TYPE),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CACHE_CONTROL, "no-store"),
    ];
    match respond(context, caller, body, permits).await {
        Ok(frame) => {
            let mut response = Response::new(frame);
            let headers = headers.map(|(name, value)| (name, HeaderValue::from_static(value)));
            response.headers_mut().extend(headers);
            response
        }
        Err(error) => native::refuse(&error.into()),
    }
}

async fn respond(
    context: &Context,
    caller: &Caller,
    body: Bytes,
    permits: &RequestPermits,
) -> Result<Bytes, WireError> {
    let (first, second) = split(body)?;
    match (first.kind, second) {
        (FrameType::Hello, None) => welcome(context, &first.decode()?).await,
        (FrameType::Request | FrameType::Call, None) => {
            administer(context, caller, first, permits).await
        }
        (FrameType::OpenProducer, second) => {
            let result = produce(context, caller, first.decode()?, second, permits).await;
            result.inspect_err(|error| context.metrics.refused(error.code))
        }
        (found, None) | (_, Some(Frame { kind: found, .. })) => {
            Err(FrameError::Unexpected { found }.into())
        }
    }
}

async fn welcome(context: &Context, hello: &Hello) -> Result<Bytes, WireError> {
    control_frames::check_hello(hello)?;
    tokio::select! {
        biased;
        // Every request would wait behind the stalled commit, and the client would never learn why.
        stall = context.health.stalled() => return Err(stall),
        confirmed = context.cluster.confirm_leadership() => confirmed?,
    }
    let serving = context.cluster.serving_now();
    let serving = serving.ok_or_else(|| Cluster::not_leader(None))?;
    Ok(frame::encode(FrameType::Welcome, &control_frames::welcome(hello, serving))?)
}

async fn administer(
    context: &Context,
    caller: &Caller,
    frame: Frame,
    permits: &RequestPermits,
) -> Result<Bytes, WireError> {
    let (id, request) = control_frames::decode(&frame)?;
    drop(frame);
    if request.command.properties().reply_bytes > 0 {
        // The reply might otherwise wait for the request's own memory forever.
        permits.release_body();
    }
    let (response, permit) = admin::run_wire(context, caller, request).await;
    permits.keep(permit);
    Ok(control_frames::encode_response(id, response)?)
}

async fn produce(
    context: &Context,
    caller: &Caller,
    open: OpenProducer,
    frame: Option<Frame>,
    permits: &RequestPermits,
) -> Result<Bytes, WireError> {
    let handle = open.handle;
    let Some(frame) = frame else {
        let opened = producer::open(context, caller, open).await?;
        return Ok(frame::encode(FrameType::ProducerOpened, &opened)?);
    };
    match frame.kind {
        FrameType::Publish => {
            // The shard may hold the messages for longer than the client waits.
            let batch = Publish::decode(&charged(frame.body, permits.take_body()))?;
            let rows = producer::publish(context, caller, open, batch).await?;
            let mut encoded = BytesMut::new();
            let ack = PublishAck { handle, rows, ..PublishAck::default() };
            ack.encode(&mut encoded);
            Ok(encoded.freeze())
        }
        FrameType::CloseProducer => {
            if frame.decode::<CloseProducer>()?.leaving == Leaving::ForGood {
                producer::close(context, caller, open).await?;
            }
            let ended = ProducerEnded { handle, error: None };
            Ok(frame::encode(FrameType::ProducerEnded, &ended)?)
        }
        found => Err(FrameError::Unexpected { found }.into()),
    }
}

/// Splits a body into its one or two frames.
fn split(mut body: Bytes) -> Result<(Frame, Option<Frame>), WireError> {
    match (take_frame(&mut body)?, take_frame(&mut body)?) {
        (Some(first), second) if body.is_empty() => Ok((first, second)),
        _ => Err(WireError::new(
            ErrorCode::Malformed,
            "the body must consist of one or two whole frames",
        )),
    }
}

fn take_frame(rest: &mut Bytes) -> Result<Option<Frame>, FrameError> {
    let whole = frame::peek(rest)?.filter(|(_, length)| HEADER_BYTES + length <= rest.len());
    Ok(whole.map(|(kind, length)| Frame {
        kind,
        body: rest.split_to(HEADER_BYTES + length).slice(HEADER_BYTES..),
    }))
}
