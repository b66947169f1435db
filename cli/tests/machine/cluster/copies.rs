//! A member whose copy of the log does not fit is not ready, says why, does not fetch it, and catches up once it fits.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use millpond_client::{Message, TopicConfig};

use super::members::{Cluster, WAIT_MAX};
use crate::common::wait;
use crate::machine::clients::connect;
use crate::machine::load::runtime;

const MESSAGE_BYTES: usize = 256 << 10;
const LOG_BYTES: usize = 48 << 20;
/// Enough for the member to run, and too little for the copy.
const FREE_BYTES: usize = 32 << 20;
/// Several offers of the copy fall into this time.
const WATCH: Duration = Duration::from_secs(4);
/// Heartbeats and offers need far less.
const IDLE_BYTES_MAX: u64 = 2 << 20;
const MEMBER: usize = 2;

#[test]
#[ignore = "needs root and a dedicated machine; .ci/machine runs it"]
fn a_member_that_is_behind_waits_for_space_for_its_copy() {
    let mut cluster = Cluster::new(1 << 20);
    cluster.terminate(MEMBER);
    // The member needs a copy only once the others have purged entries that it lacks. That shows when they reclaim a
    // segment which they began after it had stopped.
    let before = [0, 1].map(|number| segments(&cluster, number));
    publish(&cluster, "deleted", LOG_BYTES / 8);
    let mut later = [0, 1].map(|number| segments(&cluster, number));
    cluster.run_until_done(&["topic", "delete", "deleted", "--yes"]);
    publish(&cluster, "bulk", LOG_BYTES);
    for (later, before) in later.iter_mut().zip(before) {
        later.retain(|path| !before.contains(path));
        wait::until(WAIT_MAX, || {
            if later.iter().all(|path| path.exists()) {
                Err(format!("none of {later:?} is reclaimed"))
            } else {
                Ok(())
            }
        });
    }
    start_without_space(&mut cluster);
}

#[test]
#[ignore = "needs root and a dedicated machine; .ci/machine runs it"]
fn a_corrupt_member_waits_for_space_for_its_copy() {
    let mut cluster = Cluster::new(1 << 20);
    publish(&cluster, "bulk", LOG_BYTES);
    cluster.wait_until_healthy();
    cluster.terminate(MEMBER);
    // Without an old segment, the member can run until it is repaired. Raft may still need the later ones at startup.
    let segments = segments(&cluster, MEMBER);
    fs::write(&segments[2], "").expect("an empty segment");
    start_without_space(&mut cluster);
    assert!(cluster.log_of(MEMBER).contains("replaced with an intact copy"));
}

fn start_without_space(cluster: &mut Cluster) {
    let disk = &cluster.members[MEMBER].disk;
    let placeholder = disk.path().join("placeholder");
    fs::write(&placeholder, vec![1; FREE_BYTES]).expect("a placeholder");
    disk.fill();
    fs::remove_file(placeholder).expect("the placeholder");

    let before = cluster.network.forwarded_bytes();
    cluster.start(MEMBER);
    let says_why = || match cluster.get(MEMBER, "/ready") {
        Ok((503, reason)) if reason.contains("no space for a copy of the log") => Ok(()),
        other => Err(format!("/ready says {other:?}")),
    };
    wait::until(WAIT_MAX / 4, says_why);
    std::thread::sleep(WATCH);
    says_why().expect("the same reason");
    let sent = cluster.network.forwarded_bytes() - before;
    assert!(sent < IDLE_BYTES_MAX, "{sent} bytes were sent meanwhile");
    let warnings = cluster.log_of(MEMBER);
    assert!(warnings.contains("no space for a copy"), "{warnings}");

    cluster.members[MEMBER].disk.free();
    cluster.wait_until_healthy();
}

/// Returns the paths of a member's segments, oldest first.
fn segments(cluster: &Cluster, number: usize) -> Vec<PathBuf> {
    let files = fs::read_dir(cluster.members[number].launch.flags.data.join("log"));
    let paths = files.expect("the log").map(|file| file.expect("a file").path());
    let mut segments: Vec<_> =
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "log")).collect();
    segments.sort();
    segments
}

fn publish(cluster: &Cluster, topic: &str, bytes: usize) {
    runtime(1).block_on(async {
        let client = connect(&cluster.url(), cluster.ca(), "bulk").await;
        let client = client.expect("a connection");
        let created = client.ensure_topic(topic, TopicConfig::default()).await;
        created.expect("a topic");
        let producer = client.producer(topic).open().await.expect("a producer");
        for _ in 0..bytes / MESSAGE_BYTES {
            let message = Message::new(vec![1u8; MESSAGE_BYTES]);
            producer.send(message).await.expect("an acknowledgement");
        }
    });
}
