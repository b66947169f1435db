//! Decides whether a packet arrives, how often, and when. It does no I/O.
//!
//! A packet's random faults depend only on the seed and on its position among the packets in its direction. A run
//! therefore repeats to the extent that both sides send the same packets at the same times.

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::load::Rng;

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
    /// Drops every packet from the senders to a relay's target.
    pub cut_up: bool,
    /// Drops every reply.
    pub cut_down: bool,
}

/// The speed of each link in each direction. Packets keep their order. The default adds no time.
#[derive(Clone, Copy, Default)]
pub struct Speed {
    pub delay: Duration,
    pub per_byte: Duration,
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

/// Up is towards a relay's target.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    Up,
    Down,
}

/// The sockets from which and to which a packet travels.
type Link = (SocketAddr, SocketAddr);

pub(super) struct Conditions {
    pub faults: Faults,
    pub speed: Speed,
    pub cuts: HashSet<Link>,
    /// All packets are dropped once `forwarded_bytes` has reached this.
    pub cut_at_bytes: Option<u64>,
    pub forwarded_bytes: u64,
    pub counts: Counts,
    /// For each socket with a limit, its bytes per second and the times at which its waiting packets leave.
    limits: HashMap<SocketAddr, (u64, VecDeque<Instant>)>,
    /// For each link, when its last packet leaves and when it arrives.
    last_packets: HashMap<Link, (Instant, Instant)>,
    up: Rng,
    down: Rng,
}

impl Conditions {
    pub fn new(seed: u64) -> Self {
        Self {
            faults: Faults::default(),
            speed: Speed::default(),
            cuts: HashSet::new(),
            cut_at_bytes: None,
            forwarded_bytes: 0,
            counts: Counts::default(),
            limits: HashMap::new(),
            last_packets: HashMap::new(),
            up: Rng(seed),
            down: Rng(seed ^ 0x5555),
        }
    }

    pub fn limit(&mut self, from: SocketAddr, bytes_per_second: u64) {
        let limit = (bytes_per_second, VecDeque::new());
        self.limits.insert(from, limit);
    }

    pub fn heal(&mut self) {
        self.cuts.clear();
        self.limits.clear();
        self.cut_at_bytes = None;
    }

    /// Returns the times at which the copies of a packet arrive, and may corrupt it.
    pub fn arrivals(
        &mut self,
        link: Link,
        direction: Direction,
        packet: &mut [u8],
        now: Instant,
    ) -> Vec<Instant> {
        self.counts.packets += 1;
        let is_one_way_cut = match direction {
            Direction::Up => self.faults.cut_up,
            Direction::Down => self.faults.cut_down,
        };
        let is_all_cut = self.cut_at_bytes.unwrap_or(u64::MAX) <= self.forwarded_bytes;
        if is_one_way_cut || is_all_cut || self.cuts.contains(&link) {
            self.counts.cut += 1;
            return Vec::new();
        }
        self.forwarded_bytes += packet.len() as u64;
        let sent = self.pass_limit(link.0, packet.len(), now);
        // The link must not remember a limit's backlog, which ends with the limit.
        let Some(due) =
            sent.and_then(|sent| Some(sent.max(self.pass_link(link, packet.len(), now)?)))
        else {
            self.counts.overflowed += 1;
            return Vec::new();
        };
        self.inject_faults(direction, packet, due)
    }

    /// Returns when a packet leaves its socket, or `None` if too many wait there.
    fn pass_limit(&mut self, from: SocketAddr, bytes: usize, now: Instant) -> Option<Instant> {
        let Some((bytes_per_second, waiting)) = self.limits.get_mut(&from) else {
            return Some(now);
        };
        waiting.retain(|&leaves| leaves > now);
        let cost = Duration::try_from_secs_f64(bytes as f64 / *bytes_per_second as f64).ok()?;
        let leaves = *waiting.back().unwrap_or(&now) + cost;
        (waiting.len() < LIMIT_QUEUE_MAX).then(|| {
            waiting.push_back(leaves);
            leaves
        })
    }

    /// Returns when a packet has crossed its link, or `None` if it would wait too long for its turn.
    fn pass_link(&mut self, link: Link, bytes: usize, sent: Instant) -> Option<Instant> {
        let (leaves, arrives) = self.last_packets.entry(link).or_insert((sent, sent));
        (*leaves <= sent + LINK_WAIT_MAX).then(|| {
            *leaves = sent.max(*leaves) + self.speed.per_byte * bytes as u32;
            *arrives = (*leaves + self.speed.delay).max(*arrives);
            *arrives
        })
    }

    fn inject_faults(
        &mut self,
        direction: Direction,
        packet: &mut [u8],
        due: Instant,
    ) -> Vec<Instant> {
        let faults = self.faults;
        let counts = &mut self.counts;
        let rng = match direction {
            Direction::Up => &mut self.up,
            Direction::Down => &mut self.down,
        };
        if strikes(rng, faults.lost, &mut counts.lost) {
            return Vec::new();
        }
        let copies = 1 + u8::from(strikes(rng, faults.duplicated, &mut counts.duplicated));
        if !packet.is_empty() && strikes(rng, faults.corrupted, &mut counts.corrupted) {
            let at = rng.below(packet.len() as u64) as usize;
            packet[at] ^= 1 << rng.below(8);
        }
        let arrival = |_| {
            let (min, max) = faults.delay_ms;
            let mut delay_us = min * 1_000 + rng.below((max - min) * 1_000 + 1);
            if strikes(rng, faults.reordered, &mut counts.reordered) {
                delay_us += rng.below(faults.reorder_ms * 1_000 + 1);
            }
            due + Duration::from_micros(delay_us)
        };
        (0..copies).map(arrival).collect()
    }
}

/// Returns true with a probability of `permille` in 1,000, and counts that. Always draws exactly one number.
fn strikes(rng: &mut Rng, permille: u32, count: &mut u64) -> bool {
    let strikes = rng.below(1_000) < u64::from(permille);
    *count += u64::from(strikes);
    strikes
}

/// The number of packets that wait at a socket with a limit. Further ones are dropped.
const LIMIT_QUEUE_MAX: usize = 128;
/// A packet that would wait longer than this for a slow link is dropped.
const LINK_WAIT_MAX: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healing_ends_a_limit_and_its_backlog_at_once() {
        let link = (([127, 0, 0, 1], 1).into(), ([127, 0, 0, 1], 2).into());
        let now = Instant::now();
        let send = |it: &mut Conditions| it.arrivals(link, Direction::Up, &mut [0; 1_000], now);
        for (limit, arrivals) in [(100, vec![now + Duration::from_secs(10)]), (0, vec![])] {
            let mut conditions = Conditions::new(1);
            conditions.limit(link.0, limit);
            assert_eq!(send(&mut conditions), arrivals);
            conditions.heal();
            assert_eq!(send(&mut conditions), [now]);
        }
    }
}
