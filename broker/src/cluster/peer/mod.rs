//! The transport between members: QUIC with mutual TLS, on an endpoint of its own so that clients cannot starve votes.

pub mod caller;
pub mod copy;
pub mod credentials;
pub mod lineage;
pub mod messages;
pub mod names;
pub mod secret;
pub mod transport;
pub mod version;
