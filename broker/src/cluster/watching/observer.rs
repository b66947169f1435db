//! Turns Raft's state and the members' reports into the facts from which `health` draws its findings.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::cluster::node::{Node, confirmed, role};
use crate::cluster::raft::Metrics;
use crate::shard::member::MemberId;
use crate::status::cluster_state::{Arrival, MemberHealth, PeerHealth, Replication};

/// The most time that one observation adds to a wait, so that a pause of this process is not blamed on the cluster.
const STEP_MAX: Duration = Duration::from_millis(500);
/// The leader reports the progress of a commit to its clients once it has taken this long.
const SLOW_COMMIT_MIN: Duration = Duration::from_secs(1);

/// Remembers what one observation cannot show: elections, and how long progress has been missing.
pub struct Observer {
    observed_at: Instant,
    elections: u64,
    elected_term: u64,
    /// The wait for the next applied entry, and the part of it since entries were last in transit.
    applying: Wait,
    stalling: Wait,
    arrivals: BTreeMap<MemberId, Arrival>,
    confirming: BTreeMap<MemberId, Wait>,
}

/// Measures for how long an index has been below its goal without moving.
#[derive(Copy, Clone, Default)]
struct Wait {
    index: u64,
    length: Duration,
}

impl Observer {
    pub fn new() -> Self {
        Self {
            observed_at: Instant::now(),
            elections: 0,
            elected_term: 0,
            applying: Wait::default(),
            stalling: Wait::default(),
            arrivals: BTreeMap::new(),
            confirming: BTreeMap::new(),
        }
    }

    /// Describes this member and its view of the others. `leader` is the one that it is in contact with.
    pub fn observe(
        &mut self,
        node: &Node,
        metrics: &Metrics,
        leader: Option<MemberId>,
    ) -> MemberHealth {
        let step = self.observed_at.elapsed().min(STEP_MAX);
        self.observed_at = Instant::now();
        if let Some(leader) = leader.filter(|_| metrics.current_term > self.elected_term) {
            // The first leader that a process sees may have been elected long ago.
            if self.elections > 0 {
                node.reports.note_election(metrics.current_term);
            }
            self.elections += 1;
            self.elected_term = metrics.current_term;
            tracing::info!(%leader, term = self.elected_term, "the cluster has a leader");
        }
        let context = &node.context;
        let members = &metrics.membership_config;
        let receiving = self.find_receiving(node, metrics);
        let peers = self.observe_peers(node, metrics, &receiving, step);
        let applied = metrics.last_applied.map_or(0, |id| id.index);
        // A leader tells a follower only of the committed entries that the follower has, so the reports say more.
        let reports = peers.iter().filter_map(|peer| peer.contact.current());
        let committed = reports
            .map(|report| report.applied)
            .chain(metrics.local_committed.map(|id| id.index))
            .fold(context.leader_committed(), u64::max);
        // Without a leader, waiting is no news.
        let goal = leader.map_or(0, |_| committed.max(metrics.last_log_index.unwrap_or(0)));
        let is_serving = node.routing.borrow().serving.is_some();
        // Entries on their way to other voters explain only a wait for a commit, and not one for committed entries.
        let is_advancing = receiving.contains(&context.id)
            || committed <= applied && members.voter_ids().any(|id| receiving.contains(&id));
        if is_advancing {
            self.stalling.restart();
        }
        let is_slow = self.applying.advance(applied, goal, step) >= SLOW_COMMIT_MIN;
        if is_serving && is_slow && is_advancing {
            node.routing.send_modify(|now| now.slow_commit_steps += 1);
        }
        let is_forgetful = context.forgotten.lock().is_some();
        let is_corrupt = context.corruption.lock().is_some();
        let clones = node.guard.clones.running().into_iter();
        let clones =
            clones.filter_map(|(id, from)| Some((members.get_node(&id)?.client.clone(), from)));
        MemberHealth {
            address: context.addresses.client.clone(),
            leader: leader.and_then(|id| Some(members.get_node(&id)?.client.clone())),
            role: role(metrics, context.id),
            is_serving,
            is_rejoining: is_forgetful || members.get_node(&context.id).is_none(),
            is_corrupt,
            time_warning: node.time.warning(),
            voters: members.voter_ids().count(),
            term: metrics.current_term,
            elections: self.elections,
            recent_elections: node.reports.recent_elections(),
            slow_handovers: node.latencies.handovers(),
            is_slow: node.latencies.recent_handover().is_some(),
            election_timeout: node.election_timeout,
            lag: committed.saturating_sub(applied),
            waited: self.stalling.advance(applied, goal, step),
            peers,
            clones: clones.collect(),
        }
    }

    /// Returns the members that more of the leader's entries have reached since the last observation.
    fn find_receiving(&mut self, node: &Node, metrics: &Metrics) -> BTreeSet<MemberId> {
        let before = std::mem::take(&mut self.arrivals);
        let mut receiving = BTreeSet::new();
        for (&id, _) in metrics.membership_config.nodes() {
            let reported = if id == node.context.id {
                Some(node.context.arrival())
            } else {
                node.reports.contact(id).report.map(|report| report.arrival)
            };
            let known = before.get(&id).copied().unwrap_or_default();
            let further = reported.filter(|&arrival| arrival > known);
            receiving.extend(further.map(|_| id));
            self.arrivals.insert(id, further.unwrap_or(known));
        }
        receiving
    }

    fn observe_peers(
        &mut self,
        node: &Node,
        metrics: &Metrics,
        receiving: &BTreeSet<MemberId>,
        step: Duration,
    ) -> Vec<PeerHealth> {
        let members = &metrics.membership_config;
        let last = metrics.last_log_index.unwrap_or(0);
        let is_leader = metrics.current_leader == Some(node.context.id);
        let before = std::mem::take(&mut self.confirming);
        let mut peers = Vec::new();
        for (&id, at) in members.nodes().filter(|(id, _)| **id != node.context.id) {
            let replication = is_leader.then(|| {
                let status = node.context.peer(id);
                let confirmed = confirmed(metrics, id);
                let wait = before.get(&id).copied().unwrap_or_default();
                let wait = self.confirming.entry(id).or_insert(wait);
                if receiving.contains(&id) {
                    wait.restart();
                }
                let is_alive = node.is_alive(id);
                Replication {
                    is_alive,
                    lag: last.saturating_sub(confirmed),
                    waited: wait.advance(confirmed, if is_alive { last } else { 0 }, step),
                    needs_repair: status.needs_repair,
                    is_disk_low: status.is_disk_low,
                    version: status.version,
                }
            });
            peers.push(PeerHealth {
                address: at.client.clone(),
                peer_address: at.peer.clone(),
                is_voter: members.voter_ids().any(|voter| voter == id),
                replication,
                contact: node.reports.contact(id),
            });
        }
        peers
    }
}

impl Wait {
    fn restart(&mut self) {
        self.length = Duration::ZERO;
    }

    /// Takes an observation that was made `step` after the last one, and returns the length of the wait.
    fn advance(&mut self, index: u64, goal: u64, step: Duration) -> Duration {
        let has_moved = std::mem::replace(&mut self.index, index) != index;
        self.length = if has_moved || index >= goal { Duration::ZERO } else { self.length + step };
        self.length
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_time_behind_the_goal_and_without_progress_counts() {
        let mut wait = Wait::default();
        let observations = [(5, 5), (5, 5), (5, 7), (5, 9), (6, 9), (6, 9), (9, 9)];
        let second = Duration::from_secs(1);
        let lengths = observations.map(|(index, goal)| wait.advance(index, goal, second).as_secs());
        assert_eq!(lengths, [0, 0, 1, 2, 0, 1, 0]);
    }
}
