//! A leader that has the choice does not rely on a member that is catching up, and goes on serving meanwhile.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::world::{World, throughout, until};
use super::{MS, SECOND, T};
use crate::cluster::forming::membership;
use crate::cluster::peer::messages::Reply;
use crate::cluster::peer::transport::Lane;
use crate::cluster::repair::permit;

#[tokio::test(start_paused = true)]
async fn a_transfer_to_a_member_that_is_behind_is_refused_until_it_has_caught_up() {
    let world = with_host_2_behind().await;
    let leader = world.node(0);
    let transfer = || membership::transfer(&leader, Some("host2"));
    let (refused, ()) = tokio::join!(transfer(), assert_goes_on_serving(&world, 8 * SECOND));
    let error = refused.unwrap_err();
    assert!(error.message.contains("host2 is still catching up"), "{error}");

    let heal = async {
        sleep(SECOND).await;
        world.network.heal();
    };
    let (accepted, ()) = tokio::join!(transfer(), heal);
    accepted.unwrap();
    until(T, "it serves", || world.is_serving(2)).await;
}

#[tokio::test(start_paused = true)]
async fn a_transfer_is_given_up_if_the_successor_falls_behind_before_it_begins() {
    let world = World::of(3).await;
    let leader = world.node(0);
    let reply = leader.pending_replies.subscribe();
    membership::transfer(&leader, Some("host2")).await.unwrap();
    hold_back_host_2(&world).await;
    drop(reply);
    assert_goes_on_serving(&world, 8 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_keeps_up_can_take_over_although_it_never_has_the_last_entry() {
    let world = World::of(3).await;
    world.disk(2).set_write_time(30 * MS);
    let leader = world.node(0);
    let load = async {
        while world.is_serving(0) {
            world.try_commit(0, SECOND).await;
            sleep(30 * MS).await;
        }
    };
    let transfer = async {
        sleep(2 * SECOND).await;
        membership::transfer(&leader, Some("host2")).await.unwrap();
    };
    tokio::join!(load, transfer);
    until(T, "it serves", || world.is_serving(2)).await;
}

#[tokio::test(start_paused = true)]
async fn no_voter_is_removed_or_stops_for_a_repair_if_the_majority_then_needs_one_that_is_behind() {
    let world = with_host_2_behind().await;
    let leader = world.node(0);
    assert!(matches!(permit(&leader, world.node(1).context.id), Reply::Refused(_)));
    for name in ["host0", "host1"] {
        let removal = membership::remove(&leader, name, false);
        let (refused, ()) = tokio::join!(removal, assert_goes_on_serving(&world, 6 * SECOND));
        let error = refused.unwrap_err();
        assert!(error.message.contains("host2 is still catching up"), "{error}");
    }
    membership::remove(&leader, "host2", false).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_shuts_down_prefers_a_corrupt_member_to_one_that_is_behind() {
    let world = with_host_2_behind().await;
    world.node(1).context.set_corrupt(true).await;
    sleep(T).await;
    let began = Instant::now();
    world.member(0).hand_over().await;
    assert_eq!(world.leader_among(&[1, 2]).await, 1);
    assert!(began.elapsed() < T / 2, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_leader_serves_until_an_intact_member_has_caught_up() {
    let world = with_host_2_behind().await;
    for host in [1, 0] {
        world.node(host).context.set_corrupt(true).await;
        sleep(T).await;
    }
    assert_goes_on_serving(&world, 6 * SECOND).await;
    world.network.heal();
    until(10 * SECOND, "the intact member serves", || world.is_serving(2)).await;
}

async fn with_host_2_behind() -> World {
    let world = World::of(3).await;
    hold_back_host_2(&world).await;
    let leader = world.node(0);
    let behind = world.node(2).context.id;
    throughout(4 * T, "it responds", || leader.is_alive(behind)).await;
    world
}

/// Lets only heartbeats reach host 2, and commits an entry without it. A test can only write small entries, so this
/// closes the connection for them, whose handshakes then fail.
async fn hold_back_host_2(world: &World) {
    world.network.narrow(&[0], &[2]);
    let connection =
        world.node(0).context.transport.existing(world.node(2).context.id, Lane::Entries);
    connection.unwrap().close(0u32.into(), b"");
    world.try_commit(0, SECOND).await.unwrap();
}

async fn assert_goes_on_serving(world: &World, length: Duration) {
    let serving = || world.node(0).routing.borrow().serving;
    let epoch = serving();
    assert!(epoch.is_some());
    throughout(length, "the epoch goes on", || serving() == epoch).await;
    world.try_commit(0, T).await.expect("the leader commits");
}
