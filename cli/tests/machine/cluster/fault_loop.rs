//! Subjects a cluster under load to every fault, in a seeded order.
//!
//! Each fault function injects its fault, checks that the cluster goes on acknowledging if a majority is left and
//! otherwise says why it does not, and removes the fault again. The loop then waits for all members to recover, and
//! records the leader's state.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

use rustix::process::Signal;

use super::corruption::{Damage, corrupt_segment, corrupt_snapshot, corrupt_two_members};
use super::host_faults;
use super::members::{Cluster, Hosting, MEMBERS, log};
use super::membership::{found_after_a_kill, replace_with_kills};
use super::progress::{expect_explanation, expect_service, mark_logs};
use super::world::ClusterWorld;
use crate::machine::load::Rng;
use crate::machine::{repeat, soak_seconds};

/// A fault's name in the printed counts, and its function, which gets the current leader.
type Fault = (&'static str, fn(&mut ClusterWorld, usize));

const QUICK_FAULTS: &[Fault] = &[
    ("leader_kills", kill_leader),
    ("leader_pauses", pause_leader),
    ("power_cuts_of_one", cut_power_of_one),
    ("power_cuts_of_all", cut_power_of_all),
    ("power_cuts_beside_a_pause", cut_power_beside_a_pause),
    ("full_partitions", isolate_leader),
    ("one_way_partitions", cut_one_way),
    ("bridge_partitions", cut_to_a_bridge),
    ("lost_majorities", lose_majority),
    ("full_leader_disks", fill_disk),
    ("full_follower_disks", |world, leader| on_follower(world, leader, fill_disk)),
    ("hung_leader_disks", hang_disk),
    ("hung_follower_disks", |world, leader| on_follower(world, leader, hang_disk)),
    ("flipped_segment_bits", |world, _| corrupt_segment(world, Damage::FlipBit)),
    ("truncated_segments", |world, _| corrupt_segment(world, Damage::Truncate)),
    ("flipped_snapshot_bits", |world, _| corrupt_snapshot(world, Damage::FlipBit)),
    ("truncated_snapshots", |world, _| corrupt_snapshot(world, Damage::Truncate)),
    ("corruptions_of_two_members", corrupt_two_members),
    ("interrupted_replacements", replace_with_kills),
];

/// These take longer, and need [`Hosting::Separate`].
const HOST_FAULTS: &[Fault] = &[
    ("slow_links", host_faults::slow_links),
    ("slow_disks", host_faults::slow_disks),
    ("dead_first_name_servers", host_faults::dead_first_name_server),
    ("dead_name_servers", host_faults::dead_name_servers),
    ("wrong_clocks", host_faults::wrong_clock),
    ("wiped_members", host_faults::wipe_member),
    ("wiped_first_seeds", host_faults::wipe_first_seed),
];

/// Worlds alternate between these values of `cluster.catch_up_bytes`. With the first, most outages end with single
/// entries. With the second, many end with a copy of the log.
const CATCH_UP_BYTES: [u64; 2] = [16 << 20, 2 << 20];
/// Long enough for the followers to begin an election.
const ELECTION: Duration = Duration::from_millis(1_100);

#[test]
#[ignore = "needs root and a dedicated machine; .ci/machine runs it"]
fn a_cluster_loses_and_duplicates_nothing_acknowledged_under_any_fault() {
    let mut counts = BTreeMap::<&str, u64>::new();
    let chosen = chosen_faults();
    let is_of_hosts = |(name, _): &Fault| HOST_FAULTS.iter().any(|(other, _)| other == name);
    let hosting = if chosen.iter().any(is_of_hosts) { Hosting::Separate } else { Hosting::Shared };
    repeat(1, |seed| {
        log(&format!("cluster with seed {seed}"));
        let mut cluster = Cluster::empty(CATCH_UP_BYTES[seed as usize % 2], hosting);
        let mut rng = Rng(seed);
        found_after_a_kill(&mut cluster, &mut rng);
        *counts.entry("interrupted_inits").or_default() += 1;
        let mut world = ClusterWorld::new(cluster, rng);
        let mut faults = chosen.clone();
        while !faults.is_empty() {
            let (name, inject) = faults.swap_remove(world.rng.below(faults.len() as u64) as usize);
            world.wait_for_progress();
            let leader = world.cluster.leader();
            world.sleep_up_to(90);
            log(&format!("{name}; member {leader} leads"));
            inject(&mut world, leader);
            world.load.kill_per_process_client();
            log("the fault is over");
            world.cluster.wait_until_healthy();
            log("all members have recovered");
            world.record_state();
            *counts.entry(name).or_default() += 1;
        }
        log("final checks");
        let recorder = world.load.recorder.clone();
        *counts.entry("leader_epochs").or_default() += world.finish_and_check();
        *counts.entry("acknowledged_publishes").or_default() += recorder.counts().accepted;
        *counts.entry("logs_verified").or_default() += MEMBERS as u64;
    });
    for (name, count) in counts {
        println!("durability: cluster_{name} {count}");
    }
}

/// Returns the faults and the groups of them that `MILLPOND_MACHINE_FAULTS` lists. Without it, a single pass has the
/// quick ones, and a run for a given time has all.
fn chosen_faults() -> Vec<Fault> {
    let default = soak_seconds().map_or("quick", |_| "all");
    let list = std::env::var("MILLPOND_MACHINE_FAULTS").unwrap_or_else(|_| default.to_owned());
    let all = [QUICK_FAULTS, HOST_FAULTS].concat();
    let named = |word: &str| match (word, all.iter().find(|(name, _)| *name == word)) {
        ("all", _) => all.clone(),
        ("quick", _) => QUICK_FAULTS.to_vec(),
        ("hosts", _) => HOST_FAULTS.to_vec(),
        (_, Some(fault)) => vec![*fault],
        (_, None) => {
            let names: Vec<_> = all.iter().map(|(name, _)| name).collect();
            panic!(
                "MILLPOND_MACHINE_FAULTS has {word:?}; use all, quick, hosts or any of {names:?}"
            )
        }
    };
    list.split(',').flat_map(named).collect()
}

fn on_follower(world: &mut ClusterWorld, leader: usize, fault: fn(&mut ClusterWorld, usize)) {
    let [follower, _] = world.others(leader);
    fault(world, follower);
}

fn kill_leader(world: &mut ClusterWorld, leader: usize) {
    world.cluster.kill(leader);
    world.load.kill_per_process_client();
    expect_service(world);
    world.cluster.start(leader);
}

fn pause_leader(world: &mut ClusterWorld, leader: usize) {
    let ms_max = soak_seconds().map_or(3_000, |_| 15_000);
    let since = world.load.recorder.now_us();
    pause(world, leader, |world| {
        sleep(Duration::from_millis(300));
        world.sleep_up_to(ms_max - 300);
    });
    world.load.recorder.allow_stale_leader(since);
}

fn cut_power_of_one(world: &mut ClusterWorld, _: usize) {
    let number = world.any_member();
    world.cluster.cut_power(&[number]);
    world.load.kill_per_process_client();
    expect_service(world);
    world.cluster.start(number);
}

/// The old leader returns last, so the followers alone must have every acknowledged write.
fn cut_power_of_all(world: &mut ClusterWorld, leader: usize) {
    let [first, second] = world.others(leader);
    world.cluster.cut_power(&[first, second, leader]);
    world.load.kill_per_process_client();
    world.cluster.start(first);
    world.cluster.start(second);
    expect_service(world);
    world.cluster.start(leader);
}

/// While one follower is paused, writes reach only the leader and the other follower. That one loses its power, and
/// must then form a majority with the member that has missed the writes.
fn cut_power_beside_a_pause(world: &mut ClusterWorld, leader: usize) {
    let [paused, cut] = world.others(leader);
    pause(world, paused, |world| {
        expect_service(world);
        world.cluster.cut_power(&[cut]);
        world.cluster.kill(leader);
        world.load.kill_per_process_client();
    });
    world.cluster.start(cut);
    expect_service(world);
    world.cluster.start(leader);
}

/// Clients can still reach the isolated leader.
fn isolate_leader(world: &mut ClusterWorld, leader: usize) {
    let [first, second] = world.others(leader);
    partition(world, &[(leader, first), (first, leader), (leader, second), (second, leader)]);
}

/// The leader can either only send or only receive.
fn cut_one_way(world: &mut ClusterWorld, leader: usize) {
    let others = world.others(leader);
    let links = match world.rng.below(2) {
        0 => others.map(|other| (other, leader)),
        _ => others.map(|other| (leader, other)),
    };
    partition(world, &links);
}

/// The leader and one follower cannot reach each other, but both reach the third member.
fn cut_to_a_bridge(world: &mut ClusterWorld, leader: usize) {
    let [follower, _] = world.others(leader);
    partition(world, &[(leader, follower), (follower, leader)]);
}

/// No member reaches another.
fn lose_majority(world: &mut ClusterWorld, _: usize) {
    let marks = mark_logs(&world.cluster);
    for from in 0..MEMBERS {
        for to in world.others(from) {
            world.cluster.cut_link(from, to);
        }
    }
    expect_explanation(world, &[0, 1, 2], &marks);
    world.cluster.network.heal();
    expect_service(world);
}

fn partition(world: &mut ClusterWorld, links: &[(usize, usize)]) {
    for &(from, to) in links {
        world.cluster.cut_link(from, to);
    }
    sleep(ELECTION);
    expect_service(world);
    world.sleep_up_to(500);
    world.cluster.network.heal();
}

/// The disk stays full for longer than the member's preallocated segments last. The member must keep running.
fn fill_disk(world: &mut ClusterWorld, number: usize) {
    for _ in 0..6 {
        // The member frees its reserve, and segments that it no longer needs.
        world.cluster.members[number].disk.fill();
        sleep(Duration::from_millis(500));
    }
    expect_service(world);
    world.cluster.members[number].disk.free();
}

fn hang_disk(world: &mut ClusterWorld, number: usize) {
    let _frozen = world.cluster.members[number].disk.freeze();
    sleep(ELECTION);
    expect_service(world);
}

/// Stops a member with SIGSTOP while `meanwhile` runs.
fn pause(world: &mut ClusterWorld, number: usize, meanwhile: impl FnOnce(&mut ClusterWorld)) {
    world.cluster.signal(number, Signal::STOP);
    meanwhile(world);
    world.cluster.signal(number, Signal::CONT);
}
