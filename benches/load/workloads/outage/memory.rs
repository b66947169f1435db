//! Measures the peak memory and the restart time of a broker with very many waiting retries or dead letters.
//!
//! Each workload runs twice, on fresh brokers: first with a tenth of the messages, and then with all of them.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use millpond_client::{
    Backoff, DeadFilter, RedriveTarget, SubscriptionConfig, SubscriptionRules, SubscriptionView,
};
use rustix::fs::{Advice, fadvise};

use super::{
    DAY_MS, Handler, POLL_INTERVAL, SUBSCRIPTION, TOPIC, consume, create_subscription, fill,
    message, next, with_broker,
};
use crate::harness::broker::Bench;
use crate::harness::proc_stat::AnonPeak;
use crate::harness::progress::Progress;
use crate::harness::sample::Sample;
use crate::harness::settings::Settings;

pub async fn retries(settings: &Settings) -> Result<Sample> {
    compare_with_a_tenth(settings, measure_retries).await
}

pub async fn dead_letters(settings: &Settings) -> Result<Sample> {
    compare_with_a_tenth(settings, measure_dead_letters).await
}

async fn compare_with_a_tenth(
    settings: &Settings,
    measure: impl AsyncFn(&mut Bench<'_>, u64) -> Result<Sample>,
) -> Result<Sample> {
    let run = async |messages| {
        with_broker(settings, messages, async |bench| measure(bench, messages).await).await
    };
    let messages = settings.scale.outage_messages;
    let tenth = run(messages / 10).await?;
    Ok(run(messages)
        .await?
        .with("messages", messages as f64)
        .with("tenth_peak_mib", tenth.figures["peak_mib"])
        .with("tenth_restart_ms", tenth.figures["restart_ms"]))
}

/// Fails every message once, with a backoff that outlasts the measurement, and restarts the broker.
async fn measure_retries(bench: &mut Bench<'_>, messages: u64) -> Result<Sample> {
    let config = SubscriptionConfig {
        backoff: Backoff::Fixed { wait_ms: DAY_MS },
        ..SubscriptionConfig::default()
    };
    let peak = AnonPeak::watch(bench.broker.pid);
    let failing = fail_all(bench, messages, config).await?;
    let restarted = restart(bench, messages).await?;
    let failing_mib = mib(peak);
    let scheduled = view(bench).await?.scheduled;
    ensure!(
        scheduled == messages,
        "{scheduled} of {messages} retries are waiting after the restart"
    );
    Ok(failing
        .with("peak_mib", failing_mib.max(mib(restarted.peak)))
        .with("restart_ms", restarted.ms))
}

/// Dead-letters every message, restarts the broker, redrives them all, restarts it again, and consumes them.
async fn measure_dead_letters(bench: &mut Bench<'_>, messages: u64) -> Result<Sample> {
    let config = SubscriptionConfig { max_attempts: 1, ..SubscriptionConfig::default() };
    let peak = AnonPeak::watch(bench.broker.pid);
    let failing = fail_all(bench, messages, config).await?;
    let with_dead = restart(bench, messages).await?;
    let dead_mib = mib(peak);
    let dead = view(bench).await?.dead;
    ensure!(dead == messages, "{dead} of {messages} dead letters exist after the restart");

    let began = Instant::now();
    redrive(bench, messages).await?;
    let redrive_s = began.elapsed().as_secs_f64();
    let with_redriven = restart(bench, messages + 1).await?;
    let redrive_mib = mib(with_dead.peak);

    let label = "consumed after the redrive";
    let consuming = consume(bench, SUBSCRIPTION, messages, Handler::Succeeds, label).await?;
    let SubscriptionView { backlog, dead, .. } = view(bench).await?;
    ensure!(
        (backlog, dead) == (0, 0),
        "{backlog} messages and {dead} dead letters are left after the redrive"
    );
    let redrive_mib = redrive_mib.max(mib(with_redriven.peak));
    Ok(failing
        .with("peak_mib", dead_mib.max(redrive_mib))
        .with("dead_mib", dead_mib)
        .with("redrive_mib", redrive_mib)
        .with("redrive_per_second", messages as f64 / redrive_s)
        .with("redriven_consumed_per_second", consuming.per_second())
        .with("restart_ms", with_dead.ms)
        .with("redriven_restart_ms", with_redriven.ms))
}

async fn fail_all(bench: &Bench<'_>, messages: u64, config: SubscriptionConfig) -> Result<Sample> {
    create_subscription(bench, SUBSCRIPTION, messages, config, SubscriptionRules::new()).await?;
    fill(bench, messages).await?;
    consume(bench, SUBSCRIPTION, messages, Handler::Fails, "failed").await
}

/// Redrives all dead letters, and waits until that is done.
pub async fn redrive(bench: &Bench<'_>, messages: u64) -> Result<()> {
    let client = bench.connect("bench-admin").await?;
    let progress = Progress::start("redriven", messages);
    let all = DeadFilter::default();
    let target = RedriveTarget::Subscription;
    let mut job = client.redrive(TOPIC, SUBSCRIPTION, all, None, target).await?;
    while !job.finished {
        progress.set(job.done);
        tokio::time::sleep(POLL_INTERVAL).await;
        job = client.redrive_status(job.job).await?;
    }
    progress.set(job.done);
    client.close().await?;
    Ok(())
}

struct Restarted {
    /// The time from the start of the process to a new client's first delivery.
    ms: f64,
    /// Watches the new process.
    peak: AnonPeak,
}

/// Publishes one message at `offset`, kills and restarts the broker, and acks the first message that it delivers.
async fn restart(bench: &mut Bench<'_>, offset: u64) -> Result<Restarted> {
    let client = bench.connect("bench-publisher").await?;
    let producer = client.producer(TOPIC).open().await?;
    producer.send(message(offset)).await?;
    client.close().await?;
    let dir = bench.broker.dir().to_owned();
    let mut evicted = Ok(());
    let between = || evicted = evict_from_page_cache(&dir);
    let began = bench.broker.kill_and_restart(between).await?;
    let peak = AnonPeak::watch(bench.broker.pid);
    evicted.context("cannot evict the broker's files from the page cache")?;

    let client = bench.connect("bench-newcomer").await?;
    let subscription = client.subscribe(TOPIC, SUBSCRIPTION).at_most(1);
    let mut deliveries = subscription.open().await?;
    let delivery = next(&mut deliveries).await?;
    let ms = began.elapsed().as_secs_f64() * 1e3;
    eprintln!("  restarted: first delivery after {ms:.0} ms");
    delivery.ack().await?;
    deliveries.close().await;
    client.close().await?;
    Ok(Restarted { ms, peak })
}

/// Evicts every file under `dir`. This needs no privileges, and leaves the rest of the machine's cache alone.
pub fn evict_from_page_cache(dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            evict_from_page_cache(&path)?;
        } else {
            // Dirty pages cannot be evicted.
            let file = std::fs::File::open(path)?;
            file.sync_data()?;
            fadvise(&file, 0, None, Advice::DontNeed)?;
        }
    }
    Ok(())
}

async fn view(bench: &Bench<'_>) -> Result<SubscriptionView> {
    let client = bench.connect("bench-admin").await?;
    let view = client.subscription(TOPIC, SUBSCRIPTION).await?;
    client.close().await?;
    Ok(view)
}

/// Stops watching, and returns the peak in MiB.
pub fn mib(peak: AnonPeak) -> f64 {
    peak.finish() as f64 / f64::from(1 << 20)
}
