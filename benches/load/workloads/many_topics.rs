//! Compares publishing to many topics with publishing to one.
//!
//! Three loads are interleaved on one connection, each with the same total number of messages in flight: a producer per
//! topic, as many producers on one topic, and a single producer, which sends larger frames. The first two differ by the
//! cost of many topics, and the last two by the cost of many producers.

use anyhow::Result;

use crate::harness::broker::Bench;
use crate::harness::driver;
use crate::harness::sample::Sample;
use crate::workloads::publish::{Pipeline, message, open_producers};

/// Measures the rate with one producer for each of `topics` topics, and adds the single-topic rates as figures.
pub async fn compare_with_one_topic(
    bench: &Bench<'_>,
    topics: usize,
    message_bytes: usize,
    window: usize,
) -> Result<Sample> {
    let client = bench.connect("bench-publisher").await?;
    let one_topic = open_producers(&client, "one", topics).await?;
    let one_producer = vec![client.producer("one").open().await?];
    let pipelines = [
        Pipeline::open(&client, topics, message_bytes, window).await?,
        Pipeline::with_producers(one_topic, message(message_bytes), window),
        Pipeline::with_producers(one_producer, message(message_bytes), window),
    ];
    let loads = pipelines.map(|pipeline| (pipeline, bench.server()));
    let [many, one_topic, one_producer] =
        driver::measure_interleaved(bench.settings.timing, message_bytes, loads).await?;
    client.close().await?;
    let of_one_producer = many.per_second() / one_producer.per_second();
    Ok(many
        .with("of_one_producer", of_one_producer)
        .with("one_topic_per_second", one_topic.per_second())
        .with("one_producer_per_second", one_producer.per_second()))
}
