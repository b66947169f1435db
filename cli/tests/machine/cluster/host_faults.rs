//! Faults of the members' hosts: slow links and disks, dead name servers, wrong clocks and lost disks. Each checks that
//! it has taken effect.

use std::thread::sleep;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use millpond_client::{Client, Message, TopicConfig};
use tokio::time::timeout;

use millpond_drill::local;

use super::hosts::SYNC_DELAY;
use super::members::{MEMBERS, WAIT_MAX, log};
use super::progress::{expect_explanation, expect_service, mark_logs, readiness};
use super::world::ClusterWorld;
use crate::common::wait;
use crate::machine::broker::Process;

/// The rate at which each member can send to the others together: 16 Mbit/s.
const SLOW_BYTES_PER_SECOND: u64 = 2_000_000;
const LARGE_BYTES: usize = 15 << 20;
const MONTH_SECONDS: i64 = 30 * 86_400;
/// How far the cluster's time may be from the test's.
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(60);
/// How long a member gets to win an election that only it can win, or to found a cluster that it must not.
const OPPORTUNITY: Duration = Duration::from_secs(5);

/// The largest message needs 16 s to reach both followers.
pub fn slow_links(world: &mut ClusterWorld, _: usize) {
    for member in &world.cluster.members {
        let network = &world.cluster.network;
        network.limit(member.peer_listen, SLOW_BYTES_PER_SECOND);
    }
    let took = publish(world, LARGE_BYTES);
    let fastest = LARGE_BYTES as u64 / SLOW_BYTES_PER_SECOND;
    assert!(took.as_secs() >= fastest, "the links are not slow: {took:?}");
    expect_service(world);
    world.cluster.network.heal();
}

/// The cluster must serve, and also elect, while every sync is slow.
pub fn slow_disks(world: &mut ClusterWorld, _: usize) {
    world.cluster.hosts().slow_down_disks();
    let took = publish(world, 1);
    assert!(took >= SYNC_DELAY, "the disks are not slow: {took:?}");
    let leader = world.cluster.leader();
    world.cluster.kill(leader);
    world.load.kill_per_process_client();
    expect_service(world);
    world.cluster.hosts().restore_disks();
    world.cluster.start(leader);
}

/// Names still resolve, after 5 s each, so even a member that restarts must find the others.
pub fn dead_first_name_server(world: &mut ClusterWorld, leader: usize) {
    restart_without_name_servers(world, leader, 1);
    world.cluster.wait_until_healthy();
    world.cluster.hosts().name_servers[0].recover();
}

/// The members that keep running must go on with the addresses that they know.
pub fn dead_name_servers(world: &mut ClusterWorld, leader: usize) {
    restart_without_name_servers(world, leader, 2);
    for server in &world.cluster.hosts().name_servers {
        server.recover();
    }
}

/// The leader reboots with a clock that is a month off. At first, the only other member has a shorter log.
pub fn wrong_clock(world: &mut ClusterWorld, leader: usize) {
    let shift = [MONTH_SECONDS, -MONTH_SECONDS][world.rng.below(2) as usize];
    log(&format!("the clock of member {leader} is off by {shift} s"));
    let [current, behind] = world.others(leader);
    let since = world.load.recorder.now_us();
    world.cluster.terminate(behind);
    expect_service(world);
    world.cluster.kill(leader);
    world.cluster.kill(current);
    world.load.kill_per_process_client();
    world.cluster.start(behind);
    let reboot = world.cluster.hosts().reboot_with_clock(shift);
    world.cluster.start_with(leader, &reboot);
    becomes_ready(world, leader);
    world.cluster.start(current);
    world.cluster.wait_until_healthy();
    world.cluster.make_leader(leader);

    let logged = world.cluster.log_of(leader);
    let mut times = logged.lines().filter_map(|line| line.split(' ').next()?.parse().ok());
    let seen = Timestamp::duration_since(times.next_back().expect("a time"), Timestamp::now());
    assert!(seen.as_secs().abs_diff(shift) < 3_600, "the member's clock is off by {seen:?}");
    let status = world.cluster.run_until_done(&["status"]);
    let now: Timestamp = status["now"].as_str().and_then(|now| now.parse().ok()).expect("a time");
    let error = now.duration_since(Timestamp::now());
    assert!(
        error.unsigned_abs() < CLOCK_ERROR_MAX,
        "one wrong clock has moved the cluster's time by {error:#}"
    );
    expect_service(world);
    world.cluster.terminate(leader);
    world.cluster.start(leader);
    // The times of this member's leader epochs cannot be read from its log.
    world.load.recorder.allow_stale_leader(since);
}

/// Any member returns with an empty disk and its seeds.
pub fn wipe_member(world: &mut ClusterWorld, _: usize) {
    let number = world.any_member();
    let id = world.cluster.id_of(number);
    let process = return_empty(world, number);
    replace(world, number, &id, process);
}

/// The first seed leads, and returns with an empty disk while the others cannot elect. It must not found a cluster.
pub fn wipe_first_seed(world: &mut ClusterWorld, _: usize) {
    let id = world.cluster.id_of(0);
    world.cluster.make_leader(0);
    let marks = mark_logs(&world.cluster);
    world.cluster.cut_link(1, 2);
    world.cluster.cut_link(2, 1);
    let process = return_empty(world, 0);
    assert!(!becomes_ready(world, 0), "there are two clusters");
    expect_explanation(world, &[1, 2], &marks);
    world.cluster.network.heal();
    replace(world, 0, &id, process);
}

/// Silences the first `count` name servers and restarts the leader.
fn restart_without_name_servers(world: &mut ClusterWorld, leader: usize, count: usize) {
    for server in &world.cluster.hosts().name_servers[..count] {
        server.fall_silent();
    }
    world.cluster.kill(leader);
    world.load.kill_per_process_client();
    world.cluster.start(leader);
    expect_service(world);
    wait::until(WAIT_MAX, || {
        let servers = &world.cluster.hosts().name_servers[..count];
        let were_asked = servers.iter().all(|server| server.ignored() > 0);
        were_asked.then_some(()).ok_or("no member asks the name servers".to_owned())
    });
}

fn return_empty(world: &mut ClusterWorld, number: usize) -> local::Process {
    world.cluster.kill(number);
    world.load.kill_per_process_client();
    world.cluster.wipe(number);
    let members = &world.cluster.members;
    let seeds: [_; MEMBERS] = std::array::from_fn(|seed| members[seed].peer_advertise.as_str());
    let mut launch = members[number].launch.clone();
    launch.member_arguments.extend([
        format!("--peer-advertise={}", seeds[number]),
        format!("--seeds={}", seeds.join(",")),
    ]);
    launch.spawn(&[])
}

/// Removes the member that has lost its disk, so that the waiting `process` can join in its place.
fn replace(world: &mut ClusterWorld, number: usize, id: &str, process: local::Process) {
    expect_service(world);
    world.cluster.remove(id);
    let joined = Process::once_ready(process);
    world.cluster.members[number].process = Some(joined.expect("the member joins"));
    world.cluster.wait_until_healthy();
    assert_ne!(world.cluster.id_of(number), id, "it has kept its ID");
}

/// Returns whether a member becomes ready within [`OPPORTUNITY`].
fn becomes_ready(world: &ClusterWorld, number: usize) -> bool {
    let began = Instant::now();
    while !matches!(world.cluster.get(number, "/ready"), Ok((200, _))) {
        if began.elapsed() > OPPORTUNITY {
            return false;
        }
        sleep(Duration::from_millis(50));
    }
    true
}

/// Publishes one message beside the load, and returns how long its acknowledgement took.
fn publish(world: &ClusterWorld, bytes: usize) -> Duration {
    let send = async |client: Client| {
        client.ensure_topic("probe", TopicConfig::default()).await?;
        let producer = client.producer("probe").open().await?;
        let began = Instant::now();
        let sent = timeout(WAIT_MAX / 2, producer.send(Message::new(vec![1u8; bytes]))).await;
        assert!(
            matches!(sent, Ok(Ok(_))),
            "a majority can communicate, but a publish of {bytes} bytes ends with {sent:?}\n{}",
            readiness(&world.cluster)
        );
        Ok(began.elapsed())
    };
    // An election may interrupt the requests before the publish.
    wait::until(WAIT_MAX, || {
        let took = world.load.with_client(send).and_then(|took| took);
        took.map_err(|error| error.to_string())
    })
}
