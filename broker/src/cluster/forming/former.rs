//! The clusters that a data directory belonged to before `cluster recover`, in `DATA/cluster/former`.
//!
//! Lost members sometimes come back, and a majority of them would serve the old history beside the new one. They dial
//! the survivor as soon as they start, under its old name. It then tells all of them that they were removed, with its
//! old credentials. It does so only when it is dialled, and only if it has kept its peer address. Otherwise the directory
//! may be a copy that was recovered for reading, and its old cluster may be alive on purpose.

use std::io;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::cluster::node::Node;
use crate::cluster::peer::credentials::{self, Authority, AuthorityPem};
use crate::cluster::peer::messages::{Reply, Request};
use crate::cluster::peer::transport::{Lane, Transport};
use crate::shard::member::{self, ClusterId, MemberId, MemberState};
use crate::small_file::{Readers, read_if_exists, replace};

/// The number of clusters that are remembered. One more replaces the oldest.
const CLUSTERS_MAX: usize = 16;
/// The time limit for telling one member, and the pause after a round. A member that was missed dials again.
const TELL_TIMEOUT: Duration = Duration::from_secs(2);
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// The former clusters, oldest first.
pub struct Former {
    clusters: Vec<FormerCluster>,
    /// The position of the cluster whose member has dialled last.
    dialled: watch::Sender<usize>,
}

/// This is stored, so its fields never change.
#[derive(Serialize, Deserialize)]
struct FormerCluster {
    id: ClusterId,
    /// The ID that this directory had in it.
    own: MemberId,
    own_peer_address: String,
    authority: Option<AuthorityPem>,
    /// The other members, with their peer addresses.
    members: Vec<(MemberId, String)>,
}

impl Former {
    /// Reads the file. An unreadable one is ignored, because it must not keep the last copy of the data from starting.
    pub fn load(data: &Path) -> Self {
        let bytes = read_if_exists(&path(data)).ok().flatten();
        let clusters = bytes.and_then(|bytes| member::decode(&bytes).ok());
        Self {
            clusters: clusters.unwrap_or_default(),
            dialled: watch::Sender::new(0),
        }
    }

    pub fn contains(&self, cluster: ClusterId) -> bool {
        self.clusters.iter().any(|former| former.id == cluster)
    }

    /// Takes note of the server name in a handshake.
    pub fn note_dialled(&self, name: &str) {
        let is_meant = |former: &FormerCluster| credentials::server_name(former.own) == name;
        if let Some(position) = self.clusters.iter().position(is_meant) {
            self.dialled.send_replace(position);
        }
    }
}

/// Adds the cluster of `state` to the former ones. Call this before its authority is replaced.
pub fn remember(data: &Path, state: &MemberState) -> io::Result<()> {
    let former = Former::load(data);
    // An interrupted recovery may have replaced the authority already.
    if former.contains(state.cluster) {
        return Ok(());
    }
    let newest = state.memberships.last().into_iter();
    let members = newest.flat_map(|(_, membership)| &membership.members);
    let others = members.filter(|(id, _)| **id != state.id);
    let mut clusters = former.clusters;
    clusters.push(FormerCluster {
        id: state.cluster,
        own: state.id,
        own_peer_address: state.addresses.peer.clone(),
        authority: Authority::load(data).ok().map(|authority| authority.pem),
        members: others.map(|(&id, at)| (id, at.peer.clone())).collect(),
    });
    clusters.drain(..clusters.len().saturating_sub(CLUSTERS_MAX));
    std::fs::create_dir_all(credentials::directory(data))?;
    replace(&path(data), &member::encode(&clusters), Readers::Owner)
}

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

fn path(data: &Path) -> PathBuf {
    credentials::directory(data).join("former")
}
