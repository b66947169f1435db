//! Decides when this member campaigns, and when it lets another member do so.
//!
//! Raft's own timers are fixed, and they also limit how long a round trip may take. So they are set very long, and this
//! module takes their place with rules that follow progress:
//!
//! - A member campaigns after its leader has been silent for a time that grows with the round trip. Arriving entries
//!   end a silence, and time spent waiting for this member's own disk or CPU is not part of one.
//! - It first polls the voters with pre-votes, which change nothing. The poll has no time limit.
//! - A voter declines while it hears a leader, and for a few writes after it has saved a vote. It responds only once
//!   that save is complete, so no election is cut short by the next, however slow the disks are.
//!
//! Only availability depends on these rules. Raft alone grants the real votes.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::network::RPCOption;
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use tokio::time::{Instant, sleep};

use super::latency;
use super::silence::{OBSERVE_INTERVAL, Silence};
use crate::cluster::node::{Node, is_majority};
use crate::cluster::peer::credentials::random;
use crate::cluster::peer::messages::Ballot;
use crate::cluster::raft::{Network, Types, convert};
use crate::shard::member::{MemberId, Vote};

/// A leader is silent only after this many round trips. It sends one heartbeat in each, and a packet may be lost.
const ROUND_TRIPS_MIN: u32 = 5;
/// The number of this member's writes that a candidate gets, after its vote, to save its victory and announce it.
const VICTORY_WRITES: u32 = 2;

/// When this member last heard a leader, and when its vote last changed.
type Contact = (Option<Instant>, Instant);

/// Campaigns whenever the leader is silent and a majority agrees that it is.
pub async fn run(node: Arc<Node>) {
    let mut yielded_after = None;
    loop {
        let last = wait_for_silence(&node).await;
        let is_current = || contact(&node) == last && may_campaign(&node);
        // This also shows a vote that Raft has granted and not yet saved.
        let vote_in_raft = || node.raft.with_raft_state(|state| *state.vote_ref());
        let before = vote_in_raft().await.ok();
        let interrupted = async {
            while is_current() {
                sleep(OBSERVE_INTERVAL).await;
            }
        };
        tokio::select! {
            () = poll_voters(&node) => {}
            () = interrupted => {}
        }
        if vote_in_raft().await.ok() != before || !is_current() {
            continue;
        }
        // Two polls that cross on a long link both succeed, and their elections would split the vote. So the lesser
        // candidate waits, but only once: its rival may be unable to win.
        let rival_at = node.elections.rival_at();
        let has_rival = rival_at.is_some_and(|at| at.elapsed() < silence_min(&node));
        if has_rival && yielded_after.replace(last) != Some(last) {
            continue;
        }
        node.elections.note_campaign();
        if node.raft.trigger().elect(false).await.is_err() {
            return;
        }
    }
}

/// Responds to a request for a vote or a pre-vote.
pub async fn respond(node: &Node, ballot: &Ballot) -> io::Result<VoteResponse<Types>> {
    // Raft handles nothing while it saves a vote, so this also waits for that.
    let own = node.raft.with_raft_state(|state| *state.vote_ref()).await;
    let own = own.map_err(io::Error::other)?;
    let is_open = match node.leading_term() {
        Some(_) => !is_leading(node),
        None => {
            let (_, voted_at) = contact(node);
            !hears_leader(node) && voted_at.elapsed() >= silence_min(node) + victory_time(node)
        }
    };
    if ballot.is_pre_vote {
        let last = node.context.last_entry();
        if is_open && (ballot.last, ballot.vote.candidate) > (last, node.context.id) {
            node.elections.note_rival();
        }
        let is_granted = is_open && ballot.last >= last;
        let last = last.map(convert::log_id);
        return Ok(VoteResponse::new(own, last, is_granted));
    }
    let handed_over = ballot.authorized_by(node.context.vote());
    let request = VoteRequest {
        vote: convert::raft_vote(ballot.vote),
        last_log_id: ballot.last.map(convert::log_id),
        // Raft refuses every candidate during its leader's long lease, unless that leader is named here.
        leadership_transfer_from: if is_open {
            Some(own)
        } else {
            handed_over.map(convert::raft_vote)
        },
    };
    node.raft.vote(request).await.map_err(io::Error::other)
}

/// Returns whether this member leads, and has neither lost its majority nor begun to hand over.
pub fn is_leading(node: &Node) -> bool {
    let term = node.leading_term();
    term.is_some() && term != node.elections.abandoned_term()
}

/// Returns whether another member has recently contacted this one as its leader.
pub fn hears_leader(node: &Node) -> bool {
    let heard_at = node.context.leader_heard_at();
    heard_at.is_some_and(|at| at.elapsed() < silence_min(node))
}

/// Returns the silence after which this member accepts other candidates. Its own campaign begins later.
fn silence_min(node: &Node) -> Duration {
    let round_trip = node.elections.round_trip();
    node.election_timeout.max(ROUND_TRIPS_MIN * round_trip)
}

/// Returns how much longer the silence after a vote may be.
fn victory_time(node: &Node) -> Duration {
    VICTORY_WRITES * node.write_time()
}

/// Waits until this member should campaign, and returns its last contact.
async fn wait_for_silence(node: &Node) -> Contact {
    let fraction = f64::from(u16::from_le_bytes(random())) / f64::from(u16::MAX);
    let delay = node.election_timeout.mul_f64(0.5 + fraction / 2.0);
    let mut silence = Silence::default();
    loop {
        let last = contact(node);
        let length = silence.observe(last, Instant::now());
        let (heard_at, voted_at) = last;
        let mut limit = silence_min(node) + delay;
        if heard_at < Some(voted_at) {
            limit += victory_time(node);
        }
        if !may_campaign(node) {
            silence = Silence::default();
        } else if length >= limit && !gives_way(node, length - limit) {
            return last;
        } else if length >= node.election_timeout / 2 {
            // While Raft waits for this member's disk, it answers no heartbeat, and so the leader sends no other.
            let _ = node.raft.with_raft_state(|_| ()).await;
        }
        sleep(OBSERVE_INTERVAL).await;
    }
}

/// Returns whether a campaign that is `overdue` should still wait, so that a far faster member begins first.
fn gives_way(node: &Node, overdue: Duration) -> bool {
    overdue < node.election_timeout * 3 / 4 && latency::should_give_way(node)
}

/// Asks each voter again and again, until the latest responses of a majority are grants.
async fn poll_voters(node: &Node) {
    let members = node.metrics().membership_config;
    let vote = Vote {
        term: node.context.vote().map_or(0, |vote| vote.term) + 1,
        candidate: node.context.id,
        is_elected: false,
    };
    let last = node.context.last_entry().map(convert::log_id);
    let request = &VoteRequest::<Types>::new(convert::raft_vote(vote), last);
    let ask = |id: MemberId, pause: Duration| {
        let addresses = members.get_node(&id).cloned().unwrap_or_default();
        async move {
            sleep(pause).await;
            let mut network = Network(node.context.clone(), node.copy_rate.clone());
            let mut peer = network.new_client(id, &addresses).await;
            let option = RPCOption::new(node.election_timeout);
            let response = peer.pre_vote(request.clone(), option).await;
            (id, response.is_ok_and(|response| response.vote_granted))
        }
    };
    let others = members.voter_ids().filter(|&id| id != node.context.id);
    let mut asking: FuturesUnordered<_> = others.map(|id| ask(id, Duration::ZERO)).collect();
    let mut granted = BTreeSet::from([node.context.id]);
    while !is_majority(&members, |id| granted.contains(&id))
        && let Some((id, is_granted)) = asking.next().await
    {
        if is_granted {
            granted.insert(id)
        } else {
            granted.remove(&id)
        };
        asking.push(ask(id, node.election_timeout / 4));
    }
}

fn contact(node: &Node) -> Contact {
    let heard_at = node.context.leader_heard_at();
    (heard_at, node.elections.voted_at(&node.context))
}

/// Returns whether this member votes, does not lead, and has not been told to stop campaigning.
fn may_campaign(node: &Node) -> bool {
    let is_voter = {
        let metrics = node.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        // A voter whose removal is not committed may be the only one with the whole log.
        let committed = metrics.committed_membership_config.voter_ids();
        let mut voters = metrics.membership_config.voter_ids().chain(committed);
        voters.any(|id| id == node.context.id)
    };
    is_voter && node.leading_term().is_none() && node.raft.runtime_config().is_elect_enabled()
}
