//! Calls that administer a cluster, and the frame that tells a client where the members are.
//!
//! A broker that is not a member of a cluster refuses these calls with `ErrorCode::WrongMode`.

use crate::wire::fields::tagged;

tagged! {
    /// The body of a `Members` frame, as tagged fields.
    ///
    /// A cluster member sends it on the control stream before its response to `Hello`, and again whenever it changes.
    /// Only the leader responds with `Welcome`. Any other member responds with `ErrorCode::Recovering`.
    pub struct Members {
        /// The client address of the leader as `HOST:PORT`, if this member knows one. It may be out of date.
        1 => leader: Option<String>,
        /// The client addresses of all members, including the leader.
        2 => addresses: Vec<String>,
    }
}

tagged! {
    /// Reads the state of the cluster.
    pub struct ShowCluster {}
}

tagged! {
    /// The state of a cluster, as its leader sees it.
    #[non_exhaustive]
    pub struct ClusterView {
        /// The cluster's ID, in hexadecimal.
        1 => id: String,
        /// The leader's client address.
        2 => leader: String,
        /// The Raft term, which rises with every election.
        3 => term: u64,
        /// All members, ordered by client address.
        4 => members: Vec<MemberView>,
        /// The feature level, which every member must support. See [`UpgradeCluster`].
        5 => level: u32,
    }
}

tagged! {
    /// One member of a cluster.
    #[non_exhaustive]
    pub struct MemberView {
        /// The member's ID, in hexadecimal. IDs are never reused.
        1 => id: String,
        /// The address at which clients reach the member.
        2 => address: String,
        /// The address at which other members reach it.
        3 => peer_address: String,
        /// `leader`, `follower` or `learner`. A learner receives the log, but does not count towards a majority.
        4 => role: String,
        /// The number of the leader's log entries that the member has not confirmed.
        5 => lag: u64,
        /// Milliseconds since the member last responded to this leader; `None` if it has not yet.
        6 => silent_ms: Option<u64>,
        /// The version of Millpond that the member runs; empty if it has not responded yet.
        7 => version: String,
        /// The highest feature level that this version supports; 0 if it has not responded yet.
        8 => level_max: u32,
    }
}

tagged! {
    /// Creates a token with which one new broker can join.
    pub struct InviteMember {}
}

tagged! {
    /// The reply to [`InviteMember`].
    #[non_exhaustive]
    pub struct Invitation {
        /// The secret to pass to `millpond serve --join`. It works once, and only while the same broker leads.
        1 => token: String,
        /// How long the token is valid, in milliseconds.
        2 => valid_ms: u64,
    }
}

tagged! {
    /// Asks the leader to hand over. It replies first, and then closes all client connections.
    pub struct TransferLeader {
        /// The ID, client address or peer address of the next leader; `None` selects the most current follower.
        1 => to: Option<String>,
    }
}

tagged! {
    /// Removes a member for good.
    ///
    /// The call is refused if the remaining members that respond would not be a majority. A leader that is asked to
    /// remove itself hands over and refuses with `ErrorCode::Busy`, so that the client repeats the call.
    pub struct RemoveMember {
        /// The member's ID, client address or peer address.
        1 => member: String,
    }
}

tagged! {
    /// Raises the feature level after a rolling upgrade. No member can go back to an older version afterwards.
    ///
    /// The call is refused unless all members respond and support the same highest level.
    pub struct UpgradeCluster {}
}
