//! Measures how fast each member commits or could commit, so that a slow one does not lead.
//!
//! Heartbeats pass neither the shard's thread nor the disk, so they say nothing about commits. Instead the leader times
//! its commits, the followers time how they store the same entries, and all time their shards and their links. The
//! figures travel in the health reports, and `choice` compares them. A member of release 0.2.0 reports none, so it is
//! never taken to be faster.
//!
//! Only the choice of the leader depends on this module, and no guarantee does.

mod choice;
mod window;

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use self::choice::{Leader, SLOW_MIN, Voter};
use self::window::Window;
use crate::cluster::node::Node;
use crate::cluster_state::{Latency, SlowHandover};
use crate::shard::member::MemberId;

/// How long a member that has handed over is remembered as a slow leader.
const HANDOVER_MEMORY: Duration = Duration::from_secs(30 * 60);
/// The time that each byte may add to a commit. A large entry is not slow if it moves at 10 MB/s.
const TIME_PER_BYTE: Duration = Duration::from_nanos(100);

/// This member's measurements.
#[derive(Default)]
pub struct Latencies(Mutex<State>);

#[derive(Default)]
struct State {
    /// The last term in which this member has led, its commits in that term, and whether they were fast for a while.
    term: u64,
    commits: Window,
    has_been_fast: bool,
    /// See `Leader::inherited`. It lasts for the term.
    inherited: Option<Duration>,
    /// The entries that it has stored as a follower.
    stores: Window,
    /// The waits for its shard. A stall between two commits delays requests too.
    shard_waits: Window,
    /// When it last handed over because it was slow, and the time of its commits then.
    handover: Option<(Instant, Duration)>,
    handovers: u64,
}

/// The reason to hand over to a faster voter.
#[derive(Copy, Clone, Debug)]
pub struct Faster {
    pub successor: MemberId,
    /// The time of this leader's commits, and the expected time of the successor's.
    pub commit: Duration,
    pub expected: Duration,
}

impl Latencies {
    /// Forgets the commits of earlier terms.
    pub fn begin_leading(&self, term: u64) {
        let mut state = self.0.lock();
        if std::mem::replace(&mut state.term, term) != term {
            (state.commits, state.has_been_fast) = (Window::default(), false);
            state.inherited = None;
        }
    }

    /// Records the time from the proposal of an entry until it was applied.
    pub fn record_commit(&self, bytes: usize, took: Duration) {
        let allowance = TIME_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX);
        let (mut state, took) = (self.0.lock(), took.saturating_sub(allowance));
        state.commits.record(took, Instant::now());
        let is_fast = |window: &Window| window.has_stayed_below(SLOW_MIN);
        state.has_been_fast |= is_fast(&state.commits) && is_fast(&state.shard_waits);
    }

    /// Records the time from the arrival of the leader's entries until they were synced, one after the other.
    pub fn record_store(&self, entries: usize, took: Duration) {
        if let Some(each) = took.checked_div(entries as u32) {
            self.0.lock().stores.record(each, Instant::now());
        }
    }

    /// Records the time from when a request to the shard was due until its reply.
    pub fn record_shard_wait(&self, took: Duration) {
        self.0.lock().shard_waits.record(took, Instant::now());
    }

    /// Notes a handover, and discards its evidence. A slow member goes on leading in Raft until it has saved its next vote.
    pub fn record_handover(&self, faster: &Faster) {
        let mut state = self.0.lock();
        (state.commits, state.shard_waits) = Default::default();
        state.handover = Some((Instant::now(), faster.commit));
        state.handovers += 1;
    }

    /// Returns how often this process has handed over because it was slow.
    pub fn handovers(&self) -> u64 {
        self.0.lock().handovers
    }

    /// Returns how long this leader's next commit may take, judging by the last ones.
    pub fn commit_time(&self) -> Duration {
        self.0.lock().commits.at_most().unwrap_or_default()
    }

    /// Returns this leader's measurements, if it has kept being slow.
    fn slow_leader(&self, id: MemberId, write: Duration) -> Option<Leader> {
        let (state, now) = (self.0.lock(), Instant::now());
        let commit = (state.commits.at_least(now)).max(state.shard_waits.at_least(now));
        Some(Leader {
            id,
            commit: commit.filter(|&time| time >= SLOW_MIN)?,
            write,
            inherited: state.inherited,
        })
    }

    fn choose(&self, mut leader: Leader, others: &[Voter]) -> Option<Faster> {
        let mut state = self.0.lock();
        if !state.has_been_fast {
            let earlier = others.iter().filter_map(|voter| voter.slow_commit).max();
            state.inherited = state.inherited.max(earlier);
            leader.inherited = state.inherited;
        }
        drop(state);
        tracing::trace!(?leader, ?others, "looking for a faster leader");
        let (successor, expected) = choice::faster_successor(&leader, others)?;
        Some(Faster {
            successor,
            commit: leader.commit,
            expected,
        })
    }

    pub fn recent_handover(&self) -> Option<SlowHandover> {
        let (at, commit) = self.0.lock().handover?;
        (at.elapsed() < HANDOVER_MEMORY).then(|| SlowHandover {
            age_ms: at.elapsed().as_millis() as u64,
            commit_us: micros(commit),
        })
    }
}

/// Returns this member's figures, for its report.
pub fn own(node: &Node) -> Latency {
    let slowest_round_trip = |id: MemberId| {
        let slowest = node.reports.contact(id).round_trips.into_iter().max()?;
        Some((id.0, micros(slowest)))
    };
    let others = other_voters(node).into_iter();
    let round_trips_us = others.filter_map(slowest_round_trip).collect();
    let handover = node.latencies.recent_handover();
    let state = node.latencies.0.lock();
    let shard_wait = state.shard_waits.at_most().unwrap_or_default();
    let store = state.stores.at_most().map(|time| time.max(shard_wait));
    Latency {
        store_us: store.map(micros),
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

fn voter(id: MemberId, latency: &Latency) -> Voter {
    let round_trips = latency.round_trips_us.iter();
    let round_trips = round_trips.map(|(&to, &us)| (MemberId(to), Duration::from_micros(us)));
    let handover = latency.handover;
    Voter {
        id,
        store: latency.store_us.map(Duration::from_micros),
        round_trips: BTreeMap::from_iter(round_trips),
        slow_commit: handover.map(|it| Duration::from_micros(it.commit_us)),
        may_lead: true,
        lag: 0,
    }
}

fn other_voters(node: &Node) -> Vec<MemberId> {
    let members = node.metrics().membership_config;
    let others = members.voter_ids().filter(|&id| id != node.context.id);
    others.collect()
}

fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Runs three members that are fast as followers for four hours, and returns the minute of each handover.
    /// `leading_ms` gives the times of the leader's commits and of its own writes in each minute.
    async fn handovers(leading_ms: impl Fn(u64) -> (u32, u32)) -> Vec<u64> {
        let members: [Latencies; 3] = Default::default();
        let describe = |id: u64| {
            let latency = Latency {
                store_us: Some(2_000),
                round_trips_us: (0..3).map(|to| (to, 1_000)).collect(),
                handover: members[id as usize].recent_handover(),
            };
            voter(MemberId(id), &latency)
        };
        let (mut id, mut minutes) = (0, Vec::new());
        for second in (0..4 * 3_600).step_by(2) {
            tokio::time::advance(2_000 * MS).await;
            let (own, (commit, write)) = (&members[id as usize], leading_ms(second / 60));
            own.begin_leading(minutes.len() as u64 + 1);
            own.record_shard_wait(MS);
            own.record_commit(0, commit * MS);
            let others = Vec::from_iter((0..3).filter(|&other| other != id).map(describe));
            let leader = own.slow_leader(MemberId(id), write * MS);
            if let Some(faster) = leader.and_then(|leader| own.choose(leader, &others)) {
                own.record_handover(&faster);
                minutes.push(second / 60);
                id = faster.successor.0;
            }
        }
        minutes
    }

    #[tokio::test(start_paused = true)]
    async fn a_load_that_slows_every_leader_costs_one_handover() {
        assert_eq!(handovers(|_| (300, 1)).await, [0]);
        let hourly = |minute| (if minute % 60 < 10 { 300 } else { 2 }, 1);
        assert_eq!(handovers(hourly).await, [0]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_overloaded_leader_still_hands_over_for_its_disk_or_once_it_is_far_slower() {
        for sick in [(300, 290), (1_500, 1)] {
            let times = |minute| if minute == 100 { sick } else { (300, 1) };
            let minutes = handovers(times).await;
            assert_eq!(minutes[..2], [0, 100], "{sick:?}");
        }
    }
}
