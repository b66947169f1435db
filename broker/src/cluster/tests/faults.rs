//! Random faults under a steady load, with backups. `MILLPOND_MEMBERS_SEED` sets the first seed, and `MILLPOND_MEMBERS_RUNS` their number.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::backups::Backups;
use super::network::Random;
use super::world::{World, until};
use super::{MS, SECOND, T};
use crate::shard::member::EntryId;

const FAULTS_PER_RUN: usize = 12;
/// The number of entries that are proposed at once, so that a slower member stores several with one write.
const BURST: usize = 3;

#[test]
fn no_faults_lose_an_entry_stop_a_member_or_keep_a_healed_cluster_from_serving() {
    let setting =
        |name, default: u64| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let first = setting("MILLPOND_MEMBERS_SEED", 0);
    for seed in first..first + setting("MILLPOND_MEMBERS_RUNS", 2) {
        eprintln!("MILLPOND_MEMBERS_SEED={seed} MILLPOND_MEMBERS_RUNS=1");
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(Box::pin(run(seed)));
    }
}

async fn run(seed: u64) {
    let hosts = Vec::from_iter(0..if seed % 4 == 3 { 5 } else { 3 });
    let mut world = World::seeded(hosts.len(), seed).await;
    let mut random = Random::new(seed);
    let mut acknowledged = Vec::<EntryId>::new();
    let mut leaders = BTreeMap::new();
    let mut backups = Backups::new();
    for _ in 0..FAULTS_PER_RUN {
        inject(&mut world, &hosts, &mut random).await;
        for _ in 0..1 + random.below(12) {
            for &host in hosts.iter().filter(|&&host| world.is_up(host)) {
                world.assert_running(&[host]);
                if let Some(term) = world.node(host).leading_term() {
                    let first = *leaders.entry(term).or_insert(host);
                    assert_eq!(first, host, "term {term} has two leaders");
                }
                if world.is_serving(host) {
                    let commits = join_all((0..BURST).map(|_| world.try_commit(host, T))).await;
                    acknowledged.extend(commits.iter().flatten());
                    if commits.iter().all(Option::is_some) && random.below(2) == 0 {
                        backups.create(&world, host, &acknowledged).await;
                    }
                }
            }
            sleep(T / 2).await;
        }
    }
    heal(&mut world, &hosts).await;
    let has_leader = || hosts.iter().any(|&host| world.is_serving(host));
    until(12 * SECOND, "the healed cluster serves", has_leader).await;
    world.commit_on_all(&hosts).await;
    world.assert_running(&hosts);
    backups.create(&world, world.leader_among(&hosts).await, &acknowledged).await;
    backups.restore_each().await;
    for entry in acknowledged {
        let has_entry = |&host: &usize| world.has(host, entry);
        assert!(hosts.iter().all(has_entry), "{entry:?} is lost");
    }
}

async fn inject(world: &mut World, hosts: &[usize], random: &mut Random) {
    // Half of the faults hit the leader.
    let any = random.below(hosts.len());
    let wants_leader = random.below(2) == 0;
    let leader = hosts.iter().find(|&&host| wants_leader && world.is_serving(host));
    let host = *leader.unwrap_or(&any);
    let other = random.below(hosts.len());
    let fault = random.below(12);
    let size = 1 + random.below(10);
    eprintln!("fault {fault} of size {size} on host {host}, with host {other}");
    match fault {
        0 => world.network.partition(&[host], hosts),
        1 => world.network.partition(&[host], &[other]),
        2 => world.network.cut(&[host], hosts),
        3 => world.network.cut(hosts, &[host]),
        4 => world.network.set_round_trip(60 * MS * size as u32),
        5 => world.network.set_loss_percent(4 * size),
        6..=9 if !world.is_up(host) => world.start(host).await,
        6 => world.crash(host).await,
        7 => {
            world.crash(host).await;
            world.start(host).await;
        }
        8 => world.disk(host).set_write_time(100 * MS * size as u32),
        9 if world.is_up(other) && other != host => {
            let successor = world.node(other).context.id;
            world.node(host).successor.send_replace(Some(successor));
        }
        _ => heal(world, hosts).await,
    }
}

async fn heal(world: &mut World, hosts: &[usize]) {
    world.network.heal();
    for &host in hosts {
        if !world.is_up(host) {
            world.start(host).await;
        }
        world.disk(host).set_write_time(MS);
    }
}
