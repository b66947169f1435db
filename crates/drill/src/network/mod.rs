//! The network between the members. Each advertises a UDP relay as its peer address.

mod conditions;
mod relays;

use std::io;
use std::net::SocketAddr;

use tokio::runtime::Runtime;

pub use self::conditions::{Counts, Faults, Speed};
pub use self::relays::Relays;
use crate::load::runtime;

/// Relays that run on a thread of their own until this is dropped.
pub struct Network {
    relays: Relays,
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
}

impl Network {
    /// Starts a relay that listens on `address` and forwards to `target`.
    pub fn relay(&self, address: SocketAddr, target: SocketAddr) -> io::Result<()> {
        self.relays.add_at(address, target).map(drop)
    }

    /// Drops the packets from one peer socket to another.
    pub fn cut(&self, from: SocketAddr, to: SocketAddr) {
        self.relays.cut(from, to);
    }

    /// Drops all packets once [`forwarded_bytes`](Self::forwarded_bytes) has reached `bytes`.
    pub fn cut_all_at(&self, bytes: u64) {
        self.relays.conditions(|it| it.cut_at_bytes = Some(bytes));
    }

    /// Limits what one peer socket sends to all others together.
    pub fn limit(&self, from: SocketAddr, bytes_per_second: u64) {
        self.relays.conditions(|it| it.limit(from, bytes_per_second));
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.relays.heal();
    }

    /// Returns the bytes that all relays have passed on, in both directions.
    pub fn forwarded_bytes(&self) -> u64 {
        self.relays.conditions(|it| it.forwarded_bytes)
    }
}

impl Default for Network {
    fn default() -> Self {
        let runtime = runtime(1);
        let relays = {
            let _context = runtime.enter();
            Relays::new(0)
        };
        let runtime = Some(runtime);
        Self { relays, runtime }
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
