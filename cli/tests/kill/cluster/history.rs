//! A cluster keeps one history and one time, despite old disk snapshots, wrong clocks and a recovery.

use std::process::Command;
use std::time::{Duration, SystemTime};

use millpond_broker::internal::clock::{SystemClock, Timestamper};
use serde_json::{Value, json};

use super::harness::{Cluster, Member, assert_says, invite, note, notes};
use crate::common::{Server, WAIT_MAX, port, run, text, wait};
use crate::http;

const DAY: Duration = Duration::from_secs(24 * 3_600);

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn an_old_copy_elects_no_leader_that_knows_it_had_more() {
    let mut cluster = Cluster::start();
    cluster.members[1].terminate();
    take_snapshot(&cluster.members[1]);
    cluster.members[1].start();
    note(&cluster, 1, "on-all");
    cluster.wait_until_whole();
    // With the third member stopped, only the leader and the member that is rolled back confirm a write.
    cluster.members[2].terminate();
    note(&cluster, 2, "known");
    cluster.members[2].start();
    cluster.wait_until_whole();
    cluster.members[2].terminate();
    note(&cluster, 3, "on-two");
    cluster.members[0].kill();
    cluster.members[1].kill();
    restore_snapshot(&cluster.members[1]);

    cluster.members[2].start();
    assert_says(&start_and_fail(&mut cluster.members[1]), &["old copy"]);
    cluster.members[0].start();
    assert_eq!(notes(&cluster), ["on-all", "known", "on-two"]);
}

/// The copy that the clone is sent ends at a snapshot from before the other two joined.
#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_corrupt_clone_of_the_founder_is_reported_after_its_repair() {
    let mut cluster = Cluster::start();
    let mut clone = Member::new();
    note(&cluster, 1, "to-be-corrupted");
    note(&cluster, 2, "later");
    cluster.wait_until_whole();
    let founder = &mut cluster.members[0];
    founder.kill();
    take_snapshot(founder);
    std::fs::rename(founder.data.with_file_name("snapshot"), &clone.data).unwrap();
    founder.start();
    cluster.wait_until_whole();
    for file in clone.data.join("log").read_dir().unwrap() {
        let path = file.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(9).position(|it| it == b"corrupted") {
            bytes[at] ^= 1;
            std::fs::write(path, bytes).unwrap();
        }
    }

    clone.start();
    assert_says(&clone.log(), &["replaced with an intact copy"]);
    clone.kill();
    clone.start();
    let calling = format!("is calling from {}", clone.peer);
    cluster.wait_for("status", |status| status["remarks"].to_string().contains(&calling));
    note(&cluster, 3, "unharmed");
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_member_with_entries_that_its_leader_lacks_stops_and_keeps_them() {
    let mut cluster = Cluster::start();
    note(&cluster, 1, "common");
    cluster.members[2].terminate();
    cluster.members[1].terminate();
    take_snapshot(&cluster.members[1]);
    cluster.members[1].start();
    note(&cluster, 2, "first");
    note(&cluster, 3, "history");
    cluster.members[0].terminate();
    cluster.members[1].kill();
    restore_snapshot(&cluster.members[1]);
    // Neither of these two knows what is missing. Their log grows past the end of the other.
    cluster.members[1].start();
    cluster.members[2].start();
    (2..12).for_each(|sequence| note(&cluster, sequence, "second"));

    for _ in 0..2 {
        let error = start_and_fail(&mut cluster.members[0]);
        assert_says(&error, &["another history", "keep this data directory"]);
    }
    assert_eq!(notes(&cluster)[1..], ["second"; 10]);
    cluster.members[1..].iter_mut().for_each(Member::kill);
    let kept = &mut cluster.members[0];
    recover(kept);
    kept.start();
    assert_eq!(notes(&kept.server()), ["common", "first", "history"]);
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn the_time_follows_a_majority_of_the_clocks_and_never_one() {
    let mut cluster = Cluster::start();
    cluster.members[2].terminate();
    note(&cluster, 1, "missed-by-the-third");
    cluster.members[0].terminate();
    cluster.members[1].terminate();
    // Only the first member can win, because the third one's log is shorter.
    set_clock_ahead(&cluster.members[0], 30 * DAY);
    set_clock_ahead(&cluster.members[2], Duration::ZERO);
    cluster.members[2].start();
    cluster.members[0].start();
    note(&cluster, 2, "led-by-the-wrong-clock");
    assert_eq!(days_ahead(&cluster), 0);
    cluster.wait_for("status", |status| status["remarks"].to_string().contains("clocks disagree"));

    // Now it is the third member that has missed a month.
    set_clock_ahead(&cluster.members[1], 30 * DAY);
    cluster.members[1].start();
    wait::until(WAIT_MAX, || match days_ahead(&cluster) {
        30 => Ok(()),
        days => Err(format!("the time is {days} days ahead")),
    });
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_recovery_refuses_old_receipts_and_can_be_repeated() {
    let mut member = Member::new();
    member.init("");
    start_with_api(&mut member);
    let server = member.server();
    server.good("topic create notes --if-not-exists");
    server.good("subscription create notes s --if-not-exists");
    member.terminate();
    take_snapshot(&member);
    let api = start_with_api(&mut member);
    note(&server, 1, "old");
    let old = take(&api);
    member.kill();
    restore_snapshot(&member);

    // A recovery that was interrupted while it changed the store ID leaves this file.
    std::fs::write(member.data.join("recovering"), "").unwrap();
    assert_says(&start_and_fail(&mut member), &["cluster recover"]);
    recover(&member);
    let api = start_with_api(&mut member);
    note(&server, 1, "new");
    let new = take(&api);
    assert_eq!(old["offset"], new["offset"]);
    let ack = |message: &Value| {
        let body = json!([{"receipt": message["receipt"], "outcome": "ack"}]);
        post(&api, "settle", &body)
    };
    assert_ne!(ack(&old)["settled"], 1);
    assert_eq!(ack(&new)["settled"], 1);
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_survivor_ignores_its_old_join_token_and_stops_the_members_that_come_back() {
    let mut cluster = Cluster::start();
    note(&cluster, 1, "before");
    cluster.wait_until_whole();
    let token = invite(&cluster);
    cluster.members.iter_mut().for_each(Member::kill);
    let [first, second, survivor] = &mut cluster.members;
    recover(survivor);
    survivor.join(&token).unwrap();
    for old in [first, second] {
        assert_says(&start_and_fail(old), &["has replaced its cluster"]);
    }
    assert_eq!(notes(&cluster), ["before"]);
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_copy_that_is_recovered_under_other_addresses_leaves_its_cluster_running() {
    let mut cluster = Cluster::start();
    note(&cluster, 1, "before");
    cluster.wait_until_whole();
    cluster.members.iter_mut().for_each(Member::kill);
    // The copy listens on the old peer port, so the old cluster's requests reach it.
    let [first, second, copy] = &mut cluster.members;
    copy.address = port::stable_address().to_string();
    let address = &copy.address;
    let peer = copy.peer.replace("127.0.0.1", "localhost");
    let line =
        format!("cluster recover --accept-loss --advertise {address} --peer-advertise {peer}");
    let recovered = run(copy.offline(&line));
    assert_eq!(recovered.code, 0, "{recovered:?}");
    copy.start();
    first.start();
    second.start();
    note(&cluster, 2, "after");
    assert_eq!(notes(&cluster), ["before", "after"]);
    assert_eq!(notes(&cluster.members[2].server()), ["before"]);
}

fn take_snapshot(member: &Member) {
    let snapshot = member.data.with_file_name("snapshot");
    let mut copy = Command::new("cp");
    let copied = copy.arg("-a").args([&member.data, &snapshot]).status();
    assert!(copied.unwrap().success());
}

fn restore_snapshot(member: &Member) {
    member.wipe();
    std::fs::rename(member.data.with_file_name("snapshot"), &member.data).unwrap();
}

fn recover(member: &Member) {
    let recovered = run(member.offline("cluster recover --accept-loss"));
    assert_eq!(recovered.code, 0, "{recovered:?}");
}

/// Starts a member that must stop, at startup or later, and returns its error.
fn start_and_fail(member: &mut Member) -> String {
    match member.launch(member.serve()) {
        Ok(_) => member.wait_for_failure(),
        Err(error) => error,
    }
}

/// Makes a stopped member believe that this much more time has passed.
fn set_clock_ahead(member: &Member, ahead: Duration) {
    let time = (SystemTime::now() + ahead).into();
    let anchor = Timestamper::restore(SystemClock::new(), None, time).anchor();
    for name in ["clock", "cluster/clock"] {
        std::fs::write(member.data.join(name), anchor).unwrap();
    }
}

fn days_ahead(server: &Server) -> i64 {
    let now: jiff::Timestamp = text(&server.json("status")["now"]).parse().unwrap();
    (now.duration_since(jiff::Timestamp::now()).as_hours() + 12).div_euclid(24)
}

/// Starts a member, and returns the address of its API.
fn start_with_api(member: &mut Member) -> String {
    let mut command = member.serve();
    command.args(["--api", "127.0.0.1:0"]);
    let ready: Value = serde_json::from_str(&member.launch(command).unwrap()).unwrap();
    text(&ready["api"])
}

fn take(api: &str) -> Value {
    post(api, "take", &json!({"lease": "10m", "wait": "20s"}))["messages"][0].clone()
}

fn post(api: &str, operation: &str, body: &Value) -> Value {
    let path = format!("/v1/topics/notes/subscriptions/s/{operation}");
    let request = http::request("POST", api, &path).body(body.to_string());
    http::send_blocking(request).unwrap().json()
}
