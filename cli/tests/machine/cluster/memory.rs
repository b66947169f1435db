//! Checks that the entries which a follower misses do not pile up in any member's memory.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use millpond_client::{Message, TopicConfig};

use super::members::Cluster;
use crate::machine::broker::BUDGET_BYTES;
use crate::machine::clients::connect;
use crate::machine::load::runtime;

const MESSAGE_BYTES: u64 = 128 << 10;
/// More than the budget could hold.
const PUBLISHED_BYTES: u64 = BUDGET_BYTES * 5 / 4;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

#[test]
#[ignore = "needs root and a dedicated machine; .ci/machine runs it"]
fn members_stay_within_their_budget_while_a_follower_is_down_and_catches_up() {
    let mut cluster = Cluster::new(PUBLISHED_BYTES);
    cluster.make_leader(0);
    cluster.kill(2);
    let while_down = peak_during(&mut cluster, |cluster| publish(cluster));
    cluster.start(2);
    let while_catching_up = peak_during(&mut cluster, |cluster| {
        cluster.wait_until_healthy();
    });
    let peak = while_down.max(while_catching_up);
    println!("durability: cluster_rss_anon_peak_mib_of_{} {}", BUDGET_BYTES >> 20, peak >> 20);
    assert!(
        peak <= BUDGET_BYTES,
        "{while_down} bytes while it is down, {while_catching_up} while it catches up"
    );
}

fn publish(cluster: &Cluster) {
    runtime(1).block_on(async {
        let client = connect(&cluster.url(), cluster.ca(), "memory").await.expect("a connection");
        client.create_topic("orders", TopicConfig::default()).await.expect("a topic");
        let mut producer = client.producer("orders").open().await.expect("a producer");
        let payload = Bytes::from(vec![1; MESSAGE_BYTES as usize]);
        let mut receipts = Vec::new();
        for _ in 0..PUBLISHED_BYTES / MESSAGE_BYTES {
            receipts.push(producer.enqueue(Message::new(payload.clone())).await.expect("capacity"));
        }
        for receipt in receipts {
            receipt.await.expect("an acknowledgement");
        }
    });
}

/// Returns the highest resident anonymous memory of any running member while `work` runs.
fn peak_during(cluster: &mut Cluster, work: impl FnOnce(&mut Cluster)) -> u64 {
    let processes = cluster.members.iter().flat_map(|member| &member.process);
    let ids: Vec<_> = processes.map(|process| process.id()).collect();
    let is_done = std::sync::Arc::new(AtomicBool::new(false));
    let must_stop = is_done.clone();
    // If `work` panics, this thread ends when the members are gone.
    let sampler = thread::spawn(move || {
        let mut peak = 0;
        loop {
            peak = ids.iter().map(|&id| rss_anon(id)).fold(peak, u64::max);
            if must_stop.load(Ordering::Relaxed) {
                return peak;
            }
            thread::sleep(SAMPLE_INTERVAL);
        }
    });
    work(cluster);
    is_done.store(true, Ordering::Relaxed);
    sampler.join().expect("the samples")
}

fn rss_anon(id: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{id}/status")).expect("a running member");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kibibytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kibibytes.expect("the size of its memory") << 10
}
