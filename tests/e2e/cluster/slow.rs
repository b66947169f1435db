//! Slow links between the members. Clients reach all of them at full speed.

use std::time::Duration;

use millpond_client::{Message, Offset, SubscriptionConfig};

use super::harness::Cluster;
use super::link::Speed;
use super::{consume, create_orders, publish};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_commits_although_it_needs_many_seconds_to_arrive() {
    const BYTES: usize = 700_000;
    let cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    cluster.set_speed(Speed {
        delay: Duration::ZERO,
        per_byte: Duration::from_secs(11) / BYTES as u32,
    });
    let producer = client.producer("orders").open().await.unwrap();
    let sent = producer.send(Message::new(vec![7; BYTES])).await;
    assert_eq!(sent.unwrap().offset, Some(Offset(0)));
    cluster.set_speed(Speed::default());
    producer.close().await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_is_elected_and_serves_although_a_round_trip_outlasts_the_election_timeout() {
    let cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    let old = cluster.leader().await;
    cluster.set_speed(Speed {
        delay: Duration::from_millis(300),
        per_byte: Duration::ZERO,
    });
    cluster.isolate(old);
    publish(&client, 0..10, 0).await;
    assert_ne!(cluster.leader().await, old);
    cluster.set_speed(Speed::default());
    cluster.heal();
    consume(&client, 0..10, 0).await;
    cluster.shutdown().await;
}
