//! Remembers how far each member's log is known to reach, to recognize a data directory that was restored from a backup.
//!
//! A member never loses an entry that is committed and that it has confirmed, even under a later leader. The leader sends
//! these indexes with its heartbeats. Every member keeps them in `DATA/cluster/progress`, so they outlast elections and
//! restarts. The file is only a guard: if it is outdated or missing, an old directory may go unnoticed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::membership::confirmed;
use super::node::Node;
use super::peer::credentials;
use super::peer::messages::Progress;
use super::raft::Metrics;
use crate::shard::member;
use crate::small_file::{Readers, read_if_exists, replace};

const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Reads the saved indexes. A file that fails its checksum is ignored.
pub fn load(data: &Path) -> Progress {
    let bytes = read_if_exists(&path(data))
        .ok()
        .flatten()
        .unwrap_or_default();
    bytes
        .split_last_chunk()
        .filter(|(body, checksum)| crc32fast::hash(body).to_le_bytes() == **checksum)
        .and_then(|(body, _)| member::decode(body).ok())
        .unwrap_or_default()
}

/// Advances the indexes from the leader's view. An entry that it has applied is committed and on its own disk.
pub fn advance(node: &Node, metrics: &Metrics) {
    let applied = metrics.last_applied.map_or(0, |id| id.index);
    let reached = |id| match id == node.context.id {
        true => applied,
        false => applied.min(confirmed(metrics, id)),
    };
    let members = metrics.membership_config.nodes();
    node.context
        .merge_progress(&members.map(|(&id, _)| (id, reached(id))).collect());
}

pub async fn save_regularly(node: Arc<Node>) {
    let mut saved = Progress::new();
    loop {
        sleep(SAVE_INTERVAL).await;
        let current = node.context.progress.lock().clone();
        if current != saved {
            save(&node).await;
            saved = current;
        }
    }
}

pub async fn save(node: &Node) {
    let mut bytes = member::encode(&*node.context.progress.lock());
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    let path = path(&node.data);
    if let Ok(Err(error)) = spawn_blocking(move || replace(&path, &bytes, Readers::Everyone)).await
    {
        tracing::debug!(%error, "the members' progress was not saved");
    }
}

fn path(data: &Path) -> PathBuf {
    credentials::directory(data).join("progress")
}
