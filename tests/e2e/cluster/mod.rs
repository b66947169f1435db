//! Clusters of real brokers: founding, failover, partitions, reclaiming space, copies and repair.
//!
//! The tests that kill processes are in `cli/tests/kill/`.

mod divergence;
mod erasure;
mod exactly_once;
mod find;
mod harness;
mod jobs;
mod lanes;
mod partitions;
mod repair;
mod schedules;
mod slow;
mod space;
mod tasks;
mod tokens;
mod upgrade;

use std::collections::BTreeSet;
use std::ops::Range;

use millpond_broker::Broker;
use millpond_client::{
    Client, ErrorCode, Message, Nack, Offset, StartAt, SubscriptionConfig, TopicConfig,
};
use tokio::time::timeout;

use self::harness::{Cluster, TIMEOUT, eventually, text};
use crate::common::{billing, dead_letters, next, quick_retries, texts};
use crate::health::get;

/// Creates the topic `orders` with the subscription `billing`. An election may interrupt either request.
async fn create_orders(client: &Client, config: SubscriptionConfig) {
    eventually("the subscription exists", async || {
        client.ensure_topic("orders", TopicConfig::default()).await.map_err(text)?;
        let ensured =
            client.ensure_subscription("orders", "billing", config.clone(), StartAt::Earliest);
        ensured.await.map(drop).map_err(text)
    })
    .await;
}

/// Returns a payload of at least `bytes` bytes that names its number.
fn payload(number: u64, bytes: usize) -> String {
    format!("{:.<bytes$}", format!("order {number} "))
}

/// Publishes the numbered messages as one producer, and waits until all are acknowledged.
async fn publish(client: &Client, numbers: Range<u64>, bytes: usize) {
    let mut producer = client.producer("orders").id("shop").open().await.unwrap();
    for number in numbers {
        drop(producer.enqueue(Message::new(payload(number, bytes))).await.unwrap());
    }
    producer.flush().await.unwrap();
    producer.close().await.unwrap();
}

/// Consumes and acknowledges exactly these messages, each at the offset of its number and on its first attempt.
async fn consume(client: &Client, numbers: Range<u64>, bytes: usize) {
    let mut subscription = client.subscribe("orders", "billing").open().await.unwrap();
    let mut missing: BTreeSet<_> = numbers.clone().collect();
    while !missing.is_empty() {
        let delivery = timeout(TIMEOUT, subscription.next()).await.unwrap().unwrap().unwrap();
        let number = delivery.offset().0;
        assert!(numbers.contains(&number), "{number} is not in {numbers:?}");
        assert_eq!(
            (&delivery.payload()[..], delivery.attempt()),
            (payload(number, bytes).as_bytes(), 1)
        );
        missing.remove(&number);
        drop(delivery.ack());
    }
    subscription.close().await;
    assert_eq!(client.topic("orders").await.unwrap().next, Offset(numbers.end));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn a_single_brokers_messages_retries_and_dead_letters_move_into_a_cluster_and_outlive_it() {
    let mut cluster = Cluster::empty().await;
    let single = Broker::start(cluster.config(0)).await.unwrap();
    let client = cluster.client().await;
    create_orders(&client, quick_retries(3_600_000, 5)).await;
    publish(&client, 0..5, 0).await;
    let mut subscription = client.subscribe("orders", "billing").at_most(2).open().await.unwrap();
    next(&mut subscription).await.nack(Nack::default()).await.unwrap();
    next(&mut subscription).await.reject(Default::default()).await.unwrap();
    subscription.close().await;
    let before = billing(&client).await;
    let refused = client.cluster_status().await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::WrongMode));
    client.close().await.unwrap();
    single.shutdown().await.unwrap();

    cluster.found_and_grow(3).await;
    let again = cluster.builder(0).found_cluster().unwrap_err().to_string();
    assert!(again.contains("another broker"), "{again}");
    // This client is given only the founder's address, and learns the others from it.
    let client = cluster.connect(&cluster.address(0)).await.unwrap();
    cluster.stop(0).await;
    let after = billing(&client).await;
    assert_eq!((after.ready, after.scheduled, after.next_due), (3, 1, before.next_due));
    assert_eq!(texts(&dead_letters(&client).await), [payload(1, 0)]);
    publish(&client, 5..8, 0).await;
    consume(&client, 2..8, 0).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn five_members_survive_the_loss_of_two_and_report_their_roles() {
    let mut cluster = Cluster::empty().await;
    cluster.found_and_grow(5).await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    publish(&client, 0..20, 100).await;
    eventually("all are ready, and one leads", async || {
        let mut leaders = 0;
        for number in 0..5 {
            let http = cluster.broker(number).http_addr().unwrap();
            let ready = get(http, "/ready").await;
            let metrics = get(http, "/metrics").await.1;
            if ready.0 != 200 {
                return Err(ready.1);
            }
            leaders += usize::from(metrics.contains("millpond_cluster_role{role=\"leader\"} 1"));
        }
        (leaders == 1).then_some(()).ok_or(format!("{leaders} leaders"))
    })
    .await;
    for _ in 0..2 {
        let leader = cluster.leader().await;
        cluster.stop(leader).await;
    }
    publish(&client, 20..40, 100).await;
    consume(&client, 0..40, 100).await;
    cluster.shutdown().await;
}
