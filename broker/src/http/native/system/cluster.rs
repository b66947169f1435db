//! Shows the broker's status, and administers its cluster.

use millpond_api::json::request::Transfer;
use millpond_api::json::{Cluster, Handover, Invitation, Member, RemovedMember, Status, Upgraded};
use millpond_protocol::call::{
    InviteMember, RemoveMember, ShowCluster, ShowLogSpace, TransferLeader, UpgradeCluster,
};

use crate::health::problems;
use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, ok};
use crate::service::monitoring::overview;

pub(crate) async fn status(request: ApiRequest) -> Handled {
    let space = (*request.run(ShowLogSpace {}).await?).clone();
    let mut reply = Box::pin(overview::overview(&request.context, &request.caller)).await?;
    let mut all = std::mem::take(&mut reply.value.topic_problems);
    while let Some(page) = reply.value.next_page().await? {
        all.add_rows(&page.rows);
    }
    ok(&Status::new(&reply.value.status, &space, &problems::list(all)))
}

pub(crate) async fn show(request: ApiRequest) -> Handled {
    ok(&Cluster::from(&*request.run(ShowCluster {}).await?))
}

pub(crate) async fn invite(request: ApiRequest) -> Handled {
    ok(&Invitation::from(&*request.run(InviteMember {}).await?))
}

/// Starts a handover. The response names the successor, which has yet to win its election.
pub(crate) async fn transfer(mut request: ApiRequest) -> Handled {
    let Transfer { to } = request.read()?;
    let successor = request.run(TransferLeader { to }).await?;
    ok(&Handover { member: Member::from(&*successor) })
}

pub(crate) async fn upgrade(request: ApiRequest) -> Handled {
    let previous_level = request.run(ShowCluster {}).await?.level;
    let level = request.run(UpgradeCluster {}).await?.level;
    ok(&Upgraded { done: true, level, previous_level })
}

pub(crate) async fn remove(mut request: ApiRequest) -> Handled {
    let member = request.url.text("member")?.unwrap_or_default();
    let removed = request.run(RemoveMember { member }).await?;
    ok(&RemovedMember::from(&*removed))
}
