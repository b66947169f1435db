//! Administers a cluster. A single broker refuses these calls with `WrongMode`.

use millpond_protocol::call::{
    ClusterView, Invitation, InviteMember, MemberView, RemoveMember, ShowCluster, TransferLeader,
    UpgradeCluster,
};

use crate::client::Client;
use crate::error::Error;

/// # Managing a cluster
impl Client {
    /// Returns the members of the cluster and their state, as the leader sees them.
    ///
    /// # Errors
    /// `WrongMode` if the broker is not a member of a cluster.
    pub async fn cluster_status(&self) -> Result<ClusterView, Error> {
        self.call(&ShowCluster {}).await
    }

    /// Creates a token with which one new broker can join. It is valid only while the same member leads.
    ///
    /// # Errors
    /// `WrongMode` if the broker is not a member of a cluster.
    pub async fn invite_member(&self) -> Result<Invitation, Error> {
        self.call(&InviteMember {}).await
    }

    /// Asks the leader to hand over, and returns the chosen member. `to` is a member's ID, client address or peer
    /// address; `None` selects the most current follower.
    ///
    /// The call returns before the handover is complete. Clients then follow the new leader.
    ///
    /// # Errors
    /// `WrongMode` if the broker is not a member of a cluster; `Rejected` if the member cannot lead or is still
    /// catching up; `Ambiguous` if the reply was lost.
    pub async fn transfer_leader(&self, to: Option<&str>) -> Result<MemberView, Error> {
        let to = to.map(str::to_owned);
        self.call(&TransferLeader { to }).await
    }

    /// Removes a member for good, and returns it. `member` is its ID, client address or peer address. A leader hands
    /// over before it is removed.
    ///
    /// # Errors
    /// `WrongMode` if the broker is not a member of a cluster; `Rejected` if the member is unknown, or the remaining
    /// members that respond would not be a majority; `Ambiguous` if the reply was lost.
    pub async fn remove_member(&self, member: &str) -> Result<MemberView, Error> {
        let member = member.to_owned();
        self.call(&RemoveMember { member }).await
    }

    /// Raises the cluster's feature level after a rolling upgrade, and returns its state. No member can go back to an
    /// older version afterwards. It changes nothing if the level is already the highest that the members support.
    ///
    /// # Errors
    /// `WrongMode` if the broker is not a member of a cluster; `Rejected` if a member is down or runs an older version.
    pub async fn upgrade_cluster(&self) -> Result<ClusterView, Error> {
        self.call(&UpgradeCluster {}).await
    }
}
