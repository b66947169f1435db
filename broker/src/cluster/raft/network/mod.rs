//! Raft's network: sends its requests to other members.

mod pipeline;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use tokio::time::Instant;

use self::pipeline::Pipeline;
use super::copy::Push;
use super::{Context, LogCopy, Types, convert};
use crate::cluster::peer::copy::Rate;
use crate::cluster::peer::messages::{Append, AppendResult, Ballot, Reply, Request};
use crate::cluster::peer::transport::Lane;
use crate::runner::replica::ReplicaRequest;
use crate::shard::member::{Addresses, EntryId, MemberError, MemberId, Vote};
use crate::shard::replica::Entry;

/// Creates a [`Peer`] for each of Raft's tasks. They share the transport's connections.
pub struct Network(pub Arc<Context>, pub Arc<Rate>);

/// The connection to one other member.
#[derive(Clone)]
pub struct Peer {
    context: Arc<Context>,
    copy_rate: Arc<Rate>,
    id: MemberId,
    address: String,
}

/// An append without its entries. Its reply is interpreted with this.
struct SentAppend {
    vote: Vote,
    previous: Option<EntryId>,
    committed: Option<EntryId>,
    /// Its last entry, or `previous` if it has none.
    last: Option<EntryId>,
}

/// The results of consecutive appends.
type Results = BoxStream<'static, io::Result<openraft::raft::AppendResult<Types>>>;
/// The same, with the errors that Raft expects.
type RpcResults<'s> = BoxStream<'s, Result<openraft::raft::AppendResult<Types>, RPCError<Types>>>;

impl SentAppend {
    fn split(request: AppendEntriesRequest<Types>) -> (Self, Vec<Entry>) {
        let entries: Vec<_> = request.entries.into_iter().map(convert::entry).collect();
        let previous = request.prev_log_id.map(convert::entry_id);
        let sent = Self {
            vote: convert::vote(request.vote),
            previous,
            committed: request.leader_commit.map(convert::entry_id),
            last: entries.last().map(|entry| entry.id).or(previous),
        };
        (sent, entries)
    }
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
    async fn call(&self, lane: Lane, request: &Request, payloads: &[Bytes]) -> io::Result<Reply> {
        let call = self.context.transport.call(self.id, &self.address, lane, request, payloads);
        let reply = call.await;
        self.note_outcome(&reply);
        reply
    }

    /// Remembers why a request has failed, or that it has not.
    fn note_outcome(&self, reply: &io::Result<Reply>) {
        let error = match reply {
            Ok(Reply::Refused(reason)) => Some(reason.clone()),
            Ok(_) => None,
            Err(error) => Some(error.to_string()),
        };
        self.context.update_peer(self.id, |peer| peer.error = error);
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

    /// Sends the next of `requests` alone, or opens a pipeline for all of them. Returns the results, and the requests that
    /// are left.
    ///
    /// The pipeline begins with the first entry. So a heartbeat never has one.
    async fn send_next<S>(self, requests: Option<S>) -> io::Result<Option<(Results, Option<S>)>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let Some(mut requests) = requests else { return Ok(None) };
        let Some(request) = requests.next().await else { return Ok(None) };
        if !request.entries.is_empty() {
            let connecting = self.context.transport.connect(self.id, &self.address, Lane::Entries);
            let connection = connecting.await.inspect_err(|error| {
                self.context.update_peer(self.id, |peer| peer.error = Some(error.to_string()));
            })?;
            let requests = stream::iter([request]).chain(requests);
            let pipeline = Pipeline::open(self, connection, requests).await?;
            return Ok(Some((pipeline.into_results().boxed(), None)));
        }
        let result = self.append(request).await?;
        Ok(Some((stream::iter([Ok(result)]).boxed(), Some(requests))))
    }

    /// Sends one append on a stream of its own.
    async fn append(
        &self,
        request: AppendEntriesRequest<Types>,
    ) -> io::Result<openraft::raft::AppendResult<Types>> {
        let (sent, entries) = SentAppend::split(request);
        // Heartbeats must not wait behind entries in a congested connection.
        let lane = if entries.is_empty() { Lane::Control } else { Lane::Entries };
        let request = Request::Append(self.describe(&sent, &entries));
        let reply = self.call(lane, &request, &payloads_of(&entries)).await?;
        self.take_reply(&sent, reply)
    }

    /// Returns the message that precedes the payloads of `entries`.
    fn describe(&self, sent: &SentAppend, entries: &[Entry]) -> Append {
        let now = self.context.status.lock().cluster_time();
        let (reached, progress) = {
            let known = self.context.progress.lock();
            let progress = entries.is_empty().then(|| known.clone());
            (known.get(&self.id).copied(), progress.unwrap_or_default())
        };
        let confirmed = self.context.peer(self.id).confirmed_in(sent.vote.term);
        Append {
            vote: sent.vote,
            previous: sent.previous,
            last: self.context.last_entry(),
            committed: sent.committed,
            entries: entries
                .iter()
                .map(|entry| (entry.id.term, entry.payload.bytes().len() as u32))
                .collect(),
            now,
            confirmed: confirmed.max(reached.unwrap_or(0)),
            progress,
            slowest_confirmed: self.context.slowest_confirmed(),
        }
    }

    /// Takes note of the reply to an append, and returns the result for Raft.
    fn take_reply(
        &self,
        sent: &SentAppend,
        reply: Reply,
    ) -> io::Result<openraft::raft::AppendResult<Types>> {
        let SentAppend { vote, previous, last, .. } = *sent;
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
                log_id: previous
                    .map(convert::log_id)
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

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<RpcResults<'s>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let peer = self.clone();
        let parts = stream::try_unfold(Some(requests), move |left| peer.clone().send_next(left));
        let results = parts.try_flatten().map_err(|error| RPCError::from(unreachable(error)));
        let results: RpcResults<'s> = Box::pin(results);
        Box::pin(std::future::ready(Ok(results)))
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

fn payloads_of(entries: &[Entry]) -> Vec<Bytes> {
    entries.iter().map(|entry| entry.payload.bytes().clone()).collect()
}

/// Makes Raft retry after a backoff, whatever went wrong.
fn unreachable(error: io::Error) -> Unreachable<Types> {
    Unreachable::new(&error)
}
