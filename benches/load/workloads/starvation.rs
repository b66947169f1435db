//! Measures whether idle connections starve a busy one, after each of them has been used once.
//!
//! Two brokers with the default memory budget are interleaved, and only one has the idle connections. The busy client
//! connects after them, first directly and then through a [`Relay`] with a round trip of 20 ms.

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use millpond_client::{Client, Producer, StartAt, Subscription, SubscriptionConfig};

use crate::harness::broker::{Bench, with_empty_broker};
use crate::harness::driver::{self, Load};
use crate::harness::relay::Relay;
use crate::harness::sample::Sample;
use crate::harness::settings::WINDOW_DEEP;
use crate::workloads::idle_connections::{CLOSING_MAX, CONNECTING_MAX, IdleRuntime};
use crate::workloads::publish::{Pipeline, message, open};
use crate::workloads::replay::{MESSAGE_BYTES, Replay};

/// Measures a replay among idle consumers that have each received one message.
pub async fn consumer(bench: &Bench<'_>) -> Result<Sample> {
    let idle_runtime = IdleRuntime::start()?;
    let admin = bench.connect("bench-admin").await?;
    let producer = open(&admin, IDLE_TOPIC).await?;
    producer.send(message(IDLE_MESSAGE_BYTES)).await?;
    // Keeps the message until the last consumer has subscribed.
    let config = SubscriptionConfig::default();
    admin.create_subscription(IDLE_TOPIC, "keep", config, StartAt::Earliest).await?;
    admin.close().await?;
    let backlog = Replay::fill(bench, bench.settings.timing.total()).await?;
    let idle = connect_all(bench, &idle_runtime, idle_consumer).await?;
    let sample = with_empty_broker(bench, async |empty| {
        let backlog = backlog.min(Replay::fill(empty, bench.settings.timing.total()).await?);
        empty.broker.wait_until_quiet().await?;
        let replay = async |client: &Client, name| Ok(Replay::new(client.clone(), name, backlog));
        compare_on_both_paths([bench, empty], replay).await
    })
    .await;
    close_all(idle).await;
    sample
}

/// Measures a producer among idle producers that have each sent one message, or a burst.
pub async fn producer(bench: &Bench<'_>) -> Result<Sample> {
    let idle_runtime = IdleRuntime::start()?;
    let admin = bench.connect("bench-admin").await?;
    open(&admin, IDLE_TOPIC).await?.close().await?;
    admin.close().await?;
    let idle = connect_all(bench, &idle_runtime, idle_producer).await?;
    let pipeline = async |client: &Client, name| {
        let producers = vec![open(client, name).await?];
        let window = WINDOW_DEEP as usize;
        Ok(Pipeline::with_producers(producers, message(MESSAGE_BYTES), window))
    };
    let compare = async |empty: &Bench<'_>| compare_on_both_paths([bench, empty], pipeline).await;
    let sample = with_empty_broker(bench, compare).await;
    close_all(idle).await;
    sample
}

/// Returns the loopback sample of the broker with idle connections. The other rates and the ratio at 20 ms are added as
/// figures.
async fn compare_on_both_paths<L: Load>(
    brokers: [&Bench<'_>; 2],
    load: impl AsyncFn(&Client, &'static str) -> Result<L>,
) -> Result<Sample> {
    let [with_idle, empty] = brokers;
    let compare = async |name, addresses: [_; 2]| {
        let clients = [
            with_idle.connect_to(addresses[0], "bench-busy").await?,
            empty.connect_to(addresses[1], "bench-busy").await?,
        ];
        let loads = [
            (load(&clients[0], name).await?, with_idle.server()),
            (load(&clients[1], name).await?, empty.server()),
        ];
        let samples =
            driver::measure_interleaved(with_idle.settings.timing, MESSAGE_BYTES, loads).await;
        for client in clients {
            client.close().await?;
        }
        samples
    };
    let direct = brokers.map(|bench| bench.broker.listen.address);
    let [direct_sample, direct_empty] = compare("near", direct).await?;
    let relays = [Relay::start(direct[0], ROUND_TRIP)?, Relay::start(direct[1], ROUND_TRIP)?];
    let [relayed, relayed_empty] = compare("far", [relays[0].address, relays[1].address]).await?;
    Ok(direct_sample
        .with("alone_per_second", direct_empty.per_second())
        .with("alone_20ms_per_second", relayed_empty.per_second())
        .with("ratio_20ms", relayed.per_second() / relayed_empty.per_second())
        .with("connections", with_idle.settings.scale.used_connections as f64))
}

/// Opens the idle connections on their own thread, and uses each once.
async fn connect_all<T>(
    bench: &Bench<'_>,
    idle_runtime: &IdleRuntime,
    use_once: impl AsyncFn(&Client, usize) -> Result<T>,
) -> Result<Vec<(Client, T)>> {
    let connect = async |nth| {
        let client = bench.connect("bench-idle").await?;
        let used = use_once(&client, nth).await;
        Ok((client, used.with_context(|| format!("connection {nth}"))?))
    };
    stream::iter(0..bench.settings.scale.used_connections)
        .map(|nth| idle_runtime.run(connect(nth)))
        .buffer_unordered(CONNECTING_MAX)
        .try_collect()
        .await
}

async fn idle_consumer(client: &Client, nth: usize) -> Result<Subscription> {
    let mut subscription = client
        .subscribe(IDLE_TOPIC, format!("idle-{nth}"))
        .create(SubscriptionConfig::default(), StartAt::Earliest)
        .open()
        .await?;
    let delivery =
        subscription.next().await.context("the subscription ended before its first message")??;
    delivery.ack().await?;
    Ok(subscription)
}

async fn idle_producer(client: &Client, nth: usize) -> Result<Producer> {
    let mut producer = client.producer(IDLE_TOPIC).open().await?;
    let messages = if nth.is_multiple_of(BURST_EVERY) { BURST_MESSAGES } else { 1 };
    let mut receipts = Vec::new();
    for _ in 0..messages {
        receipts.push(producer.enqueue(message(IDLE_MESSAGE_BYTES)).await?);
    }
    for receipt in receipts {
        receipt.await?;
    }
    Ok(producer)
}

async fn close_all<T>(idle: Vec<(Client, T)>) {
    let closing = stream::iter(idle).for_each_concurrent(CLOSING_MAX, async |(client, used)| {
        drop(used);
        client.close().await.expect("its receipts have all been awaited");
    });
    closing.await;
}

const ROUND_TRIP: Duration = Duration::from_millis(20);
const IDLE_TOPIC: &str = "idle";
/// Larger than a connection's base window.
const IDLE_MESSAGE_BYTES: usize = 16 << 10;
/// One producer in ten sends 2 MiB, which grows its window fully. Their windows together are six times the pool.
const BURST_EVERY: usize = 10;
const BURST_MESSAGES: usize = 128;
