//! The last backup of a graceful shutdown. The continuous backup is not due again during any of these tests.

use std::path::Path;

use super::harness::{Cluster, Member, SMALL};
use crate::common::{CONFIG, WAIT_MAX, run, wait};

const FAILURE: &str = "the last backup was not written";

fn back_up_to(member: &Member, store: &Path) {
    let to = format!("backup.to = 'file://{}'", store.display());
    let config = format!("{SMALL}{to}\nbackup.lag_ms = '1h'\n");
    std::fs::write(member.data.with_file_name(CONFIG), config).unwrap();
}

/// Returns how often this text is in the members' logs.
fn logged(members: &[Member], text: &str) -> usize {
    let counts = members.iter().map(|one| one.log().matches(text).count());
    counts.sum()
}

fn wait_for_more(members: &[Member], text: &str, count: usize) {
    wait::until(WAIT_MAX, || {
        if logged(members, text) > count { Ok(()) } else { Err(format!("no member logs {text:?}")) }
    });
}

/// Returns the messages of `orders` in the newest backup.
fn restored(store: &Path) -> Vec<(u64, String)> {
    let mut copy = Member::new();
    let line = format!("backup restore --from file://{}", store.display());
    let restore = run(copy.offline(&line));
    assert_eq!(restore.code, 0, "{restore:?}");
    copy.launch(copy.serve_alone()).unwrap();
    copy.server().messages("orders")
}

/// Starts a single broker, and gives it two messages after its first backup.
fn broker_ahead_of(store: &Path) -> Member {
    let mut broker = Member::new();
    back_up_to(&broker, store);
    broker.launch(broker.serve_alone()).unwrap();
    wait_for_more(std::slice::from_ref(&broker), "is up to date", 0);
    broker.server().good("topic create orders");
    broker.server().good("send orders a b");
    broker
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_single_broker_backs_up_every_message_when_it_stops() {
    let store = tempfile::tempdir().unwrap();
    broker_ahead_of(store.path()).terminate();
    assert_eq!(restored(store.path()), [(0, "a".into()), (1, "b".into())]);
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_broker_that_cannot_write_its_last_backup_says_so_and_exits_with_1() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let mut broker = broker_ahead_of(&store);
    // The broker would create a missing directory again.
    wait::until(WAIT_MAX, || {
        let _ = std::fs::remove_dir_all(&store);
        std::fs::write(&store, "in the way").map_err(|error| error.to_string())
    });
    broker.server().good("send orders c");
    broker.signal("TERM");
    let error = broker.wait_for_failure();
    assert!(error.contains("keep its data directory"), "{error}");
    assert!(broker.log().contains(FAILURE), "{}", broker.log());
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_cluster_backs_up_every_message_in_whatever_order_its_members_stop() {
    let store = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start();
    cluster.good("topic create orders");
    for member in &mut cluster.members {
        member.kill();
        back_up_to(member, store.path());
    }
    let followers_first = |members: &mut [Member; 3], [leader, first, second]: [usize; 3]| {
        members[first].terminate();
        members[second].terminate();
        // Unlike a line in the log, this also holds if an election has replaced the leader meanwhile.
        members[leader].wait_for_http("/ready", "not in contact with a majority");
        members[leader].terminate();
    };
    let leader_first = |members: &mut [Member; 3], order: [usize; 3]| {
        for index in order {
            members[index].terminate();
        }
    };
    let together = |members: &mut [Member; 3], _| {
        for member in members.iter() {
            member.signal("TERM");
        }
        for member in members {
            assert_eq!(member.wait_for_exit(), Some(0));
        }
    };
    for stop in [followers_first, leader_first, together] {
        let before = logged(&cluster.members, "is up to date");
        cluster.members.iter_mut().for_each(Member::start);
        cluster.wait_until_whole();
        wait_for_more(&cluster.members, "is up to date", before);
        cluster.good("send orders a b");
        let expected = cluster.messages("orders");
        let order = cluster.leader_first();
        stop(&mut cluster.members, order);
        assert_eq!(restored(store.path()), expected);
        assert_eq!(logged(&cluster.members, FAILURE), 0);
    }
}
