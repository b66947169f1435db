//! A leader whose heartbeats arrive and whose entries do not is replaced, but only if that can help.

use std::time::Duration;

use tokio::time::sleep;

use super::world::{World, throughout, until};
use super::{SECOND, T};
use crate::cluster::peer::transport::Lane;

/// A stall counts after 5 s, and the election takes a few timeouts.
const REPLACED_WITHIN: Duration = Duration::from_secs(10);

#[tokio::test(start_paused = true)]
async fn a_leader_whose_large_packets_are_lost_is_replaced_and_leads_no_more() {
    for voters in [3, 5] {
        let world = World::of(voters).await;
        let others = Vec::from_iter(1..voters);
        sleep(2 * SECOND).await;
        world.network.narrow(&[0], &others);
        stall(&world, 0).await;
        let is_replaced = || !world.is_serving(0) && others.iter().any(|&it| world.is_serving(it));
        until(REPLACED_WITHIN, "another member serves", is_replaced).await;
        let entry = world.commit_on_all(&others).await;
        assert_term_lasts(&world, &others).await;

        world.network.heal();
        let all = Vec::from_iter(0..voters);
        assert_eq!(world.commit_on_all(&all).await.term, entry.term);
        world.assert_running(&all);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_leader_is_replaced_by_a_founder_that_has_never_stored_an_entry() {
    let world = World::of(3).await;
    sleep(2 * SECOND).await;
    world.network.narrow(&[1], &[0, 2]);
    let successor = world.node(1).context.id;
    world.node(0).successor.send_replace(Some(successor));
    let has_won = || world.node(1).leading_term().is_some();
    until(2 * T, "the handover succeeds", has_won).await;
    let is_replaced = || world.is_serving(0) || world.is_serving(2);
    until(REPLACED_WITHIN, "another member serves", is_replaced).await;
    world.commit_on_all(&[0, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn a_stalled_leader_stays_if_no_majority_could_commit_without_it() {
    let faults: [fn(&World); 4] = [
        |world| world.network.narrow(&[0, 1, 2], &[0, 1, 2]),
        |world| world.network.narrow(&[0, 1], &[0, 1, 2]),
        |world| world.network.narrow(&[0, 1, 2], &[1, 2]),
        |world| world.network.partition(&[1], &[2]),
    ];
    for fault in faults {
        let world = World::of(3).await;
        sleep(2 * SECOND).await;
        world.network.narrow(&[0], &[1, 2]);
        fault(&world);
        stall(&world, 0).await;
        assert_term_lasts(&world, &[0, 1, 2]).await;
        assert_eq!(world.node(0).latencies.handovers(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_waits_for_its_followers_disks_stays() {
    let world = World::of(3).await;
    sleep(2 * SECOND).await;
    let term = world.term(0);
    for host in [1, 2] {
        world.disk(host).hang();
    }
    assert_eq!(world.try_commit(0, T).await, None);
    assert_term_lasts(&world, &[0, 1, 2]).await;
    for host in [1, 2] {
        world.disk(host).resume();
    }
    assert_eq!(world.commit_on_all(&[0, 1, 2]).await.term, term);
    assert_eq!(world.node(0).latencies.handovers(), 0);
}

/// Gives a leader with narrow links an entry that it cannot send. A test can only write small entries, so this closes the
/// connections for them, whose handshakes then fail.
async fn stall(world: &World, leader: usize) {
    let node = world.node(leader);
    for id in node.metrics().membership_config.voter_ids() {
        if let Some(connection) = node.context.transport.existing(id, Lane::Entries) {
            connection.close(0u32.into(), b"");
        }
    }
    assert_eq!(world.try_commit(leader, T).await, None);
}

async fn assert_term_lasts(world: &World, hosts: &[usize]) {
    let term = world.term(hosts[0]);
    let is_calm = || hosts.iter().all(|&host| world.term(host) == term);
    throughout(15 * SECOND, "no election is held", is_calm).await;
}
