//! Adapts the shard and the peer transport to openraft's traits.
//!
//! A Raft index is the same number as a `LogIndex`. Raft's index 0 is never used: a cluster is founded on a log that
//! is purged up to its last entry, and a new member starts with a copy of the leader's log.

mod context;
pub mod convert;
mod copy;
mod log_store;
mod network;
mod state_machine;
#[cfg(test)]
mod suite;
mod tail;
mod witnesses;

use std::fmt;

use millpond_wal::storage::DirStorage;
use millpond_wal::{Export, Payload};

pub use self::context::{Context, Recovered};
pub use self::log_store::LogStore;
pub use self::network::Network;
pub use self::state_machine::StateMachine;
use super::peer::copy::Received;
use crate::shard::member::{Addresses, MemberId};

openraft::declare_raft_types!(
    /// The types that Raft works with.
    pub Types:
        D = Group,
        R = (),
        NodeId = MemberId,
        Node = Addresses,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, MemberId>,
);

pub type Raft = openraft::Raft<Types, StateMachine>;
pub type Metrics = openraft::RaftMetrics<Types>;

/// A commit group as the data of a Raft entry.
#[derive(Clone)]
pub enum Group {
    Loaded(Payload),
    /// On its way to the state machine, which reads it from the log.
    InLog,
}

/// Raft's snapshot: a copy of the log up to the shard's newest snapshot.
pub enum LogCopy {
    /// This member's files, open for sending.
    Local(Export<DirStorage>),
    /// The leader's files, received and verified.
    Received(Received),
}

// Neither format shows the bytes, which contain the users' messages.
impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Loaded(payload) => write!(f, "group of {} bytes", payload.bytes().len()),
            Self::InLog => f.write_str("group in the log"),
        }
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
