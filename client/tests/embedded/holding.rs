//! Tests that a consumer holds a message only while the broker agrees.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use millpond_client::{
    Client, Job, LostReason, Message, Offset, StartAt, SubscribeBuilder, SubscriptionConfig,
};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{OwnRuntime, TIMEOUT, drained, publish, start, until};

fn subscribe(client: &Client, name: &str) -> SubscribeBuilder {
    let subscribe = client.subscribe("orders", name);
    subscribe.create(SubscriptionConfig::default(), StartAt::Earliest)
}

async fn publish_some(client: &Client, count: usize) {
    publish(client, vec![Message::new("order"); count]).await;
}

async fn soon<T>(event: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, event).await.unwrap()
}

#[tokio::test]
async fn a_client_outlives_the_runtime_that_connected_it() {
    let (broker, _) = start().await;
    let (opened, mut handles) = mpsc::unbounded_channel();
    let first = OwnRuntime::start(&broker, async move |client| {
        let producer = client.producer("orders").open().await.unwrap();
        let orders = subscribe(&client, "billing").open().await.unwrap();
        assert!(opened.send((client, producer, orders)).is_ok());
    });
    first.join().await;
    let (client, producer, mut orders) = handles.recv().await.unwrap();
    client.ping().await.unwrap();
    soon(producer.send(Message::new("order"))).await.unwrap();
    let order = soon(orders.next()).await.unwrap().unwrap();
    soon(order.ack()).await.unwrap();
}

#[tokio::test]
async fn a_connection_to_an_embedded_broker_follows_a_clock_that_is_paused_later() {
    let (_broker, client) = start().await;
    tokio::time::pause();
    sleep(Duration::from_secs(30)).await;
    tokio::time::resume();
    client.ping().await.unwrap();
    assert!(client.is_connected());
}

#[tokio::test]
async fn a_blocked_worker_keeps_its_message_and_starts_no_other() {
    let (broker, client) = start().await;
    publish_some(&client, 4).await;
    let (started, mut starts) = mpsc::unbounded_channel();
    let go_on = Arc::new(std::sync::Barrier::new(2));
    let blocks = Arc::clone(&go_on);
    let blocked = OwnRuntime::start(&broker, async move |client| {
        let handler = move |job: Job| {
            started.send(job.offset()).unwrap();
            blocks.wait();
            async {}
        };
        let worker = subscribe(&client, "billing").worker().concurrency(4);
        let stats = worker.run(handler, drained(&client, "orders", "billing"));
        assert_eq!(stats.await.unwrap().acked, 1);
    });
    assert_eq!(soon(starts.recv()).await, Some(Offset(0)));
    let mut other = subscribe(&client, "billing").open().await.unwrap();
    for _ in 0..3 {
        let order = soon(other.next()).await.unwrap().unwrap();
        assert_ne!(order.offset(), Offset(0));
        assert_eq!(order.attempt(), 1);
        order.ack().await.unwrap();
    }
    go_on.wait();
    blocked.join().await;
}

#[tokio::test]
async fn consumers_without_a_network_stop_before_others_get_their_messages() {
    let (broker, client) = start().await;
    publish_some(&client, 3).await;
    let (remote, set_cut) = super::connect_through_relay(&broker).await;
    let mut reader = subscribe(&remote, "audit").open_stream().await.unwrap();
    soon(reader.next()).await.unwrap().unwrap();
    let mut short_leases = {
        let config = SubscriptionConfig { lease_ms: 3_000, ..SubscriptionConfig::default() };
        let subscribe = remote.subscribe("orders", "mail");
        let opening = subscribe.create(config, StartAt::Earliest).open();
        opening.await.unwrap()
    };
    let _held = soon(short_leases.next()).await.unwrap().unwrap();
    let (started, mut starts) = mpsc::unbounded_channel();
    let handler = move |_: Job| {
        let dropped = CancellationToken::new();
        started.send(dropped.clone()).unwrap();
        async move {
            let _guard = dropped.drop_guard();
            std::future::pending::<()>().await;
        }
    };
    let worker = subscribe(&remote, "billing").worker().concurrency(3);
    tokio::spawn(worker.run(handler, std::future::pending()));
    let dropped = soon(starts.recv()).await.unwrap();
    let mut standby = subscribe(&client, "audit").open_stream().await.unwrap();
    let mut billing = subscribe(&client, "billing").open().await.unwrap();

    set_cut(true);
    let mut mail = subscribe(&client, "mail").open().await.unwrap();
    // A recall could move a buffered message earlier, but not the one that was started.
    while soon(mail.next()).await.unwrap().unwrap().offset() != Offset(0) {}
    assert!(short_leases.next().now_or_never().is_none());
    assert!(reader.active(), "a short outage stops no stream");
    assert!(!dropped.is_cancelled(), "a short outage stops no handler");

    soon(standby.next()).await.unwrap().unwrap();
    assert!(!reader.active());
    assert!(reader.next().now_or_never().is_none());
    let _moved = soon(billing.next()).await.unwrap().unwrap();
    assert!(dropped.is_cancelled());
}

#[tokio::test]
async fn a_stream_consumer_whose_runtime_hangs_hands_over_and_returns_as_a_standby() {
    let (broker, client) = start().await;
    publish_some(&client, 1).await;
    let (go_on, blocked) = std::sync::mpsc::channel::<()>();
    let (opened, has_opened) = tokio::sync::oneshot::channel();
    let (returned, has_returned) = tokio::sync::oneshot::channel();
    let hung = OwnRuntime::start(&broker, async move |client| {
        let mut reader = subscribe(&client, "audit").open_stream().await.unwrap();
        soon(reader.next()).await.unwrap().unwrap();
        opened.send(()).unwrap();
        blocked.recv().unwrap();
        returned.send(reader.active()).unwrap();
        assert_eq!(soon(reader.next()).await.unwrap().unwrap().offset(), Offset(0));
    });
    has_opened.await.unwrap();
    let mut standby = subscribe(&client, "audit").open_stream().await.unwrap();
    soon(standby.next()).await.unwrap().unwrap();
    go_on.send(()).unwrap();
    assert_eq!(has_returned.await, Ok(false));
    standby.close().await;
    hung.join().await;
}

#[tokio::test]
async fn the_only_consumer_of_a_stream_stays_active_while_its_runtime_hangs() {
    let (broker, client) = start().await;
    publish_some(&client, 1).await;
    let hung = OwnRuntime::start(&broker, async |client| {
        let mut reader = subscribe(&client, "audit").open_stream().await.unwrap();
        let message = soon(reader.next()).await.unwrap().unwrap();
        // Longer than it would take to leave and to lose the session.
        std::thread::sleep(Duration::from_secs(19));
        assert!(reader.active());
        soon(reader.commit(message.next_offset())).await.unwrap();
    });
    hung.join().await;
}

#[tokio::test]
async fn a_consumer_without_a_network_waits_for_as_long_as_its_broker_does() {
    let started =
        millpond_broker::EmbeddedBroker::start_with(|it| it.quic.idle_timeout_ms = 60_000);
    let broker = started.await.unwrap();
    let (client, set_cut) = super::connect_through_relay(&broker).await;
    client.ensure_topic("orders", Default::default()).await.unwrap();
    let reader = subscribe(&client, "audit").open_stream().await.unwrap();
    set_cut(true);
    // With the default timeout, it gives up after 15 s.
    sleep(Duration::from_secs(16)).await;
    assert!(reader.active());
}

#[tokio::test]
async fn a_stream_consumer_that_works_through_a_backlog_without_yielding_stays_active() {
    const BACKLOG: usize = 95;
    let (broker, client) = start().await;
    publish_some(&client, BACKLOG).await;
    let busy = OwnRuntime::start(&broker, async |client| {
        let mut reader = subscribe(&client, "audit").open_stream().await.unwrap();
        // Every message but the first is buffered, so the runtime runs no other task for 19 s.
        for _ in 0..BACKLOG {
            reader.next().await.unwrap().unwrap();
            std::thread::sleep(Duration::from_millis(200));
            assert!(reader.active());
        }
    });
    busy.join().await;
}

#[tokio::test]
async fn closing_a_subscription_tells_the_deliveries_that_it_releases() {
    let (_broker, client) = start().await;
    publish_some(&client, 1).await;
    let mut orders = subscribe(&client, "billing").open().await.unwrap();
    let order = soon(orders.next()).await.unwrap().unwrap();
    orders.close().await;
    assert_eq!(order.lost(), Some(LostReason::LeaseExpired));
    assert_eq!(soon(order.must_stop()).await, LostReason::LeaseExpired);
}

#[tokio::test]
async fn a_stopping_worker_gives_back_the_messages_that_wait_for_its_limit() {
    let (_broker, client) = start().await;
    publish_some(&client, 3).await;
    let (started, mut starts) = mpsc::unbounded_channel();
    let stop = CancellationToken::new();
    let go_on = CancellationToken::new();
    let waits = go_on.clone();
    let handler = move |job: Job| {
        started.send(job.offset()).unwrap();
        waits.clone().cancelled_owned()
    };
    let worker = subscribe(&client, "billing").worker().concurrency(3);
    let worker = worker.shared_limit(Arc::new(Semaphore::new(1)));
    let running = tokio::spawn(worker.run(handler, stop.clone().cancelled_owned()));
    let first = soon(starts.recv()).await.unwrap();
    let view = || client.subscription("orders", "billing");
    until(async || view().await.unwrap().in_flight == 3).await;
    stop.cancel();
    until(async || view().await.unwrap().in_flight <= 1).await;
    go_on.cancel();
    let stats = soon(running).await.unwrap().unwrap();
    assert_eq!(stats.acked, 1);
    assert_eq!(starts.recv().await, None, "only {first} may start");
}

#[tokio::test]
async fn a_stream_consumer_knows_whether_it_is_active_once_it_is_open() {
    let (_broker, client) = start().await;
    for _ in 0..10 {
        let first = subscribe(&client, "audit").open_stream().await.unwrap();
        assert!(first.active());
        let second = subscribe(&client, "audit").open_stream().await.unwrap();
        assert!(!second.active());
        second.close().await;
        first.close().await;
    }
}

#[tokio::test]
async fn a_stream_yields_no_buffered_message_after_a_purge() {
    let (_broker, client) = start().await;
    publish_some(&client, 20).await;
    let subscribe = subscribe(&client, "audit").prefetch(10);
    let mut reader = subscribe.open_stream().await.unwrap();
    soon(reader.next()).await.unwrap().unwrap();
    client.purge_topic("orders").await.unwrap();
    // The notice travels beside the purge's response, and these round trips let it arrive.
    publish_some(&client, 1).await;
    let next = soon(reader.next()).await.unwrap().unwrap();
    assert_eq!(next.offset(), Offset(20));
    reader.commit(next.next_offset()).await.unwrap();
    drained(&client, "orders", "audit").await;
}
