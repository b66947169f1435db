//! Partitions between the members. Clients can reach all of them throughout.

use std::time::Duration;

use millpond_client::{Message, Offset, SubscriptionConfig};
use tokio::time::{sleep, timeout};

use super::harness::{Cluster, TIMEOUT, eventually};
use super::{consume, create_orders, payload, publish};
use crate::health::get;

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn a_leader_that_is_cut_off_neither_acknowledges_nor_answers_and_its_last_entry_is_replaced()
{
    let cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    let producer = client.producer("orders").id("shop").open().await.unwrap();
    let old = cluster.leader().await;
    let epoch = client.welcome().unwrap().recovery_epoch;
    cluster.isolate(old);

    // Both requests reach the old leader. Each can be answered only by a later one.
    let (sent, topic) = tokio::join!(producer.send(Message::new(payload(0, 0))), async {
        client.topic("orders").await.unwrap();
        client.welcome().unwrap().recovery_epoch
    });
    assert_eq!(sent.unwrap().offset, Some(Offset(0)));
    assert!(topic > epoch);
    assert_ne!(cluster.leader().await, old);
    let http = cluster.broker(old).http_addr().unwrap();
    eventually("the minority is not ready", async || match get(http, "/ready").await {
        (503, reason) if reason.contains("majority") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;

    producer.close().await.unwrap();
    publish(&client, 1..10, 0).await;
    cluster.heal();
    cluster.make_leader(old).await;
    consume(&client, 0..10, 0).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn publishing_goes_on_through_one_way_and_bridge_partitions_without_loss_or_duplicates() {
    let cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    let producer = client.producer("orders").id("shop").open().await.unwrap();
    // Each cut is (from, to), counted from the leader.
    let cannot_send: &[(usize, usize)] = &[(0, 1), (0, 2)];
    let cannot_receive = &[(1, 0), (2, 0)];
    let bridge = &[(0, 1), (1, 0)];
    let mut sent = 0;
    for cuts in [cannot_send, cannot_receive, bridge] {
        let leader = cluster.leader().await;
        for (from, to) in cuts {
            cluster.cut((leader + from) % 3, (leader + to) % 3);
        }
        for _ in 0..20 {
            let receipt = timeout(TIMEOUT, producer.send(Message::new(payload(sent, 0)))).await;
            assert_eq!(receipt.unwrap().unwrap().offset, Some(Offset(sent)), "{cuts:?}");
            sent += 1;
            sleep(Duration::from_millis(50)).await;
        }
        cluster.heal();
        cluster.wait_for_voters(3).await;
    }
    consume(&client, 0..sent, 0).await;
    cluster.shutdown().await;
}
