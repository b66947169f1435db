//! When members campaign and vote, and what that assumes of openraft.

use openraft::raft::VoteRequest;
use tokio::time::sleep;

use super::world::{EVENTUALLY, World, throughout, until};
use super::{MS, SECOND, T};
use crate::cluster::leading::election;
use crate::cluster::peer::messages::Ballot;
use crate::cluster::raft::convert;
use crate::shard::member::Vote;

#[tokio::test(start_paused = true)]
async fn a_crashed_leader_is_replaced_after_about_two_election_timeouts() {
    let mut world = World::of(3).await;
    let mut terms_needed = Vec::new();
    for _ in 0..3 {
        let old = world.leader_among(&[0, 1, 2]).await;
        let term = world.term(old);
        world.crash(old).await;
        let has_leader = || (0..3).any(|host| world.is_serving(host));
        throughout(T, "nobody serves", || !has_leader()).await;
        // This allows for one split vote. Raft's own timers would take 30 T.
        until(4 * T, "another member serves", has_leader).await;
        world.start(old).await;
        terms_needed.push(world.commit_on_all(&[0, 1, 2]).await.term - term);
    }
    // If voters kept Raft's lease, the first campaign would always fail.
    assert!(terms_needed.contains(&1), "{terms_needed:?}");
}

/// `election::respond` rests on this: Raft holds its lease against every candidate, except for a claimed transfer.
#[tokio::test(start_paused = true)]
async fn a_voter_waives_rafts_lease_only_once_its_leader_is_silent() {
    let world = World::of(3).await;
    let voter = world.node(1);
    let ballot = |is_pre_vote| Ballot {
        vote: Vote {
            term: world.term(0) + 1,
            candidate: world.node(2).context.id,
            is_elected: false,
        },
        last: voter.context.last_entry(),
        is_pre_vote,
        is_transfer: false,
    };
    let grants = async |ballot| election::respond(&voter, &ballot).await.unwrap().vote_granted;
    assert!(!grants(ballot(true)).await && !grants(ballot(false)).await);

    world.network.partition(&[1], &[0, 2]);
    sleep(2 * T).await;
    let Ballot { vote, last, .. } = ballot(false);
    let plain = VoteRequest::new(convert::raft_vote(vote), last.map(convert::log_id));
    assert!(!voter.raft.pre_vote(plain.clone()).await.unwrap().vote_granted);
    assert!(!voter.raft.vote(plain).await.unwrap().vote_granted);
    let behind = |is_pre_vote| Ballot { last: None, ..ballot(is_pre_vote) };
    assert!(!grants(behind(true)).await && !grants(behind(false)).await);
    assert!(grants(ballot(true)).await);
    assert_eq!(world.term(1), world.term(0));
    assert!(grants(ballot(false)).await);
    assert_eq!(voter.context.vote(), Some(vote));

    // The waiver never gives a second vote in one term.
    sleep(2 * T).await;
    let mut rival = ballot(false);
    rival.vote.candidate = world.node(0).context.id;
    assert!(!grants(rival).await);
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_loses_only_its_leader_starts_no_election() {
    let world = World::of(3).await;
    let term = world.term(0);
    let is_calm = || world.is_serving(0) && (0..3).all(|host| world.term(host) == term);
    world.network.cut(&[0], &[2]);
    // This outlasts Raft's own timers.
    throughout(22 * SECOND, "the leader stays", is_calm).await;
    world.network.heal();
    world.commit_on_all(&[0, 1, 2]).await;
    assert!(is_calm());
}

#[tokio::test(start_paused = true)]
async fn a_member_that_has_missed_entries_leaves_the_election_to_the_other() {
    let mut world = World::of(3).await;
    world.network.partition(&[2], &[0, 1]);
    let entry = world.commit_on_all(&[0, 1]).await;
    sleep(3 * T).await;
    world.crash(0).await;
    world.network.heal();
    assert_eq!(world.leader_among(&[1, 2]).await, 1);
    assert_eq!(world.term(1), entry.term + 1);
}

#[tokio::test(start_paused = true)]
async fn disks_that_are_slower_than_the_election_timeout_do_not_restart_the_election() {
    let mut world = World::of(3).await;
    (0..3).for_each(|host| world.disk(host).set_write_time(3 * T));
    let before = world.commit_on_all(&[0, 1, 2]).await;
    assert!(world.is_serving(0));
    world.crash(0).await;
    let after = world.commit_on_all(&[1, 2]).await;
    assert!(after.term <= before.term + 2, "{before:?}, {after:?}");
}

#[tokio::test(start_paused = true)]
async fn members_whose_round_trip_exceeds_the_election_timeout_elect_a_leader_and_keep_it() {
    let mut world = World::of(3).await;
    world.network.set_round_trip(800 * MS);
    // The estimates of the round trip need time to follow.
    sleep(10 * SECOND).await;
    let old = world.leader_among(&[0, 1, 2]).await;
    world.crash(old).await;
    let rest = [(old + 1) % 3, (old + 2) % 3];
    let entry = world.commit_on_all(&rest).await;
    let is_calm = || rest.iter().all(|&host| world.term(host) == entry.term);
    throughout(15 * SECOND, "the leader stays", is_calm).await;
}

/// This rests on `allow_log_reversion`. Without it the leader panics, or never sends the entries again.
#[tokio::test(start_paused = true)]
async fn a_leader_sends_entries_again_to_a_follower_whose_repair_has_shortened_its_log() {
    let mut world = World::of(3).await;
    let shorter = world.snapshot(2);
    world.commit_on_all(&[0, 1, 2]).await;
    let entry = world.commit_on_all(&[0, 1, 2]).await;
    world.crash(2).await;
    world.restore(2, shorter);
    world.start(2).await;
    let repaired = world.node(2);
    *repaired.context.forgotten.lock() = Some(entry);
    assert!(!world.has(2, entry));

    let is_repaired = || repaired.context.forgotten.lock().is_none();
    until(EVENTUALLY, "it catches up", is_repaired).await;
    assert!(world.has(2, entry));
    assert_eq!(world.commit_on_all(&[0, 1, 2]).await.term, entry.term);
    world.assert_running(&[0, 1, 2]);
}
