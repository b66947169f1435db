//! Raft's network: sends its requests to other members.

use std::io;
use std::sync::Arc;

use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use tokio::time::Instant;

use super::copy::Push;
use super::{Context, LogCopy, Types, convert};
use crate::cluster::peer::copy::Rate;
use crate::cluster::peer::messages::{Append, AppendResult, Ballot, Reply, Request};
use crate::cluster::peer::transport::Lane;
use crate::runner::replica::ReplicaRequest;
use crate::shard::member::{Addresses, MemberError, MemberId};

/// Creates a [`Peer`] for each of Raft's tasks. They share the transport's connections.
pub struct Network(pub Arc<Context>, pub Arc<Rate>);

/// The connection to one other member.
pub struct Peer {
    context: Arc<Context>,
    copy_rate: Arc<Rate>,
    id: MemberId,
    address: String,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, id: MemberId, addresses: &Addresses) -> Peer {
        Peer {
            context: self.0.clone(),
            copy_rate: self.1.clone(),
            id,
            address: addresses.peer.clone(),
        }
    }
}

impl Peer {
    async fn call(
        &self,
        lane: Lane,
        request: &Request,
        payloads: &[bytes::Bytes],
    ) -> io::Result<Reply> {
        let call = self.context.transport.call(self.id, &self.address, lane, request, payloads);
        let reply = call.await;
        let error = match &reply {
            Ok(Reply::Refused(reason)) => Some(reason.clone()),
            Ok(_) => None,
            Err(error) => Some(error.to_string()),
        };
        self.context.update_peer(self.id, |peer| peer.error = error);
        reply
    }

    async fn request_vote(
        &self,
        request: VoteRequest<Types>,
        is_pre_vote: bool,
    ) -> io::Result<VoteResponse<Types>> {
        let ballot = Ballot {
            vote: convert::vote(request.vote),
            last: request.last_log_id.map(convert::entry_id),
            is_pre_vote,
            is_transfer: request.leadership_transfer_from.is_some(),
        };
        match self.call(Lane::Control, &Request::Vote(ballot), &[]).await? {
            Reply::Voted { vote, is_granted, last } => Ok(VoteResponse::new(
                convert::raft_vote(vote),
                last.map(convert::log_id),
                is_granted && self.context.may_count_vote(self.id, last),
            )),
            Reply::Removed => {
                self.context.send(ReplicaRequest::Fail(MemberError::Retired)).await;
                Err(io::Error::other(MemberError::Retired))
            }
            other => Err(other.into_error()),
        }
    }

    async fn append(
        &self,
        request: AppendEntriesRequest<Types>,
    ) -> io::Result<openraft::raft::AppendResult<Types>> {
        let vote = convert::vote(request.vote);
        let entries: Vec<_> = request.entries.into_iter().map(convert::entry).collect();
        let previous = request.prev_log_id.map(convert::entry_id);
        let last = entries.last().map(|entry| entry.id).or(previous);
        let payloads: Vec<_> = entries.iter().map(|entry| entry.payload.bytes().clone()).collect();
        let now = self.context.status.lock().cluster_time();
        let (reached, progress) = {
            let known = self.context.progress.lock();
            let sent = entries.is_empty().then(|| known.clone());
            (known.get(&self.id).copied(), sent.unwrap_or_default())
        };
        let append = Append {
            vote,
            previous,
            last: self.context.last_entry(),
            committed: request.leader_commit.map(convert::entry_id),
            entries: entries
                .iter()
                .map(|entry| (entry.id.term, entry.payload.bytes().len() as u32))
                .collect(),
            now,
            confirmed: self.context.peer(self.id).confirmed_in(vote.term).max(reached.unwrap_or(0)),
            progress,
            slowest_confirmed: self.context.slowest_confirmed(),
        };
        // Heartbeats must not wait behind entries in a congested connection.
        let lane = if entries.is_empty() { Lane::Control } else { Lane::Entries };
        let reply = self.call(lane, &Request::Append(append), &payloads).await?;
        let Reply::Appended { result, is_disk_low, needs_repair, version, level_max } = reply
        else {
            return Err(reply.into_error());
        };
        self.context.update_peer(self.id, |peer| {
            peer.replied_at = Some(Instant::now());
            peer.is_disk_low = is_disk_low;
            peer.version = version;
            peer.level_max = level_max;
            peer.needs_repair = needs_repair;
            if let (AppendResult::Stored, Some(last)) = (&result, last) {
                peer.confirmed = peer.confirmed.max((vote.term, last.index.0));
            }
        });
        Ok(match result {
            AppendResult::Stored => Ok(last.map(convert::log_id)),
            AppendResult::StoredUpTo(last) => Ok(last.map(convert::log_id)),
            AppendResult::Conflict => Err(AppendError::Conflict {
                log_id: request
                    .prev_log_id
                    .ok_or_else(|| io::Error::other("the peer reports a conflict with no entry"))?,
                hint: None,
            }),
            AppendResult::HigherVote(vote) => {
                Err(AppendError::HigherVote(convert::raft_vote(vote)))
            }
        })
    }
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = LogCopy;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<openraft::raft::AppendResult<Types>, RPCError<Types>> {
        Ok(self.append(request).await.map_err(unreachable)?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.request_vote(request, false).await.map_err(unreachable)?)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.request_vote(request, true).await.map_err(unreachable)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, LogCopy>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        if self.context.has_diverged() {
            let error = io::Error::other("this member's state has diverged, so it sends no copy");
            return Err(unreachable(error).into());
        }
        let push = Push {
            context: &self.context,
            rate: &self.copy_rate,
            id: self.id,
            address: &self.address,
        };
        tokio::select! {
            vote = Box::pin(push.run(vote, snapshot)) => Ok(SnapshotResponse::new(vote.map_err(unreachable)?)),
            closed = cancel => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let request = Request::Transfer {
            from: convert::vote(*request.from_leader()),
            to: *request.to_node_id(),
            last: request.last_log_id().copied().map(convert::entry_id),
        };
        match self.call(Lane::Control, &request, &[]).await.map_err(unreachable)? {
            Reply::Done => Ok(Ok(())),
            other => Err(unreachable(other.into_error()).into()),
        }
    }
}

/// Makes Raft retry after a backoff, whatever went wrong.
fn unreachable(error: io::Error) -> Unreachable<Types> {
    Unreachable::new(&error)
}
