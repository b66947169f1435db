//! Topic limits and publish checks as a client sees them.

use millpond_client::{Client, Error, ErrorCode, Message, OnLimit, SubscriptionConfig, TopicPatch};

use crate::common::{billing, connect, next, producer, subscribe, wait_until};
use crate::health::{broker, get};

async fn limit(client: &Client, max_bytes: u64, on_limit: OnLimit) {
    let patch = TopicPatch {
        max_bytes: Some(Some(max_bytes)),
        on_limit: Some(on_limit),
        ..TopicPatch::default()
    };
    client.update_topic("orders", patch).await.unwrap();
}

fn rejection<T>(result: Result<T, Error>) -> Option<ErrorCode> {
    match result {
        Ok(_) => None,
        Err(Error::Rejected(error)) => Some(error.code),
        Err(other) => panic!("{other}"),
    }
}

#[tokio::test]
async fn small_delayed_messages_survive_traffic_that_is_consumed_and_a_restart() {
    for on_limit in [OnLimit::Drop, OnLimit::RefusePublish] {
        let (broker, client, _) = broker().await;
        limit(&client, 2 << 20, on_limit).await;
        let mut consumer = subscribe(&client, "billing", SubscriptionConfig::default()).await;
        let producer = producer(&client).await;
        let delayed = Message { delay_ms: 20 * 24 * 3_600_000, ..Message::new("0123456789") };
        for _ in 0..20 {
            producer.send(delayed.clone()).await.unwrap();
            for _ in 0..5 {
                producer.send(Message::new(vec![0; 100_000])).await.unwrap();
                next(&mut consumer).await.ack().await.unwrap();
            }
        }
        let view = billing(&client).await;
        assert_eq!((view.scheduled, view.pinned_bytes), (20, 20 * 50));
        let broker = broker.restart().await.unwrap();
        let topic = connect(&broker).await.topic("orders").await.unwrap();
        assert_eq!((topic.delayed, topic.bytes), (20, 20 * 50));
    }
}

#[tokio::test]
async fn only_the_unacceptable_messages_of_a_batch_are_refused() {
    for on_limit in [OnLimit::Drop, OnLimit::RefusePublish] {
        let (_broker, client, _) = broker().await;
        limit(&client, 10_000, on_limit).await;
        let mut producer = producer(&client).await;
        let never_due = Message { delay_ms: 2_000, ttl_ms: 1_000, ..Message::new("x") };
        let large = Message::new(vec![0; 10_000]);
        let mut receipts = Vec::new();
        for message in [Message::new("a"), large, Message::new("b"), never_due, Message::new("c")] {
            receipts.push(producer.enqueue(message).await.unwrap());
        }
        let mut results = Vec::new();
        for receipt in receipts {
            results.push(rejection(receipt.await));
        }
        let large = Some(ErrorCode::TooLarge);
        let never_due = Some(ErrorCode::InvalidPolicy);
        assert_eq!(results, [None, large, None, never_due, None]);
        let topic = client.topic("orders").await.unwrap();
        assert_eq!((topic.first.0, topic.next.0), (0, 3));
    }
}

#[tokio::test]
async fn dropped_messages_are_counted_per_topic() {
    let (_broker, client, http) = broker().await;
    limit(&client, 3_000, OnLimit::Drop).await;
    drop(subscribe(&client, "billing", SubscriptionConfig::default()).await);
    let producer = producer(&client).await;
    for _ in 0..10 {
        producer.send(Message::new(vec![0; 984])).await.unwrap();
    }
    wait_until(&client, |view| view.backlog == 3).await;
    let (_, metrics) = get(http, "/metrics").await;
    let series = "millpond_topic_dropped_total{topic=\"orders\"} 7";
    assert!(metrics.lines().any(|line| line.starts_with(series)), "{metrics}");
}

#[tokio::test]
async fn a_producer_gets_a_burst_through_a_topic_that_is_smaller_than_its_batches() {
    let (_broker, client, _) = broker().await;
    limit(&client, 1_000, OnLimit::RefusePublish).await;
    let mut consumer = subscribe(&client, "billing", SubscriptionConfig::default()).await;
    let mut producer = producer(&client).await;
    for nth in 0..200 {
        drop(producer.enqueue(Message::new(nth.to_string())).await.unwrap());
    }
    for nth in 0..200 {
        let delivery = next(&mut consumer).await;
        assert_eq!(crate::common::text(&delivery), nth.to_string());
        delivery.ack().await.unwrap();
    }
    producer.flush().await.unwrap();
}
