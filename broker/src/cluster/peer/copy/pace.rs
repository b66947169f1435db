//! Paces copies, so that commits and heartbeats do not wait behind them. [`Rate`] spares the disks, and [`Window`] a
//! link that is slower than the rate.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// A sender that is late by up to this much may catch up, because timers are not exact.
const BURST: Duration = Duration::from_millis(20);
/// The bytes that a copy may always have in flight, so that other traffic cannot starve it.
const WINDOW_BYTES_MIN: u64 = 64 << 10;
/// How long a copy's bytes may wait in the network's queues, beyond one round trip.
const QUEUE_DELAY: Duration = Duration::from_millis(10);

/// The limit on the bytes a second of all copies that one member sends.
pub struct Rate {
    bytes_per_second: u64,
    /// When the bytes that were granted so far have had their time.
    free_at: Mutex<Instant>,
}

impl Rate {
    pub fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, free_at: Mutex::new(Instant::now()) }
    }

    /// Waits until `bytes` may be sent.
    pub(super) async fn take(&self, bytes: u64) {
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let now = Instant::now();
        let due = {
            let mut free_at = self.free_at.lock();
            let due = (*free_at).max(now.checked_sub(BURST).unwrap_or(now));
            *free_at = due + cost;
            due
        };
        if due > now {
            sleep_until(due).await;
        }
    }
}

/// Limits a copy's bytes in flight to those that arrived within the last two round trips and [`QUEUE_DELAY`].
///
/// On an idle link the limit therefore doubles with each round trip. On a full one it settles where the queue holds one
/// round trip and the delay. If other traffic lengthens the queue, the limit falls. QUIC by itself would fill the queue
/// until packets are lost.
#[derive(Default)]
pub(super) struct Window {
    sent: u64,
    received: u64,
    /// The first byte of each write that has not begun to arrive, and when it was sent.
    writes: VecDeque<(u64, Instant)>,
    /// The shortest round trip so far.
    round_trip: Option<Duration>,
    /// The time of each recent report from the receiver, and `received` before it.
    reports: VecDeque<(Instant, u64)>,
}

impl Window {
    pub fn on_sent(&mut self, bytes: u64, now: Instant) {
        self.writes.push_back((self.sent, now));
        self.sent += bytes;
    }

    /// Takes note that `total` bytes have arrived so far.
    pub fn on_received(&mut self, total: u64, now: Instant) {
        while let Some(&(_, sent_at)) = self.writes.front().filter(|(first, _)| *first < total) {
            let sample = now - sent_at;
            self.round_trip = Some(self.round_trip.map_or(sample, |best| best.min(sample)));
            self.writes.pop_front();
        }
        self.reports.push_back((now, self.received));
        self.received = total.clamp(self.received, self.sent);
        let horizon = 2 * self.round_trip.unwrap_or_default() + QUEUE_DELAY;
        let is_old = |&(at, _): &(Instant, u64)| now - at > horizon;
        while self.reports.front().is_some_and(is_old) {
            self.reports.pop_front();
        }
    }

    pub fn has_room(&self) -> bool {
        let oldest = self.reports.front();
        let recent = oldest.map_or(0, |&(_, before)| self.received - before);
        self.sent - self.received < recent.max(WINDOW_BYTES_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE_BYTES: u64 = 16 << 10;

    /// Sends for 10 s over a link with an unlimited queue. Returns the bytes that arrived, and the longest wait.
    fn transfer(bytes_per_second: u64, round_trip: Duration) -> (u64, Duration) {
        let transmission = Duration::from_secs_f64(PIECE_BYTES as f64 / bytes_per_second as f64);
        let mut window = Window::default();
        let began = Instant::now();
        let mut now = began;
        let mut idle_at = began;
        let mut reports = VecDeque::new();
        let mut received = 0;
        let mut longest = Duration::ZERO;
        while now - began < Duration::from_secs(10) {
            while window.has_room() {
                window.on_sent(PIECE_BYTES, now);
                longest = longest.max(idle_at.saturating_duration_since(now));
                idle_at = idle_at.max(now) + transmission;
                reports.push_back(idle_at + round_trip);
            }
            now = reports.pop_front().unwrap();
            received += PIECE_BYTES;
            window.on_received(received, now);
        }
        (received, longest)
    }

    #[test]
    fn the_window_fills_a_link_but_not_its_queue() {
        for (bytes_per_second, round_trip_ms) in [(2 << 20, 1), (100 << 20, 1), (50 << 20, 80)] {
            let round_trip = Duration::from_millis(round_trip_ms);
            let (received, longest) = transfer(bytes_per_second, round_trip);
            assert!(received > 8 * bytes_per_second, "{received} bytes");
            assert!(longest < round_trip + 4 * QUEUE_DELAY, "{longest:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_copies_share_the_rate() {
        let rate = Rate::new(1 << 20);
        let began = Instant::now();
        let copy = async || {
            for _ in 0..(2 << 20) / PIECE_BYTES {
                rate.take(PIECE_BYTES).await;
            }
        };
        tokio::join!(copy(), copy());
        assert!((3_900..4_100).contains(&began.elapsed().as_millis()));
    }
}
