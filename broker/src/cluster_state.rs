//! The state of a cluster member, as the layers below `cluster` see it.

use std::time::Instant;

use millpond_protocol::call::Members;

/// The highest feature level that this version supports. See `cluster/upgrade.rs`.
pub const LEVEL_MAX: u32 = millpond_queue::Level::NEWEST.number();

/// Tells the client APIs whether to serve, and where to send clients otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    /// Set during a leader epoch. Every connection must be closed when this changes.
    pub serving: Option<Serving>,
    pub members: Members,
}

/// Identifies one unbroken period of serving: a single broker's run, or a leader epoch.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Serving {
    pub store_id: [u8; 16],
    pub recovery_epoch: u32,
    /// A moment before the first client of this period was served.
    pub began: Instant,
}

/// The part that a member plays in its cluster.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    /// Receives the log, but neither votes nor counts towards a majority.
    #[default]
    Learner,
}

impl Role {
    pub const ALL: [Self; 3] = [Self::Leader, Self::Follower, Self::Learner];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
        }
    }
}

/// The figures behind a member's readiness and metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberHealth {
    pub role: Role,
    pub term: u64,
    /// The number of leaders that this process has seen elected.
    pub elections: u64,
    /// The number of committed entries that this member has not applied.
    pub lag: u64,
    /// On the leader, the client address of every other member and the number of entries that it has not confirmed.
    pub peer_lags: Vec<(String, u64)>,
    /// Why the member is not ready, if it is not.
    pub not_ready: Option<String>,
    /// Problems of other members, which only the leader knows.
    pub warnings: Vec<String>,
}
