//! Measures publishing and consuming on a broker with a deep backlog, interleaved with an empty broker.

use anyhow::Result;
use millpond_client::Client;

use crate::harness::broker::{Bench, with_empty_broker};
use crate::harness::driver::{self, Load};
use crate::harness::sample::Sample;
use crate::harness::settings::WINDOW_DEEP;
use crate::workloads::consume;
use crate::workloads::publish::{self, MESSAGE_BYTES_SMALL, Pipeline, message, open};

/// Fills the backlog, then publishes to both brokers. Finally consumes from the backlog on one, and the messages just
/// published on the other.
pub async fn deep(bench: &Bench<'_>) -> Result<Sample> {
    let waiting = bench.settings.scale.backlog;
    let client = bench.connect("bench-publisher").await?;
    let mut pipeline =
        Pipeline::open(&client, 1, MESSAGE_BYTES_SMALL, WINDOW_DEEP as usize).await?;
    pipeline.publish(waiting).await?;
    pipeline.close().await?;
    client.close().await?;
    with_empty_broker(bench, async |empty| {
        let [publish, publish_empty] = compare_publish_rates(bench, empty).await?;
        let topic = publish::topic(0);
        let brokers = [(bench, &*topic, waiting), (empty, PROBE_TOPIC, publish_empty.operations)];
        let [consume, consume_empty] =
            consume::consume_interleaved(brokers, MESSAGE_BYTES_SMALL).await?;
        Ok(consume
            .with("publish_ratio", publish.per_second() / publish_empty.per_second())
            .with("consume_empty_per_second", consume_empty.per_second())
            .with("waiting", waiting as f64))
    })
    .await
}

/// Measures the rates of publishing small messages to two brokers, interleaved.
pub async fn compare_publish_rates(one: &Bench<'_>, other: &Bench<'_>) -> Result<[Sample; 2]> {
    let (one_client, one_probe) = open_probe(one).await?;
    let (other_client, other_probe) = open_probe(other).await?;
    let loads = [(one_probe, one.server()), (other_probe, other.server())];
    let samples =
        driver::measure_interleaved(one.settings.timing, MESSAGE_BYTES_SMALL, loads).await?;
    one_client.close().await?;
    other_client.close().await?;
    Ok(samples)
}

/// Measures the rate of publishing small messages to one broker.
pub async fn publish_rate(bench: &Bench<'_>) -> Result<Sample> {
    let (client, probe) = open_probe(bench).await?;
    let sample =
        driver::measure(bench.settings.timing, MESSAGE_BYTES_SMALL, probe, bench.server()).await;
    client.close().await?;
    sample
}

/// Opens a pipeline of small messages to [`PROBE_TOPIC`], on its own connection.
pub async fn open_probe(bench: &Bench<'_>) -> Result<(Client, Pipeline)> {
    let client = bench.connect("bench-beside").await?;
    let producers = vec![open(&client, PROBE_TOPIC).await?];
    let probe =
        Pipeline::with_producers(producers, message(MESSAGE_BYTES_SMALL), WINDOW_DEEP as usize);
    Ok((client, probe))
}

/// The topic whose rate is measured while other topics hold messages.
pub const PROBE_TOPIC: &str = "beside";
