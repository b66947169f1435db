//! Queue mode: deliveries, settlements, prefetch, pause, seek and purge.

use std::time::{Duration, Instant};

use millpond_client::{
    DeadReason, Error, LostReason, Message, MessageState, Nack, Offset, Reject, StartAt,
    SubscriptionConfig, Timestamp,
};

use crate::common::{
    assert_no_delivery, billing, broker, connect, dead_letters, next, publish, quick_retries,
    subscribe, text, texts, wait_until, wall_us,
};

#[tokio::test]
async fn a_published_message_is_delivered_and_acknowledged_once() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(10, 3)).await;
    publish(&client, &["a", "b", "c"]).await;
    for want in ["a", "b", "c"] {
        let delivery = next(&mut consumer).await;
        assert_eq!(text(&delivery), want);
        assert_eq!((delivery.attempt(), delivery.delivery()), (1, 1));
        delivery.ack().await.unwrap();
    }
    let view = billing(&client).await;
    assert_eq!((view.backlog, view.floor), (0, Offset(3)));
    consumer.close().await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_rejected_message_is_dead_at_once_and_says_why() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(10, 16)).await;
    publish(&client, &["bad", "worse", "good"]).await;
    let no = Reject::new("no such customer").code(17);
    next(&mut consumer).await.reject(no).await.unwrap();
    let garbled = Reject::undecodable("not JSON");
    next(&mut consumer).await.reject(garbled).await.unwrap();
    next(&mut consumer).await.ack().await.unwrap();

    let letters = dead_letters(&client).await;
    assert_eq!(texts(&letters), ["bad", "worse"]);
    let bad = &letters[0];
    let worse = &letters[1];
    assert_eq!(
        (bad.reason, bad.error_code, bad.error.as_str()),
        (DeadReason::Rejected, 17, "no such customer")
    );
    assert_eq!((bad.failures, bad.deliveries, bad.source_offset), (1, 1, Offset(0)));
    assert_eq!(worse.reason, DeadReason::Undecodable);
    assert_eq!(billing(&client).await.backlog, 0);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_nacks_own_delay_wins_over_the_backoff_and_is_never_early() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(3_600_000, 16)).await;
    publish(&client, &["later"]).await;
    let delivery = next(&mut consumer).await;
    let nacked = Instant::now();
    let wait = Duration::from_millis(300);
    let later = Nack::new("busy").delay(wait);
    delivery.nack(later).await.unwrap();
    let delivery = next(&mut consumer).await;
    assert!(nacked.elapsed() >= wait, "early: {:?}", nacked.elapsed());
    assert_eq!((delivery.attempt(), delivery.delivery()), (2, 2));
    delivery.ack().await.unwrap();
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_release_costs_no_attempt() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(10, 1)).await;
    publish(&client, &["again"]).await;
    for number in 1..=4 {
        let delivery = next(&mut consumer).await;
        assert_eq!((delivery.attempt(), delivery.delivery()), (1, number));
        let delay = (number == 2).then_some(Duration::from_millis(50));
        delivery.release(delay).await.unwrap();
    }
    next(&mut consumer).await.nack(Nack::new("no")).await.unwrap();
    let letters = dead_letters(&client).await;
    assert_eq!(letters.len(), 1, "the first failure is the last attempt");
    let letter = &letters[0];
    assert_eq!((letter.failures, letter.releases, letter.deliveries), (1, 4, 5));
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_delivery_that_is_dropped_is_released_and_comes_again_after_a_second() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(10, 1)).await;
    publish(&client, &["forgotten"]).await;
    drop(next(&mut consumer).await);
    let dropped = Instant::now();
    let delivery = next(&mut consumer).await;
    assert!(dropped.elapsed() >= Duration::from_millis(900));
    assert_eq!((delivery.attempt(), delivery.delivery()), (1, 2));
    assert_eq!(consumer.dropped_deliveries(), 1);
    delivery.ack().await.unwrap();
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn two_consumers_share_a_subscription_and_nothing_comes_twice() {
    let (broker, client) = broker().await;
    let other = connect(&broker).await;
    let mut first = subscribe(&client, "billing", quick_retries(10, 3)).await;
    let mut second = other.subscribe("orders", "billing").open().await.unwrap();
    let all: Vec<String> = (0..200).map(|n| format!("m{n}")).collect();
    publish(&client, &all.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let mut seen = Vec::new();
    let mut by = [0, 0];
    while seen.len() < all.len() {
        let (delivery, who) = tokio::select! {
            delivery = next(&mut first) => (delivery, 0),
            delivery = next(&mut second) => (delivery, 1),
        };
        seen.push(text(&delivery));
        by[who] += 1;
        delivery.ack().await.unwrap();
    }
    seen.sort();
    let mut want = all.clone();
    want.sort();
    assert_eq!(seen, want);
    assert!(by[0] > 0 && by[1] > 0, "one of them got nothing: {by:?}");
    assert_eq!(billing(&client).await.backlog, 0);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_consumer_holds_no_more_than_its_prefetch_and_another_gets_the_rest() {
    let (broker, client) = broker().await;
    publish_five(&client).await;
    let two = client.subscribe("orders", "billing").prefetch(2);
    let mut greedy = two.open().await.unwrap();
    let held = next(&mut greedy).await;
    assert_eq!(held.offset(), Offset(0));
    let mut other = client.subscribe("orders", "billing").open().await.unwrap();
    for want in 2..5 {
        let delivery = next(&mut other).await;
        assert_eq!(delivery.offset(), Offset(want));
        delivery.ack().await.unwrap();
    }
    assert_eq!(billing(&client).await.in_flight, 2);
    held.ack().await.unwrap();
    next(&mut greedy).await.ack().await.unwrap();
    assert_eq!(billing(&client).await.backlog, 0);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn messages_that_a_stuck_consumer_never_starts_are_taken_back_without_a_failure() {
    let (broker, client) = broker().await;
    let config = SubscriptionConfig { hold_max_ms: 1_000, ..quick_retries(10, 1) };
    let stuck = subscribe(&client, "billing", config).await;
    publish(&client, &["held"]).await;
    wait_until(&client, |view| view.in_flight == 1).await;
    let mut other = client.subscribe("orders", "billing").open().await.unwrap();
    let delivery = next(&mut other).await;
    assert_eq!(delivery.attempt(), 1);
    assert_eq!(delivery.delivery(), 2, "it must not be redelivered to the stuck consumer first");
    delivery.ack().await.unwrap();
    assert!(dead_letters(&client).await.is_empty());
    drop(stuck);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn messages_buffered_during_a_long_handler_do_not_reach_max_deliveries() {
    let (broker, client) = broker().await;
    let config =
        SubscriptionConfig { hold_max_ms: 1_000, max_deliveries: 3, ..quick_retries(10, 3) };
    let mut consumer = subscribe(&client, "billing", config).await;
    publish(&client, &["long", "b", "c", "d", "e"]).await;
    let long = next(&mut consumer).await;
    // Wait for five hold timeouts of the buffered messages.
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert!(dead_letters(&client).await.is_empty());
    long.ack().await.unwrap();
    for _ in 0..4 {
        next(&mut consumer).await.ack().await.unwrap();
    }
    assert_eq!(billing(&client).await.backlog, 0);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_paused_subscription_delivers_nothing_until_it_is_resumed() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(10, 3)).await;
    client.pause_subscription("orders", "billing").await.unwrap();
    publish(&client, &["a"]).await;
    assert_no_delivery(&mut consumer, Duration::from_millis(200)).await;
    let view = billing(&client).await;
    assert!(view.paused && view.ready == 1);
    client.resume_subscription("orders", "billing").await.unwrap();
    let delivery = next(&mut consumer).await;
    assert_eq!((delivery.attempt(), delivery.delivery()), (1, 1));
    delivery.ack().await.unwrap();
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_seek_back_makes_settled_messages_ready_and_one_ahead_finishes_them() {
    let (broker, client) = broker().await;
    // Another subscription keeps every message.
    let _keeper = subscribe(&client, "keeper", quick_retries(10, 3)).await;
    publish_five(&client).await;
    let mut consumer = client.subscribe("orders", "billing").open().await.unwrap();
    let mut middle = Timestamp(0);
    for offset in 0..5 {
        let delivery = next(&mut consumer).await;
        if offset == 3 {
            middle = delivery.published_at();
        }
        delivery.ack().await.unwrap();
    }
    for (to, first) in
        [(StartAt::Offset(Offset(2)), 2), (StartAt::Time(middle), 3), (StartAt::Earliest, 0)]
    {
        client.seek("orders", "billing", to).await.unwrap();
        for want in first..5 {
            let delivery = next(&mut consumer).await;
            assert_eq!(delivery.offset(), Offset(want), "after a seek to {to:?}");
            assert_eq!(delivery.attempt(), 1);
            delivery.ack().await.unwrap();
        }
    }
    client.seek("orders", "billing", StartAt::Earliest).await.unwrap();
    let delivery = next(&mut consumer).await;
    client.seek("orders", "billing", StartAt::Latest).await.unwrap();
    let view = billing(&client).await;
    assert_eq!((view.backlog, view.floor), (0, Offset(5)));
    let late = delivery.nack(Nack::new("too late")).await;
    let state = Some(MessageState::Acked);
    assert_eq!(late, Err(Error::LeaseLost { state }), "the seek must revoke the lease");
    publish(&client, &["new"]).await;
    assert_eq!(next(&mut consumer).await.offset(), Offset(5));
    broker.shutdown().await.unwrap();
}

/// This happens when a client whose clock is more than ten minutes fast seeks to `10m ago`.
#[tokio::test]
async fn a_seek_to_a_future_time_is_refused_and_finishes_nothing() {
    let (broker, client) = broker().await;
    publish_five(&client).await;
    let later = StartAt::Time(Timestamp(wall_us() + 3_600_000_000));
    let error = client.seek("orders", "billing", later).await.unwrap_err();
    assert!(error.to_string().contains("the broker's clock"), "{error}");
    assert_eq!(billing(&client).await.backlog, 5);
    broker.shutdown().await.unwrap();
}

/// A worker may pass its own current time as the start position on every startup. Only the call that creates the
/// subscription uses it.
#[tokio::test]
async fn opening_an_existing_subscription_ignores_the_start_time() {
    let (broker, client) = broker().await;
    publish_five(&client).await;
    let later = StartAt::Time(Timestamp(wall_us() + 3_600_000_000));
    let opening = client.subscribe("orders", "billing");
    let opening = opening.create(SubscriptionConfig::default(), later);
    let mut consumer = opening.open().await.unwrap();
    assert_eq!(next(&mut consumer).await.offset(), Offset(0));
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_purge_removes_every_message_and_offsets_continue() {
    let (broker, client) = broker().await;
    publish_five(&client).await;
    let two = client.subscribe("orders", "billing").prefetch(1);
    let mut consumer = two.open().await.unwrap();
    let delivery = next(&mut consumer).await;
    client.purge_topic("orders").await.unwrap();
    publish(&client, &["after"]).await;
    let late = delivery.nack(Nack::new("too late")).await;
    assert!(matches!(late, Err(Error::LeaseLost { .. })), "{late:?}");
    let delivery = next(&mut consumer).await;
    assert_eq!((delivery.offset(), text(&delivery)), (Offset(5), "after".into()));
    delivery.ack().await.unwrap();
    let topic = client.topic("orders").await.unwrap();
    assert_eq!(topic.next, Offset(6));
    assert!(dead_letters(&client).await.is_empty(), "a purge must not create dead letters");
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_consumer_is_notified_when_a_seek_revokes_its_lease() {
    let (broker, client) = broker().await;
    publish_five(&client).await;
    let one = client.subscribe("orders", "billing").prefetch(1);
    let mut consumer = one.open().await.unwrap();
    let delivery = next(&mut consumer).await;
    client.seek("orders", "billing", StartAt::Latest).await.unwrap();
    let notified = async {
        while delivery.lost().is_none() {
            tokio::task::yield_now().await;
        }
    };
    let notified = tokio::time::timeout(crate::common::TIMEOUT, notified).await;
    assert!(notified.is_ok(), "the holder was not notified");
    assert_eq!(delivery.lost(), Some(LostReason::Seek));
    broker.shutdown().await.unwrap();
}

/// Creates `billing` and publishes `m0` to `m4`.
async fn publish_five(client: &millpond_client::Client) {
    let config = quick_retries(10, 3);
    client.create_subscription("orders", "billing", config, StartAt::Earliest).await.unwrap();
    publish(client, &["m0", "m1", "m2", "m3", "m4"]).await;
}

/// One message is read from disk and one from the cache, which returns a message regardless of its size. Together they
/// would exceed the frame limit.
#[tokio::test]
async fn consecutive_large_messages_each_get_a_frame() {
    let (broker, client) = broker().await;
    let sizes = [9_500_000, 9_000_000];
    // Bodies are cached only if a consumer is waiting. The cache has space for one of the two.
    let audit = subscribe(&client, "audit", quick_retries(1, 3)).await;
    drop(subscribe(&client, "billing", quick_retries(1, 3)).await);
    let producer = client.producer("orders").open().await.unwrap();
    for size in sizes {
        producer.send(Message::new(vec![7; size])).await.unwrap();
    }
    let mut consumer = client.subscribe("orders", "billing").open().await.unwrap();
    for size in sizes {
        let delivery = next(&mut consumer).await;
        assert_eq!((delivery.payload().len(), delivery.delivery()), (size, 1));
        delivery.ack().await.unwrap();
    }
    audit.close().await;
    broker.shutdown().await.unwrap();
}
