//! The series of `--grow`: for each, the parameter that grows, its values, and the work measured at every value.

use anyhow::Result;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use millpond_client::{Client, StartAt, SubscriptionConfig};

use crate::harness::broker::Bench;
use crate::harness::driver::{self, Load};
use crate::harness::sample::Sample;
use crate::harness::settings::WINDOW_DEEP;
use crate::workloads::backlog::{self, PROBE_TOPIC};
use crate::workloads::consume;
use crate::workloads::publish::{self, MESSAGE_BYTES_SMALL, OPENING_MAX, Pipeline};

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Series {
    PublishSize,
    ConsumeSize,
    Producers,
    Topics,
    Subscriptions,
    PublishBacklog,
    ConsumeBacklog,
}

impl Series {
    pub const ALL: [Self; 7] = [
        Self::PublishSize,
        Self::ConsumeSize,
        Self::Producers,
        Self::Topics,
        Self::Subscriptions,
        Self::PublishBacklog,
        Self::ConsumeBacklog,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::PublishSize => "publish_size",
            Self::ConsumeSize => "consume_size",
            Self::Producers => "producers",
            Self::Topics => "topics",
            Self::Subscriptions => "subscriptions",
            Self::PublishBacklog => "publish_backlog",
            Self::ConsumeBacklog => "consume_backlog",
        }
    }

    pub fn description(self) -> &'static str {
        match self {
            Self::PublishSize => "one producer, 4,096 messages or at most 64 MiB in flight",
            Self::ConsumeSize => "one consumer on a backlog, acked one by one",
            Self::Producers => "1 KiB to one topic, 4,096 in flight in total",
            Self::Topics => "1 KiB, one producer per topic, 16,000 in flight in total",
            Self::Subscriptions => {
                "1 KiB to one topic, 4,096 in flight; the subscriptions have no consumers"
            }
            Self::PublishBacklog => {
                "128 B published, 4,096 in flight, while another topic has a backlog"
            }
            Self::ConsumeBacklog => {
                "128 B consumed, acked one by one, while another topic has a backlog"
            }
        }
    }

    /// Returns the name of the parameter that grows.
    pub fn axis(self) -> &'static str {
        match self {
            Self::PublishSize | Self::ConsumeSize => "message bytes",
            Self::Producers => "producers",
            Self::Topics => "topics",
            Self::Subscriptions => "subscriptions",
            Self::PublishBacklog | Self::ConsumeBacklog => "messages waiting",
        }
    }

    /// Returns the parameter's values in ascending order.
    pub fn values(self, quick: bool) -> &'static [u64] {
        match self {
            Self::PublishSize | Self::ConsumeSize => &SIZES,
            Self::Producers => &PRODUCERS,
            Self::Topics if quick => &TOPICS[..TOPICS.len() - 1],
            Self::Topics => &TOPICS,
            Self::Subscriptions => &SUBSCRIPTIONS,
            Self::PublishBacklog | Self::ConsumeBacklog if quick => &BACKLOGS[..BACKLOGS.len() - 1],
            Self::PublishBacklog | Self::ConsumeBacklog => &BACKLOGS,
        }
    }

    /// Measures one point against an empty broker.
    pub async fn measure(self, bench: &Bench<'_>, value: u64) -> Result<Sample> {
        let number = value as usize;
        let deep = WINDOW_DEEP as usize;
        match self {
            Self::PublishSize => {
                publish::pipelined(bench, 1, number, publish::window_deep(number)).await
            }
            Self::ConsumeSize => consume::publish_then_consume(bench, number).await,
            Self::Producers => publish::pipelined(bench, number, MESSAGE_BYTES, deep).await,
            Self::Topics => publish_to_topics(bench, number).await,
            Self::Subscriptions => publish_with_subscriptions(bench, number).await,
            Self::PublishBacklog => {
                fill(bench, value).await?;
                backlog::publish_rate(bench).await
            }
            Self::ConsumeBacklog => {
                fill(bench, value).await?;
                let published = backlog::publish_rate(bench).await?;
                consume::consume_backlog(
                    bench,
                    PROBE_TOPIC,
                    published.operations,
                    MESSAGE_BYTES_SMALL,
                )
                .await
            }
        }
    }
}

/// Measures publishing to `topics` topics, with one producer each.
async fn publish_to_topics(bench: &Bench<'_>, topics: usize) -> Result<Sample> {
    let client = bench.connect("bench-publisher").await?;
    let pipeline = Pipeline::open(&client, topics, MESSAGE_BYTES, TOPICS_WINDOW).await?;
    let sample =
        driver::measure(bench.settings.timing, MESSAGE_BYTES, pipeline, bench.server()).await;
    client.close().await?;
    sample
}

/// Measures publishing to a topic whose subscriptions have no consumers.
async fn publish_with_subscriptions(bench: &Bench<'_>, subscriptions: usize) -> Result<Sample> {
    let client = bench.connect("bench-publisher").await?;
    let pipeline = Pipeline::open(&client, 1, MESSAGE_BYTES, WINDOW_DEEP as usize).await?;
    subscribe(&client, subscriptions).await?;
    let sample =
        driver::measure(bench.settings.timing, MESSAGE_BYTES, pipeline, bench.server()).await;
    client.close().await?;
    sample
}

/// Builds a backlog in a separate topic, then waits for the broker's background writes to finish, so that they are not
/// measured.
async fn fill(bench: &Bench<'_>, messages: u64) -> Result<()> {
    if messages == 0 {
        return Ok(());
    }
    let client = bench.connect("bench-backlog").await?;
    let mut pipeline =
        Pipeline::open(&client, 1, MESSAGE_BYTES_SMALL, WINDOW_DEEP as usize).await?;
    subscribe(&client, 1).await?;
    pipeline.publish(messages).await?;
    pipeline.close().await?;
    client.close().await?;
    bench.broker.wait_until_quiet().await
}

/// Creates subscriptions on the pipeline's first topic.
async fn subscribe(client: &Client, subscriptions: usize) -> Result<()> {
    let topic = &publish::topic(0);
    stream::iter(0..subscriptions)
        .map(|nth| async move {
            let name = format!("waiting-{nth}");
            let config = SubscriptionConfig::default();
            client.create_subscription(topic, &name, config, StartAt::Earliest).await?;
            anyhow::Ok(())
        })
        .buffer_unordered(OPENING_MAX)
        .try_collect()
        .await
}

const SIZES: [u64; 6] = [64, 256, 1_024, 4_096, 16_384, 65_536];
const PRODUCERS: [u64; 5] = [1, 4, 16, 64, 256];
/// `--quick` omits the last value here and in [`BACKLOGS`].
const TOPICS: [u64; 5] = [1, 10, 100, 1_000, 10_000];
const SUBSCRIPTIONS: [u64; 5] = [0, 1, 10, 100, 1_000];
const BACKLOGS: [u64; 5] = [0, 10_000, 100_000, 1_000_000, 10_000_000];
/// Payload size in the producer, topic and subscription series.
const MESSAGE_BYTES: usize = 1_024;
/// The same for every number of topics, so that nothing else differs between points.
const TOPICS_WINDOW: usize = 16_000;
