//! Measures the latency from publish to delivery at a fixed rate (an open-loop load).

use std::collections::VecDeque;
use std::time::Instant;

use anyhow::{Context, Result};
use millpond_client::{StartAt, Subscription, SubscriptionConfig};
use millpond_drill::bench::pacing::timestamp;
use tokio::task::spawn_blocking;

use crate::harness::broker::Bench;
use crate::harness::driver::as_task;
use crate::harness::pacing::PACE;
use crate::harness::sample::{Meter, Sample};
use crate::harness::settings::Timing;
use crate::workloads::publish;

/// Publishes on one connection and consumes on another. Both are in this process, so they share a clock.
pub async fn end_to_end(bench: &Bench<'_>, message_bytes: usize) -> Result<Sample> {
    let timing = bench.settings.timing;
    let publisher = bench.connect("bench-publisher").await?;
    let mut producer = publish::open(&publisher, TOPIC).await?;
    let consumer = bench.connect("bench-consumer").await?;
    let deliveries = consumer
        .subscribe(TOPIC, "load")
        .create(SubscriptionConfig::default(), StartAt::Earliest)
        .open()
        .await?;

    let origin = Instant::now();
    let total = PACE.messages_in(timing.total());
    let pacer = spawn_blocking(move || PACE.publish(&mut producer, origin, total, message_bytes));
    // Consume in a task on the runtime, as a service would.
    let server = bench.server();
    let consuming = as_task(consume(deliveries, origin, timing, server, message_bytes));
    // If publishing fails, the consumer would wait forever, so return the first error immediately.
    let (sample, ()) = tokio::try_join!(consuming, async { Ok(pacer.await??) })?;
    consumer.close().await?;
    publisher.close().await?;
    Ok(sample)
}

/// Receives and acks every message, and records its latency.
async fn consume(
    mut deliveries: Subscription,
    origin: Instant,
    timing: Timing,
    server: Option<u32>,
    message_bytes: usize,
) -> Result<Sample> {
    let warm_up = PACE.messages_in(timing.warm_up);
    let total = PACE.messages_in(timing.total());
    let mut acks = VecDeque::new();
    let mut meter = None;
    for nth in 0..total {
        let delivery = deliveries.next().await.context("the subscription ended")??;
        let delivered = origin.elapsed();
        if nth == warm_up {
            meter = Some(Meter::start(server)?);
        }
        if let Some(meter) = &mut meter {
            let since = timestamp(delivery.payload()).context("a payload has no timestamp")?;
            meter.record(delivered.saturating_sub(since));
            meter.count(1);
        }
        acks.push_back(delivery.ack_later());
    }
    let sample = meter.context("nothing was measured")?.stop(message_bytes as u64);
    for ack in acks {
        ack.await?;
    }
    deliveries.close().await;
    sample
}

const TOPIC: &str = "load-paced";
