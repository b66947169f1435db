//! Compares this member's digests with those in the others' reports, and acts on a difference.
//!
//! A member judges only itself. If a majority of the voters had one other state, it has *diverged*: it serves no more, and
//! `repair` replaces its log like a corrupt one. Any other difference is only reported. The last voter that has not
//! diverged never does, because the others need a leader and a copy.
//!
//! A restart does not end a divergence: it lasts while the member is marked as corrupt and `DATA/cluster/outvoted` exists.
//! If only diverged voters run, none serves, because what it logged from a wrong state would reach the last right one.
//! An operator accepts a member's state by deleting that file.

mod comparison;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use self::comparison::{Comparison, Peer, View};
use crate::cluster::leading::leadership::hand_over;
use crate::cluster::node::Node;
use crate::cluster::peer::credentials;
use crate::cluster::raft::Context;
use crate::host::small_file::{Readers, read_if_exists, remove_if_exists, replace};
use crate::runner::replica::ReplicaRequest;
use crate::security::sqs_key::SqsKey;
use crate::status::cluster_state::agreement::Digests;

const INTERVAL: Duration = Duration::from_millis(500);
/// The least time between two passes that the leader adds for members that lack the last digest.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);
/// The least time between two lines about another member's differences.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Restores a divergence from before the restart, unless a copy has replaced the log since.
pub fn load(data: &Path, context: &Context) -> io::Result<()> {
    let Some(text) = read_if_exists(&path(data))? else {
        return Ok(());
    };
    if context.corruption.lock().is_none() {
        return reset(data);
    }
    let entry = String::from_utf8_lossy(&text).trim().parse().unwrap_or(0);
    *context.diverged.lock() = Some((entry, Instant::now()));
    Ok(())
}

/// Removes the record of a divergence from a data directory.
pub fn reset(data: &Path) -> io::Result<()> {
    remove_if_exists(&path(data))
}

/// Publishes this member's digests and the fingerprints of its keys, and compares the digests.
pub async fn run(node: Arc<Node>) {
    publish_fingerprints(&node).await;
    let mut comparison = Comparison::default();
    let mut repeated_at = None;
    let mut logged_at = None;
    let mut saved = diverged_at(&node);
    while let Ok(own) = node.context.ask(ReplicaRequest::Digests).await {
        // The mark ends when a copy from the leader has replaced the log.
        if node.context.corruption.lock().is_none() {
            *node.context.diverged.lock() = None;
        }
        comparison.agreement.diverged_at = diverged_at(&node);
        let view = view(&node);
        if let Some((entry, others)) = comparison.update(&own, &view)
            && is_due(&mut logged_at, LOG_INTERVAL)
        {
            let members = others.join(", ");
            tracing::error!(entry, members, "other members have another state than this one");
        }
        let found = comparison.agreement.diverged_at;
        if let Some(entry) = found {
            mark(&node, entry).await;
            hand_over(&node);
        } else if node.leading_term().is_some()
            && has_unchecked_peer(&own, &view)
            && is_due(&mut repeated_at, REPEAT_INTERVAL)
        {
            node.context.send(ReplicaRequest::RepeatDigests).await;
        }
        if found != saved && save(&node, found).await.is_ok() {
            saved = found;
        }
        node.reports.own.set_agreement(own, &comparison.agreement);
        sleep(INTERVAL).await;
    }
}

/// Marks this member as one whose state differed from a majority's at `entry`.
pub async fn mark(node: &Node, entry: u64) {
    let context = &node.context;
    let diverged = (entry, Instant::now());
    context.diverged.lock().get_or_insert(diverged);
    context.set_corrupt(true).await;
}

fn diverged_at(node: &Node) -> Option<u64> {
    node.context.diverged.lock().map(|(entry, _)| entry)
}

async fn save(node: &Node, diverged_at: Option<u64>) -> io::Result<()> {
    let data = node.data.clone();
    let write = move || match diverged_at.map(|entry| format!("{entry}\n")) {
        Some(line) => replace(&path(&data), line.as_bytes(), Readers::Everyone),
        None => reset(&data),
    };
    spawn_blocking(write).await?
}

fn path(data: &Path) -> PathBuf {
    credentials::directory(data).join("outvoted")
}

/// Returns whether a member has passed the last slice without hashing it, as after a restart or a copy.
fn has_unchecked_peer(own: &Digests, view: &View) -> bool {
    let mut peers = view.peers.iter().filter(|peer| peer.is_reachable);
    own.recent.last().is_some_and(|last| {
        peers.any(|peer| peer.digests.applied >= last.entry && peer.digests.hash_of(last).is_none())
    })
}

fn view(node: &Node) -> View {
    let members = node.metrics().membership_config;
    let others = members.nodes().filter(|(id, _)| **id != node.context.id);
    let peers = others.filter_map(|(&id, at)| {
        let contact = node.reports.contact(id);
        let report = contact.report.as_ref()?;
        Some(Peer {
            id,
            address: at.client.clone(),
            is_reachable: contact.current().is_some(),
            has_diverged: report.has_diverged,
            digests: report.digests.clone(),
        })
    });
    View {
        id: node.context.id,
        voters: members.get_joint_config().to_vec(),
        peers: peers.collect(),
    }
}

async fn publish_fingerprints(node: &Node) {
    let health = &node.reports.own;
    let secret = node.secret.as_ref().map(|secret| secret.fingerprint());
    health.set_fingerprint("cluster.secret_file", secret);
    // The broker has just read this file, and uses that key until it stops.
    let data = node.data.clone();
    if let Ok(Ok(key)) = spawn_blocking(move || SqsKey::load(&data)).await {
        health.set_fingerprint("tls/sqs.key", key.map(|key| key.fingerprint()));
    }
}

/// Returns true, and notes the time, unless `last` is less than `interval` ago.
fn is_due(last: &mut Option<Instant>, interval: Duration) -> bool {
    let is_due = last.is_none_or(|at| at.elapsed() >= interval);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}
