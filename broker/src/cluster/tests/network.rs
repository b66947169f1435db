//! A network in memory that delays, loses and cuts off datagrams. It opens no socket.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep_until};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::MS;
use crate::cluster::peer::transport::Socket;

/// The largest datagram that a narrow link carries. QUIC's handshake needs 1,200 bytes.
const NARROW_BYTES: usize = 1_100;

/// The links between numbered hosts.
#[derive(Clone, Debug)]
pub struct Network(Arc<Mutex<Links>>);

/// Where a host is plugged in. Hosts reach only those at the same site.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub site: u8,
    pub address: SocketAddr,
}

/// A sequence of numbers that a seed determines.
#[derive(Debug)]
pub struct Random {
    seed: u64,
    drawn: u64,
}

/// One process's socket.
#[derive(Debug)]
pub struct Plug {
    network: Network,
    host: usize,
    /// Tells this socket from that of the host's next process.
    own: mpsc::UnboundedSender<Datagram>,
    address: SocketAddr,
    inbox: Mutex<Inbox>,
}

#[derive(Debug)]
struct Links {
    hosts: BTreeMap<usize, (Place, mpsc::UnboundedSender<Datagram>)>,
    /// The directions, from one host to another, in which everything is lost.
    cuts: BTreeSet<(usize, usize)>,
    /// The directions in which only large datagrams are lost.
    narrow: BTreeSet<(usize, usize)>,
    delay: Duration,
    loss_percent: usize,
    random: Random,
}

#[derive(Debug)]
struct Inbox {
    queue: mpsc::UnboundedReceiver<Datagram>,
    /// The first datagram, and the wait for its arrival.
    next: Option<(Datagram, Pin<Box<Sleep>>)>,
}

#[derive(Debug)]
struct Datagram {
    from: SocketAddr,
    arrives_at: Instant,
    bytes: Vec<u8>,
}

#[derive(Debug)]
struct AlwaysWritable;

impl Network {
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(Links {
            hosts: BTreeMap::new(),
            cuts: BTreeSet::new(),
            narrow: BTreeSet::new(),
            delay: MS,
            loss_percent: 0,
            random: Random::new(seed),
        })))
    }

    pub fn plug(&self, host: usize, place: Place) -> Plug {
        let (own, queue) = mpsc::unbounded_channel();
        self.0.lock().hosts.insert(host, (place, own.clone()));
        Plug {
            network: self.clone(),
            host,
            own,
            address: place.address,
            inbox: Mutex::new(Inbox { queue, next: None }),
        }
    }

    pub fn unplug(&self, host: usize) {
        self.0.lock().hosts.remove(&host);
    }

    /// Moves a running host, which does not notice.
    pub fn relocate(&self, host: usize, place: Place) {
        self.0.lock().hosts.get_mut(&host).unwrap().0 = place;
    }

    /// Loses everything that the hosts `from` send to the hosts `to`.
    pub fn cut(&self, from: &[usize], to: &[usize]) {
        let pairs = from.iter().flat_map(|&a| to.iter().map(move |&b| (a, b)));
        self.0.lock().cuts.extend(pairs);
    }

    /// Loses the large datagrams that the hosts `from` send to the hosts `to`.
    pub fn narrow(&self, from: &[usize], to: &[usize]) {
        let pairs = from.iter().flat_map(|&a| to.iter().map(move |&b| (a, b)));
        self.0.lock().narrow.extend(pairs);
    }

    pub fn partition(&self, one: &[usize], other: &[usize]) {
        self.cut(one, other);
        self.cut(other, one);
    }

    pub fn set_round_trip(&self, round_trip: Duration) {
        self.0.lock().delay = round_trip / 2;
    }

    pub fn set_loss_percent(&self, percent: usize) {
        self.0.lock().loss_percent = percent;
    }

    /// Ends all cuts, delays and losses.
    pub fn heal(&self) {
        let mut links = self.0.lock();
        links.cuts = BTreeSet::new();
        links.delay = MS;
        links.loss_percent = 0;
        links.narrow.clear();
    }
}

impl Place {
    /// Returns the place with this number at the first site.
    pub fn at(number: usize) -> Self {
        let address = SocketAddr::from(([127, 0, 1, number as u8 + 1], 7401));
        Self { site: 0, address }
    }
}

impl Random {
    pub fn new(seed: u64) -> Self {
        Self { seed, drawn: 0 }
    }

    pub fn below(&mut self, limit: usize) -> usize {
        self.drawn += 1;
        (xxh3_64_with_seed(&self.drawn.to_le_bytes(), self.seed) % limit as u64) as usize
    }
}

impl Links {
    /// Returns `None` if the datagram is lost.
    fn carry(&mut self, plug: &Plug, transmit: &Transmit) -> Option<()> {
        let is_lost = self.random.below(100) < self.loss_percent;
        let (from, current) = self.hosts.get(&plug.host)?;
        let to = Place { address: transmit.destination, ..*from };
        let (&host, (_, queue)) = self.hosts.iter().find(|(_, (place, _))| *place == to)?;
        let is_large = transmit.contents.len() > NARROW_BYTES;
        let is_lost = is_lost || is_large && self.narrow.contains(&(plug.host, host));
        if is_lost || !current.same_channel(&plug.own) || self.cuts.contains(&(plug.host, host)) {
            return None;
        }
        let datagram = Datagram {
            from: from.address,
            arrives_at: Instant::now() + self.delay,
            bytes: transmit.contents.to_vec(),
        };
        queue.send(datagram).ok()
    }
}

impl Socket for Plug {
    fn open(self) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Arc::new(self))
    }
}

impl AsyncUdpSocket for Plug {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        self.network.0.lock().carry(self, transmit);
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inbox = self.inbox.lock();
        if inbox.next.is_none() {
            let datagram = ready!(inbox.queue.poll_recv(context)).expect("`own` is a sender");
            let arrival = Box::pin(sleep_until(datagram.arrives_at));
            inbox.next = Some((datagram, arrival));
        }
        ready!(inbox.next.as_mut().unwrap().1.as_mut().poll(context));
        let (Datagram { from, bytes, .. }, _) = inbox.next.take().unwrap();
        buffers[0][..bytes.len()].copy_from_slice(&bytes);
        meta[0] =
            RecvMeta { addr: from, len: bytes.len(), stride: bytes.len(), ..RecvMeta::default() };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    /// Spares the tests the search for a larger packet size.
    fn may_fragment(&self) -> bool {
        true
    }
}

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
