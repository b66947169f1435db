//! The deadlines that keep an idle or slow client from holding a connection or memory.
//!
//! ```text
//! Head ──headers read──▶ Handling ──response built──▶ Responding ──flushed──▶ Idle ──first byte──▶ Head
//! ```
//!
//! A body in either direction must move at [`BYTES_PER_S_MIN`], and may fall behind that by the stall timeout.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// The slowest transfer of a body that is tolerated.
const BYTES_PER_S_MIN: u64 = 64 << 10;

/// The time by which a transfer must have moved on.
#[derive(Copy, Clone)]
pub(super) struct Pace {
    pub deadline: Instant,
    stall_timeout: Duration,
}

impl Pace {
    pub(super) fn new(stall_timeout: Duration) -> Self {
        Self { deadline: Instant::now() + stall_timeout, stall_timeout }
    }

    /// Moves the deadline for `bytes` of progress. A fast start earns no more than the stall timeout.
    pub(super) fn advance(&mut self, bytes: usize) {
        let earned = Duration::from_micros(bytes as u64 * 1_000_000 / BYTES_PER_S_MIN);
        self.deadline = (self.deadline + earned).min(Instant::now() + self.stall_timeout);
    }
}

#[derive(Copy, Clone)]
enum Phase {
    Head(Instant),
    /// The handler has deadlines of its own.
    Handling,
    Responding(Pace),
    Idle(Instant),
}

/// The phase of one connection, shared by its stream and its requests.
pub(super) struct Activity {
    phase: Mutex<Phase>,
    stall_timeout: Duration,
    idle_timeout: Duration,
}

impl Activity {
    pub(super) fn new(stall_timeout: Duration, idle_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            phase: Mutex::new(Phase::Head(Instant::now() + stall_timeout)),
            stall_timeout,
            idle_timeout,
        })
    }

    pub(super) fn begin_request(&self) {
        *self.phase.lock() = Phase::Handling;
    }

    pub(super) fn begin_response(&self) {
        *self.phase.lock() = Phase::Responding(Pace::new(self.stall_timeout));
    }

    /// Returns when the connection is to be closed if nothing happens.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match *self.phase.lock() {
            Phase::Head(deadline) | Phase::Idle(deadline) => Some(deadline),
            Phase::Responding(pace) => Some(pace.deadline),
            Phase::Handling => None,
        }
    }
}

/// A stream that reports its progress to an [`Activity`].
pub(super) struct Watched<T> {
    pub stream: T,
    activity: Arc<Activity>,
    /// Whether hyper's response to a request that it could not parse was discarded. That response has no body and
    /// cannot be configured, so the connection sends its own instead.
    pub owes_refusal: bool,
}

impl<T> Watched<T> {
    pub(super) fn new(stream: T, activity: Arc<Activity>) -> Self {
        Self { stream, activity, owes_refusal: false }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Watched<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let mut phase = self.activity.phase.lock();
        if let Phase::Idle(_) = *phase {
            *phase = Phase::Head(Instant::now() + self.activity.stall_timeout);
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Watched<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        let mut phase = this.activity.phase.lock();
        if let (Phase::Head(_), [only]) = (*phase, slices)
            && only.starts_with(b"HTTP/1.1 4")
        {
            this.owes_refusal = true;
            return Poll::Ready(Ok(only.len()));
        }
        let written = ready!(Pin::new(&mut this.stream).poll_write_vectored(context, slices))?;
        if let Phase::Responding(pace) = &mut *phase {
            pace.advance(written);
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        // Every body is a single buffer, which hyper queues together with the headers.
        let mut phase = self.activity.phase.lock();
        if let Phase::Responding(_) = *phase {
            *phase = Phase::Idle(Instant::now() + self.activity.idle_timeout);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
