//! Load generators and checkers, shared by `millpond bench`, `millpond chaos`, the simulator, the machine tests and the
//! load bench. They start their brokers with [`local`].
//!
//! ```text
//! load ──▶ clients ──▶ recorder ──▶ history ──▶ oracle ──▶ violations, by invariant
//!                                      └──────▶ census ──▶ counts of lost and duplicated messages
//! ```
//!
//! [`network`] relays the packets between cluster members and can drop them. [`bench`](mod@bench) has the loads that
//! measure speed, which record no history.
//!
//! This crate is a part of Millpond's own programs, and may change in any release. Applications use `millpond-client`.

pub mod bench;
pub mod census;
pub mod clients;
pub mod history;
pub mod load;
pub mod local;
pub mod network;
pub mod oracle;
pub mod port;
pub mod recorder;
