//! Accounts for the memory that clients make the broker use. Memory is reserved before it is allocated; this module
//! only counts bytes. `config` decides how the budget is divided.
//!
//! | memory | lifetime | when none is free | type |
//! |---|---|---|---|
//! | messages and frames | until durable or sent | the request waits | [`Permit`] |
//! | connections and streams | until closed | they are refused | [`Reservation`] |
//! | topics and subscriptions | until deleted | the shard refuses them | one [`Reservation`] for all |
//! | QUIC windows | while needed | the window stays small | `WindowReservation` |
//!
//! ```text
//! all permits <= the memory for messages
//! permits of one connection, token or topic <= its limit
//! reservations in a pool <= the pool                        (sessions, QUIC windows)
//! session reservations of one token <= 7/8 of the pool
//! all session reservations <= 15/16 of the pool             when an unauthenticated connection is accepted
//! ```
//!
//! The per-client limits keep one client from taking everything. A request passes them in a fixed order (connection,
//! token, topic, global), so requests cannot deadlock, and one that waits on its own limit holds none of the shared
//! ones.

pub(crate) mod allocator;
mod budget;
mod bulkheads;
mod limiter;
mod pool;
mod window_pool;

use bytes::Bytes;

pub use self::budget::{MemoryBudget, Permit, SessionReservation, Share};
pub use self::pool::Reservation;
pub(crate) use self::window_pool::{WindowPool, WindowReservation};

/// The fixed memory of a connection: its QUIC and TLS state, its task and its control stream's, and its initial windows
/// (`transport::BASE_WINDOW_BYTES` in each direction).
pub const CONNECTION_BYTES: u64 = 30 << 10;
/// The fixed memory of a stream: its task, its mailbox, its entry in the shard and its read buffer.
pub const STREAM_BYTES: u64 = 12 << 10;

/// The purpose of a permit, as reported in metrics.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Class {
    /// Incoming frames, until their effect is durable.
    Inbound,
    /// Outgoing messages, until the transport has taken them.
    Outbound,
}

impl Class {
    pub const ALL: [Self; 2] = [Self::Inbound, Self::Outbound];

    /// Returns the label used in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Inbound => "inbound",
            Self::Outbound => "outbound",
        }
    }
}

/// Returns `bytes` with `permits` attached, which are dropped with the last reference to the bytes.
pub(crate) fn charged(bytes: Bytes, permits: impl Send + 'static) -> Bytes {
    struct Charged<P> {
        bytes: Bytes,
        _permits: P,
    }

    impl<P> AsRef<[u8]> for Charged<P> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    Bytes::from_owner(Charged { bytes, _permits: permits })
}

/// Returns the process's resident anonymous memory in bytes, which the budget is meant to limit. Returns 0 if the
/// kernel does not report it.
#[must_use]
pub fn resident_bytes() -> u64 {
    let status = crate::host::platform::read_proc("self/status");
    let mut lines = status.lines();
    let found = lines.find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
    let kib = found.and_then(|kib| kib.trim().parse::<u64>().ok());
    kib.unwrap_or(0) << 10
}
