//! Reads and writes frames on QUIC streams, and classifies the ways in which a stream can end.

use bytes::{Buf, Bytes};
use millpond_protocol::call::{CallFrame, Method};
use millpond_protocol::frame::{self, Frame, FrameError, FrameType, HEADER_BYTES};
use millpond_protocol::hot::{Delivered, decode_deliver};
use millpond_protocol::{ErrorClass, ErrorCode, WireError};
use quinn::{ReadError, RecvStream, SendStream, VarInt, WriteError};
use serde::Serialize;

use crate::error::Error;
use crate::limits::READ_CHUNKS;
use crate::transport::chunks::ChunkBuffer;

/// The reason why a stream can no longer be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamEnd {
    /// The connection is gone, or the broker ended the stream without a reason. A new stream may work.
    Lost,
    /// The broker ended the stream with this error.
    Refused(WireError),
    /// The broker violated the protocol.
    Malformed(String),
}

impl From<StreamEnd> for Error {
    fn from(end: StreamEnd) -> Self {
        match end {
            StreamEnd::Lost => Self::Connect("the connection to the broker was lost".to_owned()),
            // The broker has no capacity for a connection or stream. `Error::Backpressure` would imply a publish.
            StreamEnd::Refused(wire) if wire.code.class() == ErrorClass::Backpressure => {
                Self::Rejected(wire)
            }
            StreamEnd::Refused(wire) => wire.into(),
            StreamEnd::Malformed(what) => Self::Protocol(what),
        }
    }
}

impl From<FrameError> for StreamEnd {
    fn from(error: FrameError) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl From<WriteError> for StreamEnd {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Stopped(code) => from_code(code),
            _ => Self::Lost,
        }
    }
}

impl From<ReadError> for StreamEnd {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reset(code) => from_code(code),
            _ => Self::Lost,
        }
    }
}

/// Converts a stream's reset code. A known protocol error code is a refusal; any other code is a lost stream.
fn from_code(code: VarInt) -> StreamEnd {
    let code = match u16::try_from(code.into_inner()).map(ErrorCode::from) {
        Ok(ErrorCode::Unknown(_)) | Err(_) => return StreamEnd::Lost,
        Ok(code) => code,
    };
    let text = match code.class() {
        ErrorClass::Backpressure => OUT_OF_MEMORY.to_owned(),
        _ => format!("the broker ended the stream: {code:?}"),
    };
    StreamEnd::Refused(WireError::new(code, text))
}

/// Reads whole frames from a stream. Every method is cancel-safe.
pub struct FrameReader {
    stream: RecvStream,
    /// Holds at most a partial frame plus the data of one read.
    buffer: ChunkBuffer,
    chunks: Vec<Bytes>,
}

impl FrameReader {
    pub fn new(stream: RecvStream) -> Self {
        Self { stream, buffer: ChunkBuffer::default(), chunks: vec![Bytes::new(); READ_CHUNKS] }
    }

    /// Returns the next frame. An `Error` frame and the end of the stream are returned as `StreamEnd`.
    pub async fn next(&mut self) -> Result<Frame, StreamEnd> {
        let (kind, length) = self.wait_for_frame().await?;
        self.buffer.advance(HEADER_BYTES);
        let body = self.buffer.copy_to_bytes(length);
        let frame = Frame { kind, body };
        match kind {
            FrameType::Error => Err(StreamEnd::Refused(frame.decode()?)),
            _ => Ok(frame),
        }
    }

    /// Waits until at least one byte of the next frame has arrived.
    pub async fn wait_for_data(&mut self) -> Result<(), StreamEnd> {
        while !self.buffer.has_remaining() {
            self.fill().await?;
        }
        Ok(())
    }

    /// Like `next`, for a delivery stream. Deliver frames are decoded in place, without first making them contiguous.
    pub async fn next_deliveries(&mut self) -> Result<Deliveries, StreamEnd> {
        let (kind, length) = self.wait_for_frame().await?;
        if kind != FrameType::Deliver {
            return Ok(Deliveries::Other(self.next().await?));
        }
        self.buffer.advance(HEADER_BYTES);
        let mut body = (&mut self.buffer).take(length);
        let delivered = decode_deliver(&mut body)?;
        body.advance(body.remaining());
        Ok(Deliveries::Delivered(delivered))
    }

    /// Waits until the next frame is complete, and returns its type and body length.
    async fn wait_for_frame(&mut self) -> Result<(FrameType, usize), StreamEnd> {
        loop {
            if let Some(head) = self.buffer.first::<HEADER_BYTES>()
                && let Some((kind, length)) = frame::peek(&head)?
                && self.buffer.remaining() >= HEADER_BYTES + length
            {
                return Ok((kind, length));
            }
            self.fill().await?;
        }
    }

    async fn fill(&mut self) -> Result<(), StreamEnd> {
        let Some(count) = self.stream.read_chunks(&mut self.chunks).await? else {
            return Err(StreamEnd::Lost);
        };
        for chunk in &mut self.chunks[..count] {
            self.buffer.push(std::mem::take(chunk));
        }
        Ok(())
    }
}

/// A frame from a delivery stream.
pub enum Deliveries {
    Delivered(Vec<Delivered>),
    Other(Frame),
}

/// Writes one control frame.
pub async fn write<T: Serialize>(
    stream: &mut SendStream,
    kind: FrameType,
    value: &T,
) -> Result<(), StreamEnd> {
    let bytes = encode(kind, value)?;
    Ok(stream.write_chunk(bytes).await?)
}

/// Encodes a control frame.
///
/// # Errors
/// `Refused` if it is too long. Sending it would make the broker end the stream for everything that shares it.
pub fn encode<T: Serialize>(kind: FrameType, value: &T) -> Result<Bytes, StreamEnd> {
    frame::encode(kind, value).map_err(|error| StreamEnd::Refused(error.into()))
}

/// Returns the frame of a call that does not use the control stream, and so needs no ID.
pub fn call_frame<M: Method>(arguments: &M) -> CallFrame {
    CallFrame { id: 0, method: M::NUMBER, fields: arguments.encode().into() }
}

/// Opens a stream, writes its first frame, and reads the response.
pub async fn open<T: Serialize>(
    connection: &quinn::Connection,
    kind: FrameType,
    value: &T,
    response_kind: FrameType,
) -> Result<(SendStream, FrameReader, Frame), StreamEnd> {
    let (send, mut reader) = begin(connection, kind, value).await?;
    let first = reader.next().await?.expect(response_kind)?;
    Ok((send, reader, first))
}

/// Opens a stream and writes its first frame.
pub async fn begin<T: Serialize>(
    connection: &quinn::Connection,
    kind: FrameType,
    value: &T,
) -> Result<(SendStream, FrameReader), StreamEnd> {
    let opened = connection.open_bi().await;
    let (mut send, recv) = opened.map_err(|_| StreamEnd::Lost)?;
    write(&mut send, kind, value).await?;
    Ok((send, FrameReader::new(recv)))
}

/// The text for a stream that was reset for lack of memory. A reset carries only a code, whereas a connection close has
/// its own text.
const OUT_OF_MEMORY: &str =
    "the broker has no memory left for this connection; close some, or raise its budget";
