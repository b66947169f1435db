//! Measures a broker whose consumers' downstream service is down, so that every message fails.
//!
//! This file has the steps that the four workloads share with each other, with `cost` and with `history`.
//! Each payload starts with its offset, and every delivery is checked against it.

pub mod breaker;
pub mod bystander;
pub mod drain;
pub mod memory;

use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use millpond_client::{
    Client, Delivery, Message, Nack, SettleReceipt, StartAt, Subscription, SubscriptionConfig,
    SubscriptionRules, TopicConfig,
};
use millpond_protocol::rules::MAX_RETRYING_DEFAULT;

use crate::harness::broker::{Bench, with_fresh_broker_within};
use crate::harness::child::Role;
use crate::harness::driver::as_task;
use crate::harness::progress::Progress;
use crate::harness::sample::{Meter, Sample};
use crate::harness::settings::Settings;
use crate::workloads::fill::fill_with;

/// Calls `run` with a fresh broker that has the default memory budget, and a time limit that suits `messages`.
pub async fn with_broker(
    settings: &Settings,
    messages: u64,
    run: impl AsyncFnOnce(&mut Bench<'_>) -> Result<Sample>,
) -> Result<Sample> {
    let limit = TIME_MAX_BASE + Duration::from_secs(messages / MESSAGES_PER_SECOND_MIN);
    with_fresh_broker_within(limit, settings, Role::Broker, settings.mtu, run).await
}

/// Creates the topic and a subscription, in which `retrying` messages may wait for a retry.
pub async fn create_subscription(
    bench: &Bench<'_>,
    name: &str,
    retrying: u64,
    config: SubscriptionConfig,
    mut rules: SubscriptionRules,
) -> Result<()> {
    if retrying >= MAX_RETRYING_DEFAULT {
        rules = rules.max_retrying(2 * retrying);
    }
    let client = bench.connect("bench-admin").await?;
    client.ensure_topic(TOPIC, TopicConfig::default()).await?;
    client.create_subscription_with(TOPIC, name, config, StartAt::Earliest, rules).await?;
    client.close().await?;
    Ok(())
}

/// Publishes the first `messages` of the topic.
pub async fn fill(bench: &Bench<'_>, messages: u64) -> Result<()> {
    fill_with(bench, TOPIC, messages, message).await.map(drop)
}

pub fn message(offset: u64) -> Message {
    let mut payload = vec![0x5a; MESSAGE_BYTES];
    payload[..size_of::<u64>()].copy_from_slice(&offset.to_le_bytes());
    Message::new(payload)
}

/// The way in which a consumer settles every delivery.
#[derive(Copy, Clone)]
pub enum Handler {
    Succeeds,
    /// Fails, and leaves the wait to the subscription's backoff.
    Fails,
    /// Fails, and asks for the retry at a random time within [`JITTER`] after this instant.
    FailsUntil(Instant),
    /// Fails the first attempt of one in this many messages, with a retry at once, and acks everything else.
    FailsEvery(u64),
}

/// Consumes until `messages` different ones have been settled durably, and measures that.
pub async fn consume(
    bench: &Bench<'_>,
    subscription: &str,
    messages: u64,
    handler: Handler,
    label: &'static str,
) -> Result<Sample> {
    let client = bench.connect("bench-consumer").await?;
    let mut meter = Meter::start(bench.server())?;
    let mut deliveries = subscribe(&client, subscription).await?;
    let sample = as_task(async move {
        let progress = Progress::start(label, messages);
        let mut receipts = VecDeque::<SettleReceipt>::new();
        let mut done = 0;
        let random = BuildHasherDefault::<DefaultHasher>::default();
        let mut repeats = 0_u32;
        while done < messages {
            let delivery = next(&mut deliveries).await?;
            let (is_new, receipt) = match handler {
                Handler::FailsEvery(nth)
                    if delivery.attempt() == 1 && delivery.offset().0.is_multiple_of(nth) =>
                {
                    (false, delivery.nack(failure().delay(Duration::ZERO)))
                }
                Handler::Succeeds | Handler::FailsEvery(_) => (true, delivery.ack_later()),
                Handler::Fails => (delivery.attempt() == 1, delivery.nack(failure())),
                Handler::FailsUntil(until) => {
                    let wait = until.saturating_duration_since(Instant::now());
                    let jitter = random.hash_one(delivery.offset().0) % JITTER.as_millis() as u64;
                    let nack = failure().delay(wait + Duration::from_millis(jitter));
                    (delivery.attempt() == 1, delivery.nack(nack))
                }
            };
            done += u64::from(is_new);
            repeats += u32::from(!is_new && !matches!(handler, Handler::FailsEvery(_)));
            progress.set(done);
            receipts.push_back(receipt);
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
        Ok(sample?.with("failed_again", f64::from(repeats)))
    })
    .await;
    client.close().await?;
    sample
}

async fn subscribe(client: &Client, name: &str) -> Result<Subscription> {
    let subscription = client.subscribe(TOPIC, name).prefetch(PREFETCH);
    Ok(subscription.open().await?)
}

/// Waits for a delivery, and checks that it has the right body.
async fn next(deliveries: &mut Subscription) -> Result<Delivery> {
    let delivery = deliveries.next().await.context("the subscription ended")??;
    let offset = delivery.offset();
    ensure!(
        delivery.payload().starts_with(&offset.0.to_le_bytes()),
        "offset {offset} was delivered with the body of another message"
    );
    Ok(delivery)
}

fn failure() -> Nack {
    Nack::new("connection refused").code(69)
}

pub const TOPIC: &str = "outage";
pub const SUBSCRIPTION: &str = "load";
pub const MESSAGE_BYTES: usize = 100;
const PREFETCH: u32 = 4_096;
pub const JITTER: Duration = Duration::from_secs(5);
pub const DAY_MS: u64 = 86_400_000;
/// Maximum number of settlements that are not yet durable.
const SETTLING_MAX: usize = 16_384;
/// A workload times out after this, plus one second for every [`MESSAGES_PER_SECOND_MIN`] messages.
const TIME_MAX_BASE: Duration = Duration::from_secs(300);
const MESSAGES_PER_SECOND_MIN: u64 = 5_000;
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
