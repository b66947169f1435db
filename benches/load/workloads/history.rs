//! Measures what the history of finished messages costs: in the rate of acks, and in memory.

use anyhow::{Result, ensure};
use millpond_client::{
    MessageOutcome, Offset, SubscriptionConfig, SubscriptionRules, TopicConfig, TopicPatch,
};

use super::consume::consume_interleaved;
use super::outage::memory::mib;
use super::outage::{
    DAY_MS, Handler, MESSAGE_BYTES, SUBSCRIPTION, TOPIC, consume, create_subscription, fill,
    with_broker,
};
use crate::harness::broker::{Bench, with_empty_broker};
use crate::harness::proc_stat::AnonPeak;
use crate::harness::sample::Sample;
use crate::harness::settings::Settings;

/// Consumes equal backlogs on two brokers, interleaved. Only the first one's topic has a retention.
pub async fn compare_with_no_retention(settings: &Settings) -> Result<Sample> {
    let messages = settings.scale.outage_messages;
    with_broker(settings, messages, async |bench| {
        let bench = &*bench;
        retain(bench, DAY_MS).await?;
        fill(bench, messages).await?;
        with_empty_broker(bench, async |plain| {
            retain(plain, 0).await?;
            fill(plain, messages).await?;
            plain.broker.wait_until_quiet().await?;
            let brokers = [(bench, TOPIC, messages), (plain, TOPIC, messages)];
            let [with, without] = Box::pin(consume_interleaved(brokers, MESSAGE_BYTES)).await?;
            ensure_acked(bench, 0, 0).await?;
            Ok(with.with("without_per_second", without.per_second()))
        })
        .await
    })
    .await
}

/// Finishes every message of a topic with a retention. Some fail once, which also breaks up the runs of acks.
pub async fn memory(settings: &Settings) -> Result<Sample> {
    let messages = settings.scale.outage_messages;
    with_broker(settings, messages, async |bench| {
        let peak = AnonPeak::watch(bench.broker.pid);
        let config = SubscriptionConfig::default();
        let rules = SubscriptionRules::new();
        create_subscription(bench, SUBSCRIPTION, 0, config, rules).await?;
        retain(bench, DAY_MS).await?;
        fill(bench, messages).await?;
        let handler = Handler::FailsEvery(FAILING_ONE_IN);
        let sample = consume(bench, SUBSCRIPTION, messages, handler, "finished").await?;
        bench.broker.wait_until_quiet().await?;
        let peak_mib = mib(peak);
        bench.broker.kill_and_restart(|| ()).await?;
        for offset in [0, 1, messages / 2, messages - 1] {
            let failures = offset.is_multiple_of(FAILING_ONE_IN).into();
            ensure_acked(bench, offset, failures).await?;
        }
        Ok(sample.with("messages", messages as f64).with("peak_mib", peak_mib))
    })
    .await
}

/// Sets the retention of the topic, and creates it if necessary.
async fn retain(bench: &Bench<'_>, retention_ms: u64) -> Result<()> {
    let client = bench.connect("bench-admin").await?;
    client.ensure_topic(TOPIC, TopicConfig::default()).await?;
    let patch = TopicPatch { retention_ms: Some(retention_ms), ..TopicPatch::default() };
    client.update_topic(TOPIC, patch).await?;
    client.close().await?;
    Ok(())
}

/// Checks that the history has the ack of a message, and its failures.
async fn ensure_acked(bench: &Bench<'_>, offset: u64, failures: usize) -> Result<()> {
    let client = bench.connect("bench-admin").await?;
    let found = client.explain(TOPIC, SUBSCRIPTION, Offset(offset)).await?;
    client.close().await?;
    ensure!(
        found.outcome == Some(MessageOutcome::Acked) && found.history.len() == failures,
        "offset {offset} was acked after {failures} failures, but its history is {found:?}"
    );
    Ok(())
}

const FAILING_ONE_IN: u64 = 10;
