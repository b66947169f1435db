//! Writes a request's body, without letting a slow endpoint hold the memory of a large message.
//!
//! A small payload is part of its connection's fixed memory. A large one is written in chunks, one at a time. If the
//! endpoint stops reading, the message is dropped, and is read from the log again when the next chunk is wanted.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use millpond_protocol::limits::FRAME_BYTES_MAX;
use millpond_protocol::{MessageView, WireError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};

use super::Shared;
use super::intake::Parcel;
use crate::bodies::{BodyError, RECORD_BYTES_FREE};
use crate::resources::memory::{Class, Permit, charged};
use crate::service::consuming::take::bodies::Place;

const SMALL_BYTES_MAX: usize = 16 << 10;
const CHUNK_BYTES: usize = 32 << 10;
/// An endpoint has stalled if it takes no chunk for this long, plus the time for reading the message again.
const STALL_MIN: Duration = Duration::from_millis(20);
/// A low estimate of the speed of that read.
const READ_BYTES_PER_MS: usize = 256 << 10;
/// A message that has been in memory for this long is dropped at a stall, or as soon as others wait for memory.
const HOLD_TIME: Duration = Duration::from_secs(1);

/// The uploads to one endpoint that are in trouble.
pub(super) struct Uploads {
    /// The number of running requests whose body the endpoint has stopped reading.
    pub stalled: watch::Sender<usize>,
    /// The number of ended requests whose connection still has a chunk to write. The HTTP client closes a connection only
    /// after that, or when TCP gives up, which on Linux takes a little longer than the request's timeout.
    pub lingering: watch::Sender<usize>,
}

/// How much of a body its connection has taken.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Written {
    Whole,
    Part,
}

pub(super) enum Payload<'a> {
    Small(Bytes),
    Large(Upload<'a>),
}

impl<'a> Payload<'a> {
    /// Takes over `payload`, which is part of the parcel's message.
    pub fn new(shared: &'a Shared, uploads: &'a Uploads, payload: Bytes, parcel: Parcel) -> Self {
        if payload.len() <= SMALL_BYTES_MAX {
            return Self::Small(Bytes::copy_from_slice(&payload));
        }
        Self::Large(Upload {
            shared,
            uploads,
            place: parcel.place,
            message_bytes: parcel.message.message.len(),
            bytes: payload.len(),
            held: Some(Held::new(payload, parcel.memory)),
        })
    }

    /// Returns the body of a request, and a future that must be polled for it to be written.
    pub fn body(&mut self) -> (reqwest::Body, impl Future<Output = Result<Written, WireError>>) {
        let (body, upload) = match self {
            Self::Small(payload) => (payload.clone().into(), None),
            Self::Large(upload) => {
                let (sender, chunks) = mpsc::channel(1);
                let left = upload.bytes;
                let body = reqwest::Body::wrap(Chunks { chunks, left });
                (body, Some(Box::pin(upload.write(sender))))
            }
        };
        let writing = async move {
            match upload {
                Some(upload) => upload.await,
                None => Ok(Written::Whole),
            }
        };
        (body, writing)
    }
}

pub(super) struct Upload<'a> {
    shared: &'a Shared,
    uploads: &'a Uploads,
    place: Place,
    message_bytes: usize,
    /// The size of the payload.
    bytes: usize,
    held: Option<Held>,
}

/// A payload in memory.
struct Held {
    payload: Bytes,
    since: Instant,
    _memory: Arc<Vec<Permit>>,
}

impl Held {
    fn new(payload: Bytes, memory: Arc<Vec<Permit>>) -> Self {
        Self { payload, since: Instant::now(), _memory: memory }
    }
}

impl Upload<'_> {
    /// Sends the chunks in turn, until all are written or the request has ended.
    async fn write(&mut self, chunks: mpsc::Sender<Bytes>) -> Result<Written, WireError> {
        let patience = STALL_MIN + Duration::from_millis((self.bytes / READ_BYTES_PER_MS) as u64);
        let mut held = self.held.take();
        let mut stall = None;
        let linger = Linger { count: &self.uploads.lingering, tail: Arc::default() };
        for start in (0..self.bytes).step_by(CHUNK_BYTES) {
            let current = match held.take() {
                Some(current) => current,
                None => self.read_again().await?,
            };
            // The connection drops a chunk when it has written it. A slice would keep the whole message in memory.
            let end = self.bytes.min(start + CHUNK_BYTES);
            let (on_drop, mut written) = oneshot::channel::<()>();
            let chunk = charged(
                Bytes::copy_from_slice(&current.payload[start..end]),
                (Arc::clone(&linger.tail), on_drop),
            );
            held = (end < self.bytes).then_some(current);
            if chunks.send(chunk).await.is_err() {
                return Ok(Written::Part);
            }
            let mut is_written = false;
            while !is_written && let Some(current) = &held {
                is_written = timeout(patience, &mut written).await.is_ok();
                let is_old = current.since.elapsed() >= HOLD_TIME;
                let is_wanted = self.shared.context.memory.has_waiters(&self.shared.caller.share);
                if !is_written && (is_old || is_wanted) {
                    stall.get_or_insert_with(|| Counted::new(&self.uploads.stalled));
                    held = None;
                } else if is_old && is_wanted {
                    held = None;
                }
            }
            if !is_written {
                let _ = written.await;
            }
            if chunks.is_closed() && end < self.bytes {
                return Ok(Written::Part);
            }
        }
        Ok(Written::Whole)
    }

    async fn read_again(&self) -> Result<Held, WireError> {
        let Shared { context, caller, .. } = self.shared;
        let (topic, offset) = self.place;
        // The message may keep the whole record in memory.
        let mut bytes = self.message_bytes.max(RECORD_BYTES_FREE);
        loop {
            let reserved = bytes.min(FRAME_BYTES_MAX) as u64;
            let permit = context.memory.acquire(reserved, Class::Outbound, &caller.share).await?;
            let runs = match context.bodies.read(topic, offset, 1, bytes).await {
                Err(BodyError::TooLarge { bytes: record }) if record as usize > bytes => {
                    bytes = record as usize;
                    continue;
                }
                read => read.map_err(BodyError::into_wire_error)?,
            };
            let payload = runs.first().and_then(|run| {
                let (message, _) = MessageView::split(&run.messages).ok()?;
                Some(run.messages.slice_ref(message.payload()))
            });
            return match payload.filter(|payload| payload.len() == self.bytes) {
                Some(payload) => Ok(Held::new(payload, Arc::new(vec![permit]))),
                None => Err(BodyError::Gone(offset).into_wire_error()),
            };
        }
    }
}

/// Adds one to a count until it is dropped.
struct Counted(watch::Sender<usize>);

impl Counted {
    fn new(count: &watch::Sender<usize>) -> Self {
        count.send_modify(|count| *count += 1);
        Self(count.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// Counts an upload as lingering from when this is dropped until its last chunk is. Each chunk keeps a clone of `tail`.
struct Linger<'a> {
    count: &'a watch::Sender<usize>,
    tail: Arc<OnceLock<Counted>>,
}

impl Drop for Linger<'_> {
    fn drop(&mut self) {
        self.tail.get_or_init(|| Counted::new(self.count));
    }
}

/// The connection's end of an upload.
struct Chunks {
    chunks: mpsc::Receiver<Bytes>,
    left: usize,
}

impl http_body::Body for Chunks {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.left == 0 {
            return Poll::Ready(None);
        }
        let Some(chunk) = ready!(self.chunks.poll_recv(context)) else {
            return Poll::Ready(Some(Err(io::Error::other("the request was abandoned"))));
        };
        self.left -= chunk.len();
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left as u64)
    }
}
