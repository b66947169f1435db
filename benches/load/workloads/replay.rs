//! Measures reading a retained topic from the start in stream mode, with periodic commits.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use millpond_client::{
    Client, Offset, StartAt, StreamSubscription, SubscriptionConfig, TopicConfig,
};

use crate::harness::broker::Bench;
use crate::harness::driver::{self, Load};
use crate::harness::sample::{Meter, Sample};
use crate::harness::settings::WINDOW_DEEP;
use crate::workloads::publish::{self, Pipeline};

/// Fills the topic and measures the replay.
pub async fn from_start(bench: &Bench<'_>) -> Result<Sample> {
    let replay = Replay::prepare(bench).await?;
    driver::measure(bench.settings.timing, MESSAGE_BYTES, replay, bench.server()).await
}

/// A reader. It unsubscribes at the end of each turn, because its prefetch buffer would otherwise fill during another
/// load's turn.
pub struct Replay {
    client: Client,
    subscription: &'static str,
    messages: Option<StreamSubscription>,
    /// The next offset to read. The replay stops at `end`.
    next: Offset,
    end: Offset,
}

impl Replay {
    /// Fills the topic for twice the duration of the replay, and returns a reader for it.
    pub async fn prepare(bench: &Bench<'_>) -> Result<Self> {
        let published = Self::fill(bench, bench.settings.timing.total() * 2).await?;
        let client = bench.connect("bench-reader").await?;
        Ok(Self::new(client, "replay", published))
    }

    /// Creates the topic and publishes to it for `duration`. Returns the number of messages.
    pub async fn fill(bench: &Bench<'_>, duration: Duration) -> Result<u64> {
        let timing = bench.settings.timing;
        let publisher = bench.connect("bench-publisher").await?;
        let config = TopicConfig { retention_ms: RETENTION_MS, ..TopicConfig::default() };
        publisher.create_topic(TOPIC, config).await?;
        let producers = vec![publisher.producer(TOPIC).open().await?];
        let message = publish::message(MESSAGE_BYTES);
        let mut pipeline = Pipeline::with_producers(producers, message, WINDOW_DEEP as usize);
        let messages_max = timing.bytes_max / MESSAGE_BYTES as u64;
        let until = Instant::now() + duration;
        let published = pipeline.run(until, messages_max, None).await? + pipeline.drain().await?;
        pipeline.close().await?;
        publisher.close().await?;
        Ok(published)
    }

    /// Returns a reader of the topic's first `messages`, with a subscription of its own.
    pub fn new(client: Client, subscription: &'static str, messages: u64) -> Self {
        Self { client, subscription, messages: None, next: Offset(0), end: Offset(messages) }
    }

    async fn subscribe(&self) -> Result<StreamSubscription> {
        let subscribing = self
            .client
            .subscribe(TOPIC, self.subscription)
            .create(SubscriptionConfig::default(), StartAt::Earliest)
            .prefetch(PREFETCH);
        Ok(subscribing.open_stream().await?)
    }
}

impl Load for Replay {
    async fn work(
        &mut self,
        end: Instant,
        messages_max: u64,
        meter: Option<&mut Meter>,
    ) -> Result<()> {
        let messages = match self.messages.take() {
            Some(messages) => messages,
            None => self.subscribe().await?,
        };
        let messages = self.messages.insert(messages);
        let first = self.next.0;
        let last = self.end.0.min(self.next.0 + messages_max);
        while self.next.0 < last {
            let message = messages.next().await.context("the replay ended early")??;
            self.next = message.next_offset();
            if self.next.0.is_multiple_of(COMMIT_EVERY) {
                // Commits are cumulative, so only the last one needs to be awaited.
                drop(messages.commit(self.next));
                if Instant::now() >= end {
                    break;
                }
            }
        }
        if let Some(meter) = meter {
            meter.count(self.next.0 - first);
        }
        Ok(())
    }

    async fn end_turn(&mut self) -> Result<()> {
        if let Some(messages) = self.messages.take() {
            messages.commit(self.next).await?;
            messages.close().await;
        }
        Ok(())
    }

    async fn close(mut self) -> Result<()> {
        self.end_turn().await?;
        self.client.close().await?;
        Ok(())
    }

    fn is_exhausted(&self) -> bool {
        self.next == self.end
    }
}

pub const MESSAGE_BYTES: usize = 1_024;
const TOPIC: &str = "replayed";
/// Retains messages after they are read. Deleting them would continue into other loads' turns and slow those down.
const RETENTION_MS: u64 = 24 * 3_600 * 1_000;
const PREFETCH: u32 = 16_384;
const COMMIT_EVERY: u64 = 4_096;
