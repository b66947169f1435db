//! Measures a quiet tenant's latency from publish to delivery, on a fair subscription that another tenant has flooded.
//!
//! The consumer is a pool of handlers that the backlog keeps busy. The quiet tenant publishes at a fixed rate, and each
//! latency counts from when its message was due until a handler has it.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, Result};
use millpond_client::SubscriptionRules;
use tokio::time::{Instant, sleep_until};

use super::{Layout, MESSAGE_BYTES, TOPIC, backlog_of, create_subscription, fill, key_of, message};
use crate::harness::broker::Bench;
use crate::harness::driver::as_task;
use crate::harness::sample::{Meter, Sample};
use crate::harness::settings::Settings;
use crate::workloads::outage::with_broker;

pub async fn quiet_tenant(settings: &Settings) -> Result<Sample> {
    let backlog = settings.scale.key_messages / 10;
    with_broker(settings, backlog, async |bench| {
        create_subscription(bench, SUBSCRIPTION, SubscriptionRules::new().fair(true)).await?;
        let alone = measure(bench).await?.latency.context("the quiet tenant had no delivery")?;
        let others = 0;
        let keys = 0;
        fill(bench, Layout { backlog, others, keys }).await?;
        bench.broker.wait_until_quiet().await?;
        let beside = measure(bench).await?;
        Ok(beside
            .with("alone_p99_ms", alone.p99_us / 1e3)
            .with("backlog", backlog as f64)
            .with("backlog_left", backlog_of(bench, SUBSCRIPTION).await? as f64))
    })
    .await
}

/// Runs the handlers and the quiet tenant. The sample counts and times only that tenant's messages.
async fn measure(bench: &Bench<'_>) -> Result<Sample> {
    let tenant = bench.connect("bench-tenant").await?;
    let client = bench.connect("bench-consumer").await?;
    let mut producer = tenant.producer(TOPIC).open().await?;
    let subscription = client.subscribe(TOPIC, SUBSCRIPTION);
    let mut deliveries = subscription.prefetch(HANDLERS).open().await?;
    let mut meter = Meter::start(bench.server())?;
    let until = Instant::now() + bench.settings.timing.measured;
    let sample = as_task(async move {
        let mut ticks = tokio::time::interval(INTERVAL);
        let mut is_sending = true;
        let mut sent = VecDeque::new();
        let mut handling = VecDeque::new();
        let mut last_ack = None;
        while is_sending || !sent.is_empty() || !handling.is_empty() {
            let has_free_handler =
                handling.len() < HANDLERS as usize && (is_sending || !sent.is_empty());
            let first_end = handling.front().map_or(until, |(end, _)| *end);
            tokio::select! {
                due = ticks.tick(), if is_sending => {
                    sent.push_back((due, producer.enqueue(message(QUIET_KEY)).await?));
                    is_sending = due < until;
                }
                delivery = deliveries.next(), if has_free_handler => {
                    let delivery = delivery.context("the subscription ended")??;
                    if key_of(&delivery)? == QUIET_KEY {
                        let (due, _receipt) = sent.pop_front().context("a message arrived twice")?;
                        meter.record(due.elapsed());
                        meter.count(1);
                    }
                    handling.push_back((Instant::now() + HANDLING, delivery));
                }
                () = sleep_until(first_end), if !handling.is_empty() => {
                    last_ack = handling.pop_front().map(|(_, delivery)| delivery.ack_later());
                }
            }
        }
        if let Some(ack) = last_ack {
            ack.await?;
        }
        let sample = meter.stop(MESSAGE_BYTES as u64);
        deliveries.close().await;
        sample
    })
    .await;
    tenant.close().await?;
    client.close().await?;
    sample
}

const SUBSCRIPTION: &str = "fair";
const QUIET_KEY: u64 = 1;
/// 500 messages a second.
const INTERVAL: Duration = Duration::from_millis(2);
const HANDLERS: u32 = 64;
/// The time that a handler takes for a message.
const HANDLING: Duration = Duration::from_millis(5);
