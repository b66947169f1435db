//! Measures the latency from publish to delivery on a quiet topic, while a workload keeps the broker busy.
//!
//! It has its own connection, thread and runtime, so that it never waits behind the workload's tasks in this process.
//! Messages are published at a fixed rate, and each latency counts from when its message was due. That includes up to
//! 1 ms by which the timer is late.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, Result};
use millpond_client::{Client, StartAt, SubscriptionConfig, TopicConfig};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};

use super::message;
use crate::harness::broker::Bench;
use crate::harness::latency::Latencies;

/// A running measurement. Dropping it also ends the measurement.
pub struct Bystander {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<Result<Latencies>>,
}

impl Bystander {
    /// Returns once the first message can be sent.
    pub async fn start(bench: &Bench<'_>) -> Result<Self> {
        let builder = bench.client("bench-bystander");
        let address = bench.broker.listen.address;
        let (stop, stopped) = oneshot::channel();
        let (ready_tx, ready) = oneshot::channel();
        let thread = spawn_blocking(move || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            runtime.enable_all().build()?.block_on(async {
                let client = builder.connect(&address.to_string()).await?;
                let latencies = measure(&client, ready_tx, stopped).await;
                client.close().await?;
                latencies
            })
        });
        // If the thread has failed, `stop` reports why.
        let _ = ready.await;
        Ok(Self { stop, thread })
    }

    /// Waits for the messages in flight, and returns all latencies.
    pub async fn stop(self) -> Result<Latencies> {
        drop(self.stop);
        self.thread.await?
    }
}

async fn measure(
    client: &Client,
    ready: oneshot::Sender<()>,
    mut stopped: oneshot::Receiver<()>,
) -> Result<Latencies> {
    client.ensure_topic(TOPIC, TopicConfig::default()).await?;
    let mut producer = client.producer(TOPIC).open().await?;
    let subscription = client.subscribe(TOPIC, "load");
    let subscription = subscription.create(SubscriptionConfig::default(), StartAt::Earliest);
    let mut deliveries = subscription.open().await?;
    let _ = ready.send(());
    let mut ticks = tokio::time::interval(INTERVAL);
    let mut in_flight = VecDeque::new();
    let mut latencies = Latencies::default();
    let mut is_sending = true;
    let mut last_ack = None;
    while is_sending || !in_flight.is_empty() {
        tokio::select! {
            _ = &mut stopped, if is_sending => is_sending = false,
            due = ticks.tick(), if is_sending => in_flight.push_back((due, producer.enqueue(message(0)).await?)),
            delivery = tokio::time::timeout(DELIVERY_WAIT_MAX, deliveries.next()) => {
                let delivery = delivery.context("the other topic's message never arrived")?;
                last_ack = Some(delivery.context("the subscription ended")??.ack_later());
                let (due, _receipt) = in_flight.pop_front().context("a message arrived twice")?;
                latencies.record(due.elapsed());
            }
        }
    }
    if let Some(ack) = last_ack {
        ack.await?;
    }
    deliveries.close().await;
    Ok(latencies)
}

const TOPIC: &str = "bystander";
/// 500 messages a second.
const INTERVAL: Duration = Duration::from_millis(2);
const DELIVERY_WAIT_MAX: Duration = Duration::from_secs(30);
