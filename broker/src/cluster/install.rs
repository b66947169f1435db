//! Receives and installs the copies of its log that the leader sends.

use std::io;

use openraft::{Snapshot, SnapshotMeta};
use quinn::RecvStream;

use super::node::Node;
use super::peer::copy::{self, CorruptCopy};
use super::peer::messages::{CopyHeader, Reply};
use super::raft::{LogCopy, convert};
use crate::shard::member::Vote;

pub(super) async fn install_copy(
    node: &Node,
    vote: Vote,
    header: CopyHeader,
    recv: &mut RecvStream,
) -> io::Result<Reply> {
    let receiving = node.receiving_copy.clone().lock_owned().await;
    let bytes: u64 = header.file_bytes.iter().sum();
    tracing::info!(
        index = header.last.index.0,
        bytes,
        "receiving a copy of the leader's log"
    );
    let received = match copy::receive(node.storage.clone(), &header, recv, receiving).await {
        Err(error) if CorruptCopy::is(&error) => return Ok(Reply::CorruptCopy(error.to_string())),
        received => received
            .inspect_err(|error| tracing::warn!(%error, "the copy could not be received"))?,
    };
    let snapshot = Snapshot {
        meta: SnapshotMeta {
            last_log_id: Some(convert::log_id(header.last)),
            last_membership: convert::stored_membership(Some(header.membership))?,
        },
        snapshot: LogCopy::Received(received),
    };
    let response = node
        .raft
        .install_full_snapshot(convert::raft_vote(vote), snapshot)
        .await;
    Ok(Reply::Installed(convert::vote(
        response.map_err(io::Error::other)?.vote,
    )))
}
