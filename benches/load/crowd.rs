//! Many connections, each with a consumer that has nothing to do, and as many to a server that is nothing
//! but quinn.
//!
//! The crowd has a thread of its own, as other programs have. It shares the cores with the publisher and the server,
//! but does not stand in the publisher's queue of tasks. It cannot take turns with its absence, so the rate without it
//! is the mean of that before it came and that after it has left.
//!
//! Its keep-alives cost the crowd more than the broker. So the rate is measured once more while the crowd gives way to
//! all others: that is nearer to consumers on other machines, as long as its share of a core shows that it kept up.
//! That figure judges nothing.

use std::future::poll_fn;
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use millpond_client::{Client, StartAt, Subscription, SubscriptionConfig};
use rustix::process::setpriority_process;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Builder, Runtime};

use crate::args::{Plan, Role};
use crate::child::Child;
use crate::floors::synced_rate;
use crate::proc_stat::anon_bytes;
use crate::publish::open;
use crate::raw_quic::{Idle, Raw};
use crate::sample::Sample;
use crate::scenarios::Bench;
use crate::waiting::rate;

pub async fn idle_consumers(bench: &Bench<'_>) -> Result<Sample> {
    let count = bench.plan.size.connections;
    let apart = Apart::start()?;
    let raw = RawCrowd::measure(bench.plan, &apart).await?;
    let earlier = rate(bench, "earlier").await?.per_second();
    let admin = bench.connect("bench-admin").await?;
    open(&admin, TOPIC).await?.close().await;
    admin
        .create_subscription(
            TOPIC,
            "idle",
            SubscriptionConfig::default(),
            StartAt::Latest,
        )
        .await?;
    bench.broker.settle().await?;
    let before = anon_bytes(bench.broker.pid)?;
    let crowd: Vec<(Client, Subscription)> = stream::iter(0..count)
        .map(|nth| apart.begin(idle_consumer(bench, nth)))
        .buffer_unordered(CONNECTING_MAX)
        .try_collect()
        .await?;
    let after = anon_bytes(bench.broker.pid)?;
    let (with, core_percent) = apart.beside(rate(bench, "with")).await?;
    // On Linux that is of the thread that asks.
    apart.ask(|| setpriority_process(None, NICE_MAX)).await??;
    let (yielding, core_percent_yielding) = apart.beside(rate(bench, "yielding")).await?;
    let each = after.saturating_sub(before) as f64 / count as f64;
    let mut leaving = stream::iter(crowd)
        .map(|(client, subscription)| async move {
            subscription.close().await;
            client.close().await;
        })
        .buffer_unordered(LEAVING_MAX);
    while leaving.next().await.is_some() {}
    admin.close().await;
    bench.broker.settle().await?;
    let later = rate(bench, "later").await?.per_second();
    let without = f64::midpoint(earlier, later);
    let ratio = with.per_second() / without;
    Ok(with
        .with("kib_each", each / 1_024.0)
        .with("quinn_kib_each", raw.bytes_each / 1_024.0)
        .with("publish_ratio", ratio)
        .with("publish_ratio_yielding", yielding.per_second() / without)
        .with("earlier_per_second", earlier)
        .with("later_per_second", later)
        .with("crowd_core_percent", core_percent)
        .with("crowd_core_percent_yielding", core_percent_yielding)
        .with("quinn_publish_ratio", raw.rate_ratio)
        .with("connections", count as f64))
}

async fn idle_consumer(bench: &Bench<'_>, nth: usize) -> Result<(Client, Subscription)> {
    let client = bench
        .connect("bench-idle")
        .await
        .with_context(|| format!("connection {nth}"))?;
    let subscription = client
        .subscribe(TOPIC, "idle")
        .open()
        .await
        .with_context(|| format!("consumer {nth}"))?;
    Ok((client, subscription))
}

/// What as many connections cost a server that is nothing but quinn and a file.
struct RawCrowd {
    /// Of memory, with as many streams.
    bytes_each: f64,
    /// The rate of messages over another connection, of that without them.
    rate_ratio: f64,
}

impl RawCrowd {
    async fn measure(plan: &Plan, apart: &Apart) -> Result<Self> {
        let count = plan.size.connections;
        let sink = Child::start(Role::BareSink, plan.dir(), plan.mtu).await?;
        let ca = std::fs::read(&sink.greeting.ca)?;
        let connect = || Raw::connect(Role::BareSink, sink.greeting.address, &ca, plan.mtu);
        let beside = connect().await?;
        let earlier = synced_rate(&beside, sink.pid, plan).await?;
        // The rate's buffers go after it has ended. Counted here they would be taken off the crowd's memory.
        sink.settle().await?;
        let before = anon_bytes(sink.pid)?;
        let crowd: Vec<(Raw, Vec<Idle>)> = stream::iter(0..count)
            .map(|_| {
                apart.begin(async {
                    let raw = connect().await?;
                    let streams = raw.idle(STREAMS).await?;
                    anyhow::Ok((raw, streams))
                })
            })
            .buffer_unordered(CONNECTING_MAX)
            .try_collect()
            .await?;
        let after = anon_bytes(sink.pid)?;
        let with = synced_rate(&beside, sink.pid, plan).await?;
        let mut leaving = stream::iter(crowd)
            .map(|(raw, _)| raw.close())
            .buffer_unordered(LEAVING_MAX);
        while leaving.next().await.is_some() {}
        sink.settle().await?;
        let later = synced_rate(&beside, sink.pid, plan).await?;
        beside.close().await;
        sink.stop().await?;
        Ok(Self {
            bytes_each: after.saturating_sub(before) as f64 / count as f64,
            rate_ratio: with / f64::midpoint(earlier, later),
        })
    }
}

/// The crowd's runtime; none once it has ended.
struct Apart(Option<Runtime>);

impl Apart {
    fn start() -> Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        Ok(Self(Some(runtime)))
    }

    /// The tasks, sockets and timers that this work makes are of the crowd's runtime.
    async fn begin<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| {
            let _within = self.0.as_ref().map(Runtime::enter);
            work.as_mut().poll(context)
        })
        .await
    }

    /// A measurement, and how much of a core the crowd took meanwhile, in percent.
    async fn beside(&self, work: impl Future<Output = Result<Sample>>) -> Result<(Sample, f64)> {
        let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime));
        let (before, began) = (self.ask(cpu_time).await??, Instant::now());
        let sample = work.await?;
        let spent = self.ask(cpu_time).await?? - before;
        Ok((sample, 100.0 * spent.div_duration_f64(began.elapsed())))
    }

    /// Has the crowd's thread do something.
    async fn ask<T: Send + 'static>(&self, act: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        let runtime = self.0.as_ref().context("the crowd's runtime has ended")?;
        Ok(runtime.spawn(async { act() }).await?)
    }
}

impl Drop for Apart {
    /// Dropping a runtime waits, which is not allowed within another.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

const TOPIC: &str = "crowd";
const NICE_MAX: i32 = 19;
/// For control, deliveries and settlements.
const STREAMS: usize = 3;
const CONNECTING_MAX: usize = 32;
/// Each only waits for its last packets.
const LEAVING_MAX: usize = 256;
