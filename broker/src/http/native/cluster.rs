//! Shows the broker's status, and administers its cluster.

use millpond_protocol::call::{
    InviteMember, RemoveMember, ShowCluster, TransferLeader, UpgradeCluster,
};
use millpond_protocol::control::{Request, Response};
use serde_json::json;

use super::request::ApiRequest;
use super::response::{Handled, mismatched, ok};
use crate::views;

pub(super) async fn status(request: ApiRequest) -> Handled {
    match &*request.ask(Request::Status).await? {
        Response::Status(status) => ok(&views::status(status)),
        _ => Err(mismatched()),
    }
}

pub(super) async fn show(request: ApiRequest) -> Handled {
    ok(&views::cluster(&*request.call(ShowCluster {}).await?))
}

pub(super) async fn invite(request: ApiRequest) -> Handled {
    ok(&views::invitation(&*request.call(InviteMember {}).await?))
}

/// Starts a handover. The response names the successor, which has yet to win its election.
pub(super) async fn transfer(mut request: ApiRequest) -> Handled {
    let mut fields = request.object()?;
    let to = fields.text("to")?;
    fields.finish()?;
    let successor = request.call(TransferLeader { to }).await?;
    ok(&json!({"member": views::member(&successor)}))
}

pub(super) async fn upgrade(request: ApiRequest) -> Handled {
    let previous = request.call(ShowCluster {}).await?.level;
    let level = request.call(UpgradeCluster {}).await?.level;
    ok(&json!({"done": true, "level": level, "previous_level": previous}))
}

pub(super) async fn remove(mut request: ApiRequest) -> Handled {
    let member = request.url.text("member")?.unwrap_or_default();
    let removed = request.call(RemoveMember { member }).await?;
    ok(&json!({"done": true, "member": views::member(&removed)}))
}
