//! Framing: the 8-byte header in front of every frame, on every stream.
//!
//! ```text
//! 0  u32  length   body size in bytes, little-endian
//! 4  u8   type
//! 5  u8   flags    must be 0
//! 6  u16  reserved must be 0
//! 8  body
//! ```
//!
//! A stream's first frame determines its role: control, publish, delivery, settlement or ack-and-publish. Data-path
//! frames have fixed little-endian bodies (see [`hot`](crate::hot)). All others are encoded with postcard (see
//! [`control`](crate::control) and [`call`](crate::call)).

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Serialize, de::DeserializeOwned};

use crate::basics::error::{ErrorCode, WireError};
use crate::basics::limits::{
    ACK_OUTPUT_BYTES_MAX, CALL_BYTES_MAX, CONTROL_BYTES_MAX, FRAME_BYTES_MAX, LEASES_BYTES_MAX,
    PUBLISH_BYTES_MAX, REPLACEMENT_BYTES_MAX, RESPONSE_BYTES_MAX,
};

/// Size of a frame header, in bytes.
pub const HEADER_BYTES: usize = 8;

macro_rules! frame_types {
    ($($(#[$doc:meta])* $name:ident = $code:literal,)*) => {
        /// The type of a frame. Each variant names the type of its body.
        #[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum FrameType { $($(#[$doc])* $name = $code,)* }

        impl FrameType {
            /// Every frame type, for exhaustive tests.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];
        }

        impl TryFrom<u8> for FrameType {
            type Error = FrameError;

            fn try_from(code: u8) -> Result<Self, FrameError> {
                match code {
                    $($code => Ok(Self::$name),)*
                    other => Err(FrameError::Type(other)),
                }
            }
        }
    };
}

frame_types! {
    /// The client's first frame on the control stream: `control::Hello`.
    Hello = 1,
    /// The response to `Hello`: `control::Welcome`.
    Welcome = 2,
    /// `control::RequestFrame`.
    Request = 3,
    /// `control::ResponseFrame`.
    Response = 4,
    /// Broker to client on the control stream: `control::GoAway`.
    GoAway = 5,
    /// A `WireError` that ends this stream.
    Error = 6,
    /// Control stream, from version 2 on: `call::CallFrame`.
    Call = 7,
    /// The response to `Call`: `call::ReplyFrame`.
    Reply = 8,
    /// A cluster member to a client on the control stream, from version 2 on: `call::Members` as tagged fields in a
    /// byte string.
    Members = 9,
    /// Opens a producer: `control::OpenProducer`. The first frame of a publish stream, and may be repeated.
    OpenProducer = 16,
    /// The response to a successful `OpenProducer`: `control::ProducerOpened`. A failure gets `ProducerEnded`.
    ProducerOpened = 17,
    /// `hot::Publish`.
    Publish = 18,
    /// `hot::PublishAck`.
    PublishAck = 19,
    /// `control::PublishRefused`: no message of a publish frame was appended.
    PublishRefused = 20,
    /// `control::CloseProducer`. The broker responds with `ProducerEnded`.
    CloseProducer = 21,
    /// `control::ProducerEnded`: the last frame for one producer. Other producers on the stream continue.
    ProducerEnded = 22,
    /// The first frame of a delivery stream: `control::OpenConsumer`.
    OpenConsumer = 32,
    /// The response to `OpenConsumer`: `control::ConsumerOpened`.
    ConsumerOpened = 33,
    /// `hot::ConsumerCredit`, client to broker.
    ConsumerCredit = 34,
    /// `hot::Deliver`.
    Deliver = 35,
    /// `control::ConsumerNotice`, broker to client: reports lost leases and changes of the active stream consumer.
    ConsumerNotice = 36,
    /// The first frame of a settlement stream: `control::OpenSettlements`.
    OpenSettlements = 48,
    /// The response to `OpenSettlements`. Empty body.
    SettlementsOpened = 49,
    /// `hot::Acks`.
    Acks = 50,
    /// `control::Settle`: nack, reject, release, extend.
    Settle = 51,
    /// Renews every lease of the session. Empty body, no response.
    Renew = 52,
    /// Commits a stream subscription's consumer offset (see `hot::encode_commit`).
    ///
    /// After a seek notice, the client must first commit the new position. Until then the broker refuses its commits
    /// with `LeaseLost`.
    Commit = 53,
    /// `control::Settled`: confirms acks, settlements and commits, in order.
    Settled = 54,
    /// Ends the session cleanly. Empty body. The broker responds with `SessionClosed`.
    CloseSession = 55,
    /// Confirms that the session has ended and all its settlements are durable. Empty body.
    SessionClosed = 56,
    /// The first frame of an ack-and-publish stream, from version 2 on: `ack_and_publish::AckAndPublish`.
    AckAndPublish = 64,
    /// The second and last frame of the client there: the encoded messages to publish.
    Outputs = 65,
    /// The response to both: `ack_and_publish::AckAndPublishResult`.
    StepResult = 66,
}

/// The reason a frame is invalid. The receiver closes the stream with `ErrorCode::Malformed` or `TooLarge`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("unknown frame type {0}")]
    Type(u8),
    #[error("a frame of {found} bytes is longer than the limit of {max}")]
    TooLong { found: usize, max: usize },
    #[error("reserved bits of the frame header are set")]
    Reserved,
    #[error("the frame's body is malformed: {0}")]
    Body(&'static str),
    #[error("a {found:?} frame is not expected here")]
    Unexpected { found: FrameType },
}

impl From<FrameError> for WireError {
    fn from(error: FrameError) -> Self {
        let code = match error {
            FrameError::TooLong { .. } => ErrorCode::TooLarge,
            _ => ErrorCode::Malformed,
        };
        Self::new(code, error.to_string())
    }
}

/// A frame with its header removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    pub kind: FrameType,
    pub body: Bytes,
}

impl Frame {
    /// Decodes the body with postcard, ignoring trailing bytes.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, FrameError> {
        match postcard::take_from_bytes(&self.body) {
            Ok((value, _)) => Ok(value),
            Err(_) => Err(FrameError::Body("its fields cannot be decoded")),
        }
    }

    /// Decodes the body, and the trailer that follows it if there is one.
    pub fn decode_with_trailer<T: DeserializeOwned, U: DeserializeOwned>(
        &self,
    ) -> Result<(T, Option<U>), FrameError> {
        let invalid = |_| FrameError::Body("its fields cannot be decoded");
        let (value, rest) = postcard::take_from_bytes(&self.body).map_err(invalid)?;
        if rest.is_empty() {
            return Ok((value, None));
        }
        let (trailer, _) = postcard::take_from_bytes(rest).map_err(invalid)?;
        Ok((value, Some(trailer)))
    }

    /// Returns the frame if it has type `kind`, and an error otherwise.
    pub fn expect(self, kind: FrameType) -> Result<Self, FrameError> {
        if self.kind == kind { Ok(self) } else { Err(FrameError::Unexpected { found: self.kind }) }
    }
}

/// Returns the frame header for a body of `length` bytes.
#[must_use]
pub fn header(kind: FrameType, length: usize) -> [u8; HEADER_BYTES] {
    assert!(
        length <= FRAME_BYTES_MAX.max(RESPONSE_BYTES_MAX),
        "frame body exceeds the maximum size"
    );
    let mut out = [0; HEADER_BYTES];
    out[..4].copy_from_slice(&(length as u32).to_le_bytes());
    out[4] = kind as u8;
    out
}

/// Encodes a frame with a postcard body.
///
/// # Errors
/// Returns `TooLong` if the body exceeds [`body_bytes_max`]. The caller must then split its response into pages.
pub fn encode<T: Serialize>(kind: FrameType, value: &T) -> Result<Bytes, FrameError> {
    let body = postcard::to_vec(value).map_err(|_| FrameError::Body("it cannot be encoded"))?;
    let max = body_bytes_max(kind);
    if body.len() > max {
        let found = body.len();
        return Err(FrameError::TooLong { found, max });
    }
    let mut out = BytesMut::with_capacity(HEADER_BYTES + body.len());
    out.put_slice(&header(kind, body.len()));
    out.put_slice(&body);
    Ok(out.freeze())
}

/// Encodes a frame with an empty body.
#[must_use]
pub fn empty(kind: FrameType) -> Bytes {
    Bytes::copy_from_slice(&header(kind, 0))
}

/// Removes the next frame from `buffer` without copying its body. Returns `None` until the whole frame has arrived.
pub fn decode(buffer: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
    let Some((kind, length)) = peek(buffer)? else {
        return Ok(None);
    };
    if buffer.len() < HEADER_BYTES + length {
        return Ok(None);
    }
    buffer.advance(HEADER_BYTES);
    let body = buffer.split_to(length).freeze();
    Ok(Some(Frame { kind, body }))
}

/// Returns the type and body length of the next frame, or `None` until its header has arrived.
///
/// The length has been checked against [`body_bytes_max`], so the receiver may safely allocate it.
pub fn peek(buffer: &[u8]) -> Result<Option<(FrameType, usize)>, FrameError> {
    let Some(head) = buffer.first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
    let kind = FrameType::try_from(head[4])?;
    if head[5..8] != [0, 0, 0] {
        return Err(FrameError::Reserved);
    }
    let max = body_bytes_max(kind);
    if length > max {
        return Err(FrameError::TooLong { found: length, max });
    }
    Ok(Some((kind, length)))
}

/// Returns the maximum body size for a frame type, in bytes.
#[must_use]
pub const fn body_bytes_max(kind: FrameType) -> usize {
    match kind {
        FrameType::Publish => PUBLISH_BYTES_MAX,
        FrameType::Deliver => FRAME_BYTES_MAX,
        FrameType::SettlementsOpened
        | FrameType::Renew
        | FrameType::CloseSession
        | FrameType::SessionClosed => 0,
        FrameType::ConsumerCredit | FrameType::Commit | FrameType::CloseProducer => 64,
        FrameType::Hello | FrameType::OpenProducer | FrameType::OpenSettlements => 4096,
        FrameType::OpenConsumer | FrameType::AckAndPublish => 16 << 10,
        FrameType::Outputs => ACK_OUTPUT_BYTES_MAX,
        FrameType::Call => CALL_BYTES_MAX + REPLACEMENT_BYTES_MAX,
        FrameType::Response | FrameType::Reply => RESPONSE_BYTES_MAX,
        FrameType::ConsumerOpened | FrameType::ConsumerNotice => LEASES_BYTES_MAX,
        _ => CONTROL_BYTES_MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::basics::limits::MAX_IN_FLIGHT_MAX;
    use crate::wire::control::{ConsumerNotice, ConsumerOpened, LeaseName, LostReason};
    use crate::{Delivery, Offset, SessionId, SubscriptionId, SubscriptionMode, TopicId};
    use proptest::prelude::*;

    #[test]
    fn a_frame_is_decoded_only_when_complete() {
        let bytes = encode(FrameType::GoAway, &7u32).unwrap();
        let mut buffer = BytesMut::from(&bytes[..bytes.len() - 1]);
        assert_eq!(decode(&mut buffer), Ok(None));
        buffer.put_u8(bytes[bytes.len() - 1]);
        let frame = decode(&mut buffer).unwrap().unwrap();
        assert_eq!(frame.kind, FrameType::GoAway);
        assert_eq!(frame.decode::<u32>(), Ok(7));
        assert!(buffer.is_empty());
    }

    #[test]
    fn an_oversized_frame_is_refused_by_its_header() {
        let mut head = header(FrameType::Hello, 100);
        head[..4].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(matches!(peek(&head), Err(FrameError::TooLong { .. })));
    }

    #[test]
    fn an_oversized_body_is_not_encoded() {
        for &kind in FrameType::ALL {
            let body = "x".repeat(body_bytes_max(kind) + 1);
            let encoded = encode(kind, &body);
            assert!(matches!(encoded, Err(FrameError::TooLong { .. })), "{kind:?}");
        }
    }

    #[test]
    fn the_maximum_number_of_leases_fits_in_one_frame() {
        let longest = LeaseName { offset: Offset(u64::MAX), delivery: Delivery(u32::MAX) };
        let leases = vec![longest; MAX_IN_FLIGHT_MAX as usize];
        let opened = ConsumerOpened {
            session: SessionId(u64::MAX),
            token: u64::MAX,
            topic: TopicId(u32::MAX),
            subscription: SubscriptionId(u32::MAX),
            mode: SubscriptionMode::Queue,
            lease_ms: u64::MAX,
            leases: leases.clone(),
            resumed: true,
            position: Offset(u64::MAX),
            processing_timeout_ms: u64::MAX,
        };
        encode(FrameType::ConsumerOpened, &opened).unwrap();
        let reason = LostReason::Purged;
        let lost = ConsumerNotice::LeasesLost { leases, reason };
        encode(FrameType::ConsumerNotice, &lost).unwrap();
    }

    #[test]
    fn frame_types_round_trip() {
        for &kind in FrameType::ALL {
            assert_eq!(FrameType::try_from(kind as u8), Ok(kind));
        }
    }

    proptest! {
        #[test]
        fn hostile_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let mut buffer = BytesMut::from(&bytes[..]);
            while let Ok(Some(frame)) = decode(&mut buffer) {
                let _ = frame.decode::<crate::wire::control::RequestFrame>();
            }
        }
    }
}
