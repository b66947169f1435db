//! UDP relays on this machine, which share one set of [`Conditions`].
//!
//! ```text
//! sender ──▶ the relay's front socket ── up ──▶ a back socket for this sender ──▶ target
//! ```

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use socket2::SockRef;
use tokio::net::UdpSocket;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::conditions::{Conditions, Counts, Direction, Faults, Speed};

/// Relays that run on the runtime in which this was created, until it is dropped.
pub struct Relays(Arc<Mutex<State>>);

struct State {
    conditions: Conditions,
    flows: BTreeMap<Route, Flow>,
    /// The packets in transit, by their time of arrival and then in the order in which they came.
    waiting: BTreeMap<(Instant, u64), (Route, Direction, Vec<u8>)>,
    queued: u64,
    /// Wakes the task that sends the waiting packets.
    wake: Arc<Notify>,
    /// The tasks hold only this, so that dropping the state ends them.
    this: Weak<Mutex<Self>>,
    tasks: JoinSet<()>,
    runtime: Handle,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    sender: SocketAddr,
    relay: SocketAddr,
    target: SocketAddr,
}

/// The sockets of a route. Its own back socket tells whom a reply is for.
struct Flow {
    front: Socket,
    back: Socket,
    heard: Instant,
    _replies: JoinSet<()>,
}

type Socket = Arc<UdpSocket>;

impl Relays {
    /// Prepares relays whose random faults follow from `seed`. Panics outside a runtime.
    pub fn new(seed: u64) -> Self {
        let relays = Self(Arc::new_cyclic(|this| {
            Mutex::new(State {
                conditions: Conditions::new(seed),
                flows: BTreeMap::new(),
                waiting: BTreeMap::new(),
                queued: 0,
                wake: Arc::default(),
                this: this.clone(),
                tasks: JoinSet::new(),
                runtime: Handle::current(),
            })
        }));
        let sending = send_waiting(Arc::downgrade(&relays.0), relays.lock().wake.clone());
        relays.lock().tasks.spawn(sending);
        relays
    }

    /// Starts a relay to `target` on a free port of 127.0.0.1, and returns its address.
    pub fn add(&self, target: SocketAddr) -> io::Result<SocketAddr> {
        self.add_at((Ipv4Addr::LOCALHOST, 0).into(), target)
    }

    /// Starts a relay that listens on `address` and forwards to `target`, and returns its address.
    pub fn add_at(&self, address: SocketAddr, target: SocketAddr) -> io::Result<SocketAddr> {
        let state = &mut *self.lock();
        let front = state.bind(address)?;
        let relay = front.local_addr()?;
        let this = state.this.clone();
        let socket = front.clone();
        let forward = receive(this, socket, move |state, sender, packet| {
            let route = Route { sender, relay, target };
            if !state.flows.contains_key(&route) {
                // Without a socket, the packet is lost.
                let _ = state.open(route, front.clone());
            }
            state.carry(route, Direction::Up, packet);
        });
        state.tasks.spawn_on(forward, &state.runtime);
        Ok(relay)
    }

    /// Drops the packets from one socket to another. Both are real ends, not relays.
    pub fn cut(&self, from: SocketAddr, to: SocketAddr) {
        self.lock().conditions.cuts.insert((from, to));
    }

    /// Removes all cuts and limits. The faults and the speed stay.
    pub fn heal(&self) {
        self.lock().conditions.heal();
    }

    pub fn set_faults(&self, faults: Faults) {
        self.lock().conditions.faults = faults;
    }

    pub fn set_speed(&self, speed: Speed) {
        self.lock().conditions.speed = speed;
    }

    /// Gives every sender a new source address, as a NAT rebinding does, and closes the old sockets.
    pub fn move_senders(&self) -> io::Result<()> {
        let mut state = self.lock();
        for (route, flow) in std::mem::take(&mut state.flows) {
            state.open(route, flow.front)?;
            state.conditions.counts.moves += 1;
        }
        Ok(())
    }

    /// Returns the sockets that have sent something to a relay, even if it was dropped.
    pub fn senders(&self) -> Vec<SocketAddr> {
        self.lock().flows.keys().map(|route| route.sender).collect()
    }

    pub fn counts(&self) -> Counts {
        self.lock().conditions.counts
    }

    pub(super) fn conditions<T>(&self, with: impl FnOnce(&mut Conditions) -> T) -> T {
        with(&mut self.lock().conditions)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no relay has panicked")
    }
}

impl State {
    fn open(&mut self, route: Route, front: Socket) -> io::Result<()> {
        if self.flows.len() >= FLOWS_MAX
            && let Some((&idlest, _)) = self.flows.iter().min_by_key(|(_, flow)| flow.heard)
        {
            self.flows.remove(&idlest);
        }
        let back = self.bind(SocketAddr::new(route.target.ip(), 0))?;
        let forward = receive(self.this.clone(), back.clone(), move |state, _, packet| {
            state.carry(route, Direction::Down, packet);
        });
        let mut replies = JoinSet::new();
        replies.spawn_on(forward, &self.runtime);
        let flow = Flow { front, back, heard: Instant::now(), _replies: replies };
        self.flows.insert(route, flow);
        Ok(())
    }

    /// Sends a packet, queues it or drops it, as the conditions demand.
    fn carry(&mut self, route: Route, direction: Direction, packet: &mut [u8]) {
        let now = Instant::now();
        self.flows.entry(route).and_modify(|flow| flow.heard = now);
        let link = match direction {
            Direction::Up => (route.sender, route.target),
            Direction::Down => (route.target, route.sender),
        };
        for due in self.conditions.arrivals(link, direction, packet, now) {
            if self.waiting.len() >= WAITING_MAX {
                self.conditions.counts.overflowed += 1;
                continue;
            }
            self.queued += 1;
            let packet = (route, direction, packet.to_vec());
            self.waiting.insert((due, self.queued), packet);
        }
        if self.send_due(now).is_some() {
            self.wake.notify_one();
        }
    }

    /// Sends the packets that are due, and returns when the next one is.
    fn send_due(&mut self, now: Instant) -> Option<Instant> {
        loop {
            let first = self.waiting.first_entry()?;
            if first.key().0 > now {
                return Some(first.key().0);
            }
            let (route, direction, packet) = first.remove();
            let Some(flow) = self.flows.get(&route) else {
                continue;
            };
            let (socket, to) = match direction {
                Direction::Up => (&flow.back, route.target),
                Direction::Down => (&flow.front, route.sender),
            };
            // A packet that cannot be sent is lost, as on any network. `try_send_to` would also lose a new socket's first.
            let _ = SockRef::from(socket).send_to(&packet, &to.into());
        }
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Socket> {
        let socket = std::net::UdpSocket::bind(address)?;
        socket.set_nonblocking(true)?;
        // A relay that waits for a core should lose no more than a broker does. The system may grant less.
        let _ = SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
        let _context = self.runtime.enter();
        UdpSocket::from_std(socket).map(Arc::new)
    }
}

/// Calls `handle` with the source and the bytes of each packet that `socket` gets.
async fn receive(
    state: Weak<Mutex<State>>,
    socket: Socket,
    handle: impl Fn(&mut State, SocketAddr, &mut [u8]),
) {
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    while let Ok((length, source)) = socket.recv_from(&mut buffer).await
        && let Some(state) = state.upgrade()
    {
        handle(&mut Relays(state).lock(), source, &mut buffer[..length]);
    }
}

async fn send_waiting(state: Weak<Mutex<State>>, wake: Arc<Notify>) {
    let send_due = |state| Relays(state).lock().send_due(Instant::now());
    while let Some(next) = state.upgrade().map(send_due) {
        match next {
            Some(due) => timeout_at(due, wake.notified()).await.unwrap_or_default(),
            None => wake.notified().await,
        }
    }
}

const PACKET_BYTES_MAX: usize = 1 << 16;
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
/// The maximum number of routes. A further one replaces the one that has been idle longest, as in a NAT.
const FLOWS_MAX: usize = 256;
/// The maximum number of packets in transit. Further ones are dropped, as by a router with a full queue.
const WAITING_MAX: usize = 8_192;
