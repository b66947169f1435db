//! Compares publishing with a new idempotency key on every message with publishing without keys.
//!
//! The two loads are interleaved on one connection, each with its own topic. The keys accumulate over the whole run.

use anyhow::Result;

use crate::harness::broker::Bench;
use crate::harness::driver;
use crate::harness::sample::Sample;
use crate::workloads::publish::{Pipeline, message, open};

/// Measures the rate with keys, and adds the rate without them as a figure.
pub async fn compare_with_no_keys(
    bench: &Bench<'_>,
    message_bytes: usize,
    window: usize,
) -> Result<Sample> {
    let client = bench.connect("bench-publisher").await?;
    let pipeline = async |topic| {
        let producers = vec![open(&client, topic).await?];
        anyhow::Ok(Pipeline::with_producers(producers, message(message_bytes), window))
    };
    let template = message(message_bytes);
    let keyed =
        move |nth: u64| template.clone().with_idempotency_key(u128::from(nth).to_be_bytes());
    let pipelines = [pipeline("with").await?.with_messages(keyed), pipeline("without").await?];
    let loads = pipelines.map(|pipeline| (pipeline, bench.server()));
    let [with, without] =
        driver::measure_interleaved(bench.settings.timing, message_bytes, loads).await?;
    client.close().await?;
    Ok(with.with("without_per_second", without.per_second()))
}
