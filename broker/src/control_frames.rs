//! The frames of the handshake and of administration, which both QUIC and HTTP carry.

use bytes::Bytes;
use millpond_protocol::call::{CallFrame, ReplyFrame};
use millpond_protocol::control::{Hello, RequestFrame, ResponseFrame, Welcome};
use millpond_protocol::frame::{Frame, FrameError, FrameType, encode};
use millpond_protocol::limits::CONSUMER_NAME_BYTES_MAX;
use millpond_protocol::release::OLDEST_RELEASE;
use millpond_protocol::{ErrorCode, VERSION_MAX, VERSION_MIN, WireError};

use crate::service::admin::wire::{WireRequest, WireResponse};
use crate::status::cluster_state::Serving;

/// Checks a client's protocol versions and its name.
pub fn check_hello(hello: &Hello) -> Result<(), WireError> {
    if hello.version_min > VERSION_MAX || hello.version_max < VERSION_MIN {
        let advice = if hello.version_max < VERSION_MIN {
            format!("upgrade the client to {OLDEST_RELEASE} or later")
        } else {
            "upgrade the broker".to_owned()
        };
        let text = format!(
            "the client speaks protocol versions {} to {}, but this broker needs version {VERSION_MAX}; {advice}",
            hello.version_min, hello.version_max
        );
        return Err(WireError::new(ErrorCode::Version, text));
    }
    if hello.client_name.len() > CONSUMER_NAME_BYTES_MAX {
        let text = format!(
            "the client name has {} bytes, but the limit is {CONSUMER_NAME_BYTES_MAX}; shorten it",
            hello.client_name.len()
        );
        return Err(WireError::new(ErrorCode::Malformed, text));
    }
    Ok(())
}

/// Returns the response to a `Hello` that has been accepted.
pub fn welcome(hello: &Hello, serving: Serving) -> Welcome {
    Welcome {
        version: hello.version_max.min(VERSION_MAX),
        store_id: serving.store_id,
        recovery_epoch: serving.recovery_epoch,
        broker_version: env!("CARGO_PKG_VERSION").to_owned(),
    }
}

/// Returns a frame's request and the client's ID for it.
///
/// An unknown or malformed request is refused individually. Only a frame without an ID ends the stream.
pub fn decode(frame: &Frame) -> Result<(u64, WireRequest), FrameError> {
    if frame.kind == FrameType::Call {
        let CallFrame { id, method, fields } = frame.decode()?;
        return Ok((id, WireRequest::decode_call(method, &fields)));
    }
    match frame.decode() {
        Ok(RequestFrame { id, request }) => Ok((id, WireRequest::of_request(request))),
        Err(_) => Ok((frame.decode()?, WireRequest::unknown_request())),
    }
}

/// Encodes the response to the request with this ID.
pub fn encode_response(id: u64, response: WireResponse) -> Result<Bytes, FrameError> {
    let result = match response {
        WireResponse::Response(result) => result,
        WireResponse::Reply(result) => {
            return encode(FrameType::Reply, &ReplyFrame { id, result });
        }
    };
    match encode(FrameType::Response, &ResponseFrame { id, result }) {
        Err(FrameError::TooLong { .. }) => {
            let text = "the response is too long for one frame; ask for fewer rows";
            let result = Err(WireError::new(ErrorCode::TooLarge, text));
            encode(FrameType::Response, &ResponseFrame { id, result })
        }
        frame => frame,
    }
}
