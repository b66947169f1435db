//! Measures how late retries arrive when every message of a backlog is nacked with the same delay.
//!
//! A retry is due at its nack's log timestamp plus the delay. The client only knows the earlier time at which it sent
//! the nack. So the measured lateness includes the nack's trip to the broker, and a retry that arrives before the send
//! time plus the delay is certainly early.
//!
//! The consumer uses the client's defaults. A larger prefetch puts more in flight in both directions, so due retries
//! would wait longer at the same rate.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use millpond_client::{Backoff, Nack, StartAt, SubscriptionConfig};

use crate::harness::broker::Bench;
use crate::harness::driver::Load;
use crate::harness::sample::{Meter, Sample};
use crate::workloads::publish::{self, Pipeline};

pub async fn storm(bench: &Bench<'_>) -> Result<Sample> {
    let count = bench.settings.scale.retries;
    let publisher = bench.connect("bench-publisher").await?;
    let mut pipeline = Pipeline::open(&publisher, 1, MESSAGE_BYTES, WINDOW).await?;
    pipeline.publish(u64::from(count)).await?;
    pipeline.close().await?;
    publisher.close().await?;

    let client = bench.connect("bench-consumer").await?;
    let config = SubscriptionConfig {
        backoff: Backoff::Fixed { wait_ms: DELAY.as_millis() as u64 },
        max_in_flight: count,
        ..SubscriptionConfig::default()
    };
    let mut deliveries = client
        .subscribe(publish::topic(0), "load")
        .create(config, StartAt::Earliest)
        .open()
        .await?;
    let mut nacked = vec![None; count as usize];
    let mut delivered = 0;
    let mut redelivered = 0;
    let mut early = 0_u64;
    let mut nacks = Vec::new();
    let mut acks = Vec::new();
    let mut meter = Meter::start(bench.server())?;
    while redelivered < count {
        let delivery = deliveries.next().await.context("the subscription ended")??;
        let now = Instant::now();
        let nacked_at = nacked
            .get_mut(delivery.offset().0 as usize)
            .context("received an offset that was never published")?;
        match *nacked_at {
            None => {
                *nacked_at = Some(now);
                delivered += 1;
                nacks.push(delivery.nack(Nack::new("storm").delay(DELAY)));
            }
            Some(since) => {
                let waited = now - since;
                early += u64::from(waited < DELAY);
                meter.record(waited.saturating_sub(DELAY));
                meter.count(1);
                redelivered += 1;
                acks.push(delivery.ack_later());
            }
        }
    }
    let sample = meter.stop(MESSAGE_BYTES as u64);
    ensure!(delivered == count, "{delivered} of {count} messages had a first delivery");
    for receipt in nacks.into_iter().chain(acks) {
        receipt.await?;
    }
    deliveries.close().await;
    client.close().await?;
    Ok(sample?.with("early", early as f64))
}

const MESSAGE_BYTES: usize = 128;
const WINDOW: usize = 4_096;
const DELAY: Duration = Duration::from_secs(1);
