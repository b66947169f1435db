//! Measures how fast jittered retries go out once all of them are due, beside first deliveries of the same messages.
//!
//! One subscription acks every first delivery. Another fails them all, waits without a consumer until every retry is
//! due, and then acks the retries. Their due times are independent of their offsets, so they are read from the whole log
//! in random order. Another topic's latency is measured while each of the two is acking.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use millpond_client::{Backoff, SubscriptionConfig, SubscriptionRules};

use super::bystander::Bystander;
use super::{
    DAY_MS, Handler, JITTER, SUBSCRIPTION, TOPIC, consume, create_subscription, fill, with_broker,
};
use crate::harness::broker::Bench;
use crate::harness::progress::Progress;
use crate::harness::sample::Sample;
use crate::harness::settings::Settings;

pub async fn jittered_retries(settings: &Settings) -> Result<Sample> {
    let messages = settings.scale.outage_messages;
    with_broker(settings, messages, async |bench| measure(bench, messages).await).await
}

async fn measure(bench: &Bench<'_>, messages: u64) -> Result<Sample> {
    for name in [REFERENCE, REHEARSAL, SUBSCRIPTION] {
        let config = SubscriptionConfig {
            backoff: Backoff::Fixed { wait_ms: DAY_MS },
            // If the rehearsal was too fast, some retries come due early and fail again. None may die of that.
            max_attempts: 10_000,
            ..SubscriptionConfig::default()
        };
        create_subscription(bench, name, messages, config, SubscriptionRules::new()).await?;
    }
    fill(bench, messages).await?;
    bench.broker.wait_until_quiet().await?;
    let first = ack_all(bench, REFERENCE, messages, "first deliveries").await?;
    let failing = fail_all_and_wait(bench, messages).await?;
    let retries = ack_all(bench, SUBSCRIPTION, messages, "retries").await?;

    let p99_ms = |sample: &Sample| {
        let latency = sample.latency.context("the other topic had no delivery");
        latency.map(|latency| latency.p99_us / 1e3)
    };
    let during_first = p99_ms(&first)?;
    let during_retries = p99_ms(&retries)?;
    let first_cpu = first.server_cpu_s_per_million().unwrap_or_default();
    Ok(retries
        .with("messages", messages as f64)
        .with("failed_again", failing.figures["failed_again"])
        .with("other_topic_p99_ms", during_retries)
        .with("first_per_second", first.per_second())
        .with("first_other_topic_p99_ms", during_first)
        .with("first_server_cpu_s_per_million", first_cpu))
}

/// Fails every message, and waits until all retries are due.
///
/// No retry should come due before the last message has failed, or the state would depend on the machine's speed. So a
/// rehearsal with a tenth of the messages first shows how long that takes.
async fn fail_all_and_wait(bench: &Bench<'_>, messages: u64) -> Result<Sample> {
    let rehearsed = consume(bench, REHEARSAL, messages / 10, Handler::Fails, "rehearsed").await?;
    let client = bench.connect("bench-admin").await?;
    client.delete_subscription(TOPIC, REHEARSAL).await?;
    client.close().await?;
    let until = Instant::now() + Duration::from_secs_f64(rehearsed.seconds * 10.0 * MARGIN);
    let handler = Handler::FailsUntil(until);
    let failing = consume(bench, SUBSCRIPTION, messages, handler, "failed").await?;
    let wait_s = (until.saturating_duration_since(Instant::now()) + JITTER).as_secs() + 1;
    let progress = Progress::start("seconds of backoff", wait_s);
    for second in 1..=wait_s {
        tokio::time::sleep(Duration::from_secs(1)).await;
        progress.set(second);
    }
    Ok(failing)
}

/// Measures the consumption of a subscription's whole backlog. The sample's latency is that of another topic.
async fn ack_all(
    bench: &Bench<'_>,
    subscription: &str,
    messages: u64,
    label: &'static str,
) -> Result<Sample> {
    let bystander = Bystander::start(bench).await?;
    let mut sample = consume(bench, subscription, messages, Handler::Succeeds, label).await?;
    sample.latency = bystander.stop().await?.percentiles();
    let client = bench.connect("bench-admin").await?;
    let left = client.subscription(TOPIC, subscription).await?.backlog;
    client.close().await?;
    ensure!(left == 0, "{left} messages are left after {messages} acks");
    Ok(sample)
}

const REFERENCE: &str = "reference";
const REHEARSAL: &str = "rehearsal";
/// The outage lasts this many times as long as the rehearsal predicts that failing all messages takes.
const MARGIN: f64 = 3.0;
