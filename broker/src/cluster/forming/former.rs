//! Stops the members of a cluster that this data directory belonged to before `cluster recover`.
//!
//! Lost members sometimes come back, and a majority of them would serve the old history beside the new one. They dial
//! the survivor as soon as they start, under its old name. It then tells all of them that they were removed, with its
//! old credentials. It does so only when it is dialled, and only if it has kept its peer address. Otherwise the directory
//! may be a copy that was recovered for reading, and its old cluster may be alive on purpose.

use std::io;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::cluster::node::Node;
use crate::cluster::peer::credentials::Authority;
use crate::cluster::peer::messages::{Reply, Request};
use crate::cluster::peer::transport::{Lane, Transport};
use crate::cluster::state::former::FormerCluster;

/// The time limit for telling one member, and the pause after a round. A member that was missed dials again.
const TELL_TIMEOUT: Duration = Duration::from_secs(2);
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// Stops the members of a former cluster whenever one of them dials this broker.
pub async fn stop_returning_members(node: Arc<Node>) {
    let mut dialled = node.former.dialled.subscribe();
    while dialled.changed().await.is_ok() {
        let position = *dialled.borrow_and_update();
        let former = &node.former.clusters[position];
        if former.own_peer_address != node.context.addresses.peer {
            continue;
        }
        if let Err(error) = stop_members(&node, former).await {
            tracing::warn!(%error, "a member of the cluster from before the recovery is running; stop it");
            sleep(TELL_TIMEOUT).await;
        }
        sleep(ROUND_PAUSE).await;
    }
}

async fn stop_members(node: &Node, former: &FormerCluster) -> io::Result<()> {
    let authority = former.authority.clone().and_then(Authority::from_pem);
    let authority = authority.ok_or_else(|| io::Error::other("its credentials are lost"))?;
    let socket = UdpSocket::bind((node.context.transport.local_addr()?.ip(), 0))?;
    let transport = &Transport::new(socket, &authority, former.own)?;
    // Each is told for a while, because lost members tend to come back together, and must not get to elect a leader.
    let telling = former.members.iter().map(|(id, address)| {
        timeout(TELL_TIMEOUT, async move {
            loop {
                let told = transport.call(*id, address, Lane::Control, &Request::Removed, &[]);
                if let Ok(Reply::Done) = told.await {
                    let cluster = former.id;
                    return tracing::warn!(%cluster, address, "stopped a member from before the recovery");
                }
                sleep(ROUND_PAUSE).await;
            }
        })
    });
    join_all(telling).await;
    transport.close().await;
    Ok(())
}
