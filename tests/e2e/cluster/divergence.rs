//! Members notice that their state or their keys differ.

use std::time::Duration;

use millpond_broker::internal::clock::SystemClock;
use millpond_broker::shard::member::EntryId;
use millpond_broker::shard::replica::Entry;
use millpond_broker::shard::{Shard, ShardOptions};
use millpond_client::Nack;
use millpond_wal::storage::DirStorage;
use millpond_wal::{Options, Payload};
use tokio::time::{sleep, timeout};

use super::harness::{Cluster, TIMEOUT, eventually};
use super::repair::unlocked;
use super::{create_orders, publish};
use crate::common::{next, quick_retries};
use crate::health::get;

const MATCHES: &str = "millpond_cluster_digest_matches_total";
const MISMATCHES: &str = "millpond_cluster_digest_mismatches_total";
const DISPUTED: &str = "millpond_findings{code=\"state_disputed\"}";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_one_wrong_row_is_repaired_only_once_a_majority_agrees_against_it() {
    let mut cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    create_orders(&client, quick_retries(3_600_000, 5)).await;
    publish(&client, 0..1, 100).await;
    cluster.wait_for_voters(3).await;
    cluster.stop(2).await;
    let subscribing = client.subscribe("orders", "billing");
    let mut subscription = subscribing.open().await.unwrap();
    let nack = Nack::new("right error");
    next(&mut subscription).await.nack(nack).await.unwrap();
    subscription.close().await;
    cluster.stop(0).await;
    cluster.stop(1).await;
    copy_entries_wrongly(&cluster, 0, 2, b"right error", b"wrong error").await;

    // One against one: both report it, and both stay.
    cluster.start(1).await;
    cluster.start(2).await;
    cluster.make_leader(2).await;
    for number in [1, 2] {
        wait_for(&cluster, number, DISPUTED, |count| count == 1).await;
    }
    assert_eq!(cluster.leader().await, 2);

    // Only a follower may stop for a repair, so the odd leader has handed over.
    cluster.start(0).await;
    let error = timeout(TIMEOUT, cluster.broker(2).failed()).await.unwrap();
    assert!(error.is_repaired_by_restart(), "{error}");
    assert!(error.to_string().contains("from the majority"), "{error}");
    assert!(metric(&cluster, 0, MISMATCHES).await > 0);
    cluster.stop(2).await;
    cluster.start(2).await;
    wait_for(&cluster, 2, MATCHES, |count| count > 0).await;
    assert_eq!(metric(&cluster, 2, MISMATCHES).await, 0);
    wait_for(&cluster, 1, DISPUTED, |count| count == 0).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_other_keys_is_named_and_an_idle_cluster_stops_logging_digests() {
    let mut cluster = Cluster::of_three().await;
    cluster.stop(2).await;
    drop(unlocked(&cluster, 2).await);
    // The certificate of the CA is generated again from the same key, which clients do not notice.
    for name in ["sqs.key", "ca.pem"] {
        std::fs::remove_file(cluster.data(2).join("tls").join(name)).unwrap();
    }
    cluster.start(2).await;
    let client = cluster.client().await;
    let remarks = async || client.status().await.map(|status| status.remarks);
    let odd = format!("and another on {};", cluster.address(2));
    eventually("the SQS key is reported", async || match remarks().await {
        Ok(all) if all.iter().any(|it| it.contains("sqs.key") && it.contains(&odd)) => {
            assert!(!all.concat().contains("ca.pem"), "{all:?}");
            Ok(())
        }
        other => Err(format!("{other:?}")),
    })
    .await;

    wait_for(&cluster, 2, MATCHES, |count| count > 0).await;
    eventually("nothing is hashed any more", async || {
        let spent =
            async || metric(&cluster, 2, "millpond_cluster_digest_microseconds_total").await;
        let before = spent().await;
        sleep(Duration::from_millis(2_500)).await;
        let after = spent().await;
        (after == before).then_some(()).ok_or(format!("{after} us"))
    })
    .await;
    assert!(metric(&cluster, 2, MATCHES).await < 30);
    assert_eq!(metric(&cluster, 2, MISMATCHES).await, 0);
    cluster.shutdown().await;
}

/// Gives a stopped member the entries that it has missed, up to one in which a text is replaced. Its checksums are all
/// right, so this has the effect of a bug in `apply`.
async fn copy_entries_wrongly(
    cluster: &Cluster,
    from: usize,
    to: usize,
    right: &[u8],
    wrong: &[u8],
) {
    let source = open(cluster, from).await;
    let mut target = open(cluster, to).await;
    let vote = source.member_state().unwrap().vote.unwrap();
    if target.member_state().unwrap().vote.unwrap().term < vote.term {
        target.save_vote(vote).unwrap();
    }
    let mut is_replaced = false;
    while !is_replaced {
        let index = target.log().durable().next();
        let (term, mut payload) = source.log().reader().entry(index).unwrap();
        let mut group = target.log().new_group();
        for record in payload.records() {
            let mut body = record.body.to_vec();
            if let Some(at) = body.windows(right.len()).position(|bytes| bytes == right) {
                body[at..at + right.len()].copy_from_slice(wrong);
                is_replaced = true;
            }
            group.push(record.stamp, record.kind, &[&body]);
        }
        if is_replaced {
            payload = Payload::from_group(group);
        }
        let id = EntryId { term, index };
        assert!(target.append_entry(&Entry { id, payload }).unwrap());
    }
}

async fn open(cluster: &Cluster, number: usize) -> Shard<DirStorage, SystemClock> {
    let config = cluster.config(number).log;
    let options = ShardOptions {
        log: Options { segment_bytes: config.segment_bytes, ..Options::default() },
        snapshot_every_bytes: config.snapshot_every_bytes,
    };
    let storage = unlocked(cluster, number).await;
    Shard::open(storage, SystemClock::new(), None, options).unwrap().0
}

async fn metric(cluster: &Cluster, number: usize, series: &str) -> u64 {
    let (_, text) = get(cluster.broker(number).http_addr().unwrap(), "/metrics").await;
    let value = text.lines().find_map(|line| line.strip_prefix(series));
    value.unwrap().trim().parse::<f64>().unwrap() as u64
}

async fn wait_for(cluster: &Cluster, number: usize, series: &str, is_met: impl Fn(u64) -> bool) {
    eventually(series, async || {
        let value = metric(cluster, number, series).await;
        is_met(value).then_some(()).ok_or(format!("it is {value} on member {number}"))
    })
    .await;
}
