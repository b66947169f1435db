//! Order by key across a change of leader.

use millpond_client::{EditAction, Offset, StartAt, TopicConfig};

use super::harness::{Cluster, eventually, text};
use crate::common::{next, quick_retries};
use crate::lanes::{HOUR_MS, blocked, consume_failing_first, fill, open, ordered};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_keeps_a_key_blocked_and_sorts_a_backlog() {
    let mut cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    client.ensure_topic("orders", TopicConfig::default()).await.unwrap();
    fill(&client, 8, 2).await;
    let config = quick_retries(HOUR_MS, 5);
    let created =
        client.create_subscription_with("orders", "billing", config, StartAt::Earliest, ordered());
    created.await.unwrap();
    let mut consumer = open(&client).await;
    assert_eq!(consume_failing_first(&mut consumer, 4).await, [1, 3, 5, 7]);
    consumer.close().await;
    let before = blocked(&client).await;
    assert_eq!(before[0].holder, Some(Offset(0)));

    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    eventually("a new leader serves", async || client.topic("orders").await.map_err(text)).await;
    assert_eq!(blocked(&client).await, before);
    let run_now = client.edit_messages("orders", Some("billing"), EditAction::RunNow, &[Offset(0)]);
    run_now.await.unwrap();
    // Only the new leader's sorter can serve this subscription.
    let later = client.subscribe("orders", "later").rules(ordered());
    let mut later = later.open().await.unwrap();
    assert!(next(&mut later).await.offset() < Offset(2));
    let mut consumer = open(&client).await;
    for offset in [0, 2, 4, 6] {
        let delivery = next(&mut consumer).await;
        assert_eq!(delivery.offset(), Offset(offset));
        delivery.ack().await.unwrap();
    }
    client.close().await.unwrap();
    cluster.shutdown().await;
}
