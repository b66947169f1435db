//! Sizes the receive window of one connection, and accounts for the credit that its peer holds.
//!
//! QUIC cannot revoke credit. When the window shrinks, quinn only stops renewing credit until the peer has used up the
//! difference. That difference is `extra`, and it stays reserved until it has been read:
//!
//! ```text
//! received, not read <= window + extra = base window + reservation
//! ```
//!
//! The window follows the bytes read in the last one or two periods. A period lasts at least four round trips, so a
//! peer that the window limits makes it grow. A frame that does not fit gets one-off credit for its known length.
//!
//! Time is an argument, and quinn is reached only through [`Link`].

use std::time::{Duration, Instant};

use super::BASE_WINDOW_BYTES;
use crate::resources::memory::WindowReservation;

/// The operations of a QUIC connection that the window uses.
pub(super) trait Link {
    fn set_window(&self, bytes: u64);
    fn round_trip(&self) -> Duration;
}

impl Link for quinn::Connection {
    fn set_window(&self, bytes: u64) {
        self.set_receive_window(super::var(bytes));
    }

    fn round_trip(&self) -> Duration {
        self.rtt()
    }
}

pub(super) struct ReceiveWindow {
    /// Credit that quinn renews as it is read.
    window: u64,
    /// Credit that is not renewed. Never less than quinn's own figure, which also falls when unread data is discarded.
    extra: u64,
    reservation: WindowReservation,
    /// `quic.stream_window_bytes`.
    stream_bytes: u64,
    pub publish_streams: u32,
    /// Streams that the broker is not reading at the moment. Their peer is blocked, not idle.
    pub paused_streams: u32,
    current: Period,
    previous: Period,
    period_end: Instant,
}

#[derive(Copy, Clone, Default)]
struct Period {
    read: u64,
    largest_frame: u64,
}

impl ReceiveWindow {
    pub fn new(reservation: WindowReservation, stream_bytes: u64, now: Instant) -> Self {
        Self {
            window: BASE_WINDOW_BYTES,
            extra: 0,
            reservation,
            stream_bytes,
            publish_streams: 0,
            paused_streams: 0,
            current: Period::default(),
            previous: Period::default(),
            period_end: now,
        }
    }

    /// Accounts for bytes that a stream has just read, and grows the window if the rate calls for it.
    pub fn on_read(&mut self, link: &impl Link, bytes: u64, now: Instant) {
        // Quinn has already applied this read, so it must be counted before the window may shrink.
        self.use_credit(bytes);
        self.advance(link, now);
        self.current.read += bytes;
        let added = self.reserve(self.target());
        self.widen(link, added);
    }

    /// Grants one-off credit if the `missing` bytes of a frame do not fit into what the peer has.
    pub fn on_partial_frame(&mut self, link: &impl Link, length: u64, missing: u64, now: Instant) {
        self.advance(link, now);
        self.current.largest_frame = self.current.largest_frame.max(length);
        if missing > self.credit() {
            let added = self.reserve(self.window + missing);
            if added > 0 {
                link.set_window(self.window + added);
                link.set_window(self.window);
                self.extra += added;
            }
        }
    }

    /// Grows the window because a paused stream has filled it, which blocks the connection's other streams. Returns
    /// false if it cannot grow.
    pub fn on_blocked_by_paused_stream(&mut self, link: &impl Link) -> bool {
        let added = self.reserve(4 * self.credit());
        self.widen(link, added);
        added > 0
    }

    /// Accounts for bytes that were read, without counting them as demand.
    pub fn use_credit(&mut self, bytes: u64) {
        self.extra = self.extra.saturating_sub(bytes);
        let needed = self.credit() - BASE_WINDOW_BYTES;
        self.reservation.shrink_to(needed);
    }

    /// Ends the period if it is over, and shrinks a window that is larger than needed or fair.
    pub fn advance(&mut self, link: &impl Link, now: Instant) {
        if now < self.period_end {
            return;
        }
        let period = (4 * link.round_trip()).max(PERIOD_MIN);
        if now >= self.period_end + period {
            // A whole period has passed without a read.
            (self.previous, self.current) = Default::default();
        }
        let needed = match self.paused_streams {
            0 => self.target(),
            _ => self.window,
        };
        let allowed = self.credit_max().min(self.fair_credit());
        if self.window > 2 * needed || self.window > allowed + allowed / 8 {
            let window = needed.min(allowed).max(BASE_WINDOW_BYTES);
            if window < self.window {
                link.set_window(window);
                self.extra += self.window - window;
                self.window = window;
            }
        }
        self.previous = std::mem::take(&mut self.current);
        self.period_end = now + period;
    }

    /// Returns the credit that the peer holds and is unlikely to use soon, if it is worth asking for.
    pub fn surplus(&self) -> Option<u64> {
        let expected = (2 * self.recently_read()).max(self.largest_frame());
        let is_unused = self.paused_streams == 0 && self.extra > expected.max(SURPLUS_BYTES_MIN);
        is_unused.then_some(self.extra)
    }

    /// Returns true if there is nothing to shrink or to reclaim.
    pub fn is_minimal(&self) -> bool {
        !self.is_widened() && self.extra <= SURPLUS_BYTES_MIN
    }

    pub fn is_widened(&self) -> bool {
        self.window > BASE_WINDOW_BYTES
    }

    pub fn recently_read(&self) -> u64 {
        self.previous.read + self.current.read
    }

    /// Returns the credit that the recent rate calls for.
    fn target(&self) -> u64 {
        if self.reservation.pool().is_ample() {
            // Quinn renews the credit after each eighth of the window, usually in a packet of its own. So a sender of single
            // jobs gets more than its rate needs.
            let read = self.recently_read();
            return (2 * read).max((8 * read).min(SMALL_SENDER_BYTES));
        }
        // Credit left over after a burst costs padding to reclaim. So a single frame earns no window here, and a
        // short burst a small one. Half is still enough to grow: a limited peer sends four windows a period.
        match self.recently_read().saturating_sub(self.largest_frame()) {
            short @ ..SHORT_BURST_BYTES => short / 2,
            sustained => 2 * sustained,
        }
    }

    /// Reserves memory to raise the peer's credit towards `wanted`, and returns the bytes added. Skips steps below an
    /// eighth, because each costs a packet.
    fn reserve(&mut self, wanted: u64) -> u64 {
        let credit = self.credit();
        let max = self.credit_max();
        let wanted = wanted.min(max);
        if wanted <= credit {
            return 0;
        }
        let allowed = wanted.min(self.fair_credit());
        if allowed < wanted {
            self.reservation.report_limited();
        }
        let is_last_step = allowed == max && self.extra == 0;
        if allowed < credit + credit / 8 && !is_last_step {
            return 0;
        }
        BASE_WINDOW_BYTES + self.reservation.grow_to(allowed - BASE_WINDOW_BYTES) - credit
    }

    fn widen(&mut self, link: &impl Link, added: u64) {
        if added > 0 {
            self.window += added;
            link.set_window(self.window);
        }
    }

    fn credit(&self) -> u64 {
        self.window + self.extra
    }

    /// Returns the most credit that is of use: every publish stream's window, and some for the other streams.
    fn credit_max(&self) -> u64 {
        u64::from(self.publish_streams.max(1)) * self.stream_bytes + OTHER_STREAMS_BYTES
    }

    fn fair_credit(&self) -> u64 {
        BASE_WINDOW_BYTES + self.reservation.fair_share()
    }

    fn largest_frame(&self) -> u64 {
        self.previous.largest_frame.max(self.current.largest_frame)
    }
}

/// The shortest period over which the rate is measured.
const PERIOD_MIN: Duration = Duration::from_millis(50);
/// Credit for settlements and requests while the publish streams are full.
const OTHER_STREAMS_BYTES: u64 = 64 << 10;
/// Traffic within two periods below which a connection does not count as busy.
const SHORT_BURST_BYTES: u64 = 64 << 10;
/// The window of a peer that sends a little all the time, while the pool is ample.
const SMALL_SENDER_BYTES: u64 = 32 << 10;
/// Unused credit that a connection may keep: 3 MiB for 12,000 connections.
const SURPLUS_BYTES_MIN: u64 = 256;

#[cfg(test)]
mod tests;
