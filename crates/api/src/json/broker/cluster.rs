//! A cluster and its members.

use millpond_protocol::call::{self, ClusterView, MemberView};
use serde::Serialize;

/// A cluster as its leader sees it.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Cluster<'a> {
    pub id: &'a str,
    pub term: u64,
    pub level: u32,
    pub leader: &'a str,
    pub members: Vec<Member<'a>>,
}

/// A broker in a cluster.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Member<'a> {
    pub id: &'a str,
    pub address: &'a str,
    pub peer_address: &'a str,
    #[cfg_attr(feature = "openapi", schemars(extend("enum" = ["leader", "follower", "learner"])))]
    pub role: &'a str,
    pub lag: u64,
    pub silent_ms: Option<u64>,
    pub version: &'a str,
    pub level_max: u32,
}

/// A token with which one broker can join.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Invitation<'a> {
    pub token: &'a str,
    pub valid_ms: u64,
}

/// A handover of leadership that has begun.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Handover<'a> {
    /// The successor, which has yet to win its election.
    pub member: Member<'a>,
}

/// The feature levels after and before an upgrade.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Upgraded {
    pub done: bool,
    pub level: u32,
    pub previous_level: u32,
}

/// A member that has left the cluster.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct RemovedMember<'a> {
    pub done: bool,
    pub member: Member<'a>,
}

impl<'a> From<&'a ClusterView> for Cluster<'a> {
    fn from(view: &'a ClusterView) -> Self {
        Self {
            id: &view.id,
            term: view.term,
            level: view.level,
            leader: &view.leader,
            members: view.members.iter().map(Member::from).collect(),
        }
    }
}

impl<'a> From<&'a MemberView> for Member<'a> {
    fn from(member: &'a MemberView) -> Self {
        Self {
            id: &member.id,
            address: &member.address,
            peer_address: &member.peer_address,
            role: &member.role,
            lag: member.lag,
            silent_ms: member.silent_ms,
            version: &member.version,
            level_max: member.level_max,
        }
    }
}

impl<'a> From<&'a call::Invitation> for Invitation<'a> {
    fn from(invitation: &'a call::Invitation) -> Self {
        Self { token: &invitation.token, valid_ms: invitation.valid_ms }
    }
}

impl<'a> From<&'a MemberView> for RemovedMember<'a> {
    fn from(member: &'a MemberView) -> Self {
        Self { done: true, member: member.into() }
    }
}
