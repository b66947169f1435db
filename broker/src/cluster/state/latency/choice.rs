//! Decides whether another voter would commit far faster than the leader, as a pure function of their measurements.
//!
//! A leader's commit time is measured, and a follower's can only be estimated. The estimate misses costs that come with
//! the role, such as serving the clients or filling a narrow link. Two rules keep those from passing the leadership
//! round and round:
//!
//! - A member that has handed over is expected to be as slow as it was, for as long as it reports that.
//! - A successor that has been slow from the start shows that the role is the cause. It stays for its whole term, unless
//!   its own disk explains why it is slow, or it becomes far slower than its predecessors were.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::shard::member::MemberId;

/// Commits that are faster than this are not worth a handover, which interrupts every client.
pub const SLOW_MIN: Duration = Duration::from_millis(100);
/// One time is far worse than another if it is at least this many times as long.
const FACTOR: u32 = 4;
/// A voter that lacks more committed entries than this is catching up, and would lose an election however fast it is.
const LAG_MAX: u64 = 64;

/// The measurements of a leader.
#[derive(Copy, Clone, Debug)]
pub struct Leader {
    pub id: MemberId,
    /// The time that its commits have kept needing.
    pub commit: Duration,
    /// The duration of its last write to its own disk.
    pub write: Duration,
    /// The time of its predecessors' commits, if they handed over because of that and it did not help.
    pub inherited: Option<Duration>,
}

/// The measurements of a voter.
#[derive(Clone, Debug)]
pub struct Voter {
    pub id: MemberId,
    /// The time in which it stores an entry. `None` if it is down, cannot store entries, or does not report that.
    pub store: Option<Duration>,
    /// The time of a request to each member that it reaches.
    pub round_trips: BTreeMap<MemberId, Duration>,
    /// The time of its commits, if it has recently handed over because of them.
    pub slow_commit: Option<Duration>,
    /// Whether its data is intact and its disk has space.
    pub may_lead: bool,
    /// The number of committed entries that it has not confirmed. Only the leader knows that.
    pub lag: u64,
}

/// Returns the voter to which the leader should hand over, and the expected time of its commits. `others` are all voters
/// but the leader.
pub fn faster_successor(leader: &Leader, others: &[Voter]) -> Option<(MemberId, Duration)> {
    let is_own_disk = leader.write * FACTOR >= leader.commit;
    let is_as_before = |before| !is_far_worse(leader.commit, before);
    if !is_own_disk && leader.inherited.is_some_and(is_as_before) {
        return None;
    }
    let candidates = others.iter().filter(|it| it.may_lead && it.lag == 0);
    let expected = |voter: &Voter| Some((voter.id, expected_commit(voter, leader, others)?));
    let best = candidates.filter_map(expected).min_by_key(|&(_, time)| time);
    best.filter(|&(_, time)| is_far_worse(leader.commit, time))
}

/// Returns whether `others`, which are all voters but the leader, could elect one of themselves and commit without it.
pub fn could_commit_alone(others: &[Voter]) -> bool {
    let working = || others.iter().filter(|voter| voter.store.is_some());
    let reaches = |from: &Voter, to: &Voter| from.round_trips.contains_key(&to.id);
    working().filter(|voter| voter.may_lead).any(|candidate| {
        let linked = working().filter(|it| reaches(candidate, it) && reaches(it, candidate));
        linked.count() >= others.len().div_ceil(2)
    })
}

/// Returns whether `voter` is far slower than one of `others`, which should therefore lead in its place.
pub fn is_outpaced(voter: &Voter, others: &[Voter]) -> bool {
    let rivals = others.iter().filter(|it| it.id != voter.id && it.may_lead);
    let rivals = rivals.filter(|it| it.lag <= LAG_MAX);
    let best = rivals.filter_map(own_share).min();
    (own_share(voter).zip(best)).is_some_and(|(own, best)| is_far_worse(own, best))
}

/// Estimates the commits of `candidate`, which need its own write and those of enough others to make a majority.
fn expected_commit(candidate: &Voter, leader: &Leader, others: &[Voter]) -> Option<Duration> {
    let followers = others.iter().filter(|voter| voter.id != candidate.id);
    // Whatever slows the leader may slow it as a follower too.
    let stores =
        followers.map(|voter| (voter.id, voter.store)).chain([(leader.id, Some(leader.commit))]);
    let mut replies: Vec<_> =
        stores.filter_map(|(id, store)| Some(store? + *candidate.round_trips.get(&id)?)).collect();
    replies.sort_unstable();
    let needed = others.len().div_ceil(2);
    Some(own_share(candidate)?.max(*replies.get(needed - 1)?))
}

/// Returns the time that the commits of `voter` would need even if all other members were fast.
fn own_share(voter: &Voter) -> Option<Duration> {
    let nearest = voter.round_trips.values().min().copied();
    let at_least = nearest.max(voter.slow_commit).unwrap_or_default();
    Some(voter.store?.max(at_least))
}

fn is_far_worse(time: Duration, other: Duration) -> bool {
    time >= SLOW_MIN && time >= other * FACTOR
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns the voters from 1 on, with these times to store an entry, and round trips of 1 ms. The leader is 0.
    fn voters(stores_ms: &[u32]) -> Vec<Voter> {
        let ids = || (0..=stores_ms.len() as u64).map(MemberId);
        let voter = |(id, &ms): (MemberId, &u32)| Voter {
            id,
            store: Some(ms * MS),
            round_trips: ids().filter(|&to| to != id).map(|to| (to, MS)).collect(),
            slow_commit: None,
            may_lead: true,
            lag: 0,
        };
        ids().skip(1).zip(stores_ms).map(voter).collect()
    }

    fn leader(commit_ms: u32) -> Leader {
        Leader { id: MemberId(0), commit: commit_ms * MS, write: MS, inherited: None }
    }

    fn successor(leader: Leader, others: &[Voter]) -> Option<u64> {
        faster_successor(&leader, others).map(|(id, _)| id.0)
    }

    #[test]
    fn a_leader_hands_over_only_if_it_is_slow_and_far_slower_than_another() {
        let after = |commit_ms, stores_ms| successor(leader(commit_ms), &voters(stores_ms));
        assert_eq!(after(1_500, &[9, 2]), Some(1));
        assert_eq!(after(100, &[2, 2]), Some(1));
        assert_eq!(after(99, &[2, 2]), None);
        assert_eq!(after(1_500, &[400, 400]), None);
        assert_eq!(after(1_500, &[1_500, 1_500]), None);
        assert_eq!(after(1_500, &[]), None);
    }

    #[test]
    fn a_fast_voter_takes_over_only_if_a_majority_is_fast() {
        let after = |stores_ms| successor(leader(1_500), &voters(stores_ms));
        assert_eq!(after(&[2]), None);
        assert_eq!(after(&[2, 1_500]), None);
        assert_eq!(after(&[2, 2, 1_500]), None);
        assert_eq!(after(&[1_500, 2, 2, 1_500]), None);
        assert_eq!(after(&[1_500, 2, 2, 2]), Some(2));
    }

    #[test]
    fn a_voter_without_measurements_neither_takes_over_nor_counts_as_fast() {
        let mut others = voters(&[2, 2]);
        others[0].store = None;
        assert_eq!(successor(leader(1_500), &others), None);
        assert!(!others.iter().any(|voter| is_outpaced(voter, &others)));
    }

    #[test]
    fn the_others_could_commit_alone_only_as_a_majority_whose_links_work_both_ways() {
        let after = |count, change: fn(&mut [Voter])| {
            let mut others = voters(&vec![2; count]);
            change(&mut others);
            could_commit_alone(&others)
        };
        let unchanged = [0, 1, 2, 3, 4].map(|count| after(count, |_| ()));
        assert_eq!(unchanged, [false, false, true, true, true]);
        let one_down = [2, 3, 4].map(|count| after(count, |all| all[0].store = None));
        assert_eq!(one_down, [false, false, true]);
        assert!(!after(2, |all| all[0].round_trips.clear()));
    }

    #[test]
    fn a_voter_that_may_not_lead_still_helps_another() {
        let mut others = voters(&[2, 2]);
        others[0].may_lead = false;
        assert_eq!(successor(leader(1_500), &others), Some(2));
    }

    #[test]
    fn a_fast_voter_that_is_catching_up_displaces_no_other() {
        let with_lag = |lag| {
            let mut others = voters(&[150, 2]);
            others[1].lag = lag;
            others
        };
        let displaces = |others: Vec<Voter>| is_outpaced(&others[0], &others);
        assert!(displaces(with_lag(LAG_MAX)));
        assert!(!displaces(with_lag(LAG_MAX + 1)));

        let mut others = voters(&[2, 2]);
        others[0].lag = 1;
        assert_eq!(successor(leader(1_500), &others), Some(2));
    }

    #[test]
    fn only_the_links_that_the_successor_would_need_count() {
        let with_delays = |is_slow: fn(MemberId) -> bool| {
            let mut others = voters(&[2, 2]);
            let links = others.iter_mut().flat_map(|voter| &mut voter.round_trips);
            for (_, time) in links.filter(|(to, _)| is_slow(**to)) {
                *time = 300 * MS;
            }
            successor(leader(300), &others)
        };
        assert_eq!(with_delays(|to| to.0 == 0), Some(1));
        assert_eq!(with_delays(|to| to.0 != 0), None);
        assert_eq!(with_delays(|_| true), None);
    }

    #[test]
    fn a_member_that_has_handed_over_gets_the_leadership_back_only_from_a_far_worse_one() {
        let mut others = voters(&[2, 2]);
        others[0].slow_commit = Some(300 * MS);
        assert_eq!(successor(leader(300), &others), Some(2));
        others[1].slow_commit = Some(400 * MS);
        assert_eq!(successor(leader(300), &others), None);
        assert_eq!(successor(leader(1_500), &others), Some(1));
    }

    #[test]
    fn a_handover_that_did_not_help_is_not_followed_by_another() {
        let mut new = leader(300);
        let mut others = voters(&[2, 2, 2, 2]);
        assert_eq!(successor(new, &others), Some(1));
        others[0].slow_commit = Some(300 * MS);
        new.inherited = Some(300 * MS);
        assert_eq!(successor(new, &others), None);
        new.write = 290 * MS;
        assert_eq!(successor(new, &others), Some(2));
    }

    #[test]
    fn a_voter_gives_way_only_to_a_far_faster_one_that_may_lead() {
        let outpaced = |all: &[Voter]| Vec::from_iter(all.iter().map(|it| is_outpaced(it, all)));
        assert_eq!(outpaced(&voters(&[1_500, 2])), [true, false]);
        assert_eq!(outpaced(&voters(&[1_500, 900])), [false, false]);
        assert_eq!(outpaced(&voters(&[50, 2])), [false, false]);
        let mut all = voters(&[2, 2]);
        all[0].slow_commit = Some(300 * MS);
        assert_eq!(outpaced(&all), [true, false]);
        all[1].may_lead = false;
        assert_eq!(outpaced(&all), [false, false]);
    }
}
