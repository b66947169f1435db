//! Members that are slow but not dead: stalled processes, slow disks and slow name servers.

use std::process::Command;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::harness::{Cluster, Member, invite, note, notes, server, wait_for_three_voters};
use crate::common::{Running, Server, WAIT_MAX, run, text, wait};

/// Three members that know each other by name, and run with `slow.c`.
struct SlowCluster {
    members: [Member; 3],
    server: Server,
    faults: TempDir,
}

impl SlowCluster {
    /// Founds the cluster while these faults are in force.
    fn start(faults: &[&str]) -> Self {
        let members = [(); 3].map(|()| Member::new());
        let addresses = members.each_ref().map(|member| member.address.clone());
        let mut cluster = Self {
            server: server(addresses.join(","), &members[0].data),
            members,
            faults: tempfile::tempdir().unwrap(),
        };
        let directory = cluster.faults.path();
        std::fs::write(directory.join("slow.c"), include_str!("slow.c")).unwrap();
        let mut compile = Command::new("cc");
        compile.args(["-shared", "-fPIC", "-o", "slow.so", "slow.c", "-ldl"]);
        assert!(compile.current_dir(directory).status().unwrap().success());
        faults.iter().for_each(|fault| cluster.inject(fault));

        let address = &addresses[0];
        let name = cluster.name(0);
        let init = format!("cluster init --advertise {address} --peer-advertise {name}");
        assert_eq!(run(cluster.members[0].offline(&init)).code, 0);
        cluster.launch(0, &[]).unwrap();
        for index in [1, 2] {
            let token = invite(&cluster.server);
            cluster.launch(index, &["--join", &token]).unwrap();
        }
        wait_for_three_voters(&cluster.server);
        cluster
    }

    fn inject(&self, fault: &str) {
        std::fs::write(self.faults.path().join(fault), "").unwrap();
    }

    fn leader(&self) -> usize {
        let leader = text(&self.server.json("cluster status")["leader"]);
        let mut members = self.members.iter();
        members.position(|it| it.address == leader).unwrap()
    }

    fn name(&self, index: usize) -> String {
        self.members[index].peer.replace("127.0.0.1", "member.test")
    }

    fn launch(&mut self, index: usize, flags: &[&str]) -> Result<String, String> {
        let mut command = self.members[index].serve();
        command.args(["--peer-advertise", &self.name(index)]);
        command.args(flags).env("FAULTS", self.faults.path());
        command.env("MEMBER", index.to_string());
        command.env("LD_PRELOAD", self.faults.path().join("slow.so"));
        self.members[index].launch(command)
    }
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_leader_is_elected_although_each_sync_outlasts_the_election_timeout() {
    let mut cluster = SlowCluster::start(&[]);
    note(&cluster.server, 1, "before");
    let leader = text(&cluster.server.json("cluster status")["leader"]);
    cluster.inject("slow-disk");
    let mut members = cluster.members.iter_mut();
    members.find(|it| it.address == leader).unwrap().kill();

    assert_ne!(text(&cluster.server.json("cluster status")["leader"]), leader);
    std::fs::remove_file(cluster.faults.path().join("slow-disk")).unwrap();
    note(&cluster.server, 2, "after");
    assert_eq!(notes(&cluster.server), ["before", "after"]);
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_leader_with_a_slow_disk_hands_over_and_is_not_chosen_again() {
    let cluster = SlowCluster::start(&[]);
    cluster.server.good("topic create notes --if-not-exists");
    let slow = cluster.leader();
    let member = &cluster.members[slow];
    cluster.inject(&format!("slow-disk-{slow}"));
    wait::until(4 * WAIT_MAX, || {
        // A loaded machine may have caused an election, which would prove nothing.
        if member.log().contains("commits far more slowly") {
            return Ok(());
        }
        if cluster.leader() != slow && !member.log().contains("commits far more slowly") {
            cluster.server.run(&format!("cluster transfer {}", member.address));
        }
        Err(format!("{:?}", cluster.server.run("send notes slow")))
    });

    // The metrics follow the log by up to one round of the observer.
    wait::until(WAIT_MAX, || {
        let metrics = member.http_get("/metrics");
        let name = "millpond_cluster_slow_handovers_total ";
        match metrics.lines().find_map(|line| line.strip_prefix(name)) {
            None | Some("0") => Err("no handover is counted".to_owned()),
            Some(_) => Ok(()),
        }
    });
    let finding = format!("member {} gave up the leadership", member.address);
    let has_finding = |status: &serde_json::Value| status.to_string().contains(&finding);
    cluster.server.wait_for("status", has_finding);
    // It is remembered even once its disk is fast again, and its log is as long as any.
    std::fs::remove_file(cluster.faults.path().join(format!("slow-disk-{slow}"))).unwrap();
    // On a loaded machine, a transfer may fail, or the other voter may be slow too for a while.
    let mut avoided = 0;
    wait::until(4 * WAIT_MAX, || {
        wait_for_three_voters(&cluster.server);
        let was_candidate = cluster.leader() != slow;
        let next = cluster.server.run("cluster transfer --output json");
        let is_other = next.code == 0 && text(&next.json()["leader"]) != member.address;
        avoided = if was_candidate && is_other { avoided + 1 } else { 0 };
        (avoided == 2).then_some(()).ok_or(format!("{next:?}"))
    });
}

#[test]
#[ignore = "must outlast the time in which a slow leader is found; run by .ci/soak"]
fn no_leader_hands_over_while_all_disks_are_slow() {
    let cluster = SlowCluster::start(&[]);
    cluster.server.good("topic create notes --if-not-exists");
    cluster.inject("slow-disk");
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(30) {
        cluster.server.good("send notes slow");
    }
    for member in &cluster.members {
        member.wait_for_http("/metrics", "millpond_cluster_slow_handovers_total 0");
    }
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn members_join_with_a_slow_name_server_and_restart_without_any() {
    let mut cluster = SlowCluster::start(&["slow-names"]);
    note(&cluster.server, 1, "before");
    for member in &cluster.members {
        wait::until(WAIT_MAX, || {
            let path = member.data.join("cluster/addresses");
            match std::fs::read_to_string(path).unwrap_or_default() {
                saved if saved.matches("member.test").count() == 2 => Ok(()),
                saved => Err(format!("{} has saved {saved:?}", member.address)),
            }
        });
    }
    cluster.inject("no-names");
    cluster.members.iter_mut().for_each(Member::kill);
    for index in 0..3 {
        cluster.launch(index, &[]).unwrap();
    }

    note(&cluster.server, 2, "after");
    assert_eq!(notes(&cluster.server), ["before", "after"]);
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_short_stall_of_both_followers_ends_no_leader_epoch() {
    let cluster = Cluster::start();
    cluster.good("topic create notes --if-not-exists");
    // A loaded machine may prolong a stall, so one round that keeps the epoch is enough.
    wait::until(WAIT_MAX, || {
        cluster.wait_until_whole();
        let [leader, first, second] = cluster.leader_first().map(|at| &cluster.members[at]);
        let signal_followers = |name| [first, second].iter().for_each(|it| it.signal(name));
        let ends = || leader.log().matches("stopped serving").count();
        let before = ends();
        signal_followers("STOP");
        std::thread::sleep(Duration::from_millis(700));
        let sending = Running::start(leader.server().command("send notes during"));
        std::thread::sleep(Duration::from_millis(500));
        signal_followers("CONT");
        match (sending.end(), ends() - before) {
            ((0, _), 0) => Ok(()),
            other => Err(format!("the send, and the epochs that ended: {other:?}")),
        }
    });
}
