//! Broker restarts: no message is lost or duplicated, and no failure is charged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use millpond_broker::Config;
use millpond_client::{Client, DeadReason, Message, Nack, Offset, StartAt, Subscription};
use tokio::sync::{mpsc, watch};

use crate::common::{
    assert_no_delivery, billing, broker, broker_with, connect, dead_letters, next, publish,
    quick_retries, subscribe, text, wall_us,
};

const PRODUCERS: u64 = 3;
const EACH: u64 = 300;

/// Linux assigns ephemeral ports from 32768 up by default. A restart on one of those can fail with `PortInUse`.
#[tokio::test]
async fn test_brokers_listen_below_the_ephemeral_ports() {
    let (broker, _client) = broker().await;
    let address = broker.broker().listen_addr();
    assert!(address.port() < 32_768, "{address}");
    broker.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn a_restart_under_load_loses_nothing_and_repeats_nothing() {
    let (mut broker, client) = broker().await;
    let config = quick_retries(10, 3);
    client.create_subscription("orders", "billing", config, StartAt::Earliest).await.unwrap();
    let (acked, mut confirmed) = mpsc::unbounded_channel();
    let (stop, stopped) = watch::channel(false);
    let mut consumers = Vec::new();
    for _ in 0..2 {
        let other = connect(&broker).await;
        let consumer = other.subscribe("orders", "billing").open().await.unwrap();
        consumers.push(tokio::spawn(consume(other, consumer, acked.clone(), stopped.clone())));
    }
    let mut producers = Vec::new();
    for id in 0..PRODUCERS {
        let other = connect(&broker).await;
        producers.push(tokio::spawn(produce(other, id)));
    }
    let mut seen = BTreeMap::new();
    let total = (PRODUCERS * EACH) as usize;
    let mut restarts = 0;
    while seen.len() < total {
        let ack = tokio::time::timeout(crate::common::TIMEOUT, confirmed.recv()).await;
        let (text, offset): (String, Offset) = ack.expect("the backlog drains").unwrap();
        let twice = seen.insert(text.clone(), offset);
        assert_eq!(twice, None, "{text} was acknowledged twice, also at {offset}");
        // Restart twice while the load is running.
        if seen.len() == total / 3 || seen.len() == total * 2 / 3 {
            broker = broker.restart().await.unwrap();
            restarts += 1;
        }
    }
    assert_eq!(restarts, 2);
    let mut published = BTreeMap::new();
    for producer in producers {
        published.extend(producer.await.unwrap());
    }
    assert_eq!(published, seen, "receipts and deliveries must have the same offsets");
    let offsets: BTreeSet<_> = seen.values().map(|offset| offset.0).collect();
    assert_eq!(offsets, (0..total as u64).collect(), "one offset each, without gaps");
    let view = billing(&client).await;
    assert_eq!((view.backlog, view.dead), (0, 0));
    stop.send_replace(true);
    for consumer in consumers {
        consumer.await.unwrap();
    }
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_lease_that_is_held_across_a_restart_is_settled_after_it() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(10, 1)).await;
    publish(&client, &["held", "failed"]).await;
    let held = next(&mut consumer).await;
    let fails = next(&mut consumer).await;
    let broker = broker.restart().await.unwrap();
    held.ack().await.unwrap();
    fails.nack(Nack::new("after the restart")).await.unwrap();
    assert_no_delivery(&mut consumer, Duration::from_millis(200)).await;
    assert_eq!(billing(&client).await.backlog, 0);
    let letters = dead_letters(&client).await;
    assert_eq!(letters.len(), 1);
    let letter = &letters[0];
    assert_eq!((letter.failures, letter.deliveries), (1, 1));
    assert_eq!(letter.error, "after the restart");
    broker.shutdown().await.unwrap();
}

/// The handler's lease survives the restart, so shutdown need not wait for it.
#[tokio::test]
async fn a_long_handler_does_not_keep_others_from_publishing_during_a_restart() {
    let grace_ms = Config::default().shutdown_grace_ms;
    let (broker, client) = broker_with(|config| config.shutdown_grace_ms = grace_ms).await;
    let mut consumer = subscribe(&client, "billing", quick_retries(10, 1)).await;
    publish(&client, &["long"]).await;
    let held = next(&mut consumer).await;
    let other = connect(&broker).await;
    let producer = other.producer("orders").id("p").open().await.unwrap();
    // `join!` polls this second, so the broker is already shutting down when it sends.
    let sending = async {
        let start = Instant::now();
        producer.send(Message::new("meanwhile")).await.unwrap();
        start.elapsed()
    };
    let (broker, took) = tokio::join!(broker.restart(), sending);
    assert!(took < Duration::from_secs(5), "it took {took:?}");
    held.ack().await.unwrap();
    broker.unwrap().shutdown().await.unwrap();
}

#[tokio::test]
async fn retries_keep_their_attempts_their_due_times_and_their_history() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(10, 3)).await;
    publish(&client, &["bad"]).await;
    // The delay must outlast the restart, because `next_due` reports only future times.
    let delay = Duration::from_secs(5);
    let first = Nack::new("first").code(1).delay(delay);
    let nacked = Instant::now();
    next(&mut consumer).await.nack(first).await.unwrap();
    let due = billing(&client).await.next_due.unwrap();

    let broker = broker.restart().await.unwrap();
    assert_eq!(billing(&client).await.next_due, Some(due));
    let delivery = next(&mut consumer).await;
    assert!(nacked.elapsed() >= delay, "{:?}", nacked.elapsed());
    assert!(wall_us() >= due.0);
    assert_eq!((delivery.attempt(), delivery.delivery()), (2, 2));
    delivery.nack(Nack::new("second").code(2)).await.unwrap();
    next(&mut consumer).await.nack(Nack::new("third").code(3)).await.unwrap();
    let before = dead_letters(&client).await;
    assert_eq!(before.len(), 1);
    let letter = &before[0];
    assert_eq!((letter.reason, letter.failures), (DeadReason::MaxAttempts, 3));
    let codes: Vec<_> = letter.history.iter().map(|item| item.code).collect();
    assert_eq!(codes, [1, 2, 3]);

    let broker = broker.restart().await.unwrap();
    assert_eq!(dead_letters(&client).await, before, "a restart must not change a dead letter");
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn every_restart_raises_the_recovery_epoch_and_keeps_the_store_id() {
    let (mut broker, client) = broker().await;
    let mut last = client.welcome().unwrap();
    for _ in 0..2 {
        broker = broker.restart().await.unwrap();
        client.ping().await.unwrap();
        let welcome = connect(&broker).await.welcome().unwrap();
        assert!(welcome.recovery_epoch > last.recovery_epoch);
        assert_eq!(welcome.store_id, last.store_id);
        last = welcome;
    }
    assert_eq!(client.welcome().map(|w| w.recovery_epoch), Some(last.recovery_epoch));
    broker.shutdown().await.unwrap();
}

/// Sends numbered messages, ten at a time. Returns the offset of each payload.
async fn produce(client: Client, id: u64) -> BTreeMap<String, Offset> {
    let named = client.producer("orders").id(format!("p{id}"));
    let mut producer = named.open().await.unwrap();
    let mut sent = BTreeMap::new();
    let mut in_flight = Vec::new();
    for n in 0..EACH {
        let text = format!("{id}-{n}");
        let receipt = producer.enqueue(Message::new(text.clone())).await.unwrap();
        in_flight.push((text, receipt));
        if in_flight.len() == 10 {
            for (text, receipt) in in_flight.drain(..) {
                sent.insert(text, receipt.await.unwrap().offset.unwrap());
            }
        }
    }
    sent
}

/// Acks every delivery, and reports each ack that the broker confirms.
async fn consume(
    _client: Client,
    mut consumer: Subscription,
    acked: mpsc::UnboundedSender<(String, Offset)>,
    mut stopped: watch::Receiver<bool>,
) {
    loop {
        let delivery = tokio::select! {
            delivery = consumer.next() => delivery.unwrap().unwrap(),
            _ = stopped.wait_for(|&stop| stop) => return,
        };
        let text = text(&delivery);
        let offset = delivery.offset();
        assert_eq!(delivery.attempt(), 1, "{text} was charged a failure");
        delivery.ack().await.unwrap();
        acked.send((text, offset)).unwrap();
    }
}
