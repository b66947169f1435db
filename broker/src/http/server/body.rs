//! Charges the bodies of requests and responses to the memory budget.
//!
//! A small body is part of its connection's fixed memory and needs no permit.

use axum::http::StatusCode;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use millpond_parse::size;
use millpond_protocol::limits::FRAME_BYTES_MAX;
use millpond_protocol::{ErrorCode, WireError};
use tokio::time::{Instant, timeout, timeout_at};

use super::ApiServer;
use super::deadline::Pace;
use crate::http::permits::{MEMORY_WAIT, SMALL_BYTES_MAX, out_of_memory};
use crate::http::refusal::Refusal;
use crate::resources::memory::{Class, Permit, Share};

/// Reads a request's body of at most `bytes_max`. Keep the permits until the request has been handled.
pub(super) async fn read(
    server: &ApiServer,
    mut body: Incoming,
    bytes_max: usize,
    share: &Share,
) -> Result<(Bytes, Vec<Permit>), Refusal> {
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if announced > bytes_max {
        return Err(too_large(Some(announced), bytes_max));
    }
    let mut permits = Vec::new();
    permits.extend(reserve(server, cost(announced), share).await?);
    let mut bytes = Vec::with_capacity(announced);
    let mut pace = Pace::new(server.stall_timeout());
    while !body.is_end_stream() {
        let frame = match timeout_at(pace.deadline, body.frame()).await {
            Ok(Some(Ok(frame))) => frame,
            Ok(None) => break,
            Ok(Some(Err(error))) => {
                let text = format!("the request's body is incomplete or malformed: {error}");
                return Err(WireError::new(ErrorCode::Malformed, text).into());
            }
            Err(_) => {
                let error =
                    WireError::new(ErrorCode::Busy, "the request's body arrived too slowly");
                return Err(Refusal::new(StatusCode::REQUEST_TIMEOUT, error));
            }
        };
        let Some(chunk) = frame.data_ref() else {
            continue;
        };
        let needed = bytes.len() + chunk.len();
        if needed > bytes_max {
            return Err(too_large(None, bytes_max));
        }
        if needed > bytes.capacity() {
            // A chunked body has no announced length, so its buffer and its permits grow together.
            let capacity = needed.next_power_of_two().min(bytes_max);
            let missing = cost(capacity) - cost(bytes.capacity());
            let waiting_since = Instant::now();
            permits.extend(reserve(server, missing, share).await?);
            pace.deadline += waiting_since.elapsed();
            bytes.reserve_exact(capacity - bytes.len());
        }
        bytes.extend_from_slice(chunk);
        pace.advance(chunk.len());
    }
    Ok((bytes.into(), permits))
}

/// Returns the memory to reserve for a request's body. A publish keeps the body and its encoded copy until the sync, but
/// no permit is larger than a frame.
pub(super) fn cost(body_bytes: usize) -> u64 {
    match body_bytes {
        ..=SMALL_BYTES_MAX => 0,
        _ => (2 * body_bytes).min(FRAME_BYTES_MAX) as u64,
    }
}

/// Reserves memory for a request's body.
pub(super) async fn reserve(
    server: &ApiServer,
    bytes: u64,
    share: &Share,
) -> Result<Option<Permit>, WireError> {
    if bytes == 0 {
        return Ok(None);
    }
    let context = &server.context;
    let class = Class::Inbound;
    if let Some(permit) = context.memory.try_acquire(bytes, class, share) {
        return Ok(Some(permit));
    }
    let started = Instant::now();
    let waiting = Box::pin(context.memory.acquire(bytes, class, share));
    let permit = timeout(MEMORY_WAIT, waiting).await;
    let metrics = &context.metrics;
    metrics.observe_credit_wait(ErrorCode::Memory, started.elapsed());
    Ok(Some(permit.map_err(|_| out_of_memory())??))
}

/// Reserves memory for a response of `bytes`, unless it is small. The request has taken effect, so this does not give
/// up. The caller must hold no other permit. Every holder of that memory has a deadline.
pub(super) async fn reserve_response(
    server: &ApiServer,
    bytes: usize,
    share: &Share,
) -> Option<Permit> {
    if bytes <= SMALL_BYTES_MAX {
        return None;
    }
    // No permit is larger than a frame. Only the encoded form of one message near the size limit exceeds that.
    let bytes = bytes.min(FRAME_BYTES_MAX) as u64;
    let waiting = server.context.memory.acquire(bytes, Class::Outbound, share);
    Box::pin(waiting).await.ok()
}

/// Adjusts the permits under which a response was built to its size, without waiting. Returns false if the response
/// needs a permit and has none.
pub(super) fn fit(
    server: &ApiServer,
    permits: &mut Vec<Permit>,
    bytes: usize,
    share: &Share,
) -> bool {
    if bytes <= SMALL_BYTES_MAX {
        permits.clear();
        return true;
    }
    let mut missing = bytes as u64;
    permits.retain_mut(|permit| {
        permit.shrink_to(missing);
        missing -= permit.bytes();
        permit.bytes() > 0
    });
    if missing > 0 {
        permits.extend(server.context.memory.try_acquire(missing, Class::Outbound, share));
    }
    !permits.is_empty()
}

fn too_large(bytes: Option<usize>, bytes_max: usize) -> Refusal {
    let limit = size::format_exact(bytes_max as u64);
    let text = match bytes {
        Some(bytes) => format!("the request's body has {bytes} bytes, but the limit is {limit}"),
        None => format!("the request's body exceeds the limit of {limit}"),
    };
    WireError::new(ErrorCode::TooLarge, text).into()
}
