//! Members are removed, replaced and restored from old copies, and a cluster is recovered from its last member.

use std::process::Command;
use std::time::{Duration, Instant};

use super::harness::{Cluster, Member, assert_says, invite, member, note, notes};
use crate::common::terminal::on_terminal;
use crate::common::{WAIT_MAX, run, text, wait};
use crate::kill::load::Load;

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_learner_that_was_removed_while_it_was_down_stops_when_it_returns() {
    let mut leader = Member::new();
    let mut learner = Member::new();
    assert_eq!(leader.init("").code, 0);
    leader.start();
    let server = leader.server();
    learner.join(&invite(&server)).unwrap();
    learner.wait_until_ready();
    server
        .wait_for("cluster status", |status| member(status, &learner.address).unwrap()["lag"] == 0);
    learner.kill();

    // A broker of another cluster at that address is not mistaken for a member that is down.
    let mut stranger = Member::new();
    stranger.peer.clone_from(&learner.peer);
    assert_eq!(stranger.init("").code, 0);
    stranger.start();
    server.wait_for("status", |status| status.to_string().contains("is not that member"));
    stranger.kill();

    let planned = server.json(&format!("cluster remove {} --dry-run", learner.address));
    assert_eq!(planned["member"]["role"], "learner");
    server.good(&format!("cluster remove {}", learner.address));
    // The leader's own notice of the removal ends with it.
    leader.kill();
    leader.start();
    let error = learner.launch(learner.serve()).err();
    let error = error.unwrap_or_else(|| learner.wait_for_failure());
    assert_says(&error, &["was removed"]);
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_learner_is_not_ready_while_its_leader_has_no_majority() {
    let mut cluster = Cluster::start();
    let mut learner = Member::new();
    wait::until(WAIT_MAX, || learner.join(&invite(&cluster)));
    learner.wait_until_ready();
    let [leader, followers @ ..] = cluster.leader_first();
    for index in followers {
        cluster.members[index].kill();
    }
    let no_leader = "not in contact with a majority";
    cluster.members[leader].wait_for_http("/ready", no_leader);
    learner.wait_for_http("/ready", no_leader);
    // The leader pauses its heartbeats at times, so one response proves nothing.
    let until = Instant::now() + Duration::from_secs(3);
    while Instant::now() < until {
        assert_says(&learner.http_get("/ready"), &[" 503 ", no_leader]);
        std::thread::sleep(Duration::from_millis(100));
    }
    wait::until(WAIT_MAX, || {
        let doctor = run(cluster.command("doctor -o json --connect-timeout 500ms"));
        let has_cause = doctor.out.contains("no_leader");
        has_cause.then_some(()).ok_or(doctor.out)
    });

    cluster.members[followers[0]].start();
    learner.wait_until_ready();
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_dead_member_and_then_the_leader_are_replaced_under_load() {
    let mut cluster = Cluster::start();
    let mut load = Load::start(&cluster);
    load.next_round();
    let [_, alive, dead] = cluster.leader_first();
    let address = cluster.members[dead].address.clone();
    let old_id = text(&member(&cluster.status(), &address).unwrap()["id"]);
    cluster.members[dead].kill();
    cluster.wait_for("cluster status", |status| {
        let silent_ms = member(status, &address).unwrap()["silent_ms"].as_u64();
        silent_ms.is_none_or(|ms| ms > 1_100)
    });

    let needed = &cluster.members[alive].address;
    for flag in ["", " --dry-run"] {
        let refused = cluster.ends_with(1, &format!("cluster remove {needed}{flag}"));
        assert_says(&refused.err, &[needed, "not a majority"]);
    }
    let refused = cluster.ends_with(1, "cluster upgrade --dry-run");
    assert_says(&refused.err, &["not responding"]);
    let refused = cluster.ends_with(1, &format!("cluster transfer {address}"));
    assert_says(&refused.err, &["not responding"]);

    // The new broker cannot take the address while the old member has it.
    cluster.members[dead].wipe();
    wait::until(WAIT_MAX, || {
        let token = invite(&cluster);
        let error = cluster.members[dead].join(&token).unwrap_err();
        error.contains(&format!("cluster remove {old_id}")).then_some(()).ok_or(error)
    });
    load.next_round();
    cluster.remove(dead);
    cluster.add(dead);
    let status = cluster.wait_until_whole();
    assert_ne!(member(&status, &address).unwrap()["id"], *old_id);

    load.next_round();
    let leader = cluster.leader();
    cluster.remove(leader);
    let removed = &mut cluster.members[leader];
    assert_says(&removed.wait_for_failure(), &["was removed", "--join"]);
    assert_says(&removed.launch(removed.serve()).unwrap_err(), &["was removed"]);
    removed.wipe();
    assert_says(&cluster.good("cluster status").err, &["with 2 voters"]);
    load.next_round();
    cluster.add(leader);
    cluster.wait_until_whole();
    load.finish();
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_removal_asks_on_a_terminal() {
    let mut founder = Member::new();
    let mut learner = Member::new();
    founder.init("");
    founder.start();
    let server = founder.server();
    learner.join(&invite(&server)).unwrap();
    let is_member = || member(&server.json("cluster status"), &learner.address).is_some();
    let line = format!("millpond cluster remove {}", learner.peer);

    let (code, screen) = on_terminal(&server, &line, "n\n");
    assert_says(&screen, &["Remove the learner", &learner.address, "nothing was changed"]);
    assert_eq!((code, is_member()), (1, true));
    let (code, screen) = on_terminal(&server, &line, "y\n");
    assert_eq!((code, is_member()), (0, false), "{screen}");
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_member_on_an_old_copy_of_its_directory_stops_and_nothing_is_lost() {
    let mut cluster = Cluster::start();
    let mut sent = 0;
    // Only the leader to which the member has confirmed its entries can tell, so start over after an election.
    let restored = wait::until(3 * WAIT_MAX, || {
        let index = cluster.leader_first()[1];
        let follower = &mut cluster.members[index];
        let backup = follower.data.with_file_name("backup");
        follower.terminate();
        let copied = Command::new("cp").arg("-a").args([&follower.data, &backup]).status();
        assert!(copied.unwrap().success());
        follower.start();
        sent += 1;
        note(&cluster, sent, "newer");
        let before = cluster.wait_until_whole();

        let follower = &mut cluster.members[index];
        follower.kill();
        follower.wipe();
        std::fs::rename(&backup, &follower.data).unwrap();
        if let Err(error) = follower.launch(follower.serve()) {
            return Ok((index, error));
        }
        let has_stopped = wait::until(WAIT_MAX, || match cluster.members[index].has_exited() {
            false if cluster.status()["term"] == before["term"] => {
                Err("it keeps running".to_owned())
            }
            has_exited => Ok(has_exited),
        });
        if has_stopped {
            Ok((index, cluster.members[index].wait_for_failure()))
        } else {
            Err("there was an election in every attempt".to_owned())
        }
    });
    let (index, error) = restored;
    assert_says(&error, &["old copy", "a clone", "cluster remove", "--join"]);
    // It stays out after an election too, when no leader remembers what it had confirmed.
    let follower = &mut cluster.members[index];
    let error = follower.launch(follower.serve()).unwrap_err();
    assert_says(&error, &["old copy", "a clone"]);
    cluster.remove(index);
    cluster.members[index].wipe();
    cluster.add(index);
    cluster.wait_until_whole();
    assert_eq!(notes(&cluster), vec!["newer"; sent as usize]);
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn the_last_member_recovers_the_cluster_with_its_data() {
    let mut cluster = Cluster::start();
    note(&cluster, 1, "before");
    let old = cluster.wait_until_whole();
    let survivor = &cluster.members[2];
    let running = run(survivor.offline("cluster recover --accept-loss"));
    assert_eq!(running.code, 1, "{running:?}");
    assert_says(&running.err, &["in use by another broker"]);
    cluster.members.iter_mut().for_each(Member::kill);

    let survivor = &mut cluster.members[2];
    let unconfirmed = run(survivor.offline("cluster recover"));
    assert_eq!(unconfirmed.code, 2, "{unconfirmed:?}");
    assert_says(&unconfirmed.err, &["loses", "--accept-loss"]);
    let recovered = run(survivor.offline("cluster recover --accept-loss"));
    assert_eq!(recovered.code, 0, "{recovered:?}");
    assert_says(&recovered.err, &["verifying the log"]);
    assert_says(
        &recovered.out,
        &[&survivor.peer, "millpond serve", "Never start the other members"],
    );
    survivor.start();
    // The producer's sequence has survived too, so this is a duplicate.
    note(&cluster, 1, "again");
    note(&cluster, 2, "after");
    assert_ne!(cluster.status()["id"], old["id"]);

    let token = invite(&cluster);
    let error = cluster.members[0].join(&token).unwrap_err();
    assert_says(&error, &["belongs to cluster", &text(&old["id"])]);
    for index in [0, 1] {
        cluster.members[index].wipe();
        cluster.add(index);
    }
    cluster.wait_until_whole();
    cluster.members[2].kill();
    assert_eq!(notes(&cluster), ["before", "after"]);
}
