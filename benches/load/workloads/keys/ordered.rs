//! Measures order by key: its rate beside an unordered subscription's, and the memory that a failing key and very many
//! keys take.

use anyhow::{Context, Result, ensure};
use millpond_client::SubscriptionRules;

use super::{Consumer, Layout, backlog_of, create_subscription, fill};
use crate::harness::broker::Bench;
use crate::harness::proc_stat::AnonPeak;
use crate::harness::sample::Sample;
use crate::harness::settings::Settings;
use crate::workloads::outage::memory::{evict_from_page_cache, mib};
use crate::workloads::outage::with_broker;

/// Nearly all messages wait behind one failing key.
pub async fn behind_one_key(settings: &Settings) -> Result<Sample> {
    let messages = settings.scale.key_messages;
    let layout = Layout { backlog: messages, others: messages / 10, keys: KEYS };
    with_broker(settings, messages, async |bench| drain_across_restart(bench, layout).await).await
}

/// Nearly all messages have a key of their own.
pub async fn distinct_keys(settings: &Settings) -> Result<Sample> {
    let messages = settings.scale.key_messages;
    let layout = Layout { backlog: messages / 100, others: messages, keys: messages };
    with_broker(settings, messages, async |bench| drain_across_restart(bench, layout).await).await
}

/// Drains all keys but the failing one, and kills the broker halfway. The sample is that of the second half.
async fn drain_across_restart(bench: &mut Bench<'_>, layout: Layout) -> Result<Sample> {
    let peak = AnonPeak::watch(bench.broker.pid);
    create_subscription(bench, ORDERED, SubscriptionRules::new().order_by_key(true)).await?;
    let publish_rate = fill(bench, layout).await?;
    let half = layout.others / 2;
    let (consumer, before) = Consumer::new(layout, ORDERED).consume(bench, half).await?;
    let before_mib = mib(peak);

    let dir = bench.broker.dir().to_owned();
    let mut evicted = Ok(());
    let began = bench.broker.kill_and_restart(|| evicted = evict_from_page_cache(&dir)).await?;
    let peak = AnonPeak::watch(bench.broker.pid);
    evicted.context("cannot evict the broker's files from the page cache")?;
    let (consumer, after) = consumer.consume(bench, layout.others - half).await?;
    let first_delivery =
        consumer.first_delivery.context("nothing was delivered after the restart")?;

    let left = backlog_of(bench, ORDERED).await?;
    ensure!(
        left == layout.backlog,
        "{left} messages are left, but the failing key has {}",
        layout.backlog
    );
    Ok(after
        .with("peak_mib", before_mib.max(mib(peak)))
        .with("messages", (layout.backlog + layout.others) as f64)
        .with("restart_ms", (first_delivery - began).as_secs_f64() * 1e3)
        .with("publish_per_second", publish_rate)
        .with("before_restart_per_second", before.per_second()))
}

/// Consumes the same backlog through a subscription without order, and then through one with it.
pub async fn compare_with_unordered(settings: &Settings) -> Result<Sample> {
    let messages = settings.scale.key_messages / 5;
    let layout = Layout { backlog: 0, others: messages, keys: KEYS };
    with_broker(settings, messages, async |bench| {
        create_subscription(bench, UNORDERED, SubscriptionRules::new()).await?;
        create_subscription(bench, ORDERED, SubscriptionRules::new().order_by_key(true)).await?;
        let publish_rate = fill(bench, layout).await?;
        let drain = async |name| {
            bench.broker.wait_until_quiet().await?;
            let (_, sample) = Consumer::new(layout, name).consume(bench, messages).await?;
            let left = backlog_of(bench, name).await?;
            ensure!(left == 0, "{left} messages are left after {messages} acks");
            Ok(sample)
        };
        let unordered = drain(UNORDERED).await?;
        Ok(drain(ORDERED)
            .await?
            .with("messages", messages as f64)
            .with("unordered_per_second", unordered.per_second())
            .with("publish_per_second", publish_rate))
    })
    .await
}

const ORDERED: &str = "ordered";
const UNORDERED: &str = "unordered";
const KEYS: u64 = 10_000;
