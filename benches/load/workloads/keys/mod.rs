//! Measures subscriptions with order by key or fair sharing.
//!
//! This file has the steps that the workloads share. A message's key follows from its offset, so every delivery is
//! checked against its key and against the previous delivery of that key.

pub mod fair;
pub mod ordered;

use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use millpond_client::{
    Backoff, Delivery, Message, Nack, SettleReceipt, StartAt, SubscriptionConfig,
    SubscriptionRules, TopicConfig,
};

use crate::harness::broker::Bench;
use crate::harness::driver::as_task;
use crate::harness::progress::Progress;
use crate::harness::sample::{Meter, Sample};
use crate::workloads::fill::fill_with;

/// The messages of a topic: first `backlog` of one key, and then `others` that are spread over `keys` more.
#[derive(Copy, Clone)]
struct Layout {
    backlog: u64,
    others: u64,
    keys: u64,
}

impl Layout {
    /// Returns the number of a message's key. That of the backlog is 0.
    fn key(self, offset: u64) -> u64 {
        match offset.checked_sub(self.backlog) {
            None => 0,
            Some(nth) if self.keys >= self.others => 1 + nth,
            // In rotation, the keys would be delivered in offset order, which is the cheapest one to read.
            Some(nth) => {
                1 + BuildHasherDefault::<DefaultHasher>::default().hash_one(nth) % self.keys
            }
        }
    }
}

fn message(key: u64) -> Message {
    Message::new(vec![0x5a; MESSAGE_BYTES]).key(key.to_le_bytes())
}

fn key_of(delivery: &Delivery) -> Result<u64> {
    let key = delivery.key().try_into();
    Ok(u64::from_le_bytes(key.context("a message was delivered without its key")?))
}

/// Creates the topic and a subscription, whose retries outlast the measurement.
async fn create_subscription(
    bench: &Bench<'_>,
    name: &str,
    rules: SubscriptionRules,
) -> Result<()> {
    let config = SubscriptionConfig {
        backoff: Backoff::Fixed { wait_ms: DAY_MS },
        ..SubscriptionConfig::default()
    };
    let client = bench.connect("bench-admin").await?;
    client.ensure_topic(TOPIC, TopicConfig::default()).await?;
    client.create_subscription_with(TOPIC, name, config, StartAt::Earliest, rules).await?;
    client.close().await?;
    Ok(())
}

/// Publishes the messages of `layout`, and returns the rate.
async fn fill(bench: &Bench<'_>, layout: Layout) -> Result<f64> {
    let messages = layout.backlog + layout.others;
    let took = fill_with(bench, TOPIC, messages, move |offset| message(layout.key(offset))).await?;
    Ok(messages as f64 / took.as_secs_f64())
}

/// A consumer that fails the backlog's key and acks the others. It outlives its connections.
struct Consumer {
    layout: Layout,
    subscription: &'static str,
    /// For each key, the offset after its last delivery.
    next_offsets: Vec<u64>,
    /// When the last call of `consume` got its first message that is not of the backlog.
    first_delivery: Option<Instant>,
}

impl Consumer {
    fn new(layout: Layout, subscription: &'static str) -> Self {
        Self {
            layout,
            subscription,
            next_offsets: vec![0; layout.keys as usize + 1],
            first_delivery: None,
        }
    }

    /// Consumes until `messages` have been acked durably, and measures that.
    async fn consume(mut self, bench: &Bench<'_>, messages: u64) -> Result<(Self, Sample)> {
        let client = bench.connect("bench-consumer").await?;
        let mut meter = Meter::start(bench.server())?;
        let subscription = client.subscribe(TOPIC, self.subscription);
        let mut deliveries = subscription.prefetch(PREFETCH).open().await?;
        self.first_delivery = None;
        let measured = as_task(async move {
            let progress = Progress::start(self.subscription, messages);
            let mut receipts = VecDeque::<SettleReceipt>::new();
            let mut done = 0;
            while done < messages {
                let delivery = deliveries.next().await.context("the subscription ended")??;
                if self.check(&delivery)? == 0 {
                    receipts.push_back(delivery.nack(Nack::new("connection refused")));
                    continue;
                }
                self.first_delivery.get_or_insert_with(Instant::now);
                receipts.push_back(delivery.ack_later());
                done += 1;
                progress.set(done);
                if receipts.len() > SETTLING_MAX
                    && let Some(oldest) = receipts.pop_front()
                {
                    oldest.await?;
                }
            }
            for receipt in receipts {
                receipt.await?;
            }
            meter.count(messages);
            let sample = meter.stop(MESSAGE_BYTES as u64);
            deliveries.close().await;
            Ok((self, sample?))
        })
        .await;
        client.close().await?;
        measured
    }

    /// Checks that a delivery is in order, and returns its key.
    fn check(&mut self, delivery: &Delivery) -> Result<u64> {
        let offset = delivery.offset().0;
        let key = key_of(delivery)?;
        ensure!(
            key == self.layout.key(offset),
            "offset {offset} was delivered with the key of another message"
        );
        ensure!(
            key > 0 || offset == 0,
            "offset {offset} has overtaken the failing message of its key"
        );
        let next = std::mem::replace(&mut self.next_offsets[key as usize], offset + 1);
        ensure!(
            offset >= next,
            "offset {offset} was delivered after offset {} of its key",
            next.saturating_sub(1)
        );
        Ok(key)
    }
}

async fn backlog_of(bench: &Bench<'_>, subscription: &str) -> Result<u64> {
    let client = bench.connect("bench-admin").await?;
    let view = client.subscription(TOPIC, subscription).await?;
    client.close().await?;
    Ok(view.backlog)
}

const TOPIC: &str = "keys";
const MESSAGE_BYTES: usize = 100;
const PREFETCH: u32 = 4_096;
const DAY_MS: u64 = 86_400_000;
/// Maximum number of settlements that are not yet durable.
const SETTLING_MAX: usize = 16_384;
