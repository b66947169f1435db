//! Idempotency keys, unique keys, and acks that publish.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use millpond_client::{
    Client, Error, ErrorCode, Job, Message, MessageState, Nack, Offset, StartAt, TokenOptions,
    TopicConfig, TopicPatch,
};

use crate::common::{
    billing, broker, builder, connect, dead_letters, next, producer, publish, quick_retries,
    subscribe, text, wait_until,
};

/// Sends a message for each of `keys` without waiting, and returns each offset and whether it was a duplicate.
pub async fn send_keys(client: &Client, keys: impl IntoIterator<Item = u32>) -> Vec<(u64, bool)> {
    let mut producer = producer(client).await;
    let mut receipts = Vec::new();
    for key in keys {
        let message = Message::new(format!("{key:<600}")).with_idempotency_key(key.to_string());
        receipts.push(producer.enqueue(message).await.unwrap());
    }
    let receipts = join_all(receipts).await.into_iter().map(Result::unwrap);
    receipts.map(|receipt| (receipt.offset.unwrap().0, receipt.duplicate)).collect()
}

pub async fn next_offset(client: &Client, topic: &str) -> u64 {
    client.topic(topic).await.unwrap().next.0
}

#[tokio::test]
async fn batches_with_repeats_in_the_middle_are_read_from_the_cache_and_from_the_log() {
    let (broker, client) = broker().await;
    let mut early = subscribe(&client, "early", quick_retries(1, 3)).await;
    drop(subscribe(&client, "billing", quick_retries(1, 3)).await);
    // Every third message repeats an earlier one, so each record has many rows in the segment index.
    let keys = (0..300).flat_map(|n| [2 * n, n, 2 * n + 1]);
    let expected = (0..300).flat_map(|n| [(2 * n, false), (n, true), (2 * n + 1, false)]);
    assert_eq!(send_keys(&client, keys).await, Vec::from_iter(expected));
    for key in 0..600 {
        let delivery = next(&mut early).await;
        assert_eq!(text(&delivery).trim_end(), key.to_string());
        drop(delivery.ack_later());
    }
    client.close().await.unwrap();

    let broker = broker.restart().await.unwrap();
    let client = connect(&broker).await;
    assert_eq!(send_keys(&client, [599, 600, 0]).await, [(599, true), (600, false), (0, true)]);
    let mut late = client.subscribe("orders", "billing").open().await.unwrap();
    // The retries are scattered reads.
    for _ in 0..601 + 86 {
        let delivery = next(&mut late).await;
        assert_eq!(text(&delivery).trim_end(), delivery.offset().to_string());
        if delivery.offset().0 % 7 == 0 && delivery.attempt() == 1 {
            drop(delivery.nack(Nack::new("again")))
        } else {
            drop(delivery.ack_later())
        }
    }
    wait_until(&client, |view| view.backlog == 0).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn concurrent_producers_store_each_key_once() {
    let (broker, client) = broker().await;
    let all = join_all((0..4).map(|_| send_keys(&client, 0..200))).await;
    for key in 0..200 {
        assert!(all.iter().all(|results| results[key].0 == key as u64));
        assert_eq!(all.iter().filter(|results| !results[key].1).count(), 1);
    }
    assert_eq!(next_offset(&client, "orders").await, 200);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_unique_job_may_be_sent_again_once_it_is_finished_or_by_its_own_ack() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(1, 3)).await;
    let producer = producer(&client).await;
    let job = Message::new("rebuild").with_unique_key("report");
    let is_stored = async || !producer.send(job.clone()).await.unwrap().duplicate;
    assert!(is_stored().await);
    let running = next(&mut consumer).await;
    assert!(!is_stored().await);
    let receipts =
        running.ack_and_send([("orders", job.clone()), ("orders", job.clone())]).await.unwrap();
    let results =
        Vec::from_iter(receipts.iter().map(|receipt| (receipt.offset.0, receipt.duplicate)));
    assert_eq!(results, [(1, false), (1, true)]);
    assert!(!is_stored().await);
    next(&mut consumer).await.ack().await.unwrap();
    assert!(is_stored().await);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_refused_ack_and_publish_returns_the_delivery_and_changes_nothing() {
    let (broker, admin) = broker().await;
    let client = builder(&broker).send_timeout(Duration::from_secs(2));
    let client = client.connect(&broker.url()).await.unwrap();
    let limited = TopicConfig { max_messages: Some(1), ..TopicConfig::default() };
    admin.create_topic("invoices", limited.clone()).await.unwrap();
    admin.create_topic("full", limited).await.unwrap();
    let filler = admin.producer("full").open().await.unwrap();
    filler.send(Message::new("x")).await.unwrap();
    publish(&admin, &["order"]).await;
    let mut consumer = subscribe(&client, "billing", quick_retries(1, 3)).await;
    let outputs = |last| {
        [("invoices", "a"), ("orders", "b"), (last, "c")]
            .map(|(topic, text)| (topic, Message::new(text)))
    };
    let mut delivery = next(&mut consumer).await;
    for (last, code) in [
        ("missing", ErrorCode::UnknownTopic),
        ("invoices", ErrorCode::TooLarge),
        ("full", ErrorCode::BacklogLimit),
    ] {
        let failure = delivery.ack_and_send(outputs(last)).await.unwrap_err();
        // On a slow machine, the last attempt may still be in flight at the timeout.
        assert!(
            [Some(code), Some(ErrorCode::Ambiguous)].contains(&failure.error.code()),
            "{failure}"
        );
        delivery = *failure.delivery.unwrap();
    }
    assert_eq!(
        (next_offset(&admin, "orders").await, next_offset(&admin, "invoices").await),
        (1, 0)
    );
    assert_eq!(billing(&admin).await.in_flight, 1);

    let unlimited = TopicPatch { max_messages: Some(None), ..TopicPatch::default() };
    admin.update_topic("invoices", unlimited).await.unwrap();
    let receipts = delivery.ack_and_send(outputs("invoices")).await.unwrap();
    assert_eq!(Vec::from_iter(receipts.iter().map(|receipt| receipt.offset.0)), [0, 1, 1]);
    assert_eq!(text(&next(&mut consumer).await), "b");
    client.close().await.unwrap();

    // The record holds the messages of two topics.
    let broker = broker.restart().await.unwrap();
    let client = connect(&broker).await;
    let invoices =
        client.subscribe("invoices", "print").create(quick_retries(1, 3), StartAt::Earliest);
    let mut invoices = invoices.open().await.unwrap();
    assert_eq!([text(&next(&mut invoices).await), text(&next(&mut invoices).await)], ["a", "c"]);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn of_two_consumers_that_got_the_same_message_only_one_publishes() {
    let (broker, client) = broker().await;
    client.create_topic("invoices", TopicConfig::default()).await.unwrap();
    publish(&client, &["order"]).await;
    let mut config = quick_retries(1, 100);
    config.processing_timeout_ms = 200;
    let mut consumer = subscribe(&client, "billing", config).await;
    let slow = next(&mut consumer).await;
    let second = next(&mut consumer).await;
    let patch = millpond_client::SubscriptionPatch {
        processing_timeout_ms: Some(60_000),
        ..Default::default()
    };
    client.update_subscription("orders", "billing", patch).await.unwrap();
    let invoice = || [("invoices", Message::new("invoice"))];
    let last = match second.ack_and_send(invoice()).await {
        Ok(_) => None,
        Err(_) => Some(next(&mut consumer).await),
    };
    if let Some(last) = last {
        last.ack_and_send(invoice()).await.unwrap();
    }
    let failure = slow.ack_and_send(invoice()).await.unwrap_err();
    assert_eq!(failure.error, Error::LeaseLost { state: Some(MessageState::Acked) });
    assert!(failure.delivery.is_none());
    assert_eq!(next_offset(&client, "invoices").await, 1);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_ack_and_publish_needs_the_right_to_publish_to_every_topic() {
    let (broker, admin) = broker().await;
    admin.create_topic("invoices", TopicConfig::default()).await.unwrap();
    publish(&admin, &["order"]).await;
    drop(subscribe(&admin, "billing", quick_retries(1, 3)).await);
    let options = TokenOptions::new()
        .allow("consume:orders".parse().unwrap())
        .allow("publish:invoices".parse().unwrap());
    let token = admin.new_token_with("worker", options).await.unwrap().token;
    let client = builder(&broker).token(token).connect(&broker.url()).await.unwrap();
    let mut consumer = client.subscribe("orders", "billing").open().await.unwrap();
    let outputs = [("invoices", Message::new("a")), ("orders", Message::new("b"))];
    let failure = next(&mut consumer).await.ack_and_send(outputs.clone()).await.unwrap_err();
    assert!(failure.to_string().contains("publish"), "{failure}");
    let receipts = failure.delivery.unwrap().ack_and_send(outputs.into_iter().take(1)).await;
    assert_eq!(receipts.unwrap()[0].offset, Offset(0));
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_worker_publishes_only_for_the_attempt_that_succeeds() {
    let (broker, client) = broker().await;
    client.create_topic("invoices", TopicConfig::default()).await.unwrap();
    drop(subscribe(&client, "billing", quick_retries(1, 2)).await);
    publish(&client, &["invoices", "missing", "invoices"]).await;
    let attempts = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&attempts);
    let handler = move |job: Job| {
        counted.fetch_add(1, Ordering::Relaxed);
        job.send_on_ack(String::from_utf8_lossy(job.payload()), Message::new("invoice")).unwrap();
        async move { if job.attempt() == 1 { Err(std::io::Error::other("try again")) } else { Ok(()) } }
    };
    let drained = async { drop(wait_until(&client, |view| view.backlog == 0).await) };
    let stats = client.subscribe("orders", "billing").worker().run(handler, drained).await.unwrap();
    assert_eq!((stats.acked, stats.nacked, attempts.load(Ordering::Relaxed)), (2, 4, 6));
    assert_eq!(next_offset(&client, "invoices").await, 2);
    let letters = dead_letters(&client).await;
    assert!(format!("{letters:?}").contains("cannot publish the outputs"), "{letters:?}");
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_worker_drains_a_full_topic_whose_jobs_send_more_with_their_acks() {
    let (broker, client) = broker().await;
    let mut config = quick_retries(1, 1);
    config.max_in_flight = 1;
    drop(subscribe(&client, "billing", config).await);
    let limit = TopicPatch { max_messages: Some(Some(4)), ..TopicPatch::default() };
    client.update_topic("orders", limit).await.unwrap();
    publish(&client, &["parent"; 4]).await;
    let handler = |job: Job| {
        if job.payload().starts_with(b"parent") {
            (0..3).for_each(|_| job.send_on_ack("orders", Message::new("child")).unwrap());
        }
        async { Ok::<_, std::io::Error>(()) }
    };
    let drained = async { drop(wait_until(&client, |view| view.backlog == 0).await) };
    let worker = client.subscribe("orders", "billing").worker();
    let stats = worker.run(handler, drained).await.unwrap();
    // Two jobs take the topic to twice its limit, and the death of the third makes too little room for the fourth.
    assert_eq!((stats.acked, stats.nacked), (8, 2));
    assert_eq!(dead_letters(&client).await.len(), 2);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn send_on_ack_fails_once_the_handler_has_returned() {
    let (broker, client) = broker().await;
    drop(subscribe(&client, "billing", quick_retries(1, 2)).await);
    publish(&client, &["order"]).await;
    let (keep, mut kept) = tokio::sync::mpsc::unbounded_channel();
    let handler = move |job: Job| {
        keep.send(job).unwrap();
        async { Ok::<_, std::io::Error>(()) }
    };
    let drained = async { drop(wait_until(&client, |view| view.backlog == 0).await) };
    client.subscribe("orders", "billing").worker().run(handler, drained).await.unwrap();
    let late = kept.recv().await.unwrap().send_on_ack("orders", Message::new("late"));
    assert_eq!(late, Err(millpond_client::Error::Closed));
    broker.shutdown().await.unwrap();
}
