//! A member whose state differs from the majority's neither serves nor sends copies, until it is repaired or an operator
//! accepts its state.

use tokio::time::sleep;

use super::network::Place;
use super::world::{EVENTUALLY, World, throughout, until};
use super::{SECOND, T};
use crate::cluster::repair::divergence;

#[tokio::test(start_paused = true)]
async fn a_diverged_member_does_not_serve_after_a_restart_and_a_clean_scrub() {
    let mut world = World::of(3).await;
    // The cluster cannot spare a second member, so no repair begins.
    world.crash(2).await;
    outvote(&world, &[0]).await;
    world.leader_among(&[1]).await;
    world.crash(0).await;
    world.start(0).await;
    world.commit_on_all(&[0, 1]).await;

    let odd = world.node(0);
    odd.context.scrub_now.notify_one();
    world.node(1).successor.send_replace(Some(odd.context.id));
    let is_unfit = || !world.is_serving(0) && odd.context.needs_repair();
    throughout(10 * T, "it awaits its repair", is_unfit).await;
    world.leader_among(&[1]).await;
}

#[tokio::test(start_paused = true)]
async fn two_diverged_voters_wait_calmly_and_unready_for_the_third() {
    let mut world = two_diverged_and_one_down().await;
    let term = world.term(0);
    let waits = |host| {
        let leader = world.node(host).routing.borrow().members.leader.clone();
        !world.is_serving(host) && leader.is_none() && world.term(host) == term
    };
    throughout(6 * T, "both wait", || waits(0) && waits(1)).await;
    world.start(2).await;
    world.leader_among(&[2]).await;
}

#[tokio::test(start_paused = true)]
async fn an_operator_can_accept_the_state_of_either_diverged_voter() {
    for chosen in [0, 1] {
        let mut world = two_diverged_and_one_down().await;
        world.crash(chosen).await;
        let data = world.snapshot(chosen);
        std::fs::remove_file(data.join("cluster/outvoted")).unwrap();
        world.restore(chosen, data);
        world.start(chosen).await;
        world.commit_on_all(&[0, 1]).await;
        let stays = || world.is_serving(chosen) && !world.is_serving(1 - chosen);
        throughout(3 * T, "the chosen one serves", stays).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_cluster_can_be_recovered_from_a_diverged_member() {
    let mut world = two_diverged_and_one_down().await;
    world.crash(0).await;
    world.crash(1).await;
    world.recover(0);
    assert!(!world.snapshot(0).join("cluster/outvoted").exists());
    world.start(0).await;
    world.commit_on_all(&[0]).await;
}

#[tokio::test(start_paused = true)]
async fn a_diverged_leader_sends_no_copy() {
    let mut world = World::of(3).await;
    let data = world.admit(3).await;
    world.crash(2).await;
    outvote(&world, &[0, 1]).await;
    let learner = world.add(data, Place::at(3)).await;
    let is_empty = || world.applied(learner).is_none();
    throughout(8 * SECOND, "the learner gets nothing", is_empty).await;
    world.start(2).await;
    until(EVENTUALLY, "it gets a copy", || world.applied(learner).is_some()).await;
}

async fn two_diverged_and_one_down() -> World {
    let mut world = World::of(3).await;
    world.crash(2).await;
    outvote(&world, &[0, 1]).await;
    world
}

/// Marks each host as diverged, as if a majority had a different digest, and waits until the other members know.
async fn outvote(world: &World, hosts: &[usize]) {
    for &host in hosts {
        divergence::mark(&world.node(host), 1).await;
    }
    sleep(4 * SECOND).await;
}
