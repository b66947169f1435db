//! Slow links between the members. Clients reach all of them at full speed.

use std::time::Duration;

use millpond_client::{Client, Message, Offset, SubscriptionConfig};
use millpond_drill::network::Speed;
use tokio::time::sleep;

use super::harness::{Cluster, eventually, text};
use super::{consume, create_orders, publish};
use crate::health::get;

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
    producer.close().await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_is_elected_and_serves_although_a_round_trip_outlasts_the_election_timeout() {
    let cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    let old = cluster.leader().await;
    cluster.set_speed(Speed { delay: Duration::from_millis(300), per_byte: Duration::ZERO });
    cluster.isolate(old);
    publish(&client, 0..10, 0).await;
    assert_ne!(cluster.leader().await, old);
    cluster.set_speed(Speed::default());
    cluster.heal();
    consume(&client, 0..10, 0).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_leader_replies_before_it_hands_over_and_can_be_removed() {
    let cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    let producer = client.producer("orders").open().await.unwrap();
    cluster.set_speed(Speed { delay: Duration::from_millis(75), per_byte: Duration::ZERO });
    let publishing = async {
        loop {
            producer.send(Message::new(vec![7])).await.unwrap();
        }
    };
    let administering = async {
        let next = client.transfer_leader(None).await.unwrap().address;
        cluster.wait_for("a handover", |it| it.leader == next).await;
        assert_eq!(client.remove_member(&next).await.unwrap().address, next);
    };
    tokio::select! {
        () = Box::pin(publishing) => {}
        () = Box::pin(administering) => {}
    }
    assert_eq!(client.cluster_status().await.unwrap().members.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_is_ready_and_welcomes_clients_during_a_slow_commit() {
    let cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    let token = client.new_token("newcomer").await.unwrap();
    during_a_slow_commit(&cluster, &client, async {
        sleep(Duration::from_secs(7)).await;
        eventually("a client with a token connects", async || {
            let builder = Client::builder().ca_file(cluster.data(0).join("tls/ca.pem"));
            let connected = builder.token(&token).connect(&cluster.address(0)).await;
            connected.map_err(text)
        })
        .await;
        for number in 0..3 {
            let http = cluster.broker(number).http_addr().unwrap();
            eventually("the member is ready", async || match get(http, "/ready").await {
                (200, _) => Ok(()),
                (_, reason) => Err(reason),
            })
            .await;
        }
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "outlasts the default send timeout of 30 s; run by .ci/soak"]
async fn no_default_timeout_ends_while_a_slow_commit_advances() {
    let cluster = Cluster::of_three().await;
    let builder = Client::builder().ca_file(cluster.data(0).join("tls/ca.pem"));
    let client = builder.connect(&cluster.address(0)).await.unwrap();
    let later = async {
        sleep(Duration::from_secs(5)).await;
        tokio::join!(client.producer("orders").open(), client.topic("orders"))
    };
    let slow = during_a_slow_commit(&cluster, &client, sleep(Duration::from_secs(35)));
    let ((producer, topic), ()) = tokio::join!(later, Box::pin(slow));
    producer.unwrap().close().await.unwrap();
    assert_eq!(topic.unwrap().next, Offset(1));
    cluster.shutdown().await;
}

/// Sends a message that would need minutes to reach the followers. It must be pending until `work` is done, and then
/// succeed at full speed.
async fn during_a_slow_commit(cluster: &Cluster, client: &Client, work: impl Future<Output = ()>) {
    create_orders(client, SubscriptionConfig::default()).await;
    let producer = client.producer("orders").open().await.unwrap();
    cluster.set_speed(Speed { delay: Duration::ZERO, per_byte: Duration::from_micros(15) });
    let mut sending = Box::pin(producer.send(Message::new(vec![7; 8 << 20])));
    tokio::select! {
        sent = &mut sending => panic!("the send ended early: {sent:?}"),
        () = Box::pin(work) => {}
    }
    cluster.set_speed(Speed::default());
    assert_eq!(sending.await.unwrap().offset, Some(Offset(0)));
}
