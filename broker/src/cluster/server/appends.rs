//! Serves a stream of the leader's appends.
//!
//! Each append goes to Raft as soon as it has arrived, while earlier ones may still wait for the disk. The replies follow
//! in the same order. The first refusal or conflict ends the stream.

use std::io;

use futures_util::{StreamExt, stream};
use millpond_wal::LogIndex;
use openraft::raft::{AppendEntriesRequest, AppendError};
use quinn::{RecvStream, SendStream};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::cluster::node::{Node, VERSION};
use crate::cluster::peer::caller::Caller;
use crate::cluster::peer::messages::{APPENDS_IN_FLIGHT_MAX, Append, AppendResult, Reply, Request};
use crate::cluster::peer::transport::{self, MESSAGE_BYTES_MAX};
use crate::cluster::raft::{Types, convert};
use crate::cluster::watching::guard;
use crate::runner::replica::ReplicaRequest;
use crate::shard::member::EntryId;
use crate::shard::replica::Entry;
use crate::status::cluster_state::Arrival;

/// An append that was passed to Raft, and has no reply yet.
struct Submitted {
    append: Append,
    /// When its description arrived, and when its entries had.
    received_at: Instant,
    arrived_at: Instant,
    is_being_repaired: bool,
}

/// Serves `first`, which the guard has accepted, and the appends that follow it on its stream.
pub async fn serve(
    node: &Node,
    caller: &Caller,
    first: Append,
    mut send: SendStream,
    mut recv: RecvStream,
) -> io::Result<()> {
    let (to_raft, mut requests) = mpsc::channel(1);
    let requests = stream::poll_fn(move |context| requests.poll_recv(context));
    let mut results = node.raft.stream_append(requests).boxed();
    let (to_replies, mut submitted) = mpsc::channel(APPENDS_IN_FLIGHT_MAX);
    let receiving = async {
        let refusal = receive_all(node, caller, first, &mut recv, &to_raft, &to_replies).await;
        if let Some(refusal) = refusal {
            let _ = to_replies.send(Err(refusal)).await;
        }
        drop(to_replies);
        // The replies decide when the stream ends.
        std::future::pending::<io::Result<()>>().await
    };
    let stopped = send.stopped();
    let replying = async {
        while let Some(next) = submitted.recv().await {
            let reply = match next {
                // Raft has a result once the entries, and all before them, are synced.
                Ok(append) => match results.next().await {
                    Some(Ok(result)) => reply_to(node, append, result).await,
                    Some(Err(error)) => Reply::Refused(error.to_string()),
                    None => break,
                },
                Err(refusal) => refusal,
            };
            transport::write_message(&mut send, &reply, &[]).await?;
            if !matches!(reply, Reply::Appended { result: AppendResult::Stored, .. }) {
                break;
            }
        }
        io::Result::Ok(())
    };
    tokio::select! {
        biased;
        ended = receiving => ended,
        ended = replying => ended,
        // The sender has given up. While this member's disk hangs, its streams would otherwise pile up here.
        _ = stopped => Ok(()),
    }
}

/// Passes appends to Raft until the stream ends. Returns the reply to an append that must not reach Raft.
async fn receive_all(
    node: &Node,
    caller: &Caller,
    mut append: Append,
    recv: &mut RecvStream,
    to_raft: &mpsc::Sender<AppendEntriesRequest<Types>>,
    to_replies: &mpsc::Sender<Result<Submitted, Reply>>,
) -> Option<Reply> {
    loop {
        let received_at = Instant::now();
        let is_being_repaired = node.context.forgotten.lock().is_some();
        let request = match read_entries(node, &append, recv).await {
            Ok(request) => request,
            Err(error) => return Some(Reply::Refused(error.to_string())),
        };
        let arrived_at = Instant::now();
        to_raft.send(request).await.ok()?;
        let submitted = Submitted { append, received_at, arrived_at, is_being_repaired };
        to_replies.send(Ok(submitted)).await.ok()?;
        let next: Request = transport::read_message(recv, MESSAGE_BYTES_MAX).await.ok()?;
        if let Some(refusal) = Box::pin(guard::check(node, caller, &next)).await {
            return Some(refusal);
        }
        let Request::Append(next) = next else {
            return Some(Reply::Refused("only an append may follow an append".to_owned()));
        };
        append = next;
    }
}

/// Reads the entries that follow `append`, and returns the request for Raft.
async fn read_entries(
    node: &Node,
    append: &Append,
    recv: &mut RecvStream,
) -> io::Result<AppendEntriesRequest<Types>> {
    let lengths: Vec<_> = append.entries.iter().map(|&(_, bytes)| bytes).collect();
    let first = append.previous.map_or(0, |id| id.index.0) + 1;
    let term = append.vote.term;
    let mut bytes = 0;
    let on_progress = |more: usize| {
        bytes += more as u64;
        node.context.hearing_from(append.vote, Arrival { term, first, bytes });
    };
    let payloads = transport::read_payloads(recv, &lengths, on_progress).await?;
    let entries = (first..).zip(&append.entries).zip(payloads);
    let entries = entries.map(|((index, &(term, _)), payload)| {
        let id = EntryId { term, index: LogIndex(index) };
        convert::raft_entry(Entry { id, payload })
    });
    Ok(AppendEntriesRequest {
        vote: convert::raft_vote(append.vote),
        prev_log_id: append.previous.map(convert::log_id),
        entries: entries.collect::<io::Result<_>>()?,
        leader_commit: append.committed.map(convert::log_id),
    })
}

/// Takes note of Raft's result for an append, and returns the reply.
async fn reply_to(
    node: &Node,
    submitted: Submitted,
    result: openraft::raft::AppendResult<Types>,
) -> Reply {
    let Submitted { append, received_at, arrived_at, is_being_repaired } = submitted;
    let context = &node.context;
    let result = match result {
        Ok(_) => AppendResult::Stored,
        Err(AppendError::Conflict { .. }) => AppendResult::Conflict,
        Err(AppendError::HigherVote(vote)) => AppendResult::HigherVote(convert::vote(vote)),
    };
    if !matches!(result, AppendResult::HigherVote(_)) {
        context.heard_from_leader(&append, received_at);
    }
    if matches!(result, AppendResult::Stored) {
        if !append.entries.is_empty() {
            node.latencies.record_store(arrived_at.elapsed());
        }
        if is_being_repaired {
            finish_repair_if_caught_up(node, &append).await;
        }
    }
    let needs_repair = context.needs_repair();
    let status = context.status.lock();
    Reply::Appended {
        result,
        is_disk_low: status.is_disk_low || status.is_disk_full,
        needs_repair,
        version: VERSION.to_owned(),
        level_max: node.level_max,
    }
}

/// Lets a repaired member campaign and vote freely again once its log is as new as its old one was, or has all of the
/// leader's. That leader was not elected by a vote that ignored the forgotten entries, so it has all that matter.
async fn finish_repair_if_caught_up(node: &Node, append: &Append) {
    let previous = append.previous.map_or(0, |id| id.index.0);
    let stored = append.entries.last().map(|&(term, _)| EntryId {
        term,
        index: LogIndex(previous + append.entries.len() as u64),
    });
    let stored = stored.or(append.previous);
    let forgotten = *node.context.forgotten.lock();
    let has_confirmed = stored.is_some_and(|id| id.index.0 >= append.confirmed);
    // Several appends may have arrived before the first of them finished the repair.
    if forgotten.is_some() && has_confirmed && (stored >= forgotten || stored >= append.last) {
        node.context.send(ReplicaRequest::RepairFinished).await;
        *node.context.forgotten.lock() = None;
        node.raft.runtime_config().elect(true);
        tracing::info!("this member has caught up after its repair");
    }
}
