//! A TCP listener that limits the resources any client can use.
//!
//! It keeps at most [`CONNECTIONS_MAX`] connections, and cuts one off after [`REQUEST_BYTES_MAX`] or
//! [`CONNECTION_LIFETIME_MAX`]. When it is full, a new connection evicts the oldest, so health checks are always
//! served.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::serve::Listener;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{Sleep, sleep};

/// The maximum number of open connections, at about 32 KiB each. A response takes far less time than it takes this many
/// newer connections to arrive and evict it.
pub(super) const CONNECTIONS_MAX: usize = 64;
/// The maximum number of bytes read from a connection. A request without a body is far smaller.
pub(super) const REQUEST_BYTES_MAX: usize = 16 << 10;
/// How long one connection may last.
pub(super) const CONNECTION_LIFETIME_MAX: Duration = Duration::from_secs(10);
/// The delay before accepting again after an error, such as running out of file descriptors.
pub(super) const ACCEPT_RETRY: Duration = Duration::from_millis(500);

pub(super) struct BoundedListener {
    listener: TcpListener,
    /// One slot per connection, oldest first. Dropping a slot ends its connection.
    slots: VecDeque<oneshot::Sender<()>>,
}

impl BoundedListener {
    pub(super) fn new(listener: TcpListener) -> Self {
        Self { listener, slots: VecDeque::new() }
    }

    /// Allocates a slot for a new connection, evicting the oldest connection if none is free.
    fn slot(&mut self) -> oneshot::Receiver<()> {
        self.slots.retain(|slot| !slot.is_closed());
        if self.slots.len() >= CONNECTIONS_MAX {
            self.slots.pop_front();
        }
        let (slot, evicted) = oneshot::channel();
        self.slots.push_back(slot);
        evicted
    }
}

impl Listener for BoundedListener {
    type Io = BoundedConnection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (BoundedConnection, SocketAddr) {
        loop {
            match self.listener.accept().await {
                Ok((stream, peer)) => {
                    let slot = self.slot();
                    return (BoundedConnection::new(stream, slot, CONNECTION_LIFETIME_MAX), peer);
                }
                // This client disconnected before it was accepted. The next may be fine.
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot accept HTTP connections");
                    sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

pub(super) fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionRefused
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
    )
}

/// A connection that enforces the byte and lifetime limits.
pub(super) struct BoundedConnection {
    stream: TcpStream,
    bytes_left: usize,
    deadline: Pin<Box<Sleep>>,
    /// Completes when the connection is evicted.
    slot: oneshot::Receiver<()>,
}

impl BoundedConnection {
    fn new(stream: TcpStream, slot: oneshot::Receiver<()>, lifetime: Duration) -> Self {
        Self { stream, bytes_left: REQUEST_BYTES_MAX, deadline: Box::pin(sleep(lifetime)), slot }
    }

    fn check_alive(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let has_ended = self.deadline.as_mut().poll(context).is_ready()
            || self.slot.is_terminated()
            || Pin::new(&mut self.slot).poll(context).is_ready();
        if has_ended {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}

impl AsyncRead for BoundedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_alive(context)?;
        if self.bytes_left == 0 {
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let read = buffer.filled().len() - before;
        self.bytes_left = self.bytes_left.saturating_sub(read);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BoundedConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_alive(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_alive(context)?;
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_alive(context)?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    async fn pair(bounded: &mut BoundedListener) -> (TcpStream, BoundedConnection) {
        let address = bounded.local_addr().unwrap();
        let (client, (server, _)) = tokio::join!(TcpStream::connect(address), bounded.accept());
        (client.unwrap(), server)
    }

    async fn bounded() -> BoundedListener {
        BoundedListener::new(TcpListener::bind("127.0.0.1:0").await.unwrap())
    }

    #[tokio::test]
    async fn a_client_that_sends_too_much_is_cut_off() {
        let mut bounded = bounded().await;
        let (mut client, mut server) = pair(&mut bounded).await;
        let sending = tokio::spawn(async move {
            let _ = client.write_all(&[b'a'; 4 * REQUEST_BYTES_MAX]).await;
            client
        });
        let mut got = Vec::new();
        let error = server.read_to_end(&mut got).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        drop(sending.await.unwrap());
    }

    #[tokio::test]
    async fn a_client_that_sends_nothing_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (client, server) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (_slot, evicted) = oneshot::channel();
        let lifetime = Duration::from_millis(5);
        let mut server = BoundedConnection::new(server.unwrap().0, evicted, lifetime);
        let error = server.read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        drop(client);
    }

    #[tokio::test]
    async fn a_connection_over_the_limit_evicts_the_oldest() {
        let mut bounded = bounded().await;
        let mut open = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            open.push(pair(&mut bounded).await);
        }
        open.pop();
        open.push(pair(&mut bounded).await);
        let (client, oldest) = &mut open[0];
        client.write_all(b"a").await.unwrap();
        assert_eq!(oldest.read_u8().await.unwrap(), b'a', "a slot was free");

        let _newest = pair(&mut bounded).await;
        let error = oldest.read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let (client, next) = &mut open[1];
        client.write_all(b"b").await.unwrap();
        assert_eq!(next.read_u8().await.unwrap(), b'b', "only one connection is evicted");
    }
}
