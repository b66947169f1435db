//! Simulates a long network path on loopback: a UDP relay for one client that delays every datagram and drops none on
//! purpose.
//!
//! It runs on its own thread and forwards the kernel's datagram batches whole, so that it is not the bottleneck. Timers
//! have a resolution of 1 ms, which adds up to 2 ms to the round trip.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Result;
use millpond_broker::internal::transport::bind_udp;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

/// A running relay, which ends when dropped.
pub struct Relay {
    pub address: SocketAddr,
    _stop: oneshot::Sender<()>,
}

impl Relay {
    pub fn start(server: SocketAddr, round_trip: Duration) -> Result<Self> {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
        let front = bind_udp(loopback)?;
        let back = bind_udp(loopback)?;
        let address = front.local_addr()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = oneshot::channel();
        let relaying = async move {
            let front = RelaySocket::new(front, OnceLock::new())?;
            let back = RelaySocket::new(back, OnceLock::from(server))?;
            tokio::select! {
                ended = forward(&front, &back, round_trip / 2) => ended,
                ended = forward(&back, &front, round_trip / 2) => ended,
                _ = stopped => Ok(()),
            }
        };
        std::thread::spawn(move || {
            if let Err(error) = runtime.block_on(relaying) {
                eprintln!("the relay failed: {error}");
            }
        });
        Ok(Self { address, _stop: stop })
    }
}

/// One side of the relay.
struct RelaySocket {
    socket: Arc<dyn AsyncUdpSocket>,
    /// The server, or the first client that sent something.
    peer: OnceLock<SocketAddr>,
}

impl RelaySocket {
    fn new(socket: std::net::UdpSocket, peer: OnceLock<SocketAddr>) -> io::Result<Self> {
        let socket = TokioRuntime.wrap_udp_socket(socket)?;
        Ok(Self { socket, peer })
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<RecvMeta> {
        let mut buffers = [IoSliceMut::new(buffer)];
        let mut meta = [RecvMeta::default()];
        poll_fn(|context| self.socket.poll_recv(context, &mut buffers, &mut meta)).await?;
        self.peer.get_or_init(|| meta[0].addr);
        Ok(meta[0])
    }

    async fn send(&self, batch: &Batch) -> io::Result<()> {
        let Some(&destination) = self.peer.get() else {
            return Ok(());
        };
        let transmit = Transmit {
            destination,
            ecn: None,
            contents: &batch.bytes,
            segment_size: (batch.stride < batch.bytes.len()).then_some(batch.stride),
            src_ip: None,
        };
        loop {
            match self.socket.try_send(&transmit) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let mut poller = Arc::clone(&self.socket).create_io_poller();
                    poll_fn(|context| poller.as_mut().poll_writable(context)).await?;
                }
                sent => return sent,
            }
        }
    }
}

/// Datagrams of `stride` bytes each. The last one may be shorter.
struct Batch {
    due: Instant,
    bytes: Vec<u8>,
    stride: usize,
}

async fn forward(from: &RelaySocket, to: &RelaySocket, delay: Duration) -> io::Result<()> {
    let mut buffer = vec![0; BATCH_BYTES_MAX];
    let mut queue = VecDeque::<Batch>::new();
    loop {
        let due = queue.front().map(|batch| batch.due);
        tokio::select! {
            received = from.receive(&mut buffer), if queue.len() < QUEUE_MAX => {
                let RecvMeta { len, stride, .. } = received?;
                let due = Instant::now() + delay;
                let bytes = buffer[..len].to_vec();
                queue.push_back(Batch { due, bytes, stride });
            }
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
        }
        let now = Instant::now();
        let ready = queue.partition_point(|batch| batch.due <= now);
        for batch in queue.drain(..ready) {
            to.send(&batch).await?;
        }
    }
}

/// The largest batch that the kernel returns from one call.
const BATCH_BYTES_MAX: usize = 64 << 10;
/// Maximum number of batches in transit in one direction. Beyond that, the socket's buffer fills and then overflows.
const QUEUE_MAX: usize = 8_192;
