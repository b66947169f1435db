//! Begins and ends leader epochs, and passes the shard's proposals to Raft.
//!
//! An epoch begins when a blank entry of this leader has been applied. Every earlier entry that will ever commit has
//! then been applied too, so the shard's state is current and its timestamps can continue from the last one.
//!
//! An epoch ends on any doubt: a new term, a refused write, a silent majority or a handover. Raft may refuse one write
//! and accept the next in the same term, which would leave the shard with a gap that it knows nothing about. A term
//! can therefore have several epochs. One task does all of this in sequence, so no proposal of an ended epoch can
//! reach Raft after the next epoch's blank entry.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{self, FutureExt};
use millpond_wal::Payload;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::impls::ProgressResponder;
use openraft::{Instant as _, ReadPolicy};
use tokio::sync::mpsc;
use tokio::time::{interval, sleep};

use super::node::Node;
use super::raft::Group;
use crate::runner::replica::{LeaderEvent, ReplicaRequest};
use crate::shard::member::MemberId;
use crate::shard::replica::Proposal;

/// How often a leader checks its majority and its disk.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The delay before a failed step is tried again.
const RETRY: Duration = Duration::from_millis(10);
/// A shard thread that has not begun a round for this long is blocked by its disk. An idle one begins one each second.
const SHARD_STALL: Duration = Duration::from_secs(3);

/// Why a leader epoch ended.
#[derive(Copy, Clone, Debug)]
enum End {
    Replaced,
    WriteRefused,
    MajoritySilent,
    HandOver(MemberId, &'static str),
}

/// The completion of the proposal in flight. It is true unless Raft refused the proposal.
type InFlight<'a> = Pin<Box<dyn Future<Output = bool> + Send + 'a>>;

/// Serves whenever this member leads.
pub async fn run(node: Arc<Node>) {
    let mut changes = node.raft.server_metrics();
    loop {
        let Some(term) = node.leading_term() else {
            if changes.changed().await.is_err() {
                return;
            }
            continue;
        };
        node.successor.send_replace(None);
        let end = tokio::select! {
            end = serve(&node, term) => end,
            end = watch_leadership(&node, term) => end,
        };
        // Close the clients' connections first. That must not depend on the shard, whose disk may hang.
        let mut was_serving = false;
        node.routing.send_if_modified(|routing| {
            was_serving = routing.serving.take().is_some();
            if was_serving {
                routing.members.leader = None;
            }
            was_serving
        });
        if let End::HandOver(successor, reason) = end {
            tracing::info!(%successor, reason, "handing leadership over");
            let _ = node.raft.trigger().transfer_leader(successor).await;
        } else if was_serving {
            tracing::warn!(term, reason = ?end, "this member has stopped serving as the leader");
        }
        node.context.send(ReplicaRequest::StepDown).await;
        if matches!(end, End::HandOver(..)) {
            // If this member's disk hangs, Raft cannot save the next vote and goes on calling it the leader.
            let wait = node.raft.wait(Some(node.silence_max()));
            let _ = wait
                .metrics(|now| now.current_term != term, "handover")
                .await;
        }
        sleep(RETRY).await;
    }
}

/// Stops campaigning, and hands leadership over if there is a successor. Waits for that at most `limit`.
pub async fn resign(node: &Node, limit: Duration) {
    node.raft.runtime_config().elect(false);
    let Some(successor) = node.leading_term().and_then(|_| best_successor(node)) else {
        return;
    };
    node.successor.send_replace(Some(successor));
    // Wait for the election's result, because the successor may need this member's vote.
    let wait = node.raft.wait(Some(limit));
    let id = node.context.id;
    let replaced = wait.metrics(
        |now| now.current_leader.is_some_and(|leader| leader != id),
        "handover",
    );
    if replaced.await.is_err() {
        tracing::warn!("no other member has taken over in time");
    }
}

/// Returns the living voter that is best placed to lead next: one whose data is intact, then one with disk space,
/// then the one with the longest log.
pub fn best_successor(node: &Node) -> Option<MemberId> {
    let metrics = node.metrics();
    let voters = metrics.membership_config.voter_ids();
    let others = voters.filter(|&id| id != node.context.id && node.is_alive(id));
    others.max_by_key(|&id| {
        let peer = node.context.peer(id);
        (
            !peer.needs_repair,
            !peer.is_disk_low,
            peer.confirmed_in(metrics.current_term),
        )
    })
}

/// Runs one leader epoch, until Raft refuses a write or the shard learns of a later term.
async fn serve(node: &Node, term: u64) -> End {
    match node.raft.write_blank().await {
        Ok(written) if written.log_id.leader_id.term == term => {}
        _ => return End::WriteRefused,
    }
    let (sender, mut events) = mpsc::unbounded_channel();
    node.context.send(ReplicaRequest::Lead(term, sender)).await;
    let mut in_flight: InFlight<'_> = future::pending().boxed();
    loop {
        tokio::select! {
            // The shard makes its next proposal only after the previous one has succeeded, so that one can be dropped.
            event = events.recv() => match event {
                Some(LeaderEvent::Proposal(Proposal::Commit(payload))) => {
                    in_flight = commit(node, term, payload).boxed();
                }
                Some(LeaderEvent::Proposal(Proposal::Confirm)) => in_flight = confirm(node).boxed(),
                Some(LeaderEvent::Serving(serving)) => {
                    tracing::info!(term, epoch = serving.recovery_epoch, "this member now serves as the leader");
                    node.routing.send_modify(|routing| {
                        routing.serving = Some(serving);
                        routing.members.leader = Some(node.context.addresses.client.clone());
                    });
                }
                None => return End::Replaced,
            },
            is_accepted = &mut in_flight => match is_accepted {
                true => in_flight = future::pending().boxed(),
                false => return End::WriteRefused,
            },
        }
    }
}

/// Submits a group. The shard learns of its success by applying it.
async fn commit(node: &Node, term: u64, payload: Payload) -> bool {
    let (responder, result) = ProgressResponder::complete_only();
    // In any later term the group's timestamps could be older than those of another leader's entries.
    let write = node.raft.write(Group::Loaded(payload)).with_leader(term);
    write.responder(responder).await.is_ok() && matches!(result.await, Ok(Ok(_)))
}

/// Confirms leadership with a round of heartbeats. It does not rely on the leader's lease, and so on no clock.
async fn confirm(node: &Node) -> bool {
    while node
        .raft
        .ensure_linearizable(ReadPolicy::ReadIndex)
        .await
        .is_err()
    {
        sleep(RETRY).await;
    }
    node.context.send(ReplicaRequest::LeadershipConfirmed).await;
    true
}

/// Waits for a reason to stop leading in `term`.
async fn watch_leadership(node: &Node, term: u64) -> End {
    let mut changes = node.raft.server_metrics();
    let mut successor = node.successor.subscribe();
    let mut checks = interval(CHECK_INTERVAL);
    loop {
        if node.leading_term() != Some(term) {
            return End::Replaced;
        }
        if let Some(successor) = *successor.borrow_and_update() {
            return End::HandOver(successor, "it was requested");
        }
        tokio::select! {
            Ok(()) = changes.changed() => {}
            _ = successor.changed() => {}
            _ = checks.tick() => {
                if let Some(end) = check(node) {
                    return end;
                }
            }
        }
    }
}

/// Checks the majority and the local disk. Heartbeats do not pass through the shard, so without this a leader whose
/// disk hangs would lead for ever.
fn check(node: &Node) -> Option<End> {
    let is_silent = {
        let metrics = node.raft.metrics();
        let metrics = metrics.borrow_watched();
        let silence = metrics.last_quorum_acked.as_ref().map(|at| at.elapsed());
        metrics.membership_config.voter_ids().count() > 1
            && silence.is_some_and(|silence| silence > node.silence_max())
    };
    if is_silent {
        return Some(End::MajoritySilent);
    }
    let (is_stalled, is_short_of_space) = {
        let status = node.context.status.lock();
        let is_stalled = status.last_round.elapsed() > SHARD_STALL;
        (is_stalled, status.is_disk_low || status.is_disk_full)
    };
    if !is_stalled && !is_short_of_space {
        return None;
    }
    let successor = best_successor(node)?;
    match (is_stalled, node.context.peer(successor).is_disk_low) {
        (true, _) => Some(End::HandOver(successor, "the disk does not respond")),
        (false, false) => Some(End::HandOver(successor, "the disk is nearly full")),
        (false, true) => None,
    }
}
