//! Compares how fast the members commit or could commit, so that a slow one does not lead.
//!
//! Heartbeats pass neither the shard's thread nor the disk, so they say nothing about commits. Instead the leader times
//! its commits, the followers time how they store the same entries, and all time their shards and their links. The
//! figures travel in the health reports, and `choice` compares them.
//!
//! A commit that never ends is never timed, so a *stall* counts as a commit that has taken as long as the stall has. It is
//! counted only while the other voters could commit without the leader, because an election would otherwise not help.
//!
//! Only the choice of the leader depends on this module, and no guarantee does.

use std::time::Duration;

use tokio::time::Instant;

use super::silence::Silence;
use crate::cluster::node::Node;
use crate::cluster::state::latency::choice::{self, Voter};
use crate::cluster::state::latency::{Faster, micros, voter};
use crate::shard::member::MemberId;
use crate::status::cluster_state::{Arrival, Latency, Report, STALL_MIN};

/// A link counts as working for this long after a report has crossed it. Reports are exchanged every second.
const REPORT_AGE_MAX: Duration = Duration::from_secs(3);

/// The time for which a leader's commits have made no progress.
#[derive(Default)]
pub struct Stall(Silence<Progress>);

/// The last committed entry, and how far the later ones have reached each other voter.
type Progress = (Option<u64>, Vec<Option<Arrival>>);

impl Stall {
    /// Returns the voter that should lead instead, if this leader has committed nothing for too long.
    pub fn successor(&mut self, node: &Node) -> Option<Faster> {
        let metrics = node.metrics();
        let committed = metrics.local_committed.map(|id| id.index);
        if committed >= metrics.last_log_index {
            *self = Self::default();
            return None;
        }
        let others = idle_followers(node);
        if !choice::could_commit_alone(&others) {
            return None;
        }
        let arrival = |voter: &Voter| Some(node.reports.contact(voter.id).report?.arrival);
        let progress = (committed, others.iter().map(arrival).collect());
        let length = self.0.observe(progress, Instant::now());
        if length < node.extend(STALL_MIN) {
            return None;
        }
        let leader = (node.latencies).stalled_leader(node.context.id, length);
        node.latencies.choose(leader, &others)
    }
}

/// Returns this member's figures, for its report.
pub fn own(node: &Node) -> Latency {
    let slowest_round_trip = |id: MemberId| {
        let slowest = node.reports.contact(id).round_trips.into_iter().max()?;
        Some((id.0, micros(slowest)))
    };
    let age_max = node.extend(REPORT_AGE_MAX);
    let others = other_voters(node).into_iter();
    let others = others.filter(|&id| node.reports.has_heard_within(id, age_max));
    let round_trips_us = others.filter_map(slowest_round_trip).collect();
    let handover = node.latencies.recent_handover();
    Latency { store_us: node.latencies.store_time().map(micros), round_trips_us, handover }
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

/// Describes the other voters of a leader that commits nothing. Only those count that have nothing to do but wait for it:
/// they answer its heartbeats, and have recently reported that no entry waits for their disks.
fn idle_followers(node: &Node) -> Vec<Voter> {
    let mut others = followers(node);
    let age_max = node.extend(REPORT_AGE_MAX);
    let is_fit =
        |report: &Report| report.is_storing == Some(false) && !has_critical_finding(report);
    for voter in &mut others {
        let contact = node.reports.contact(voter.id);
        let is_idle = node.is_alive(voter.id)
            && node.reports.has_heard_within(voter.id, age_max)
            && contact.current().is_some_and(is_fit);
        // The leader's entries may never have reached it. It then has no time for storing them, and has confirmed none.
        voter.store = is_idle.then(|| voter.store.unwrap_or_default());
        voter.lag = 0;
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
        if has_critical_finding(report) {
            voter.store = None;
        }
        voter
    };
    other_voters(node).into_iter().map(describe).collect()
}

fn has_critical_finding(report: &Report) -> bool {
    report.findings.iter().any(|finding| finding.is_critical)
}

fn other_voters(node: &Node) -> Vec<MemberId> {
    let members = node.metrics().membership_config;
    let others = members.voter_ids().filter(|&id| id != node.context.id);
    others.collect()
}
