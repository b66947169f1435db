//! The leader is killed, paused or stopped while numbered producers and consumers are at work.

#![allow(clippy::print_stdout, reason = "the tests report their figures")]

use std::time::Instant;

use millpond_client::{Client, Message, Producer};
use tokio::runtime::Runtime;

use super::harness::{Cluster, Member, assert_says, note, notes, transfer};
use crate::common::{WAIT_MAX, text, wait};
use crate::kill::load::Load;
use crate::kill::rounds;

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn killing_the_leader_or_every_member_loses_duplicates_and_charges_nothing() {
    let mut cluster = Cluster::start();
    let mut load = Load::start(&cluster);
    let mut probe = Probe::connect(&cluster);
    for _ in 0..rounds() {
        let leader = cluster.leader();
        load.next_round();
        let killed_at = Instant::now();
        cluster.members[leader].kill();
        probe.publish("cluster_kill_to_ack_ms", killed_at);
        cluster.members[leader].start();
        cluster.wait_until_whole();
    }
    load.next_round();
    let killed_at = Instant::now();
    cluster.members.iter_mut().for_each(Member::kill);
    cluster.members.iter_mut().for_each(Member::start);
    probe.publish("cluster_kill_all_to_ack_ms", killed_at);
    load.finish();
    probe.finish(&cluster);
    println!("durability: cluster_leader_kills {}", rounds());
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_new_leader_has_the_history_of_finished_messages() {
    let mut cluster = Cluster::start();
    cluster.good("topic create orders --retention 1d");
    cluster.good("subscription create orders work");
    cluster.good("send orders a b");
    cluster.good("receive orders work --limit 1");
    cluster.good("subscription seek orders work latest");
    let list = "message finished orders work";
    let finished = cluster.json(list);
    let outcomes = [0, 1].map(|nth| text(&finished[nth]["outcome"]));
    assert_eq!(outcomes, ["skipped", "acked"]);
    let leader = cluster.leader();
    cluster.members[leader].kill();
    assert_eq!(cluster.json(list), finished);
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_paused_leader_is_replaced_and_rejoins_when_it_resumes() {
    let cluster = Cluster::start();
    let mut load = Load::start(&cluster);
    let mut probe = Probe::connect(&cluster);
    for _ in 0..rounds().div_ceil(2) {
        let leader = &cluster.members[cluster.leader()];
        load.next_round();
        let paused_at = Instant::now();
        leader.signal("STOP");
        probe.publish("cluster_pause_to_ack_ms", paused_at);
        assert_ne!(cluster.status()["leader"], *leader.address);
        leader.signal("CONT");
        // It wakes up believing that it leads, and must not answer from its old state.
        let topic = leader.server().json("topic show probe");
        assert_eq!(topic["next_offset"], probe.sent);
        cluster.wait_until_whole();
    }
    load.finish();
    probe.finish(&cluster);
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn transfers_and_a_rolling_restart_lose_duplicate_and_charge_nothing() {
    let mut cluster = Cluster::start();
    let mut load = Load::start(&cluster);

    load.next_round();
    let successor = &cluster.members[cluster.leader_first()[1]].address;
    assert_eq!(transfer(&cluster, &format!(" {successor}"))["leader"], **successor);
    load.next_round();
    let transferred = transfer(&cluster, "");
    assert_ne!(text(&transferred["leader"]), text(&transferred["previous_leader"]));
    let unknown = cluster.ends_with(1, "cluster transfer nobody");
    assert_says(&unknown.err, &["no member \"nobody\"", "cluster status"]);

    // Restart the followers, and then the leader. Repeat if an election has replaced it meanwhile.
    let handovers = |member: &Member| member.log().matches("handing leadership over").count();
    wait::until(3 * WAIT_MAX, || {
        let mut has_handed_over = false;
        for index in cluster.leader_first().into_iter().rev() {
            load.next_round();
            let before = handovers(&cluster.members[index]);
            cluster.members[index].terminate();
            has_handed_over |= handovers(&cluster.members[index]) > before;
            cluster.members[index].start();
            cluster.wait_until_whole();
        }
        has_handed_over.then_some(()).ok_or_else(|| "no leader handed over on SIGTERM".to_owned())
    });
    load.finish();
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_minority_refuses_writes_and_reads_until_the_majority_is_back() {
    let mut cluster = Cluster::start();
    note(&cluster, 1, "before");
    let [survivor, first, second] = cluster.leader_first();
    cluster.members[first].kill();
    cluster.members[second].kill();
    cluster.members[survivor].wait_for_http("/ready", "not in contact with a majority");
    cluster.members[survivor].wait_for_http("/metrics", "\nmillpond_ready 0");
    for line in ["send notes refused", "peek notes", "cluster status"] {
        let run = cluster.run(&format!("{line} --connect-timeout 2s"));
        assert_eq!((run.code, run.out.as_str()), (3, ""), "{line}: {run:?}");
        assert_says(&run.err, &["majority"]);
    }
    cluster.members[first].start();
    note(&cluster, 2, "after");
    assert_eq!(notes(&cluster), ["before", "after"]);
}

/// A producer that stays connected, and measures how long the first publish after a fault takes.
struct Probe {
    producer: Producer,
    sent: u64,
    _client: Client,
    runtime: Runtime,
}

impl Probe {
    fn connect(cluster: &Cluster) -> Self {
        cluster.good("topic create probe --if-not-exists");
        let runtime = Runtime::new().unwrap();
        let open = async || {
            let builder = Client::builder().ca_file(cluster.data.join("tls/ca.pem"));
            let client = builder.connect(&format!("millpond://{}", cluster.listen)).await?;
            let producer = client.producer("probe").open().await?;
            Ok::<_, millpond_client::Error>((client, producer))
        };
        let open = || runtime.block_on(open()).map_err(|error| error.to_string());
        let (client, producer) = wait::until(WAIT_MAX, open);
        Self { producer, sent: 0, _client: client, runtime }
    }

    /// Publishes one message, and prints the time from `fault_at` to its acknowledgement.
    fn publish(&mut self, figure: &str, fault_at: Instant) {
        let message = Message::new(self.sent.to_string());
        self.runtime.block_on(async { self.producer.send(message).await }).unwrap();
        println!("durability: {figure} {}", fault_at.elapsed().as_millis());
        self.sent += 1;
    }

    fn finish(self, cluster: &Cluster) {
        let expected: Vec<_> = (0..self.sent).map(|n| (n, n.to_string())).collect();
        assert_eq!(cluster.messages("probe"), expected);
    }
}
