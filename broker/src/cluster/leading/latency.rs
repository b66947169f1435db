//! Compares how fast the members commit or could commit, so that a slow one does not lead.
//!
//! Heartbeats pass neither the shard's thread nor the disk, so they say nothing about commits. Instead the leader times
//! its commits, the followers time how they store the same entries, and all time their shards and their links. The
//! figures travel in the health reports, and `choice` compares them. A member of release 0.2.0 reports none, so it is
//! never taken to be faster.
//!
//! Only the choice of the leader depends on this module, and no guarantee does.

use std::time::Duration;

use crate::cluster::node::Node;
use crate::cluster::state::latency::choice::{self, Voter};
use crate::cluster::state::latency::{Faster, micros, voter};
use crate::cluster_state::Latency;
use crate::shard::member::MemberId;

/// Returns this member's figures, for its report.
pub fn own(node: &Node) -> Latency {
    let slowest_round_trip = |id: MemberId| {
        let slowest = node.reports.contact(id).round_trips.into_iter().max()?;
        Some((id.0, micros(slowest)))
    };
    let others = other_voters(node).into_iter();
    let round_trips_us = others.filter_map(slowest_round_trip).collect();
    let handover = node.latencies.recent_handover();
    Latency {
        store_us: node.latencies.store_time().map(micros),
        round_trips_us,
        handover,
    }
}

/// Returns the voter to which this leader should hand over because its own commits are far slower, if there is one.
pub fn faster_successor(node: &Node) -> Option<Faster> {
    let leader = (node.latencies).slow_leader(node.context.id, node.write_time())?;
    if node.metrics().membership_config.get_joint_config().len() > 1 {
        return None;
    }
    node.latencies.choose(leader, &followers(node))
}

/// Returns this leader's other voters that are far slower than another one which could take over.
pub fn slow_voters(node: &Node) -> Vec<MemberId> {
    let others = followers(node);
    let slow = others.iter().filter(|it| choice::is_outpaced(it, &others));
    slow.map(|voter| voter.id).collect()
}

/// Returns whether this member should let a far faster one campaign first. Its silent leader does not count.
pub fn should_give_way(node: &Node) -> bool {
    let silent = node.context.vote().map(|vote| vote.candidate);
    let mut others = reported_voters(node);
    others.retain(|voter| Some(voter.id) != silent);
    choice::is_outpaced(&voter(node.context.id, &own(node)), &others)
}

/// Returns whether `member` is alive, or has been silent for no longer than its slow disk explains. While a follower
/// syncs an entry it answers no heartbeat.
pub fn is_responding(node: &Node, member: MemberId) -> bool {
    let is_syncing = || {
        let store_us = node.reports.contact(member).current()?.latency.store_us?;
        let limit = node.silence_max() + Duration::from_micros(store_us);
        Some(node.context.peer(member).silence()? < limit)
    };
    node.is_alive(member) || is_syncing() == Some(true)
}

/// Describes the other voters by their reports, and by what this leader knows from replicating to them.
fn followers(node: &Node) -> Vec<Voter> {
    let metrics = node.metrics();
    let applied = metrics.last_applied.map_or(0, |id| id.index);
    let mut others = reported_voters(node);
    for voter in &mut others {
        let peer = node.context.peer(voter.id);
        voter.store = voter.store.filter(|_| is_responding(node, voter.id));
        voter.may_lead = !peer.needs_repair && !peer.is_disk_low;
        voter.lag = applied.saturating_sub(peer.confirmed_in(metrics.current_term));
    }
    others
}

/// Describes the other voters by their reports.
fn reported_voters(node: &Node) -> Vec<Voter> {
    let describe = |id: MemberId| {
        let contact = node.reports.contact(id);
        let Some(report) = contact.current() else {
            return voter(id, &Latency::default());
        };
        let mut voter = voter(id, &report.latency);
        // The last measurements of a member whose disk hangs or is full still look good.
        if report.findings.iter().any(|finding| finding.is_critical) {
            voter.store = None;
        }
        voter
    };
    other_voters(node).into_iter().map(describe).collect()
}

fn other_voters(node: &Node) -> Vec<MemberId> {
    let members = node.metrics().membership_config;
    let others = members.voter_ids().filter(|&id| id != node.context.id);
    others.collect()
}
