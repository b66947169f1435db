//! Publishes the backlog with which a workload begins.

use std::time::{Duration, Instant};

use anyhow::Result;
use millpond_client::Message;

use crate::harness::broker::Bench;
use crate::harness::driver::{Load, as_task};
use crate::harness::progress::Progress;
use crate::harness::settings::WINDOW_DEEP;
use crate::workloads::publish::Pipeline;

/// Progress is updated after this many publishes.
const PUBLISH_STEP: u64 = 100_000;

/// Publishes the first `messages` of a topic, which `make` returns for each offset. Returns how long that took.
pub async fn fill_with(
    bench: &Bench<'_>,
    topic: &str,
    messages: u64,
    make: impl Fn(u64) -> Message + Send + 'static,
) -> Result<Duration> {
    let client = bench.connect("bench-publisher").await?;
    let producers = vec![client.producer(topic).open().await?];
    let mut pipeline =
        Pipeline::with_producers(producers, make(0), WINDOW_DEEP as usize).with_messages(make);
    let began = Instant::now();
    as_task(async move {
        let progress = Progress::start("published", messages);
        for done in (0..messages).step_by(PUBLISH_STEP as usize) {
            let step = PUBLISH_STEP.min(messages - done);
            pipeline.publish(step).await?;
            progress.set(done + step);
        }
        pipeline.close().await
    })
    .await?;
    let took = began.elapsed();
    client.close().await?;
    Ok(took)
}
