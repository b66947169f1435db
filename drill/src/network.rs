//! The network between the members. Each advertises a UDP relay as its peer address.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::load::runtime;

const PACKET_BYTES_MAX: usize = 1 << 16;
/// The maximum number of sockets for which one relay forwards. Packets from any others are dropped.
const SENDERS_MAX: usize = 256;
/// The number of packets that wait for a slow link. Further ones are dropped.
const QUEUED_MAX: usize = 128;
/// A slow link that is late by up to this much catches up, because timers are not exact.
const BURST: Duration = Duration::from_millis(20);

/// Relays that run on a thread of their own until this is dropped.
pub struct Network {
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
    links: Arc<Links>,
}

#[derive(Default)]
struct Links(Mutex<LinkState>);

#[derive(Default)]
struct LinkState {
    /// The links, from one peer socket to another, whose packets are dropped.
    cuts: HashSet<(SocketAddr, SocketAddr)>,
    /// The queue of each peer socket whose outgoing link is slow.
    queues: HashMap<SocketAddr, mpsc::Sender<Queued>>,
    forwarded_bytes: u64,
    /// All packets are dropped once `forwarded_bytes` has reached this.
    cut_at_bytes: Option<u64>,
}

/// A packet, the socket through which it leaves, and its destination.
type Queued = (Vec<u8>, Arc<UdpSocket>, SocketAddr);

impl Network {
    /// Starts a relay that listens on `address` and forwards to `target`.
    pub fn relay(&self, address: SocketAddr, target: SocketAddr) -> io::Result<()> {
        let _context = self.runtime().enter();
        tokio::spawn(forward(
            Arc::new(bind(address)?),
            target,
            self.links.clone(),
        ));
        Ok(())
    }

    /// Drops the packets from one peer socket to another.
    pub fn cut(&self, from: SocketAddr, to: SocketAddr) {
        self.links.lock().cuts.insert((from, to));
    }

    /// Drops all packets once [`forwarded_bytes`](Self::forwarded_bytes) has reached `bytes`.
    pub fn cut_all_at(&self, bytes: u64) {
        self.links.lock().cut_at_bytes = Some(bytes);
    }

    /// Limits what one peer socket sends to all others together.
    pub fn limit(&self, from: SocketAddr, bytes_per_second: u64) {
        let (queue, queued) = mpsc::channel(QUEUED_MAX);
        self.runtime().spawn(drain(queued, bytes_per_second));
        self.links.lock().queues.insert(from, queue);
    }

    /// Restores all links.
    pub fn heal(&self) {
        let mut links = self.links.lock();
        *links = LinkState {
            forwarded_bytes: links.forwarded_bytes,
            ..LinkState::default()
        };
    }

    /// Returns the bytes that all relays have passed on, in both directions.
    pub fn forwarded_bytes(&self) -> u64 {
        self.links.lock().forwarded_bytes
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().expect("taken only by `drop`")
    }
}

impl Default for Network {
    fn default() -> Self {
        Self {
            runtime: Some(runtime(1)),
            links: Arc::default(),
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // An ordinary drop blocks, which is not allowed in async code.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Links {
    /// Sends a packet through `socket`, queues it, or drops it, as the link demands.
    async fn carry(
        &self,
        packet: &[u8],
        socket: &Arc<UdpSocket>,
        (from, to): (SocketAddr, SocketAddr),
    ) {
        {
            let mut links = self.lock();
            let is_all_cut = links
                .cut_at_bytes
                .is_some_and(|at| links.forwarded_bytes >= at);
            if is_all_cut || links.cuts.contains(&(from, to)) {
                return;
            }
            links.forwarded_bytes += packet.len() as u64;
            if let Some(queue) = links.queues.get(&from) {
                let _ = queue.try_send((packet.to_vec(), socket.clone(), to));
                return;
            }
        }
        // A packet that cannot be sent is lost, as on any network.
        let _ = socket.send_to(packet, to).await;
    }

    fn lock(&self) -> MutexGuard<'_, LinkState> {
        self.0.lock().expect("the links")
    }
}

/// Forwards packets to `target`. Each sender gets a socket of its own, which tells whom a reply is for.
async fn forward(front: Arc<UdpSocket>, target: SocketAddr, links: Arc<Links>) {
    let mut backs = HashMap::new();
    let mut packet = vec![0; PACKET_BYTES_MAX];
    while let Ok((length, sender)) = front.recv_from(&mut packet).await {
        if !backs.contains_key(&sender)
            && backs.len() < SENDERS_MAX
            && let Ok(back) = bind(SocketAddr::new(target.ip(), 0)).map(Arc::new)
        {
            tokio::spawn(forward_replies(
                back.clone(),
                front.clone(),
                (target, sender),
                links.clone(),
            ));
            backs.insert(sender, back);
        }
        if let Some(back) = backs.get(&sender) {
            links.carry(&packet[..length], back, (sender, target)).await;
        }
    }
}

async fn forward_replies(
    back: Arc<UdpSocket>,
    front: Arc<UdpSocket>,
    link: (SocketAddr, SocketAddr),
    links: Arc<Links>,
) {
    let mut packet = vec![0; PACKET_BYTES_MAX];
    while let Ok(length) = back.recv(&mut packet).await {
        links.carry(&packet[..length], &front, link).await;
    }
}

/// Sends the packets that wait for a slow link, at its rate.
async fn drain(mut queued: mpsc::Receiver<Queued>, bytes_per_second: u64) {
    let mut idle_at = Instant::now();
    while let Some((packet, socket, to)) = queued.recv().await {
        let cost = Duration::from_secs_f64(packet.len() as f64 / bytes_per_second as f64);
        idle_at = idle_at.max(Instant::now() - BURST) + cost;
        if idle_at > Instant::now() {
            sleep_until(idle_at).await;
        }
        let _ = socket.send_to(&packet, to).await;
    }
}

fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}
