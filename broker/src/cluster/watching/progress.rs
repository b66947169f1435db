//! Remembers how far each member's log is known to reach, to recognize a data directory that was restored from a backup.
//!
//! A member never loses an entry that is committed and that it has confirmed, even under a later leader. The leader sends
//! these indexes with its heartbeats, and members pass them on in the `survey`. Every member keeps them in
//! `DATA/cluster/progress`, and its `lineage` beside them, so they outlast elections and restarts. Both files are only
//! guards: if they are outdated or missing, an old directory may go unnoticed.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::cluster::node::{Node, confirmed};
use crate::cluster::peer::credentials;
use crate::cluster::peer::lineage::Lineage;
use crate::cluster::peer::messages::Progress;
use crate::cluster::raft::{Context, Metrics};
use crate::host::small_file::{Readers, read_if_exists, replace};
use crate::shard::member::{self, MemberId};

const FILES: [&str; 2] = ["progress", "lineage"];
/// How often changes are written, which makes them outlast the process.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// How often they are synced, which makes them outlast a power loss.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Copy, Clone)]
enum Durability {
    Written,
    Synced,
}

/// Reads both files. Those of an earlier identity of the directory describe another history, and are ignored.
pub fn load(data: &Path, context: &Context) {
    let [progress, lineage] = FILES.map(|name| path(data, name));
    if let Some(progress) = read::<Progress>(&progress).filter(|it| it.contains_key(&context.id)) {
        context.merge_progress(&progress);
    }
    let saved = read::<(MemberId, Lineage)>(&lineage).filter(|(id, _)| *id == context.id);
    let mut lineage = saved.map(|(_, lineage)| lineage).unwrap_or_default();
    if let Some(applied) = context.applied_at_startup() {
        lineage.add(applied, None);
    }
    *context.lineage.lock() = lineage;
}

/// Advances the indexes from the leader's view. An entry that it has applied is committed and on its own disk.
pub fn advance(node: &Node, metrics: &Metrics) {
    let applied = metrics.last_applied.map_or(0, |id| id.index);
    let reached =
        |id| if id == node.context.id { applied } else { applied.min(confirmed(metrics, id)) };
    let members = metrics.membership_config.nodes();
    node.context.merge_progress(&members.map(|(&id, _)| (id, reached(id))).collect());
}

pub async fn save_regularly(node: Arc<Node>) {
    let mut written = encode(&node.context);
    let mut synced = written.clone();
    let mut synced_at = Instant::now();
    loop {
        sleep(WRITE_INTERVAL).await;
        let current = encode(&node.context);
        if current != synced && synced_at.elapsed() >= SYNC_INTERVAL {
            write_files(&node, current.clone(), Durability::Synced).await;
            synced = current.clone();
            synced_at = Instant::now();
        } else if current != written {
            write_files(&node, current.clone(), Durability::Written).await;
        }
        written = current;
    }
}

pub async fn save(node: &Node) {
    write_files(node, encode(&node.context), Durability::Synced).await;
}

/// Returns the contents of [`FILES`].
fn encode(context: &Context) -> [Vec<u8>; 2] {
    let progress = member::encode(&*context.progress.lock());
    let lineage = member::encode(&(context.id, &*context.lineage.lock()));
    [progress, lineage].map(|mut bytes| {
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    })
}

async fn write_files(node: &Node, contents: [Vec<u8>; 2], durability: Durability) {
    let mut files = FILES.map(|name| path(&node.data, name)).into_iter().zip(contents);
    let written = spawn_blocking(move || {
        files.try_for_each(|(path, bytes)| write(&path, &bytes, durability))
    });
    if let Ok(Err(error)) = written.await {
        tracing::debug!(%error, "the members' progress was not saved");
    }
}

/// Writes a file in place if one write can replace all of it. That costs the log's own syncs less than a new file.
fn write(path: &Path, bytes: &[u8], durability: Durability) -> io::Result<()> {
    match File::options().write(true).open(path) {
        Ok(file) if file.metadata()?.len() == bytes.len() as u64 => {
            file.write_all_at(bytes, 0)?;
            match durability {
                Durability::Written => Ok(()),
                Durability::Synced => file.sync_data(),
            }
        }
        _ => replace(path, bytes, Readers::Everyone),
    }
}

/// Decodes a file, unless it is missing or fails its checksum.
fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let bytes = read_if_exists(path).ok()??;
    let (body, checksum) = bytes.split_last_chunk()?;
    (crc32fast::hash(body).to_le_bytes() == *checksum).then(|| member::decode(body).ok())?
}

fn path(data: &Path, name: &str) -> PathBuf {
    credentials::directory(data).join(name)
}
