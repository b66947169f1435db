//! A UDP socket on Tokio that reads a lone datagram with one system call. Quinn's own makes a second one, to learn that
//! no more have arrived.

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;

#[derive(Debug)]
pub(crate) struct KernelSocket {
    io: tokio::net::UdpSocket,
    state: UdpSocketState,
}

impl KernelSocket {
    pub fn new(socket: UdpSocket) -> io::Result<Self> {
        Ok(Self {
            state: UdpSocketState::new((&socket).into())?,
            io: tokio::net::UdpSocket::from_std(socket)?,
        })
    }
}

impl AsyncUdpSocket for KernelSocket {
    fn poll_recv(
        &self,
        context: &mut Context,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // On some other systems, quinn reads one datagram at a time however much room there is.
        let room = if cfg!(target_os = "linux") { buffers.len().min(BATCH_SIZE) } else { 1 };
        loop {
            ready!(self.io.poll_recv_ready(context))?;
            // A read that leaves room has emptied the socket. `WouldBlock` makes Tokio wait for the next datagram, unless one
            // has arrived since. As in quinn, a failed read is simply repeated.
            let mut count = 0;
            let _ = self.io.try_io(Interest::READABLE, || {
                count = self.state.recv((&self.io).into(), buffers, meta)?;
                if count < room { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
            });
            if count > 0 {
                return Poll::Ready(Ok(count));
            }
        }
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        let send = || self.state.send((&self.io).into(), transmit);
        self.io.try_io(Interest::WRITABLE, send)
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable { socket: self, waiting: None })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// Waits for room in the send buffer. Each connection has one, because `poll_send_ready` would wake only the last caller.
struct Writable {
    socket: Arc<KernelSocket>,
    waiting: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl UdpPoller for Writable {
    fn poll_writable(self: Pin<&mut Self>, context: &mut Context) -> Poll<io::Result<()>> {
        let Self { socket, waiting } = self.get_mut();
        if socket.io.try_io(Interest::WRITABLE, || Ok(())).is_ok() {
            *waiting = None;
            return Poll::Ready(Ok(()));
        }
        let future = waiting.get_or_insert_with(|| {
            let socket = Arc::clone(socket);
            Box::pin(async move { socket.io.writable().await })
        });
        let result = ready!(future.as_mut().poll(context));
        *waiting = None;
        Poll::Ready(result)
    }
}

impl fmt::Debug for Writable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writable").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn every_datagram_is_read_however_many_wait() {
        let socket = KernelSocket::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
        sender.connect(socket.local_addr().unwrap()).unwrap();
        let mut space = [[0; 8]; BATCH_SIZE];
        let mut meta = [RecvMeta::default(); BATCH_SIZE];
        for burst in [1, 1, BATCH_SIZE - 1, BATCH_SIZE, BATCH_SIZE + 1, 2 * BATCH_SIZE, 1] {
            let sent = Vec::from_iter(0..burst as u8);
            for number in &sent {
                sender.send(&[*number]).unwrap();
            }
            let mut received = Vec::new();
            while received.len() < burst {
                let mut buffers = space.each_mut().map(|buffer| IoSliceMut::new(buffer));
                let reading = poll_fn(|context| socket.poll_recv(context, &mut buffers, &mut meta));
                let count = reading.await.unwrap();
                received.extend(buffers[..count].iter().map(|buffer| buffer[0]));
            }
            assert_eq!(received, sent);
        }
    }
}
