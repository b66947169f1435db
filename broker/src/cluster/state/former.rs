//! The clusters that a data directory belonged to before `cluster recover`, in `DATA/cluster/former`.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::cluster::peer::credentials::{self, Authority, AuthorityPem};
use crate::host::small_file::{Readers, read_if_exists, replace};
use crate::shard::member::{self, ClusterId, MemberId, MemberState};

/// The number of clusters that are remembered. One more replaces the oldest.
const CLUSTERS_MAX: usize = 16;

/// The former clusters, oldest first.
pub struct Former {
    pub clusters: Vec<FormerCluster>,
    /// The position of the cluster whose member has dialled last.
    pub dialled: watch::Sender<usize>,
}

/// This is stored, so its fields never change.
#[derive(Serialize, Deserialize)]
pub struct FormerCluster {
    pub id: ClusterId,
    /// The ID that this directory had in it.
    pub own: MemberId,
    pub own_peer_address: String,
    pub authority: Option<AuthorityPem>,
    /// The other members, with their peer addresses.
    pub members: Vec<(MemberId, String)>,
}

impl Former {
    /// Reads the file. An unreadable one is ignored, because it must not keep the last copy of the data from starting.
    pub fn load(data: &Path) -> Self {
        let bytes = read_if_exists(&path(data)).ok().flatten();
        let clusters = bytes.and_then(|bytes| member::decode(&bytes).ok());
        Self { clusters: clusters.unwrap_or_default(), dialled: watch::Sender::new(0) }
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

fn path(data: &Path) -> PathBuf {
    credentials::directory(data).join("former")
}
