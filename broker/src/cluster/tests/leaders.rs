//! When a leader stops serving, and when it must not.

use tokio::time::sleep;

use super::world::{World, throughout, until};
use super::{MS, SECOND, T};

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_cut_off_commits_nothing_and_stops_serving() {
    let world = World::of(3).await;
    world.network.partition(&[0], &[1, 2]);
    assert_eq!(world.try_commit(0, T).await, None);
    let uncommitted = world.node(0).context.last_entry().unwrap();
    until(4 * T, "it stops serving", || !world.is_serving(0)).await;
    let entry = world.commit_on_all(&[1, 2]).await;

    world.network.heal();
    assert_eq!(world.commit_on_all(&[0, 1, 2]).await.term, entry.term);
    assert!(world.has(0, entry) && !world.has(0, uncommitted));
    world.assert_running(&[0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_can_send_but_not_receive_is_replaced() {
    let world = World::of(3).await;
    world.network.cut(&[1, 2], &[0]);
    let is_replaced = || !world.is_serving(0) && (world.is_serving(1) || world.is_serving(2));
    until(10 * T, "another member serves", is_replaced).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_one_follower_of_four_makes_way_for_a_member_that_reaches_a_majority() {
    let mut world = World::of(5).await;
    world.crash(4).await;
    // Host 1 goes on hearing the leader, and the other two need its vote.
    world.network.partition(&[0], &[2, 3]);
    let is_replaced = || (1..4).any(|host| world.is_serving(host));
    until(14 * T, "another member serves", is_replaced).await;
}

#[tokio::test(start_paused = true)]
async fn the_last_follower_of_four_names_no_leader_until_a_majority_is_back() {
    let mut world = World::of(5).await;
    for host in 2..5 {
        world.crash(host).await;
    }
    let follower = world.node(1);
    let has_leader = || follower.health.borrow().leader.is_some();
    sleep(4 * T + 2 * SECOND).await;
    throughout(10 * T, "it names no leader", || !has_leader()).await;
    world.start(2).await;
    until(20 * T, "it names a leader", has_leader).await;
}

#[tokio::test(start_paused = true)]
async fn a_short_outage_of_the_network_ends_no_epoch() {
    let world = World::of(3).await;
    let serving = || world.node(0).routing.borrow().serving;
    let epoch = serving();
    world.network.partition(&[0, 1, 2], &[0, 1, 2]);
    sleep(T).await;
    world.network.heal();
    throughout(6 * T, "the epoch goes on", || serving() == epoch).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_resigns_is_replaced_without_a_timeout() {
    let world = World::of(3).await;
    let term = world.term(0);
    let began = tokio::time::Instant::now();
    world.member(0).hand_over().await;
    let leader = world.leader_among(&[1, 2]).await;
    assert!(began.elapsed() < T / 2, "{:?}", began.elapsed());
    assert_eq!((world.term(leader), world.is_serving(0)), (term + 1, false));
}

#[tokio::test(start_paused = true)]
async fn a_handover_to_a_member_that_has_just_crashed_ends_with_a_leader() {
    let mut world = World::of(3).await;
    let term = world.term(0);
    let successor = world.node(1).context.id;
    world.crash(1).await;
    world.node(0).successor.send_replace(Some(successor));
    let has_leader = || [0, 2].iter().any(|&it| world.is_serving(it) && world.term(it) > term);
    until(8 * T, "a member serves in a new term", has_leader).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_hands_over_although_its_heartbeats_go_on() {
    let world = World::of(3).await;
    world.disk(0).hang();
    let is_replaced = || !world.is_serving(0) && (world.is_serving(1) || world.is_serving(2));
    until(5 * SECOND, "another member serves", is_replaced).await;
    world.disk(0).resume();
    world.commit_on_all(&[0, 1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_keeps_its_term_when_a_tenth_of_the_packets_is_lost() {
    let world = World::of(3).await;
    let term = world.term(0);
    world.network.set_round_trip(10 * MS);
    world.network.set_loss_percent(10);
    for _ in 0..20 {
        let entry = world.try_commit(0, 5 * SECOND).await;
        assert_eq!(entry.map(|entry| entry.term), Some(term));
        sleep(T).await;
    }
}
