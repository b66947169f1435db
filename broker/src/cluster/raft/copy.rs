//! Sends Raft's snapshot, which is a copy of the leader's log, to another member.

use std::io;
use std::time::Duration;

use openraft::type_config::alias::{SnapshotOf, VoteOf};

use super::{Context, LogCopy, Types, convert};
use crate::cluster::peer::copy;
use crate::cluster::peer::messages::{Reply, Request};
use crate::cluster::peer::transport::Lane;
use crate::shard::member::MemberId;

/// The delay before a failed copy is sent again. Each attempt may read the whole log.
const COPY_RETRY: Duration = Duration::from_secs(1);

/// Sends a copy, and returns the receiver's vote once it has installed it.
pub(super) async fn send(
    context: &Context,
    (id, address): (MemberId, &str),
    vote: VoteOf<Types>,
    snapshot: SnapshotOf<Types, LogCopy>,
) -> io::Result<VoteOf<Types>> {
    let sent = send_copy(context, (id, address), vote, snapshot).await;
    if let Err(error) = &sent {
        tracing::warn!(member = %id, %error, "a copy of the log could not be sent");
        tokio::time::sleep(COPY_RETRY).await;
    }
    sent
}

async fn send_copy(
    context: &Context,
    (id, address): (MemberId, &str),
    vote: VoteOf<Types>,
    snapshot: SnapshotOf<Types, LogCopy>,
) -> io::Result<VoteOf<Types>> {
    let (header, export) = convert::outgoing_copy(snapshot)?;
    let index = header.last.index.0;
    context.update_peer(id, |peer| peer.copy_index = Some(index));
    let request = Request::Copy(convert::vote(vote), header);
    let streams = context.transport.open(id, address, Lane::Copy).await?;
    match copy::push(streams, &request, export).await? {
        Reply::Installed(vote) => Ok(convert::raft_vote(vote)),
        Reply::CorruptCopy(cause) => {
            // The fault may be in the receiver's disk, so this member checks its own before it believes that.
            context.scrub_now.notify_one();
            Err(io::Error::other(cause))
        }
        other => Err(other.into_error()),
    }
}
