//! Copies of the log that are interrupted or paced. A relay counts the bytes, and breaks the link after a given number.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use millpond_drill::network::Network;

use super::harness::{Member, invite, member, server, transfer, wait_for_three_voters};
use crate::common::{CONFIG, Server, WAIT_MAX, port, wait};

const MIB: u64 = 1 << 20;
const MESSAGE_BYTES: usize = 256 << 10;
/// The line that a receiver logs once it has saved the bytes before an interruption.
const INTERRUPTED: &str = "the copy could not be received";
/// One segment holds everything that a test publishes.
const ONE_SEGMENT: &str = "log.segment_bytes = '16MiB'\nlog.snapshot_every_bytes = '15MiB'\n\
                           log.spare_segments = 1\ndisk.reserve_bytes = '16MiB'\n";

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_copy_continues_within_a_file_after_its_connection_breaks() {
    let (founder, bytes) = founder_with_messages(ONE_SEGMENT, 8);
    let network = Network::default();
    let mut joiner = Member::new();
    network.cut_all_at(bytes * 3 / 4);
    join(&mut joiner, &founder.server(), Some(&network));
    wait_until_cut(&network, bytes * 3 / 4);
    joiner.wait_for_http("/ready", "is receiving a copy of the log");
    wait_for_log(&founder, "a copy of the log could not be sent");
    network.heal();
    wait_until_current(&founder.server(), &joiner);
    assert_sent_once(&network, bytes);
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_copy_continues_after_a_restart_with_another_leader_and_a_newer_snapshot() {
    let (founder, bytes) = founder_with_messages(ONE_SEGMENT, 8);
    let mut others = [(); 3].map(|()| Member::new());
    let addresses = [&founder, &others[0], &others[1]].map(|member| member.address.clone());
    let cluster = server(addresses.join(","), &founder.data);
    let [second, third, joiner] = &mut others;
    join(second, &cluster, None);
    join(third, &cluster, None);
    wait_for_three_voters(&cluster);
    let network = Network::default();
    network.cut_all_at(bytes * 3 / 4);
    join(joiner, &cluster, Some(&network));
    wait_until_cut(&network, bytes * 3 / 4);
    wait_for_log(joiner, INTERRUPTED);
    joiner.kill();

    let before = snapshots(second);
    publish(&cluster, second, 3);
    wait::until(WAIT_MAX, || {
        (snapshots(second) != before).then_some(()).ok_or("no newer snapshot".to_owned())
    });
    transfer(&cluster, &format!(" {}", second.address));
    network.heal();
    joiner.start();
    wait_until_current(&cluster, joiner);
    assert_sent_once(&network, bytes + 3 * MIB);
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_repair_continues_its_copy_after_a_restart() {
    let network = Network::default();
    let mut members = [(); 3].map(|()| Member::new());
    let relay = relay(&network, &members[0]);
    let flags = format!("--advertise {} --peer-advertise {relay}", members[0].address);
    let bytes = found_with_messages(&mut members[0], ONE_SEGMENT, 8, &flags);
    let addresses = members.each_ref().map(|member| member.address.clone());
    let cluster = server(addresses.join(","), &members[0].data);
    join(&mut members[1], &cluster, Some(&network));
    join(&mut members[2], &cluster, None);
    wait_for_three_voters(&cluster);
    // Without a snapshot the member cannot start, so it keeps asking for a copy.
    members[2].terminate();
    for snapshot in snapshots(&members[2]) {
        let file = File::options().write(true).open(snapshot).unwrap();
        let length = file.metadata().unwrap().len() as usize;
        file.write_all_at(&vec![7; length], 0).unwrap();
    }

    let began = network.forwarded_bytes();
    network.cut_all_at(began + bytes * 3 / 4);
    members[2].spawn(members[2].serve());
    wait_until_cut(&network, began + bytes * 3 / 4);
    wait_for_log(&members[2], INTERRUPTED);
    members[2].kill();
    network.heal();
    members[2].start();
    wait_for_log(&members[2], "replaced with an intact copy");
    assert_sent_once_since(&network, began, bytes);
    wait_for_three_voters(&cluster);
    transfer(&cluster, &format!(" {}", members[2].address));
    assert_eq!(cluster.json("topic show bulk")["next_offset"], 32);
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_copy_is_sent_no_faster_than_its_rate() {
    let config = format!("{ONE_SEGMENT}cluster.copy_rate_bytes = '512KiB'\n");
    let (founder, _) = founder_with_messages(&config, 2);
    let began = Instant::now();
    let mut joiner = Member::new();
    join(&mut joiner, &founder.server(), None);
    wait_until_current(&founder.server(), &joiner);
    assert!(began.elapsed() > Duration::from_millis(3_900));
}

fn founder_with_messages(config: &str, mebibytes: usize) -> (Member, u64) {
    let mut founder = Member::new();
    let address = &founder.address;
    let peer = &founder.peer;
    let flags = format!("--advertise {address} --peer-advertise {peer}");
    let bytes = found_with_messages(&mut founder, config, mebibytes, &flags);
    (founder, bytes)
}

/// Fills a single broker and converts it, so that a snapshot covers all messages. Returns their size.
fn found_with_messages(founder: &mut Member, config: &str, mebibytes: usize, flags: &str) -> u64 {
    fs::write(founder.data.with_file_name(CONFIG), config).unwrap();
    founder.launch(founder.serve_alone()).unwrap();
    founder.server().good("topic create bulk");
    publish(&founder.server(), founder, mebibytes);
    founder.terminate();
    let founded = crate::common::run(founder.offline(&format!("cluster init {flags}")));
    assert_eq!(founded.code, 0, "{founded:?}");
    founder.start();
    mebibytes as u64 * MIB
}

/// Publishes from a file that is kept beside a member's directory.
fn publish(server: &Server, beside: &Member, mebibytes: usize) {
    let path = beside.data.with_file_name("messages");
    let line = "x".repeat(MESSAGE_BYTES) + "\n";
    fs::write(&path, line.repeat((mebibytes << 20) / MESSAGE_BYTES)).unwrap();
    let mut command = server.command("send bulk -");
    command.stdin(File::open(path).unwrap());
    let sent = crate::common::run(command);
    assert_eq!(sent.code, 0, "{sent:?}");
}

/// Joins a member, which the others reach through a relay of `network`, if there is one.
fn join(joiner: &mut Member, cluster: &Server, network: Option<&Network>) {
    let advertised = network.map_or(joiner.peer.clone(), |network| relay(network, joiner));
    wait::until(WAIT_MAX, || {
        let mut command = joiner.serve();
        command.args(["--peer-advertise", &advertised, "--join", &invite(cluster)]);
        // An election makes the token invalid, and may leave a learner behind.
        joiner.launch(command).inspect_err(|_| {
            cluster.run(&format!("cluster remove {}", joiner.address));
        })
    });
}

fn relay(network: &Network, target: &Member) -> String {
    let address = port::stable_address();
    network.relay(address, target.peer.parse().unwrap()).unwrap();
    address.to_string()
}

fn snapshots(member: &Member) -> Vec<PathBuf> {
    let files = fs::read_dir(member.data.join("log")).unwrap().flatten();
    let is_snapshot = |path: &PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy();
        name.starts_with("snapshot-") && path.extension().is_none()
    };
    let mut paths: Vec<_> = files.map(|file| file.path()).filter(is_snapshot).collect();
    paths.sort();
    paths
}

fn wait_until_cut(network: &Network, bytes: u64) {
    wait::until(WAIT_MAX, || match network.forwarded_bytes() {
        forwarded if forwarded >= bytes => Ok(()),
        forwarded => Err(format!("only {forwarded} of {bytes} bytes were sent")),
    });
}

fn wait_for_log(member: &Member, line: &str) {
    // A connection counts as broken only after a long silence.
    wait::until(3 * WAIT_MAX, || {
        let is_logged = member.log().contains(line);
        is_logged.then_some(()).ok_or(format!("no {line:?}"))
    });
}

fn wait_until_current(cluster: &Server, joiner: &Member) {
    cluster.wait_for("cluster status", |status| {
        member(status, &joiner.address).is_some_and(|member| member["lag"] == 0)
    });
    joiner.wait_until_ready();
    let mut files = fs::read_dir(joiner.data.join("log")).unwrap().flatten();
    let staged = files.find(|file| file.file_name().to_string_lossy().starts_with("incoming"));
    assert!(staged.is_none(), "{staged:?} is left");
}

#[track_caller]
fn assert_sent_once(network: &Network, bytes: u64) {
    assert_sent_once_since(network, 0, bytes);
}

/// Starting over would add at least half. Headers, acknowledgements and lost packets add less than a third.
#[track_caller]
fn assert_sent_once_since(network: &Network, began: u64, bytes: u64) {
    let sent = network.forwarded_bytes() - began;
    assert!(
        (bytes..bytes * 14 / 10).contains(&sent),
        "{sent} bytes were sent for a log of {bytes}"
    );
}
