//! Faults that interrupt a change of the members. Repeating the step, or following the error's advice, must work.

use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use super::members::{Cluster, MEMBERS, WAIT_MAX, json_of, log};
use super::world::ClusterWorld;
use crate::common::wait;
use crate::machine::load::Rng;
use crate::machine::strace::Strace;

/// The system calls at which a process is killed, and the highest count at which that happens.
const KILL_POINTS: [(&str, u64); 4] =
    [("fsync", 10), ("fdatasync", 5), ("rename", 5), ("pwrite64", 8)];
/// The line that a member logs when a copy begins to arrive.
const COPY_BEGINS: &str = "receiving a copy of the leader's log";

/// Founds a cluster with a `cluster init` that is killed and repeated, and joins the other members.
pub fn found_after_a_kill(cluster: &mut Cluster, rng: &mut Rng) {
    wait::until(WAIT_MAX, || {
        let wrapper = killer(cluster, rng);
        let init = cluster.init_command();
        let mut command = Command::new(&wrapper[0]);
        let output =
            command.args(&wrapper[1..]).arg(init.get_program()).args(init.get_args()).output();
        let output = output.expect("strace");
        if output.status.signal() == Some(Signal::KILL.as_raw()) {
            return Ok(());
        }
        assert!(output.status.success(), "{output:?}");
        cluster.wipe(0);
        Err("`cluster init` always ends before it is killed".to_owned())
    });
    if let Err(error) = json_of(&mut cluster.init_command()) {
        // The kill may have come after the last step.
        assert!(error.contains("already"), "{error}");
    }
    cluster.start_founder();
    for number in 1..MEMBERS {
        cluster.join(number);
    }
    cluster.wait_until_healthy();
}

/// Replaces a follower with an empty directory, and interrupts each of the three steps.
pub fn replace_with_kills(world: &mut ClusterWorld, leader: usize) {
    let [number, _] = world.others(leader);
    remove_with_a_kill(world, number, leader);
    world.cluster.wipe(number);
    // Neither step can complete while the link is cut, so that there is a copy left to interrupt.
    for other in 0..MEMBERS {
        world.cluster.cut_link(other, number);
    }
    join_with_a_kill(world, number);
    install_with_a_kill(world, number);
}

/// Kills the leader while it removes a member.
fn remove_with_a_kill(world: &mut ClusterWorld, number: usize, leader: usize) {
    let address = world.cluster.address(number);
    // A removed member exits by itself.
    let removed = world.cluster.members[number].process.take();
    let delay = Duration::from_micros(250 << world.rng.below(8));
    world
        .load
        .with_client(async |client| {
            let result = tokio::time::timeout(delay, client.remove_member(&address)).await;
            world.cluster.kill(leader);
            log(&format!("the removal of member {number} after {delay:?}: {result:?}"));
        })
        .expect("a connection");
    world.cluster.start(leader);
    world.cluster.remove(&address);
    drop(removed);
}

fn join_with_a_kill(world: &mut ClusterWorld, number: usize) {
    let launch = world.cluster.invite(number);
    if let Ok(process) = launch.start(&killer(&world.cluster, &mut world.rng)) {
        process.kill();
    }
    match launch.start(&[]) {
        Ok(process) => world.cluster.members[number].process = Some(process),
        Err(ended) => {
            world.cluster.follow_advice(&ended);
            world.cluster.join(number);
        }
    }
}

fn install_with_a_kill(world: &mut ClusterWorld, number: usize) {
    let launch = world.cluster.members[number].launch.clone();
    let copies =
        || std::fs::read_to_string(&launch.stderr).expect("its log").matches(COPY_BEGINS).count();
    let before = copies();
    world.cluster.network.heal();
    wait::until(WAIT_MAX, || (copies() > before).then_some(()).ok_or("no copy arrives".to_owned()));
    std::thread::sleep(Duration::from_millis(1 << world.rng.below(9)));
    world.cluster.kill(number);
    world.cluster.start(number);
}

/// Returns a command line that kills its program at a random system call.
fn killer(cluster: &Cluster, rng: &mut Rng) -> Vec<String> {
    let (call, count_max) = KILL_POINTS[rng.below(KILL_POINTS.len() as u64) as usize];
    let fault = format!("{call}:signal=KILL:when={}", 1 + rng.below(count_max));
    log(&fault);
    Strace::new(cluster.scratch.path().join("trace")).inject(fault).command_line()
}
