//! Reads and writes whole frames on QUIC streams.

use std::pin::{Pin, pin};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use millpond_protocol::frame::{self, Frame, FrameError, FrameType, HEADER_BYTES};
use millpond_protocol::{ErrorCode, WireError};
use quinn::{RecvStream, SendStream, VarInt};
use tokio::io::AsyncReadExt;

use super::error::StreamError;
use super::transport::{Traffic, Windows};
use super::write_timeout::with_write_timeout;

/// The size of one read, unless the frame is larger, so that many small frames arrive in a single read. It is also the
/// most that a frame can have buffered before its memory is reserved.
pub const READ_AHEAD_BYTES: usize = 16 << 10;

/// Chunks up to this size are written without copying.
const ZERO_COPY_BYTES_MAX: usize = 512 << 10;
/// Larger chunks are copied in slices of this size.
const COPY_BYTES: usize = 64 << 10;

/// The write timeout restarts after this many bytes of a large chunk.
const PART_BYTES: usize = 256 << 10;

/// The two halves of a stream.
pub type Halves = (FrameWriter, FrameReader);

impl From<quinn::WriteError> for StreamError {
    fn from(error: quinn::WriteError) -> Self {
        Self::Gone(error.to_string())
    }
}

/// Reads whole frames. Bytes stay in the buffer until their frame is complete, so every method except `skip` is
/// cancel-safe.
pub struct FrameReader {
    stream: RecvStream,
    buffer: BytesMut,
    /// `None` until the connection is authenticated.
    windows: Option<Arc<Windows>>,
}

impl FrameReader {
    pub fn new(stream: RecvStream) -> Self {
        Self { stream, buffer: BytesMut::new(), windows: None }
    }

    /// Accounts for all further reads in the connection's receive window.
    pub fn within(mut self, windows: &Arc<Windows>) -> Self {
        self.windows = Some(Arc::clone(windows));
        self
    }

    /// Returns the type and body length of the next frame without consuming it, or `None` at a clean end of the stream.
    pub async fn header(&mut self) -> Result<Option<(FrameType, usize)>, StreamError> {
        loop {
            if let Some(header) = frame::peek(&self.buffer)? {
                return Ok(Some(header));
            }
            if !self.fill(READ_AHEAD_BYTES).await? {
                return if self.buffer.is_empty() { Ok(None) } else { Err(truncated()) };
            }
        }
    }

    /// Returns up to `bytes` from the start of the next frame's body, without consuming them.
    pub async fn peek_body(&mut self, bytes: usize) -> Result<&[u8], StreamError> {
        let length = match self.header().await? {
            Some((_, length)) => length.min(bytes),
            None => return Ok(&[]),
        };
        while self.buffer.len() < HEADER_BYTES + length {
            if !self.fill(READ_AHEAD_BYTES).await? {
                return Err(truncated());
            }
        }
        Ok(&self.buffer[HEADER_BYTES..HEADER_BYTES + length])
    }

    /// Discards the next frame without buffering all of it.
    pub async fn skip(&mut self) -> Result<(), StreamError> {
        let Some((_, length)) = self.header().await? else {
            return Ok(());
        };
        let mut left = HEADER_BYTES + length;
        while left > 0 {
            if self.buffer.is_empty() && !self.fill(READ_AHEAD_BYTES).await? {
                return Err(truncated());
            }
            let skipped = left.min(self.buffer.len());
            self.buffer.advance(skipped);
            left -= skipped;
        }
        Ok(())
    }

    /// Like `header`, but refuses a frame that is not one of `kinds` before its body is read.
    pub async fn header_of(
        &mut self,
        kinds: &[FrameType],
    ) -> Result<Option<(FrameType, usize)>, StreamError> {
        match self.header().await? {
            Some((found, _)) if !kinds.contains(&found) => {
                Err(FrameError::Unexpected { found }.into())
            }
            header => Ok(header),
        }
    }

    /// Reads the next frame, which must be one of `kinds`.
    pub async fn next_of(&mut self, kinds: &[FrameType]) -> Result<Option<Frame>, StreamError> {
        match self.header_of(kinds).await? {
            Some(_) => self.next().await,
            None => Ok(None),
        }
    }

    /// Reads the next frame, or returns `None` at a clean end of the stream. The caller must have checked its header,
    /// since this buffers a frame of any type and size.
    pub async fn next(&mut self) -> Result<Option<Frame>, StreamError> {
        let Some((_, length)) = self.header().await? else {
            return Ok(None);
        };
        loop {
            if let Some(frame) = frame::decode(&mut self.buffer)? {
                if self.buffer.is_empty() {
                    // An empty buffer would still share the frame's allocation and keep it alive.
                    self.buffer = BytesMut::new();
                }
                return Ok(Some(frame));
            }
            let missing = HEADER_BYTES + length - self.buffer.len();
            if let Some(windows) = &self.windows {
                windows.expect_frame(HEADER_BYTES + length, missing);
            }
            // Do not read past a large frame: a few bytes of the next one would keep its allocation alive.
            let max_bytes = if length > READ_AHEAD_BYTES { missing } else { READ_AHEAD_BYTES };
            if !self.fill(max_bytes).await? {
                return Err(truncated());
            }
        }
    }

    /// Returns the number of bytes read but not yet consumed.
    pub fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// Reads up to `max_bytes` more. Returns false at the end of the stream.
    async fn fill(&mut self, max_bytes: usize) -> Result<bool, StreamError> {
        let reading = pin!(read_into(&mut self.stream, &mut self.buffer, max_bytes));
        let read = match &self.windows {
            Some(windows) => windows.read(reading).await,
            None => reading.await,
        };
        Ok(read? > 0)
    }
}

/// Appends up to `max_bytes` to `buffer` and returns their number, which is 0 at the end of the stream.
async fn read_into(
    stream: &mut RecvStream,
    buffer: &mut BytesMut,
    max_bytes: usize,
) -> Result<usize, StreamError> {
    if !buffer.is_empty() {
        buffer.reserve(max_bytes);
        let read = stream.read_buf(&mut buffer.limit(max_bytes)).await;
        return read.map_err(|error| StreamError::Gone(error.to_string()));
    }
    // Hold no buffer while waiting, since thousands of streams may be idle.
    *buffer = BytesMut::new();
    let chunk = stream.read_chunk(max_bytes, true).await;
    let Some(chunk) = chunk.map_err(|error| StreamError::Gone(error.to_string()))? else {
        return Ok(0);
    };
    buffer.extend_from_slice(&chunk.bytes);
    Ok(chunk.bytes.len())
}

/// Returns the error for a stream that ended cleanly inside a frame. A lost peer leaves no clean end, so this peer is
/// still there to receive the error.
fn truncated() -> StreamError {
    FrameError::Body("the stream ended in the middle of it").into()
}

/// Writes whole frames.
pub struct FrameWriter {
    stream: SendStream,
    /// `None` until the connection is authenticated.
    windows: Option<Arc<Windows>>,
}

impl FrameWriter {
    pub fn new(stream: SendStream) -> Self {
        Self { stream, windows: None }
    }

    /// Charges all further writes to the connection's send window.
    pub fn within(mut self, windows: &Arc<Windows>) -> Self {
        self.windows = Some(Arc::clone(windows));
        self
    }

    /// Writes an encoded frame, or several, ahead of bulk data that waits for the send window.
    pub async fn write(&mut self, frames: Bytes) -> Result<(), StreamError> {
        self.write_chunks(&mut [frames], Traffic::Urgent).await
    }

    async fn write_chunks(
        &mut self,
        chunks: &mut [Bytes],
        traffic: Traffic,
    ) -> Result<(), StreamError> {
        match &self.windows {
            Some(windows) => windows.write(&mut self.stream, chunks, traffic).await?,
            None => self.stream.write_all_chunks(chunks).await?,
        }
        Ok(())
    }

    /// Writes frames given as a list of chunks, subject to [`with_write_timeout`].
    ///
    /// Normally nothing is copied. If a chunk is large, the data is copied in small slices, so that the chunk can be
    /// freed once it is written rather than when its last byte is acknowledged. The timeout then applies to each part,
    /// so a slow peer may take long overall as long as it makes progress.
    pub async fn write_with_timeout(
        &mut self,
        chunks: &mut [Bytes],
        mut is_contended: impl FnMut() -> bool,
        what: &'static str,
    ) -> Result<(), StreamError> {
        if chunks.iter().all(|chunk| chunk.len() <= ZERO_COPY_BYTES_MAX) {
            let writing = self.write_chunks(chunks, Traffic::Bulk);
            return with_write_timeout(writing, is_contended, what).await;
        }
        for part in chunks.iter().flat_map(|chunk| chunk.chunks(PART_BYTES)) {
            let writing = async {
                for slice in part.chunks(COPY_BYTES) {
                    let copy = Bytes::copy_from_slice(slice);
                    self.write_chunks(&mut [copy], Traffic::Bulk).await?;
                }
                Ok(())
            };
            with_write_timeout(writing, &mut is_contended, what).await?;
        }
        Ok(())
    }

    /// Encodes and writes a control frame.
    pub async fn write_control<T: serde::Serialize>(
        &mut self,
        kind: FrameType,
        value: &T,
    ) -> Result<(), StreamError> {
        self.write(frame::encode(kind, value)?).await
    }

    /// Sends an error frame and ends the stream.
    ///
    /// Boxed, so that a stream's task does not reserve space for this future from the start.
    pub fn end(mut self, error: &WireError) -> Pin<Box<impl Future<Output = ()>>> {
        Box::pin(async move {
            // If the frame cannot be written, reset the stream. That fails too if the peer is gone, which is fine.
            if self.write_control(FrameType::Error, error).await.is_err()
                || self.stream.finish().is_err()
            {
                let _ = self.stream.reset(code(error.code));
            }
        })
    }

    /// Aborts the stream, possibly in the middle of a frame.
    pub fn reset(&mut self, error: ErrorCode) {
        // This fails only if the stream is already closed.
        let _ = self.stream.reset(code(error));
    }

    /// Ends the stream according to `result`: cleanly, with an error frame, or not at all if it is already gone. A
    /// stream that the peer does not read cannot carry an error frame, so it is reset with a code. Boxed like `end`.
    pub fn conclude(
        mut self,
        result: Result<(), StreamError>,
        what: &'static str,
    ) -> Pin<Box<impl Future<Output = ()>>> {
        Box::pin(async move {
            match result {
                Ok(()) => self.finish(),
                Err(StreamError::Refused(error)) => self.end(&error).await,
                Err(error) => {
                    if matches!(error, StreamError::Unread(_)) {
                        self.reset(ErrorCode::Memory);
                    }
                    tracing::debug!(%error, "{what} stream ended");
                }
            }
        })
    }

    /// Ends the stream cleanly.
    pub fn finish(mut self) {
        // This fails only if the stream is already closed.
        let _ = self.stream.finish();
    }
}

/// Converts an error code to a QUIC application error code.
#[must_use]
pub fn code(code: ErrorCode) -> VarInt {
    VarInt::from_u32(u32::from(u16::from(code)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;
    use crate::config::Config;
    use crate::quic::transport::tests::{connected, runtime};

    #[test]
    fn the_reader_releases_a_large_frame_even_if_the_next_has_started() {
        const LARGE_BYTES: usize = 4 * READ_AHEAD_BYTES;
        let data = tempfile::tempdir().unwrap();
        let config = Config { data: data.path().to_path_buf(), ..Config::default() };
        let runtime = runtime();
        let [(_server, here), (_client, there)] = connected(&config, &runtime, &runtime);
        here.set_send_window(2 * LARGE_BYTES as u64);
        runtime.block_on(async {
            let mut sending = here.open_uni().await.unwrap();
            let mut large = frame::header(FrameType::Publish, LARGE_BYTES).to_vec();
            large.resize(HEADER_BYTES + LARGE_BYTES, 0);
            let (most, last) = large.split_at(LARGE_BYTES);
            sending.write_all(most).await.unwrap();
            let mut reader = FrameReader::new(there.accept_uni().await.unwrap());
            while reader.buffered() < most.len() {
                let reading = timeout(Duration::from_millis(1), reader.next()).await;
                assert!(reading.is_err(), "the frame is incomplete");
            }

            let next = frame::empty(FrameType::Renew);
            let (start, rest) = next.split_at(3);
            sending.write_all(&[last, start].concat()).await.unwrap();
            let large = reader.next().await.unwrap().unwrap();
            assert_eq!(large.body.len(), LARGE_BYTES);
            assert!(large.body.is_unique(), "the reader must not share the frame's allocation");
            sending.write_all(rest).await.unwrap();
            let next = reader.next().await.unwrap().unwrap();
            assert_eq!(next.kind, FrameType::Renew);
        });
    }
}
