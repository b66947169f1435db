//! Fault tests of a cluster of three, under the same load and oracle as a single broker.
//!
//! ```text
//! clients ─ QUIC ─▶ three members ─▶ one ext4 on a loop device for each
//!                    └─ QUIC ─▶ a UDP relay in front of each member, which can cut any link, or slow it down
//! ```
//!
//! A failed test keeps the members' logs and prints their directory.

mod copies;
mod corruption;
mod fault_loop;
mod host_faults;
mod hosts;
mod members;
mod membership;
mod memory;
mod name_server;
mod progress;
mod sync_order;
mod world;
