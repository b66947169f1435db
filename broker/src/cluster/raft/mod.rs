//! Adapts the shard and the peer transport to openraft's traits.
//!
//! A Raft index is the same number as a `LogIndex`. Raft's index 0 is never used: a cluster is founded on a log that
//! is purged up to its last entry, and a new member starts with a copy of the leader's log.

mod context;
pub mod convert;
mod copy;
mod lag;
mod log_store;
mod network;
mod state_machine;
#[cfg(test)]
mod suite;
mod tail;
mod terms;
mod types;
mod witnesses;

pub use self::context::{Context, Recovered};
pub use self::log_store::LogStore;
pub use self::network::Network;
pub use self::state_machine::StateMachine;
pub use self::types::{Group, LogCopy, Metrics, Types};

pub type Raft = openraft::Raft<Types, StateMachine>;
