//! The receive window against a model of quinn's flow control, in simulated time.

use std::cell::Cell;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::resources::memory::WindowPool;

const POOL: u64 = 32 << 20;
const STREAM: u64 = 1 << 20;
const ROUND_TRIP: Duration = Duration::from_millis(20);
const LONG: Duration = Duration::from_secs(1);

/// Quinn's rules: growth adds credit at once, and shrinking is a debt that later reads pay off.
struct Model {
    window: Cell<u64>,
    debt: Cell<u64>,
    credit: Cell<u64>,
}

impl Link for Model {
    fn set_window(&self, bytes: u64) {
        let before = self.window.replace(bytes);
        self.credit.update(|was| was + bytes.saturating_sub(before));
        self.debt.update(|was| was + before.saturating_sub(bytes));
    }

    fn round_trip(&self) -> Duration {
        ROUND_TRIP
    }
}

struct Peer {
    link: Model,
    window: ReceiveWindow,
    now: Instant,
}

impl Peer {
    fn new(pool: &Arc<WindowPool>) -> Self {
        let now = Instant::now();
        Self {
            link: Model {
                window: Cell::new(BASE_WINDOW_BYTES),
                debt: Cell::new(0),
                credit: Cell::new(BASE_WINDOW_BYTES),
            },
            window: ReceiveWindow::new(pool.reservation(), STREAM, now),
            now,
        }
    }

    /// Sends as much of `bytes` as the credit allows, in one round trip. Returns how much that was.
    fn send(&mut self, bytes: u64) -> u64 {
        let sent = bytes.min(self.credit());
        self.consume(sent);
        self.window.on_read(&self.link, sent, self.now);
        self.now += ROUND_TRIP;
        sent
    }

    /// Sends one frame, and returns the round trips that it took.
    fn send_frame(&mut self, length: u64) -> u32 {
        let mut missing = length - self.send(length);
        let mut trips = 1;
        while missing > 0 {
            self.window.on_partial_frame(&self.link, length, missing, self.now);
            missing -= self.send(missing);
            trips += 1;
        }
        trips
    }

    /// Sends without pause, and returns the round trips until a whole stream window fits.
    fn ramp_up(&mut self) -> u32 {
        (1..100).find(|_| self.send(STREAM) == STREAM).unwrap()
    }

    fn idle(&mut self, time: Duration) {
        self.now += time;
        self.window.advance(&self.link, self.now);
    }

    fn pad(&mut self) {
        let bytes = self.window.surplus().unwrap_or(0);
        self.consume(bytes);
        self.window.use_credit(bytes);
    }

    fn consume(&self, bytes: u64) {
        let paid = bytes.min(self.link.debt.get());
        self.link.debt.update(|was| was - paid);
        self.link.credit.update(|was| was - paid);
    }

    fn credit(&self) -> u64 {
        self.link.credit.get()
    }
}

#[test]
fn a_limited_peer_gets_a_full_window_within_a_few_round_trips() {
    let pool = WindowPool::new(POOL);
    assert!(Peer::new(&pool).ramp_up() <= 7);
}

#[test]
fn a_sender_of_single_jobs_needs_new_credit_only_after_a_dozen() {
    const JOB: u64 = 260;
    let mut peer = Peer::new(&WindowPool::new(POOL));
    peer.send(JOB);
    assert_eq!(peer.credit(), BASE_WINDOW_BYTES, "one job earns nothing");
    for _ in 0..10 {
        peer.send(4 * JOB);
    }
    assert!(peer.credit() / 8 >= 12 * JOB, "{}", peer.credit());
}

#[test]
fn two_thousand_peers_that_sent_one_frame_leave_a_full_window_without_padding() {
    for length in [100, 10 << 10, 64 << 10, 4 << 20] {
        let pool = WindowPool::new(POOL);
        let mut crowd: Vec<_> = (0..2_000).map(|_| Peer::new(&pool)).collect();
        for peer in &mut crowd {
            let trips = peer.send_frame(length);
            assert!(u64::from(trips) <= 2 + length / STREAM, "{length}: {trips}");
            peer.idle(LONG);
        }
        assert!(!pool.is_crowded(), "{length}: {}", pool.reserved());
        let trips = Peer::new(&pool).ramp_up();
        assert!(trips <= 14, "{length}: {trips}");
    }
}

#[test]
fn an_idle_peers_credit_stays_reserved_until_it_is_used_up() {
    let pool = WindowPool::new(POOL);
    let mut peer = Peer::new(&pool);
    peer.ramp_up();
    assert_eq!(peer.window.surplus(), None);
    peer.idle(LONG);
    assert!(pool.reserved() >= STREAM);
    peer.pad();
    assert_eq!((pool.reserved(), peer.credit()), (0, BASE_WINDOW_BYTES));
    assert!(peer.ramp_up() <= 7);
}

#[test]
fn a_peer_that_slows_down_returns_its_window_by_its_own_traffic() {
    let pool = WindowPool::new(POOL);
    let mut peer = Peer::new(&pool);
    peer.ramp_up();
    for _ in 0..1_500 {
        assert_eq!(peer.send(1_000), 1_000);
    }
    assert!(pool.reserved() < 32 << 10, "{}", pool.reserved());
}

#[test]
fn busy_peers_share_the_pool_equally_whenever_they_came() {
    let pool = WindowPool::new(POOL);
    let mut peers = Vec::new();
    for round in 0..400 {
        if round < 96 {
            peers.push(Peer::new(&pool));
        }
        for peer in &mut peers {
            peer.send(STREAM);
        }
    }
    for peer in &peers {
        let share = peer.credit() as f64 / (POOL / 100) as f64;
        assert!((0.75..1.25).contains(&share), "{share}");
    }
    assert!(pool.is_exhausted());
    peers.truncate(1);
    assert!(peers[0].ramp_up() <= 3);
}

#[test]
fn a_paused_stream_keeps_its_window_and_leaves_credit_for_the_others() {
    let pool = WindowPool::new(POOL);
    let mut peer = Peer::new(&pool);
    peer.window.paused_streams = 1;
    for _ in 0..5 {
        peer.window.on_blocked_by_paused_stream(&peer.link);
        peer.idle(LONG);
    }
    assert_eq!(peer.link.window.get(), STREAM + OTHER_STREAMS_BYTES);
    assert_eq!(peer.window.surplus(), None);
}

proptest! {
    #[test]
    fn the_reservation_always_equals_the_credit_beyond_the_base_window(
        steps in prop::collection::vec((0..5u8, 1..3_000_000u64), 1..100),
    ) {
        let pool = WindowPool::new(4 << 20);
        let mut peer = Peer::new(&pool);
        for (step, amount) in steps {
            match step {
                0 => _ = peer.send(amount),
                1 => _ = peer.send_frame(amount),
                2 => peer.idle(Duration::from_micros(amount / 10)),
                3 => _ = peer.window.on_blocked_by_paused_stream(&peer.link),
                _ => peer.pad(),
            }
            prop_assert_eq!(peer.credit(), BASE_WINDOW_BYTES + pool.reserved());
        }
    }
}
