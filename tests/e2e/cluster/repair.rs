//! Corruption on one member is repaired from another, and costs no message.

use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::Pin;
use std::process::Command;
use std::time::Duration;

use futures_util::future::select_all;
use millpond_broker::Broker;
use millpond_client::{Client, Message, Offset, SubscriptionConfig};
use millpond_wal::storage::{DirStorage, Mapping};
use tokio::time::timeout;

use super::harness::{Cluster, TIMEOUT};
use super::{consume, create_orders, payload, publish};
use crate::common::dead_letters;
use crate::corruption::corrupt;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_reads_a_corrupt_body_stops_and_is_repaired() {
    let mut cluster = Cluster::of_three().await;
    cluster.make_leader(0).await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    publish(&client, 0..10, 100).await;
    cluster.wait_for_voters(3).await;
    // A follower caches no bodies, so this one must read them from its disk.
    corrupt(&cluster.data(1), &payload(4, 100));
    cluster.make_leader(1).await;

    let failed = timeout(TIMEOUT, cluster.broker(1).failed());
    let (error, ()) = tokio::join!(failed, Box::pin(consume(&client, 0..10, 100)));
    assert!(error.unwrap().is_repaired_by_restart());
    assert_eq!(dead_letters(&client).await, []);
    publish(&client, 10..20, 100).await;

    cluster.stop(1).await;
    cluster.start(1).await;
    cluster.wait_for_voters(3).await;
    cluster.make_leader(1).await;
    consume(&client, 10..20, 100).await;
    cluster.stop(1).await;
    assert_intact(&cluster, 1).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_cannot_replay_its_log_is_repaired_at_startup_and_can_then_lead() {
    let mut cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    for first in [0, 10] {
        publish(&client, first..first + 10, 100).await;
    }
    cluster.wait_for_voters(3).await;
    cluster.stop(2).await;
    corrupt(&cluster.data(2), &payload(4, 100));
    cluster.start(2).await;
    cluster.wait_for_voters(3).await;
    cluster.make_leader(2).await;
    consume(&client, 0..20, 100).await;
    assert_eq!(dead_letters(&client).await, []);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_log_is_corrupt_at_the_end_of_an_old_term_starts_at_the_first_attempt() {
    let mut cluster = Cluster::empty().await;
    // A digest could follow the last message, and the term would then end with an intact entry.
    cluster.compare_state = false;
    cluster.found_and_grow(3).await;
    cluster.make_leader(0).await;
    // The others keep their old entries for this member.
    cluster.stop(2).await;
    let client = cluster.client().await;
    publish_singly(&client).await;
    cluster.make_leader(1).await;
    cover_with_snapshot(&cluster, 0..2).await;
    cluster.stop(0).await;
    let member = corrupt_and_start(&cluster, 0, 0..50).await;
    consume(&client, 0..50, 100).await;
    member.shutdown().await.unwrap();
    assert_intact(&cluster, 0).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_only_member_starts_with_corrupt_bodies_within_an_old_term() {
    let mut cluster = Cluster::empty().await;
    cluster.found_and_grow(1).await;
    publish_singly(&cluster.client().await).await;
    cluster.stop(0).await;
    cluster.start(0).await;
    cover_with_snapshot(&cluster, 0..1).await;
    cluster.stop(0).await;
    let member = corrupt_and_start(&cluster, 0, 0..49).await;
    let client = cluster.client().await;
    let mut subscription = client.subscribe("orders", "billing").open().await.unwrap();
    let next = timeout(TIMEOUT, subscription.next()).await;
    assert_eq!(next.unwrap().unwrap().unwrap().offset(), Offset(49));
    member.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_keeps_its_log_until_a_peer_has_every_entry_of_it() {
    let mut cluster = Cluster::of_three().await;
    cluster.stop(2).await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    for first in [0, 10] {
        publish(&client, first..first + 10, 100).await;
    }
    cluster.stop(0).await;
    cluster.stop(1).await;
    corrupt(&cluster.data(0), &payload(4, 100));

    // Member 2 has missed the messages, so its copy would destroy one of their two replicas.
    cluster.start(2).await;
    drop(unlocked(&cluster, 0).await);
    let mut repairing = tokio::spawn(cluster.builder(0).start());
    let started = timeout(Duration::from_secs(3), &mut repairing).await;
    assert!(started.is_err(), "it started with an older log");
    cluster.start(1).await;
    let repaired = timeout(TIMEOUT, repairing).await.unwrap().unwrap().unwrap();
    consume(&cluster.client().await, 0..20, 100).await;
    repaired.shutdown().await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_a_snapshot_for_its_reclaimed_log_is_repaired_by_a_peer_that_has_every_entry()
 {
    let mut cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    let names = log_files(&cluster, 0).into_iter();
    let oldest = names.filter(|name| name.starts_with("seg-")).min().unwrap();
    let (segment, _generation) = oldest.rsplit_once('-').unwrap();
    for first in (0..100).step_by(20) {
        publish(&client, first..first + 20, 50_000).await;
        consume(&client, first..first + 20, 50_000).await;
    }
    super::eventually("the first entries are reclaimed", async || {
        let is_first = |name: &&String| name.starts_with(segment);
        match log_files(&cluster, 0).iter().find(is_first) {
            Some(name) => Err(format!("{name} is still there")),
            None => Ok(()),
        }
    })
    .await;
    cluster.stop(2).await;
    publish(&client, 100..110, 100).await;
    cluster.stop(0).await;
    cluster.stop(1).await;
    drop(unlocked(&cluster, 0).await);
    for name in log_files(&cluster, 0) {
        if name.starts_with("snapshot-") {
            std::fs::remove_file(cluster.data(0).join("log").join(name)).unwrap();
        }
    }

    // With member 2's copy, the two of them could elect a leader that lacks the last messages.
    cluster.start(2).await;
    let mut repairing = tokio::spawn(cluster.builder(0).start());
    if let Ok(started) = timeout(Duration::from_secs(2), &mut repairing).await {
        panic!("it did not wait: {:?}", started.unwrap().err());
    }
    cluster.start(1).await;
    let repaired = timeout(TIMEOUT, repairing).await.unwrap().unwrap().unwrap();
    cluster.wait_for_voters(3).await;
    cluster.make_leader(0).await;
    consume(&cluster.client().await, 100..110, 100).await;
    repaired.shutdown().await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_different_corrupt_body_on_every_member_loses_no_message() {
    let (cluster, client) = corrupt_on_every_member([2, 4, 6]).await;
    supervised(cluster, Box::pin(consume(&client, 0..50, 100))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_body_that_is_corrupt_on_every_member_is_dead_lettered() {
    let (cluster, client) = corrupt_on_every_member([4, 4, 4]).await;
    let work = async {
        let mut subscription = client.subscribe("orders", "billing").open().await.unwrap();
        let mut missing: BTreeSet<_> = (0..50).filter(|&number| number != 4).collect();
        while !missing.is_empty() {
            let next = timeout(TIMEOUT, subscription.next()).await;
            let delivery = next.unwrap().unwrap().unwrap();
            missing.remove(&delivery.offset().0);
            drop(delivery.ack());
        }
        let is_dead = async || match client.dead_letters("orders", "billing", Offset(0), 10).await {
            Ok(page) if page.letters.len() == 1 => Ok(()),
            other => Err(format!("{other:?}")),
        };
        super::eventually("the message is a dead letter", is_dead).await;
    };
    supervised(cluster, Box::pin(work)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_directory_is_refused_even_after_every_member_has_restarted() {
    let mut cluster = Cluster::of_three().await;
    let data = cluster.data(2);
    let backup = cluster.data(9);
    cluster.stop(2).await;
    drop(unlocked(&cluster, 2).await);
    let copied = Command::new("cp").arg("-a").args([&data, &backup]).status();
    assert!(copied.unwrap().success());
    cluster.start(2).await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    publish(&client, 0..10, 100).await;
    cluster.wait_for_voters(3).await;
    // The leader's heartbeats tell the followers how far each log reaches.
    tokio::time::sleep(Duration::from_secs(2)).await;
    for number in [2, 1, 0] {
        cluster.stop(number).await;
    }
    drop(unlocked(&cluster, 2).await);
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&backup, &data).unwrap();
    for number in 0..3 {
        cluster.start(number).await;
    }
    let error = timeout(TIMEOUT, cluster.broker(2).failed()).await.unwrap();
    assert!(error.to_string().contains("old copy"), "{error}");
    consume(&cluster.client().await, 0..10, 100).await;
}

/// Publishes 50 messages, lets snapshots cover them, and corrupts the given one on each member.
async fn corrupt_on_every_member(numbers: [u64; 3]) -> (Cluster, Client) {
    let mut cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    publish_singly(&client).await;
    cover_with_snapshot(&cluster, 0..3).await;
    cluster.wait_for_voters(3).await;
    // A restart empties the body cache.
    for (member, number) in numbers.into_iter().enumerate() {
        cluster.stop(member).await;
        corrupt(&cluster.data(member), &payload(number, 100));
        cluster.start(member).await;
    }
    (cluster, client)
}

/// Publishes 50 messages, each in an entry of its own.
async fn publish_singly(client: &Client) {
    create_orders(client, SubscriptionConfig::default()).await;
    for first in 0..50 {
        publish(client, first..first + 1, 100).await;
    }
}

/// Writes so much that these members no longer replay the earlier entries at startup.
async fn cover_with_snapshot(cluster: &Cluster, members: Range<usize>) {
    let newest_snapshot = |member| {
        let is_finished = |name: &String| name.starts_with("snapshot-") && !name.contains('.');
        let names = log_files(cluster, member).into_iter();
        (member, names.filter(is_finished).max())
    };
    let before: Vec<_> = members.map(newest_snapshot).collect();
    let client = cluster.client().await;
    client.ensure_topic("filler", Default::default()).await.unwrap();
    let filler = client.producer("filler").open().await.unwrap();
    for _ in 0..12 {
        filler.send(Message::new(vec![7u8; 400_000])).await.unwrap();
    }
    super::eventually("each member has a new snapshot", async || {
        let unchanged = before.iter().find(|old| newest_snapshot(old.0) == **old);
        unchanged.map_or(Ok(()), |old| Err(format!("{old:?}")))
    })
    .await;
}

/// Corrupts these messages on a stopped member, and starts it. Unlike [`Cluster::start`], this does not retry after an
/// error about the corruption.
async fn corrupt_and_start(cluster: &Cluster, member: usize, numbers: Range<u64>) -> Broker {
    drop(unlocked(cluster, member).await);
    for number in numbers {
        corrupt(&cluster.data(member), &payload(number, 100));
    }
    let start = async || {
        let started = timeout(TIMEOUT, cluster.builder(member).start()).await;
        let started = started.unwrap().map_err(super::text);
        started.inspect_err(|error| assert!(!error.contains("corrupt"), "{error}"))
    };
    super::eventually("the member starts", start).await
}

/// Runs `work` while restarting every member that stops to be repaired, as `millpond serve` does.
async fn supervised(mut cluster: Cluster, mut work: Pin<Box<impl Future<Output = ()>>>) {
    loop {
        let failures = (0..3).map(|number| Box::pin(cluster.broker(number).failed()));
        let number = tokio::select! {
            () = &mut work => break,
            (error, number, _) = select_all(failures) => {
                assert!(error.is_repaired_by_restart(), "{error}");
                number
            }
        };
        cluster.stop(number).await;
        cluster.start(number).await;
    }
}

fn log_files(cluster: &Cluster, number: usize) -> Vec<String> {
    let files = std::fs::read_dir(cluster.data(number).join("log")).unwrap();
    let names = files.flatten().map(|file| file.file_name().into_string());
    names.flatten().collect()
}

async fn assert_intact(cluster: &Cluster, number: usize) {
    let storage = unlocked(cluster, number).await;
    assert_eq!(millpond_wal::verify(&storage).unwrap().findings, []);
}

/// Opens a stopped member's log, once its tasks have released it.
pub async fn unlocked(cluster: &Cluster, number: usize) -> DirStorage {
    let open = async || {
        DirStorage::open(cluster.data(number).join("log"), Mapping::Off).map_err(super::text)
    };
    super::eventually("the directory is unlocked", open).await
}
