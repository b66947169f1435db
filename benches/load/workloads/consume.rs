//! Measures one consumer that works through a backlog and acks each message individually.

use std::time::Instant;

use anyhow::Result;
use millpond_client::{Client, StartAt, SubscriptionConfig};
use millpond_drill::bench::consume::{AckingConsumer, PREFETCH};

use crate::harness::broker::Bench;
use crate::harness::driver::{self, Load};
use crate::harness::sample::{Meter, Sample};
use crate::workloads::publish::{self, Pipeline};

/// Publishes at least [`BACKLOG_MIN`] messages, and more if the measurement's duration allows, then consumes them.
pub async fn publish_then_consume(bench: &Bench<'_>, message_bytes: usize) -> Result<Sample> {
    let timing = bench.settings.timing;
    let window = publish::window_deep(message_bytes);
    let publisher = bench.connect("bench-publisher").await?;
    let mut pipeline = Pipeline::open(&publisher, 1, message_bytes, window).await?;
    let messages_max = timing.bytes_max / message_bytes as u64;
    let minimum = BACKLOG_MIN.min(messages_max);
    let end = Instant::now() + timing.total();
    pipeline.publish(minimum).await?;
    let more = pipeline.run(end, messages_max - minimum, None).await?;
    let backlog = minimum + more + pipeline.drain().await?;
    pipeline.close().await?;
    publisher.close().await?;
    consume_backlog(bench, &publish::topic(0), backlog, message_bytes).await
}

/// Consumes `topic`, which has at least `backlog` messages, through a new subscription. A message counts once its ack
/// is durable.
pub async fn consume_backlog(
    bench: &Bench<'_>,
    topic: &str,
    backlog: u64,
    message_bytes: usize,
) -> Result<Sample> {
    let timing = bench.settings.timing;
    let client = bench.connect("bench-consumer").await?;
    let consumer = open(&client, topic, backlog).await?;
    let sample = driver::measure(timing, message_bytes, consumer, bench.server()).await;
    client.close().await?;
    sample
}

/// Consumes from two brokers, interleaved. Each comes with its topic and the size of its backlog.
pub async fn consume_interleaved(
    brokers: [(&Bench<'_>, &str, u64); 2],
    message_bytes: usize,
) -> Result<[Sample; 2]> {
    let [(one, one_topic, one_backlog), (other, other_topic, other_backlog)] = brokers;
    let clients = [one.connect("bench-consumer").await?, other.connect("bench-consumer").await?];
    let first = open(&clients[0], one_topic, one_backlog).await?;
    let second = open(&clients[1], other_topic, other_backlog).await?;
    let loads = [(first, one.server()), (second, other.server())];
    let samples = driver::measure_interleaved(one.settings.timing, message_bytes, loads).await;
    for client in clients {
        client.close().await?;
    }
    samples
}

/// Opens a consumer on a new subscription.
async fn open(client: &Client, topic: &str, backlog: u64) -> Result<AckingConsumer> {
    let subscribe = client.subscribe(topic, "load");
    let subscribe = subscribe.create(SubscriptionConfig::default(), StartAt::Earliest);
    Ok(AckingConsumer::open(subscribe, backlog).await?)
}

impl Load for AckingConsumer {
    /// Stops early once only [`PREFETCH`] messages are left. A warm consumer starts with that many buffered, so it must
    /// also end with them.
    async fn work(
        &mut self,
        end: Instant,
        messages_max: u64,
        meter: Option<&mut Meter>,
    ) -> Result<()> {
        let messages_max = messages_max.min(self.left().saturating_sub(PREFETCH.into()));
        Ok(self.run(end, messages_max, meter.map(Meter::completed)).await?)
    }

    async fn end_turn(&mut self) -> Result<()> {
        Ok(self.drain(None).await?)
    }

    async fn close(self) -> Result<()> {
        self.finish().await;
        Ok(())
    }

    fn is_exhausted(&self) -> bool {
        self.left() <= PREFETCH.into()
    }
}

/// The minimum backlog. A time limit alone is not enough, because consuming can be faster than publishing.
const BACKLOG_MIN: u64 = 1_000_000;
