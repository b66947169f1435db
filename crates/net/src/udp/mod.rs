//! Batches QUIC datagrams, so that one system call sends up to 64 KiB.
//!
//! Quinn passes its socket ten datagrams at a time. The kernel accepts 64 with `UDP_SEGMENT`, and much of a call's cost
//! does not depend on their number. This module therefore combines the datagrams that a connection sends during one poll
//! of its task.
//!
//! Invariants:
//! - Datagrams are sent unchanged and in order.
//! - A task holds at most one batch, and keeps it after a poll only while the socket is full.
//!
//! It never waits for more datagrams, and shares nothing between connections.

mod ids;
mod kernel;

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};

pub use self::ids::ConnectionIds;
use self::kernel::KernelSocket;

/// Quinn's Tokio runtime, with sockets that send in larger batches.
#[derive(Debug)]
pub struct BatchingRuntime;

impl Runtime for BatchingRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, driver: Driver) {
        tokio::spawn(drive(driver));
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Arc::new(Socket(Arc::new(KernelSocket::new(socket)?))))
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

/// The future that quinn spawns for a connection or an endpoint.
type Driver = Pin<Box<dyn Future<Output = ()> + Send>>;

tokio::task_local! {
    /// The task's unsent batch. It is boxed to keep thousands of idle connections small.
    static PENDING_BATCH: RefCell<Option<Box<Batch>>>;
}

/// Runs a driver, and sends its pending batch at the end of each poll.
fn drive(mut driver: Driver) -> impl Future<Output = ()> {
    let turns = poll_fn(move |context| {
        let mut polled = driver.as_mut().poll(context);
        // Quinn's driver yields after twenty datagrams even if it has more, so poll it a second time.
        let has_more = PENDING_BATCH
            .with(|pending| pending.borrow().as_ref().is_some_and(|batch| batch.is_open));
        if polled.is_pending() && has_more {
            polled = driver.as_mut().poll(context);
        }
        PENDING_BATCH.with(|pending| {
            pending.borrow_mut().take_if(|batch| batch.poll_send(context).is_ready())
        });
        polled
    });
    PENDING_BATCH.scope(RefCell::default(), turns)
}

#[derive(Debug)]
struct Socket(Arc<dyn AsyncUdpSocket>);

impl Socket {
    /// Adds the transmit to the pending batch if it fits. Otherwise sends that batch first, and then either sends the
    /// transmit or starts a new batch with it.
    fn send_or_batch(
        &self,
        pending: &mut Option<Box<Batch>>,
        transmit: &Transmit,
    ) -> io::Result<()> {
        if let Some(batch) = pending {
            if batch.accepts(&self.0, transmit) {
                batch.push(transmit);
                return Ok(());
            }
            batch.send()?;
            *pending = None;
        }
        if !is_full(transmit) || 2 * transmit.contents.len() > BATCH_BYTES_MAX {
            return self.0.try_send(transmit);
        }
        *pending = Some(Box::new(Batch::new(Arc::clone(&self.0), transmit)));
        Ok(())
    }
}

impl AsyncUdpSocket for Socket {
    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        PENDING_BATCH
            .try_with(|pending| self.send_or_batch(&mut pending.borrow_mut(), transmit))
            .unwrap_or_else(|_| self.0.try_send(transmit))
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.0).create_io_poller()
    }

    fn poll_recv(
        &self,
        context: &mut Context,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_recv(context, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.0.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.0.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.0.may_fragment()
    }
}

/// Datagrams with the same route. All have the same size, except that the last may be shorter.
struct Batch {
    socket: Arc<dyn AsyncUdpSocket>,
    /// The first transmit, without its contents.
    head: Transmit<'static>,
    contents: Vec<u8>,
    /// The last transmit was full, so more may follow.
    is_open: bool,
    /// Created when the socket is first found to be full.
    writable: Option<Pin<Box<dyn UdpPoller>>>,
}

impl Batch {
    fn new(socket: Arc<dyn AsyncUdpSocket>, first: &Transmit) -> Self {
        let mut batch = Self {
            socket,
            head: Transmit { contents: &[], ..*first },
            contents: Vec::with_capacity(BATCH_BYTES_MAX),
            is_open: true,
            writable: None,
        };
        batch.push(first);
        batch
    }

    fn push(&mut self, transmit: &Transmit) {
        self.contents.extend_from_slice(transmit.contents);
        self.is_open = is_full(transmit);
    }

    /// Sends the batch, waiting while the socket is full. Any other error drops the batch, and the connection's next
    /// datagram meets the same error.
    fn poll_send(&mut self, context: &mut Context) -> Poll<io::Result<()>> {
        loop {
            match self.send() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                sent => return Poll::Ready(sent),
            }
            let poller = || Arc::clone(&self.socket).create_io_poller();
            let writable = self.writable.get_or_insert_with(poller);
            ready!(writable.as_mut().poll_writable(context))?;
        }
    }

    fn send(&self) -> io::Result<()> {
        self.socket.try_send(&Transmit { contents: &self.contents, ..self.head })
    }

    fn accepts(&self, socket: &Arc<dyn AsyncUdpSocket>, next: &Transmit) -> bool {
        let route = |transmit: &Transmit| (transmit.destination, transmit.src_ip, transmit.ecn);
        let fits = |size: usize| {
            let bytes_max = BATCH_BYTES_MAX.min(size * socket.max_transmit_segments());
            let is_alike = match next.segment_size {
                Some(other) => other == size,
                None => next.contents.len() <= size,
            };
            is_alike && self.contents.len() + next.contents.len() <= bytes_max
        };
        self.is_open
            && Arc::ptr_eq(&self.socket, socket)
            && route(&self.head) == route(next)
            && self.head.segment_size.is_some_and(fits)
    }
}

/// Returns whether the transmit is as large as quinn makes them. A smaller one means that no more will follow.
fn is_full(transmit: &Transmit) -> bool {
    let full_bytes = transmit.segment_size.map(|size| size * QUINN_DATAGRAMS);
    full_bytes == Some(transmit.contents.len())
}

/// The number of datagrams in a full transmit from quinn. If quinn changes it, transmits are sent without batching.
const QUINN_DATAGRAMS: usize = 10;
/// The most that one call can send: the largest UDP payload over IPv4.
const BATCH_BYTES_MAX: usize = 65_507;

#[cfg(test)]
mod tests;
