//! Keeps the addresses of all other members known, so that no election waits for a name server.
//!
//! They are saved in `DATA/cluster/addresses`, for a member that restarts while no name server responds. The file is
//! only a cache: if it is missing or corrupt, the names are resolved anew.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::cluster::node::Node;
use crate::cluster::peer::credentials;
use crate::cluster::peer::names::Table;
use crate::host::small_file::{Readers, read_if_exists, replace};

/// How often the members and their known addresses are checked for a change.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often the names are resolved. Each new connection also starts a lookup.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

pub fn load(data: &Path) -> Table {
    let bytes = read_if_exists(&path(data)).ok().flatten();
    serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default()
}

/// Resolves the other members' names regularly, and saves the addresses when they change.
pub async fn keep_known(node: Arc<Node>) {
    let names = &node.context.transport.names;
    let mut resolved = Vec::new();
    let mut resolved_at = Instant::now();
    let mut saved = names.table();
    loop {
        let members = node.metrics().membership_config;
        let others = members.nodes().filter(|(id, _)| **id != node.context.id);
        let others: Vec<_> = others.map(|(_, at)| at.peer.clone()).collect();
        if others != resolved || resolved_at.elapsed() >= REFRESH_INTERVAL {
            names.retain(&others);
            for name in &others {
                names.look_up(name);
            }
            resolved = others;
            resolved_at = Instant::now();
        }
        let table = names.table();
        if table != saved {
            save(&node.data, &table).await;
            saved = table;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn save(data: &Path, table: &Table) {
    let bytes = serde_json::to_vec(table).expect("the keys are strings");
    let path = path(data);
    if let Ok(Err(error)) = spawn_blocking(move || replace(&path, &bytes, Readers::Everyone)).await
    {
        tracing::debug!(%error, "the members' addresses were not saved");
    }
}

fn path(data: &Path) -> PathBuf {
    credentials::directory(data).join("addresses")
}
