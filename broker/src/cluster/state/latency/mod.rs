//! The times that this member has measured, and the choice of a faster leader. `leading/latency.rs` explains their use.

pub mod choice;
mod window;

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use self::choice::{Leader, SLOW_MIN, Voter};
use self::window::Window;
use crate::shard::member::MemberId;
use crate::status::cluster_state::{Latency, SlowHandover};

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
            state.commits = Window::default();
            state.has_been_fast = false;
            state.inherited = None;
        }
    }

    /// Records the time from the proposal of an entry until it was applied.
    pub fn record_commit(&self, bytes: usize, took: Duration) {
        let allowance = TIME_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX);
        let mut state = self.0.lock();
        let took = took.saturating_sub(allowance);
        state.commits.record(took, Instant::now());
        let is_fast = |window: &Window| window.has_stayed_below(SLOW_MIN);
        state.has_been_fast |= is_fast(&state.commits) && is_fast(&state.shard_waits);
    }

    /// Records the time from the arrival of the leader's entries until they were synced.
    pub fn record_store(&self, took: Duration) {
        self.0.lock().stores.record(took, Instant::now());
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

    /// Returns how long this member may take to store an entry as a follower, judging by the last ones.
    pub fn store_time(&self) -> Option<Duration> {
        let state = self.0.lock();
        let shard_wait = state.shard_waits.at_most().unwrap_or_default();
        state.stores.at_most().map(|time| time.max(shard_wait))
    }

    /// Returns this leader's measurements, if it has kept being slow.
    pub fn slow_leader(&self, id: MemberId, write: Duration) -> Option<Leader> {
        let state = self.0.lock();
        let now = Instant::now();
        let commit = (state.commits.at_least(now)).max(state.shard_waits.at_least(now));
        Some(Leader {
            id,
            commit: commit.filter(|&time| time >= SLOW_MIN)?,
            write,
            inherited: state.inherited,
        })
    }

    /// Returns the measurements of this leader after a stall of this `length`, of which its own disk is not the cause.
    pub fn stalled_leader(&self, id: MemberId, length: Duration) -> Leader {
        Leader { id, commit: length, write: Duration::ZERO, inherited: self.0.lock().inherited }
    }

    pub fn choose(&self, mut leader: Leader, others: &[Voter]) -> Option<Faster> {
        let mut state = self.0.lock();
        if !state.has_been_fast {
            let earlier = others.iter().filter_map(|voter| voter.slow_commit).max();
            state.inherited = state.inherited.max(earlier);
            leader.inherited = state.inherited;
        }
        drop(state);
        tracing::trace!(?leader, ?others, "looking for a faster leader");
        let (successor, expected) = choice::faster_successor(&leader, others)?;
        Some(Faster { successor, commit: leader.commit, expected })
    }

    pub fn recent_handover(&self) -> Option<SlowHandover> {
        let (at, commit) = self.0.lock().handover?;
        (at.elapsed() < HANDOVER_MEMORY).then(|| SlowHandover {
            age_ms: at.elapsed().as_millis() as u64,
            commit_us: micros(commit),
        })
    }
}

pub fn voter(id: MemberId, latency: &Latency) -> Voter {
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

pub fn micros(duration: Duration) -> u64 {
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
        let mut id = 0;
        let mut minutes = Vec::new();
        for second in (0..4 * 3_600).step_by(2) {
            tokio::time::advance(2_000 * MS).await;
            let own = &members[id as usize];
            let (commit, write) = leading_ms(second / 60);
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
