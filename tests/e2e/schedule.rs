//! Time-based behavior: delayed publishes, TTLs and maximum age.

use millpond_client::{
    Client, DeadReason, Delivery, Message, Producer, StartAt, Subscription, SubscriptionConfig,
    TopicPatch,
};

use crate::common::{
    billing, broker, dead_letters, next, producer, quick_retries, subscribe, text, wall_us,
};

/// Limit on the median lateness of delayed messages, in milliseconds.
const LATE_MS_MAX: u64 = 100;
/// Maximum number of repeated measurements. A stall of the machine can spoil one, but a shard that checks its timers
/// too rarely is late every time.
const REMEASURE_MAX: u32 = 2;

#[tokio::test]
async fn a_delayed_message_is_never_early_and_barely_late() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(10, 3)).await;
    let producer = producer(&client).await;
    let mut late_ms = median_late_ms(&producer, &mut consumer).await;
    for _ in 0..REMEASURE_MAX {
        if late_ms < LATE_MS_MAX {
            break;
        }
        late_ms = median_late_ms(&producer, &mut consumer).await;
    }
    assert!(late_ms < LATE_MS_MAX, "late by {late_ms} ms at the median");
    broker.shutdown().await.unwrap();
}

/// Returns the median lateness of messages with various delays, and asserts that none is early.
async fn median_late_ms(producer: &Producer, consumer: &mut Subscription) -> u64 {
    let delays = [600, 100, 500, 200, 400, 300];
    for delay_ms in delays {
        let message = Message { delay_ms, ..Message::new(delay_ms.to_string()) };
        producer.send(message).await.unwrap();
    }
    producer.send(Message::new("0")).await.unwrap();
    let mut came = Vec::new();
    let mut late_ms = Vec::new();
    for _ in 0..=delays.len() {
        let delivery = next(consumer).await;
        let now = wall_us();
        let delay_ms: u64 = text(&delivery).parse().unwrap();
        let due = delivery.published_at().plus_ms(delay_ms).0;
        assert!(now >= due, "{delay_ms} ms came {} us early", due - now);
        late_ms.push((now - due) / 1_000);
        came.push(delay_ms);
        delivery.ack().await.unwrap();
    }
    // Queue mode promises no order.
    came.sort_unstable();
    assert_eq!(came, [0, 100, 200, 300, 400, 500, 600]);
    late_ms.sort_unstable();
    late_ms[late_ms.len() / 2]
}

#[tokio::test]
async fn a_message_that_outlives_its_ttl_is_dead_as_expired() {
    let (broker, client) = broker().await;
    let mut dead = paused_billing(&client, SubscriptionConfig::default()).await;
    let message = Message { ttl_ms: 200, ..Message::new("short-lived") };
    let producer = producer(&client).await;
    producer.send(message).await.unwrap();
    producer.send(Message::new("long-lived")).await.unwrap();
    let delivery = next(&mut dead).await;
    assert_eq!(text(&delivery), "short-lived");
    assert!(wall_us() >= delivery.published_at().plus_ms(200).0);
    let page = dead_letters(&client).await;
    assert_eq!((page.len(), page[0].reason), (1, DeadReason::Expired));
    assert_eq!(page[0].failures, 0);

    client.resume_subscription("orders", "billing").await.unwrap();
    let mut consumer = client.subscribe("orders", "billing").open().await.unwrap();
    assert_eq!(text(&next(&mut consumer).await), "long-lived");
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_topics_ttl_applies_to_messages_without_their_own() {
    let (broker, client) = broker().await;
    let patch = TopicPatch { ttl_ms: Some(Some(200)), ..TopicPatch::default() };
    client.update_topic("orders", patch).await.unwrap();
    let mut dead = paused_billing(&client, SubscriptionConfig::default()).await;
    producer(&client).await.send(Message::new("old")).await.unwrap();
    assert_eq!(text(&next(&mut dead).await), "old");
    assert_eq!(dead_letters(&client).await[0].reason, DeadReason::Expired);
    assert_eq!(billing(&client).await.backlog, 0);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_message_beyond_the_subscriptions_max_age_is_dead() {
    let (broker, client) = broker().await;
    let config = SubscriptionConfig { max_age_ms: Some(300), ..SubscriptionConfig::default() };
    let mut dead = paused_billing(&client, config).await;
    producer(&client).await.send(Message::new("old")).await.unwrap();
    let delivery: Delivery = next(&mut dead).await;
    assert_eq!(text(&delivery), "old");
    assert!(wall_us() >= delivery.published_at().plus_ms(300).0);
    assert_eq!(dead_letters(&client).await[0].reason, DeadReason::MaxAge);
    broker.shutdown().await.unwrap();
}

/// Creates `billing`, pauses it, and subscribes to its dead-letter topic.
async fn paused_billing(client: &Client, config: SubscriptionConfig) -> Subscription {
    client.create_subscription("orders", "billing", config, StartAt::Earliest).await.unwrap();
    client.pause_subscription("orders", "billing").await.unwrap();
    client
        .subscribe("orders.billing.dead", "watch")
        .create(SubscriptionConfig::default(), StartAt::Earliest)
        .open()
        .await
        .unwrap()
}
