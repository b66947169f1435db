//! Shows the cluster, and changes its members, its leader and its feature level.

use millpond_protocol::WireError;
use millpond_protocol::call::{
    ClusterView, Invitation, InviteMember, MemberView, RemoveMember, ShowCluster, TransferLeader,
    UpgradeCluster,
};

use super::Prepared;
use super::tasks::{Handler, Prepare, replied};
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::shard::admin::properties::properties;

properties! {
    ShowCluster(_) => query("cluster.status", &[], Broker(Read));
    // A member holds all keys and data for good.
    InviteMember(_) => action("cluster.invite", &[], Unlimited);
    TransferLeader(c) => action("cluster.transfer", &[c.to.as_deref().unwrap_or_default()], Broker(Admin));
    RemoveMember(c) => action("cluster.remove", &[&c.member], Broker(Admin)).previews();
    UpgradeCluster(_) => action("cluster.upgrade", &[], Broker(Admin)).previews();
}

impl Handler for ShowCluster {
    async fn run(self, context: &Context, _: &Caller) -> Result<ClusterView, WireError> {
        Ok(context.cluster.admin()?.show_cluster())
    }
}

impl Handler for InviteMember {
    async fn run(self, context: &Context, _: &Caller) -> Result<Invitation, WireError> {
        Ok(context.cluster.admin()?.invite_member())
    }
}

impl Handler for TransferLeader {
    async fn run(self, context: &Context, _: &Caller) -> Result<MemberView, WireError> {
        context.cluster.admin()?.clone().transfer_leader(self.to.as_deref()).await
    }
}

impl Prepare for RemoveMember {
    async fn prepare(
        self,
        context: &Context,
        _: &Caller,
        is_preview: bool,
    ) -> Result<Prepared, WireError> {
        let admin = context.cluster.admin()?;
        let removed = admin.clone().remove_member(&self.member, is_preview).await?;
        Ok(replied::<Self>(removed))
    }
}

impl Prepare for UpgradeCluster {
    async fn prepare(
        self,
        context: &Context,
        _: &Caller,
        is_preview: bool,
    ) -> Result<Prepared, WireError> {
        let upgraded = context.cluster.admin()?.upgrade_cluster(is_preview).await?;
        Ok(replied::<Self>(upgraded))
    }
}
