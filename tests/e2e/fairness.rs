//! Consumers of different speed on one subscription, all with the default prefetch.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use millpond_client::{Client, Message, StartAt, SubscriptionConfig};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::common::*;

/// Publishes `count` messages to a subscription in which any counted redelivery makes a dead letter.
async fn backlog(client: &Client, count: usize) {
    let config = SubscriptionConfig { max_deliveries: 1, ..quick_retries(10, 1) };
    let created = client.create_subscription("orders", "billing", config, StartAt::Earliest);
    created.await.unwrap();
    let producer = producer(client).await;
    let sends = (0..count).map(|_| producer.send(Message::new("x")));
    futures_util::future::try_join_all(sends).await.unwrap();
}

/// Starts a consumer that takes its first `quick` messages at once and `pause` for each later one.
async fn consume(
    client: &Client,
    tasks: &mut JoinSet<()>,
    quick: u64,
    pause: Duration,
) -> Arc<AtomicU64> {
    let mut consumer = client.subscribe("orders", "billing").open().await.unwrap();
    let taken = Arc::new(AtomicU64::new(0));
    let count = Arc::clone(&taken);
    tasks.spawn(async move {
        while let Some(Ok(delivery)) = consumer.next().await {
            if count.fetch_add(1, Ordering::Relaxed) >= quick {
                sleep(pause).await;
            }
            drop(delivery.ack());
        }
    });
    taken
}

#[tokio::test]
async fn fast_consumers_get_the_messages_that_slow_ones_prefetched() {
    let (broker, client) = broker().await;
    backlog(&client, 6_000).await;
    let mut tasks = JoinSet::new();
    let mut slow = Vec::new();
    for _ in 0..3 {
        slow.push(consume(&client, &mut tasks, 0, Duration::from_millis(200)).await);
    }
    wait_until(&client, |view| view.in_flight >= 1_000).await;
    for _ in 0..3 {
        consume(&client, &mut tasks, u64::MAX, Duration::ZERO).await;
    }
    wait_until(&client, |view| view.backlog == 0).await;
    let by_slow: u64 = slow.iter().map(|taken| taken.load(Ordering::Relaxed)).sum();
    assert!(by_slow < 400, "the slow consumers took {by_slow}");
    assert!(dead_letters(&client).await.is_empty());
    tasks.shutdown().await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_worker_gets_the_messages_of_a_fast_consumer_that_hangs() {
    let (broker, client) = broker().await;
    backlog(&client, 1_300).await;
    let mut tasks = JoinSet::new();
    let taken = consume(&client, &mut tasks, 1_100, Duration::from_secs(3_600)).await;
    wait_until(&client, |view| view.backlog == 200 && view.in_flight == 200).await;
    let worker = client.subscribe("orders", "billing").worker();
    let only_the_hung_one_is_left = async {
        wait_until(&client, |view| view.backlog == 1).await;
    };
    let running = worker.concurrency(64).run(|_| async {}, only_the_hung_one_is_left);
    assert_eq!(running.await.unwrap().acked, 199);
    assert_eq!(taken.load(Ordering::Relaxed), 1_101);
    assert!(dead_letters(&client).await.is_empty());
    tasks.shutdown().await;
    broker.shutdown().await.unwrap();
}
