//! A UDP proxy between clients and a broker. It drops, duplicates, reorders, delays and corrupts packets, blocks either
//! direction, and can change a client's address in the middle of a connection.
//!
//! A packet's fate depends only on the seed and on its position among the packets in its direction. A run therefore
//! repeats to the extent that both sides send the same packets at the same times.
//!
//! `in + duplicated = out + lost + cut + overflowed + waiting`

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use crate::net::rng::Rng;

/// The faults to inject, in both directions unless noted. Rates are per 1,000 packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    pub lost: u32,
    pub duplicated: u32,
    pub corrupted: u32,
    /// Rate of packets delayed by up to `reorder_ms` more, so that later ones overtake them.
    pub reordered: u32,
    pub reorder_ms: u64,
    /// Minimum and maximum delay of every packet.
    pub delay_ms: (u64, u64),
    /// Drops every packet from the clients to the broker.
    pub cut_up: bool,
    /// Drops every packet from the broker to the clients.
    pub cut_down: bool,
}

/// Counts of the packets seen and the faults injected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub packets: u64,
    pub lost: u64,
    pub duplicated: u64,
    pub corrupted: u64,
    pub reordered: u64,
    pub cut: u64,
    pub overflowed: u64,
    pub moves: u64,
}

/// A handle to a running proxy. Dropping it stops the proxy.
pub struct Proxy {
    pub address: SocketAddr,
    commands: mpsc::UnboundedSender<Command>,
    task: JoinHandle<()>,
}

enum Command {
    Faults(Faults),
    Move,
    GetCounts(tokio::sync::oneshot::Sender<Counts>),
}

impl Proxy {
    pub async fn start(broker: SocketAddr, seed: u64) -> Proxy {
        let front = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = front.local_addr().unwrap();
        let (commands, receiver) = mpsc::unbounded_channel();
        let relay = Relay {
            front: Arc::new(front),
            broker,
            flows: Vec::new(),
            faults: Faults::default(),
            up: Rng::new(seed),
            down: Rng::new(seed ^ 0x5555),
            waiting: BinaryHeap::new(),
            sent: 0,
            counts: Counts::default(),
        };
        Proxy {
            address,
            commands,
            task: tokio::spawn(relay.run(receiver)),
        }
    }

    pub fn set(&self, faults: Faults) {
        self.command(Command::Faults(faults));
    }

    /// Gives every client a new source address, as a NAT rebinding does, and closes the old sockets.
    pub fn move_clients(&self) {
        self.command(Command::Move);
    }

    pub async fn counts(&self) -> Counts {
        let (reply, response) = tokio::sync::oneshot::channel();
        self.command(Command::GetCounts(reply));
        response.await.expect("the relay task is running")
    }

    fn command(&self, command: Command) {
        assert!(
            self.commands.send(command).is_ok(),
            "the relay task is running"
        );
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Relay {
    front: Arc<UdpSocket>,
    broker: SocketAddr,
    flows: Vec<Flow>,
    faults: Faults,
    up: Rng,
    down: Rng,
    waiting: BinaryHeap<Reverse<Packet>>,
    /// Number of packets queued so far. It keeps packets with the same due time in order.
    sent: u64,
    counts: Counts,
}

/// A client, and the socket that forwards its packets to the broker.
struct Flow {
    client: SocketAddr,
    upstream: Arc<UdpSocket>,
    listener: JoinHandle<()>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Packet {
    due: Instant,
    number: u64,
    to: To,
    bytes: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum To {
    /// Holds the index of the flow to send from.
    Broker(usize),
    Client(SocketAddr),
}

impl Relay {
    async fn run(mut self, mut commands: mpsc::UnboundedReceiver<Command>) {
        let (to_relay, mut from_broker) = mpsc::channel::<(SocketAddr, Vec<u8>)>(WAITING_MAX);
        let front = Arc::clone(&self.front);
        let mut buffer = vec![0; 65_536];
        loop {
            let due = self.waiting.peek().map(|Reverse(packet)| packet.due);
            tokio::select! {
                command = commands.recv() => match command {
                    Some(Command::Faults(faults)) => self.faults = faults,
                    Some(Command::Move) => self.move_flows(&to_relay).await,
                    Some(Command::GetCounts(reply)) => {
                        let _ = reply.send(self.counts);
                    }
                    None => return,
                },
                Ok((bytes, client)) = front.recv_from(&mut buffer) => {
                    let flow = self.flow(client, &to_relay).await;
                    self.inject_faults(To::Broker(flow), buffer[..bytes].to_vec());
                }
                Some((client, bytes)) = from_broker.recv() => self.inject_faults(To::Client(client), bytes),
                () = sleep_until(due.unwrap_or_else(far_future)), if due.is_some() => {}
            }
            self.send_due().await;
        }
    }

    /// Applies the current faults to a packet, and queues it unless it is dropped.
    fn inject_faults(&mut self, to: To, mut bytes: Vec<u8>) {
        let faults = self.faults;
        self.counts.packets += 1;
        let (rng, is_cut) = match to {
            To::Broker(_) => (&mut self.up, faults.cut_up),
            To::Client(_) => (&mut self.down, faults.cut_down),
        };
        if is_cut {
            self.counts.cut += 1;
            return;
        }
        if rng.permille(faults.lost) {
            self.counts.lost += 1;
            return;
        }
        let mut copies = 1;
        if rng.permille(faults.duplicated) {
            self.counts.duplicated += 1;
            copies = 2;
        }
        if rng.permille(faults.corrupted) {
            self.counts.corrupted += 1;
            let at = rng.below(bytes.len() as u64) as usize;
            bytes[at] ^= 1 << rng.below(8);
        }
        for _ in 0..copies {
            let (min, max) = faults.delay_ms;
            let mut delay_us = min * 1_000 + rng.below((max - min) * 1_000 + 1);
            if rng.permille(faults.reordered) {
                self.counts.reordered += 1;
                delay_us += rng.below(faults.reorder_ms * 1_000 + 1);
            }
            if self.waiting.len() >= WAITING_MAX {
                self.counts.overflowed += 1;
                continue;
            }
            self.sent += 1;
            self.waiting.push(Reverse(Packet {
                due: Instant::now() + Duration::from_micros(delay_us),
                number: self.sent,
                to,
                bytes: bytes.clone(),
            }));
        }
    }

    async fn send_due(&mut self) {
        let now = Instant::now();
        while self
            .waiting
            .peek()
            .is_some_and(|Reverse(packet)| packet.due <= now)
        {
            let Some(Reverse(packet)) = self.waiting.pop() else {
                return;
            };
            // A send fails if the receiver is gone, which counts as packet loss.
            let _ = match packet.to {
                To::Broker(flow) => {
                    let upstream = &self.flows[flow].upstream;
                    upstream.send_to(&packet.bytes, self.broker).await
                }
                To::Client(client) => self.front.send_to(&packet.bytes, client).await,
            };
        }
    }

    async fn flow(
        &mut self,
        client: SocketAddr,
        to_relay: &mpsc::Sender<(SocketAddr, Vec<u8>)>,
    ) -> usize {
        if let Some(known) = self.flows.iter().position(|flow| flow.client == client) {
            return known;
        }
        self.flows.push(Flow::new(client, to_relay.clone()).await);
        self.flows.len() - 1
    }

    async fn move_flows(&mut self, to_relay: &mpsc::Sender<(SocketAddr, Vec<u8>)>) {
        for flow in &mut self.flows {
            flow.listener.abort();
            *flow = Flow::new(flow.client, to_relay.clone()).await;
            self.counts.moves += 1;
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        for flow in &self.flows {
            flow.listener.abort();
        }
    }
}

impl Flow {
    async fn new(client: SocketAddr, to_relay: mpsc::Sender<(SocketAddr, Vec<u8>)>) -> Flow {
        let upstream = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let upstream = Arc::new(upstream);
        let socket = Arc::clone(&upstream);
        let listener = tokio::spawn(async move {
            let mut buffer = vec![0; 65_536];
            // Ignore errors: they only mean that the broker is briefly unreachable.
            loop {
                if let Ok((bytes, _)) = socket.recv_from(&mut buffer).await
                    && to_relay
                        .send((client, buffer[..bytes].to_vec()))
                        .await
                        .is_err()
                {
                    return;
                }
            }
        });
        Flow {
            client,
            upstream,
            listener,
        }
    }
}

fn far_future() -> Instant {
    Instant::now() + Duration::from_secs(3_600)
}

/// Maximum number of queued packets. Further ones are dropped, as by a router with a full queue.
const WAITING_MAX: usize = 8_192;

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    const SILENCE: Duration = Duration::from_millis(300);

    /// Starts a UDP echo server behind a proxy, and connects a socket to the proxy.
    async fn echo(faults: Faults, seed: u64) -> (Proxy, UdpSocket, JoinHandle<()>) {
        let broker = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let proxy = Proxy::start(broker.local_addr().unwrap(), seed).await;
        let task = tokio::spawn(async move {
            let mut buffer = [0; 64];
            while let Ok((bytes, from)) = broker.recv_from(&mut buffer).await {
                broker.send_to(&buffer[..bytes], from).await.unwrap();
            }
        });
        proxy.set(faults);
        let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        client.connect(proxy.address).await.unwrap();
        (proxy, client, task)
    }

    /// Sends 100 numbered packets and returns the echoes that arrive before a period of silence.
    async fn echoes(client: &UdpSocket) -> Vec<u8> {
        for n in 0..100u8 {
            client.send(&[n]).await.unwrap();
        }
        let mut back = Vec::new();
        let mut buffer = [0; 64];
        while let Ok(Ok(_)) = timeout(SILENCE, client.recv(&mut buffer)).await {
            back.push(buffer[0]);
        }
        back
    }

    #[tokio::test]
    async fn without_faults_everything_comes_back() {
        let (proxy, client, task) = echo(Faults::default(), 1).await;
        let back = echoes(&client).await;
        assert_eq!(back, (0..100).collect::<Vec<u8>>());
        proxy.move_clients();
        assert_eq!(echoes(&client).await.len(), 100);
        let counts = proxy.counts().await;
        assert_eq!((counts.packets, counts.lost, counts.moves), (400, 0, 1));
        task.abort();
    }

    #[tokio::test]
    async fn the_same_seed_loses_the_same_packets() {
        let faults = Faults {
            lost: 300,
            ..Faults::default()
        };
        let mut runs = Vec::new();
        for _ in 0..2 {
            let (_proxy, client, task) = echo(faults, 7).await;
            runs.push(echoes(&client).await);
            task.abort();
        }
        assert_eq!(runs[0], runs[1]);
        assert!((20..80).contains(&runs[0].len()), "{}", runs[0].len());
    }

    #[tokio::test]
    async fn a_cut_lets_nothing_through_in_its_direction() {
        for (cut_up, cut_down) in [(true, false), (false, true)] {
            let faults = Faults {
                cut_up,
                cut_down,
                ..Faults::default()
            };
            let (proxy, client, task) = echo(faults, 1).await;
            assert!(echoes(&client).await.is_empty());
            let counts = proxy.counts().await;
            let packets = if cut_up { 100 } else { 200 };
            assert_eq!((counts.packets, counts.cut), (packets, 100));
            task.abort();
        }
    }
}
