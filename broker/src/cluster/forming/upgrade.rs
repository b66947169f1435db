//! Raises the cluster's feature level once every member supports it.
//!
//! All members must apply the same log in the same way. A version that adds a record kind, or changes the snapshot's
//! format, therefore raises `LEVEL_MAX`, and uses the new form only once the queue has reached that level. Until then
//! members of both versions can be mixed, and a member can go back to the older one.

use std::time::Duration;

use millpond_protocol::call::ClusterView;
use millpond_protocol::{ErrorCode, WireError};
use tokio::time::{sleep, timeout};

use super::membership::view;
use crate::cluster::node::Node;
use crate::runner::replica::ReplicaRequest;

/// The time limit for committing the new level in a fast cluster.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Raises the level to the highest that any member supports. Refuses unless all members respond and support it.
pub async fn upgrade(node: &Node, is_preview: bool) -> Result<ClusterView, WireError> {
    // No member may join between the check and the commit.
    let _changing = node.changing_members.lock().await;
    let metrics = node.metrics();
    let cluster = view(node, &metrics);
    let refusal = |text| Err(WireError::new(ErrorCode::InvalidPolicy, text));
    let mut members = metrics.membership_config.nodes();
    if let Some((_, silent)) = members.find(|(id, _)| !node.is_alive(**id)) {
        return refusal(format!(
            "{} is not responding, so its version is unknown; start or remove it",
            silent.client
        ));
    }
    let level =
        cluster.members.iter().map(|member| member.level_max).max().unwrap_or(cluster.level);
    if let Some(old) = cluster.members.iter().find(|member| member.level_max < level) {
        return refusal(format!(
            "{} runs version {}, which does not support level {level}; upgrade every member first",
            old.address, old.version
        ));
    }
    if is_preview {
        return Ok(cluster);
    }
    node.context.send(ReplicaRequest::RaiseLevel(level)).await;
    let committed = async {
        while node.context.status.lock().level < level {
            sleep(POLL_INTERVAL).await;
        }
    };
    match timeout(node.extend(COMMIT_TIMEOUT), committed).await {
        Ok(()) => Ok(view(node, &node.metrics())),
        Err(_) => Err(WireError::new(
            ErrorCode::Busy,
            "the new level was not committed in time; repeat the request",
        )),
    }
}
