//! Load generators and checkers, shared by `millpond bench`, `millpond chaos`, the simulator, the machine tests and the
//! load bench. They start their brokers with `local/`.
//!
//! ```text
//! load ──▶ clients ──▶ recorder ──▶ history ──▶ oracle ──▶ violations, by invariant
//!                                      └──────▶ census ──▶ counts of lost and duplicated messages
//! ```
//!
//! [`network`] relays the packets between cluster members and can drop them. [`bench`](mod@bench) has the loads that
//! measure speed, which record no history.
//!
//! This crate is internal to Millpond. Its API is not covered by the compatibility promise.

pub mod bench;
pub mod census;
pub mod clients;
pub mod history;
pub mod load;
mod local;
pub mod network;
pub mod oracle;
pub mod port;
pub mod recorder;

/// Exports for Millpond's own crates and tests. They may change in any release.
#[doc(hidden)]
pub mod internal {
    use crate::history::{History, SubNo};
    pub use crate::local::*;
    pub use crate::network::conditions::{Counts, Faults, Speed};
    pub use crate::network::relays::Relays;
    use crate::oracle::{self, Violation};

    /// Like [`oracle::check_history`], where the subscriptions in `serial` have a `max_in_flight` of 1.
    pub fn check_history_with(history: &History, serial: &[SubNo]) -> Vec<Violation> {
        oracle::check(history, serial)
    }
}
