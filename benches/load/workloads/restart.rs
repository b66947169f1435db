//! Measures recovery: kills the broker under load, drops the page cache, and times how long a new client waits for its
//! first delivery from the new process.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use millpond_client::{Nack, StartAt, SubscriptionConfig, SubscriptionMode};
use tokio::task::JoinSet;

use crate::harness::broker::Bench;
use crate::harness::driver::Load;
use crate::harness::sample::{Meter, Sample};
use crate::harness::settings::WINDOW_DEEP;
use crate::workloads::publish::{self, MESSAGE_BYTES_SMALL, Pipeline};

pub async fn under_load(bench: &mut Bench<'_>) -> Result<Sample> {
    let scale = bench.settings.scale;
    let client = bench.connect("bench-publisher").await?;
    let topics = topics_for(scale.retrying);
    let mut pipeline =
        Pipeline::open(&client, topics, MESSAGE_BYTES_SMALL, WINDOW_DEEP as usize).await?;
    pipeline.publish(scale.stored).await?;
    pipeline.close().await?;
    client.close().await?;
    let retries_per_topic = scale.retrying / topics as u64;
    for nth in 0..topics {
        schedule_retries(bench, &publish::topic(nth), retries_per_topic).await?;
    }
    let load = start_load(bench).await?;
    tokio::time::sleep(LOAD_DURATION).await;
    let mut cold = false;
    let between = || cold = drop_caches();
    let began = bench.broker.kill_and_restart(between).await?;
    drop(load);

    let mut meter = Meter::start(bench.server())?;
    let client = bench.connect("bench-newcomer").await?;
    let mut deliveries = client.subscribe(publish::topic(0), "load").open().await?;
    let delivery = deliveries.next().await.context("the subscription ended")??;
    let took = began.elapsed();
    meter.record(took);
    meter.count(1);
    delivery.ack().await?;
    deliveries.close().await;
    for nth in 0..topics {
        let left = client.subscription(&publish::topic(nth), "load").await?;
        let scheduled = left.scheduled;
        ensure!(
            scheduled >= retries_per_topic,
            "only {scheduled} of {retries_per_topic} retries in topic {nth} survived the restart"
        );
    }
    client.close().await?;
    Ok(meter
        .stop(MESSAGE_BYTES_SMALL as u64)?
        .with("ms", took.as_secs_f64() * 1e3)
        .with("cold", f64::from(u8::from(cold)))
        .with("stored", scale.stored as f64)
        .with("retrying", scale.retrying as f64))
}

/// Returns the number of topics needed for `retrying` retries. In version 0.1.0, which `--broker` can measure, a
/// subscription gets no new deliveries once its retries take 64 MiB.
fn topics_for(retrying: u64) -> usize {
    retrying.div_ceil(RETRIES_PER_TOPIC).max(1) as usize
}

/// Nacks the first `count` messages of a topic with a delay of one hour.
async fn schedule_retries(bench: &Bench<'_>, topic: &str, count: u64) -> Result<()> {
    let client = bench.connect("bench-consumer").await?;
    let config =
        SubscriptionConfig { mode: SubscriptionMode::Queue, ..SubscriptionConfig::default() };
    let mut deliveries = client
        .subscribe(topic, "load")
        .create(config, StartAt::Earliest)
        .prefetch(PREFETCH)
        .open()
        .await?;
    let mut nacks = std::collections::VecDeque::new();
    for _ in 0..count {
        let delivery = deliveries.next().await.context("the subscription ended")??;
        nacks.push_back(delivery.nack(Nack::new("later").delay(HOUR)));
        if nacks.len() >= WINDOW_DEEP as usize
            && let Some(oldest) = nacks.pop_front()
        {
            oldest.await?;
        }
    }
    for nack in nacks {
        nack.await?;
    }
    deliveries.close().await;
    client.close().await?;
    Ok(())
}

/// Spawns a task that publishes until the broker is killed.
async fn start_load(bench: &Bench<'_>) -> Result<JoinSet<()>> {
    let client = bench.connect("bench-load").await?;
    let producer = publish::open(&client, "load-beside").await?;
    let mut pipeline =
        Pipeline::with_producers(vec![producer], publish::message(MESSAGE_BYTES_SMALL), 256);
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        // This fails when the broker is killed, as expected.
        let _ = pipeline.run(Instant::now() + HOUR, u64::MAX, None).await;
        let _ = client.close().await;
    });
    Ok(tasks)
}

/// Drops the page cache, which needs root. Returns whether it worked; the report shows that as `cold`.
fn drop_caches() -> bool {
    std::fs::write("/proc/sys/vm/drop_caches", "1").is_ok()
}

const PREFETCH: u32 = 4_096;
/// About 56 MB of retry state in version 0.1.0.
const RETRIES_PER_TOPIC: u64 = 200_000;
const HOUR: Duration = Duration::from_secs(3_600);
const LOAD_DURATION: Duration = Duration::from_millis(500);
