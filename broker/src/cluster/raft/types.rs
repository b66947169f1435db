//! The types that openraft is instantiated with.

use std::fmt;

use millpond_wal::storage::DirStorage;
use millpond_wal::{Export, Payload};

use crate::cluster::peer::copy::Received;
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
