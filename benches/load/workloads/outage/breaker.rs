//! Measures how a subscription with a circuit breaker gets through an outage, with no help from an operator.
//!
//! The consumer fails every delivery until the outage ends, and acks every one after that. Messages have only
//! [`ATTEMPTS_MAX`] attempts, so without the breaker the backlog would be dead within seconds. The breaker's probes have
//! their default timing, and the wait for the next probe is part of the time to drain.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use anyhow::Result;
use millpond_client::{Client, Subscription, SubscriptionConfig, SubscriptionRules};

use super::{
    MESSAGE_BYTES, POLL_INTERVAL, SUBSCRIPTION, TOPIC, create_subscription, failure, fill, next,
    subscribe, with_broker,
};
use crate::harness::broker::Bench;
use crate::harness::driver::as_task;
use crate::harness::progress::Progress;
use crate::harness::sample::{Meter, Sample};
use crate::harness::settings::Settings;

pub async fn recovery(settings: &Settings) -> Result<Sample> {
    let messages = settings.scale.outage_messages / 10;
    with_broker(settings, messages, async |bench| measure(bench, messages).await).await
}

/// The service that the consumer calls.
struct Downstream {
    recovers_at: Instant,
    failed_calls: AtomicU64,
    first_success_at: OnceLock<Instant>,
}

async fn measure(bench: &Bench<'_>, messages: u64) -> Result<Sample> {
    let config = SubscriptionConfig { max_attempts: ATTEMPTS_MAX, ..SubscriptionConfig::default() };
    let rules = SubscriptionRules::new().breaker_after(BREAKER_AFTER);
    create_subscription(bench, SUBSCRIPTION, messages, config, rules).await?;
    fill(bench, messages).await?;

    let outage = bench.settings.scale.outage;
    let client = bench.connect("bench-consumer").await?;
    let downstream = Arc::new(Downstream {
        recovers_at: Instant::now() + outage,
        failed_calls: AtomicU64::new(0),
        first_success_at: OnceLock::new(),
    });
    let deliveries = subscribe(&client, SUBSCRIPTION).await?;
    let watching = async {
        let progress = Progress::start("seconds of outage", outage.as_secs());
        while let Some(left) = downstream.recovers_at.checked_duration_since(Instant::now()) {
            progress.set(outage.saturating_sub(left).as_secs());
            tokio::time::sleep(left.min(POLL_INTERVAL)).await;
        }
        progress.set(outage.as_secs());
        drop(progress);
        watch_drain(bench, &client, messages).await
    };
    let sample = tokio::select! {
        sample = watching => sample?,
        failed = as_task(consume(deliveries, downstream.clone())) => match failed? {},
    };
    client.close().await?;
    let first_success_at = downstream.first_success_at.get();
    let idle = first_success_at.map(|at| (*at - downstream.recovers_at).as_secs_f64());
    let failed_calls = downstream.failed_calls.load(Ordering::Relaxed);
    let seconds = sample.seconds;
    Ok(sample
        .with("messages", messages as f64)
        .with("outage_s", outage.as_secs_f64())
        .with("failed_calls", failed_calls as f64)
        .with("first_success_s", idle.unwrap_or(seconds)))
}

/// Measures the time until every message is acked or dead.
async fn watch_drain(bench: &Bench<'_>, client: &Client, messages: u64) -> Result<Sample> {
    let progress = Progress::start("drained", messages);
    let mut meter = Meter::start(bench.server())?;
    loop {
        let view = client.subscription(TOPIC, SUBSCRIPTION).await?;
        progress.set(messages.saturating_sub(view.backlog));
        if view.backlog == 0 {
            meter.count(messages);
            let sample = meter.stop(MESSAGE_BYTES as u64)?;
            return Ok(sample.with("dead_letters", view.dead as f64));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Settles deliveries until the task is dropped. The broker's own counts show the results, so receipts are not awaited.
async fn consume(
    mut deliveries: Subscription,
    downstream: Arc<Downstream>,
) -> Result<std::convert::Infallible> {
    loop {
        let delivery = next(&mut deliveries).await?;
        let now = Instant::now();
        if now < downstream.recovers_at {
            downstream.failed_calls.fetch_add(1, Ordering::Relaxed);
            drop(delivery.nack(failure()));
        } else {
            downstream.first_success_at.get_or_init(|| now);
            drop(delivery.ack());
        }
    }
}

const ATTEMPTS_MAX: u32 = 3;
const BREAKER_AFTER: u32 = 20;
