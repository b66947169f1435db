//! Measures the CPU use of an idle broker that has 1,000 subscriptions with one consumer each.

use std::time::Duration;

use anyhow::Result;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use millpond_client::{Client, StartAt, Subscription, SubscriptionConfig};

use crate::harness::broker::Bench;
use crate::harness::proc_stat::running_times;
use crate::harness::sample::{Meter, Sample};
use crate::workloads::publish::open;

pub async fn subscriptions(bench: &Bench<'_>) -> Result<Sample> {
    let mut clients = Vec::new();
    for _ in 0..CONNECTIONS {
        clients.push(bench.connect("bench-idle").await?);
    }
    let idle: Vec<Subscription> = stream::iter(0..SUBSCRIPTIONS)
        .map(|nth| idle_subscription(&clients[nth % CONNECTIONS], nth))
        .buffered(OPENING_MAX)
        .try_collect()
        .await?;
    bench.broker.wait_until_quiet().await?;
    let mut meter = Meter::start(bench.server())?;
    let before = running_times(bench.broker.pid)?;
    tokio::time::sleep(bench.settings.timing.total() * 3).await;
    let after = running_times(bench.broker.pid)?;
    meter.count(1);
    let sample = meter.stop(0)?;
    for subscription in idle {
        subscription.close().await;
    }
    for client in clients {
        client.close().await?;
    }
    // Use per-thread run times, because the meter's 10 ms resolution is too coarse for an idle broker.
    let cpu: Duration = after
        .iter()
        .map(|(thread, &ran)| ran.saturating_sub(before.get(thread).copied().unwrap_or_default()))
        .sum();
    let percent = 100.0 * cpu.as_secs_f64() / sample.seconds;
    Ok(sample.with("core_percent", percent))
}

async fn idle_subscription(client: &Client, nth: usize) -> Result<Subscription> {
    let topic = format!("idle-{nth}");
    open(client, &topic).await?.close().await?;
    let config = SubscriptionConfig::default();
    let subscribing = client.subscribe(topic, "idle");
    Ok(subscribing.create(config, StartAt::Earliest).open().await?)
}

const CONNECTIONS: usize = 10;
const SUBSCRIPTIONS: usize = 1_000;
const OPENING_MAX: usize = 64;
