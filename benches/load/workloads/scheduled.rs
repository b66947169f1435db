//! Measures the cost of delayed messages whose due times are spread over a day: the memory for each, and their effect
//! on the publish rate.

use anyhow::Result;

use crate::harness::broker::{Bench, with_empty_broker};
use crate::harness::driver::Load;
use crate::harness::proc_stat::anon_bytes;
use crate::harness::sample::Sample;
use crate::harness::settings::WINDOW_DEEP;
use crate::workloads::backlog::compare_publish_rates;
use crate::workloads::publish::{MESSAGE_BYTES_SMALL, Pipeline, message};

pub async fn delayed_messages(bench: &Bench<'_>) -> Result<Sample> {
    let count = bench.settings.scale.scheduled;
    let client = bench.connect("bench-publisher").await?;
    let before = anon_bytes(bench.broker.pid)?;
    let template = message(MESSAGE_BYTES_SMALL);
    let mut pipeline = Pipeline::open(&client, 1, MESSAGE_BYTES_SMALL, WINDOW_DEEP as usize)
        .await?
        .with_messages(move |nth| {
            let mut message = template.clone();
            message.delay_ms = DELAY_MIN_MS + nth * DELAY_STEP_MS % DAY_MS;
            message
        });
    pipeline.publish(count).await?;
    let after = anon_bytes(bench.broker.pid)?;
    pipeline.close().await?;
    client.close().await?;
    let bytes_each = after.saturating_sub(before) as f64 / count as f64;
    with_empty_broker(bench, async |empty| {
        let [with, without] = compare_publish_rates(bench, empty).await?;
        Ok(with
            .with("bytes_each", bytes_each)
            .with("without_per_second", without.per_second())
            .with("scheduled", count as f64))
    })
    .await
}

const DAY_MS: u64 = 86_400_000;
/// Long enough that no message falls due during the measurement.
const DELAY_MIN_MS: u64 = 3_600_000;
/// Coprime to [`DAY_MS`], so that neighbors in the log have due times far apart.
const DELAY_STEP_MS: u64 = 7_919_077;
