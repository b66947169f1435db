//! Receives and installs the copies of its log that the leader sends, and deletes an unfinished one that is no longer
//! needed.
//!
//! One task does this for all connections. So a connection that breaks cancels no verification and loses no bytes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::{Snapshot, SnapshotMeta};
use tokio::time::sleep;

use crate::cluster::node::Node;
use crate::cluster::peer::copy::ReceiveError;
use crate::cluster::peer::messages::{CopyStep, Reply};
use crate::cluster::peer::transport;
use crate::cluster::raft::{LogCopy, convert};
use crate::cluster::state::offers::Offered;

/// How often the task checks whether an unfinished copy is still needed.
const TIDY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the disk's monitor takes to notice that the old log is gone.
const DISK_NOTICE: Duration = Duration::from_secs(1);

/// Handles the offers, one at a time.
pub async fn run(node: Arc<Node>) {
    let is_corrupt = || node.context.corruption.lock().is_some();
    // The end of the log at startup or at the last offer, while files may be staged.
    let mut staged_at = Some(node.context.last_entry());
    let mut was_corrupt = is_corrupt();
    loop {
        if let Some(mut offered) = node.offers.take(TIDY_INTERVAL).await {
            let reply = Box::pin(install_copy(&node, &mut offered)).await;
            let reply = reply.unwrap_or_else(|error| {
                tracing::warn!(%error, "the copy could not be received");
                Reply::Refused(error.to_string())
            });
            let _ = transport::write_message(&mut offered.send, &reply, &[]).await;
            staged_at = Some(node.context.last_entry());
        }
        let Some(last) = staged_at else {
            continue;
        };
        // A member whose log grows needs no copy, unless it waits for a repair. Then the files yield only to the log.
        let has_grown = node.context.last_entry() > last;
        if !is_corrupt() && (has_grown || was_corrupt) {
            node.copies.clear().await;
            node.copies.state.send_replace(None);
            staged_at = None;
        } else if has_grown && node.context.status.lock().is_disk_low {
            node.copies.clear().await;
        }
        was_corrupt = is_corrupt();
    }
}

async fn install_copy(node: &Node, offered: &mut Offered) -> io::Result<Reply> {
    let vote = offered.vote;
    let offer = &offered.offer;
    let header = &offered.offer.header;
    let own_vote = node.context.vote();
    if own_vote.is_some_and(|own| own.term > vote.term) {
        let text = "the receiver has seen a newer term";
        return Ok(Reply::Refused(text.to_owned()));
    }
    // The reply to an earlier offer was lost.
    let applied = node.metrics().last_applied.map(convert::entry_id);
    if own_vote == Some(vote) && applied == Some(header.last) {
        return Ok(Reply::Installed(vote));
    }
    let plan = node.copies.plan(offer, &mut offered.send).await?;
    let receiving =
        node.copies.receive(plan, &mut offered.send, &mut offered.recv, "the leader's log");
    let received = match receiving.await {
        Ok(received) => received,
        Err(ReceiveError::NoSpace { needed_bytes, free_bytes }) => {
            return Ok(Reply::Copying(CopyStep::NoSpace { needed_bytes, free_bytes }));
        }
        Err(error @ ReceiveError::Corrupt(_)) => return Ok(Reply::CorruptCopy(error.to_string())),
        Err(ReceiveError::Io(error)) => return Err(error),
    };
    let snapshot = Snapshot {
        meta: SnapshotMeta {
            last_log_id: Some(convert::log_id(header.last)),
            last_membership: convert::stored_membership(Some(header.membership.clone()))?,
        },
        snapshot: LogCopy::Received(received),
    };
    let installing = node.raft.install_full_snapshot(convert::raft_vote(vote), snapshot);
    let own_vote = convert::vote(installing.await.map_err(io::Error::other)?.vote);
    // If the leader has changed meanwhile, the next one may have the same files.
    if own_vote == vote {
        // Files are left if the log already had the copy's last entry.
        node.copies.clear().await;
        node.copies.state.send_replace(None);
        // Once it has the reply, the leader keeps no entries for a member whose disk is low.
        if node.context.status.lock().is_disk_low {
            sleep(DISK_NOTICE).await;
        }
    }
    Ok(Reply::Installed(own_vote))
}
