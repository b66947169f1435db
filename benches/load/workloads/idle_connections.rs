//! Measures the cost of many idle consumers with one connection each: their memory, and their effect on a producer's
//! rate. The baseline is the same number of idle connections to the baseline program.
//!
//! The idle clients run on their own thread, as if they were another program. They share the cores with the producer
//! and the server, but not the producer's task queue.
//!
//! Publishing is interleaved with publishing to a second server that has no idle connections. During that server's
//! turns the idle clients' thread is paused, so that their keep-alives use no CPU.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use millpond_client::internal::on_runtime;
use millpond_client::{Client, StartAt, Subscription, SubscriptionConfig};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

use crate::baselines::program::Blocks;
use crate::baselines::quic::{AckMode, IdleStream, RawClient};
use crate::baselines::sink::{RawLoad, Sink, Traffic};
use crate::harness::broker::{Bench, with_empty_broker};
use crate::harness::child::Role;
use crate::harness::driver::{self, Load, Turn};
use crate::harness::proc_stat::anon_bytes;
use crate::harness::sample::{Meter, Sample};
use crate::harness::settings::{Settings, Timing, WINDOW_DEEP};
use crate::workloads::backlog::open_probe;
use crate::workloads::publish::{MESSAGE_BYTES_SMALL, open};

pub async fn idle_consumers(bench: &Bench<'_>) -> Result<Sample> {
    let count = bench.settings.scale.connections;
    let idle_runtime = IdleRuntime::start()?;
    let raw = IdleBaseline::measure(bench.settings, &idle_runtime).await?;
    let admin = bench.connect("bench-admin").await?;
    open(&admin, TOPIC).await?.close().await?;
    admin
        .create_subscription(TOPIC, "idle", SubscriptionConfig::default(), StartAt::Latest)
        .await?;
    bench.broker.wait_until_quiet().await?;
    let before = anon_bytes(bench.broker.pid)?;
    let idle: Vec<(Client, Subscription)> = stream::iter(0..count)
        .map(|nth| idle_runtime.run(idle_consumer(bench, nth)))
        .buffer_unordered(CONNECTING_MAX)
        .try_collect()
        .await?;
    let after = anon_bytes(bench.broker.pid)?;
    let with = with_empty_broker(bench, async |empty| {
        let (client, with_idle) = open_probe(bench).await?;
        let (other_client, without_idle) = open_probe(empty).await?;
        let loads = [(with_idle, bench.server()), (without_idle, empty.server())];
        let (with, ratio) = compare(&idle_runtime, bench.settings.timing, loads).await?;
        client.close().await?;
        other_client.close().await?;
        Ok(with.with("publish_ratio", ratio))
    })
    .await?;
    let each = after.saturating_sub(before) as f64 / count as f64;
    let mut closing = stream::iter(idle)
        .map(|(client, subscription)| async move {
            subscription.close().await;
            client.close().await
        })
        .buffer_unordered(CLOSING_MAX);
    while closing.next().await.transpose()?.is_some() {}
    admin.close().await?;
    Ok(with
        .with("kib_each", each / 1_024.0)
        .with("quinn_kib_each", raw.bytes_each / 1_024.0)
        .with("quinn_publish_ratio", raw.rate_ratio)
        .with("connections", count as f64))
}

async fn idle_consumer(bench: &Bench<'_>, nth: usize) -> Result<(Client, Subscription)> {
    let client = on_runtime(bench.client("bench-idle"), Handle::current())
        .connect(&bench.broker.listen.address.to_string())
        .await
        .with_context(|| format!("connection {nth}"))?;
    let subscription =
        client.subscribe(TOPIC, "idle").open().await.with_context(|| format!("consumer {nth}"))?;
    Ok((client, subscription))
}

/// Interleaves two loads, of which only the first one's server has idle connections. Returns the first load's sample,
/// and its rate divided by the second's.
async fn compare<L: Load>(
    idle_runtime: &IdleRuntime,
    timing: Timing,
    loads: [(L, Option<u32>); 2],
) -> Result<(Sample, f64)> {
    let [(with_idle, server), (without_idle, other_server)] = loads;
    let pausing = |load, pauses| PausingLoad { load, pauses, guard: None };
    let loads = [
        (pausing(with_idle, None), server),
        (pausing(without_idle, Some(idle_runtime.handle()?)), other_server),
    ];
    let turn_count = (timing.measured.div_duration_f64(TURN_EVERY)) as u32;
    let turns = [TURN_WITH_IDLE, TURN_WITHOUT_IDLE];
    let [with, without] =
        driver::measure_with_turns(turn_count.max(1), turns, timing, MESSAGE_BYTES_SMALL, loads)
            .await?;
    let ratio = with.per_second() / without.per_second();
    Ok((with, ratio))
}

/// A load that pauses the runtime in `pauses`, if any, during its own turns.
struct PausingLoad<L> {
    load: L,
    pauses: Option<Handle>,
    guard: Option<PauseGuard>,
}

impl<L: Load> Load for PausingLoad<L> {
    async fn begin_turn(&mut self) -> Result<()> {
        if let Some(idle) = &self.pauses {
            self.guard = Some(pause(idle).await?);
        }
        Ok(())
    }

    async fn work(
        &mut self,
        end: Instant,
        messages_max: u64,
        meter: Option<&mut Meter>,
    ) -> Result<()> {
        self.load.work(end, messages_max, meter).await
    }

    async fn end_turn(&mut self) -> Result<()> {
        self.load.end_turn().await?;
        self.guard = None;
        Ok(())
    }

    async fn close(self) -> Result<()> {
        self.load.close().await
    }
}

/// The cost of the same idle connections to the baseline program.
struct IdleBaseline {
    /// Memory per connection, with as many streams as a Millpond consumer has.
    bytes_each: f64,
    /// A busy connection's message rate, divided by its rate without the idle connections.
    rate_ratio: f64,
}

impl IdleBaseline {
    async fn measure(settings: &Settings, idle_runtime: &IdleRuntime) -> Result<Self> {
        let count = settings.scale.connections;
        let sink = Sink::start(settings, Role::ProgramSink, settings.mtu).await?;
        let empty = Sink::start(settings, Role::ProgramSink, settings.mtu).await?;
        sink.child.wait_until_quiet().await?;
        let before = anon_bytes(sink.child.pid)?;
        let idle: Vec<(RawClient, Vec<IdleStream>)> = stream::iter(0..count)
            .map(|_| {
                idle_runtime.run(async {
                    let raw = sink.connect().await?;
                    let streams = raw.open_idle_streams(STREAMS).await?;
                    anyhow::Ok((raw, streams))
                })
            })
            .buffer_unordered(CONNECTING_MAX)
            .try_collect()
            .await?;
        let after = anon_bytes(sink.child.pid)?;
        let ack_mode = AckMode::OnDurable(Blocks::Overwritten);
        let traffic = Traffic::Window(ack_mode, MESSAGE_BYTES_SMALL, WINDOW_DEEP);
        let with_idle = RawLoad::open(&sink, traffic).await?;
        let without_idle = RawLoad::open(&empty, traffic).await?;
        let loads = [(with_idle, Some(sink.child.pid)), (without_idle, Some(empty.child.pid))];
        let (_, rate_ratio) = compare(idle_runtime, settings.timing, loads).await?;
        let mut closing =
            stream::iter(idle).map(|(raw, _)| raw.close()).buffer_unordered(CLOSING_MAX);
        while closing.next().await.is_some() {}
        sink.stop().await?;
        empty.stop().await?;
        Ok(Self { bytes_each: after.saturating_sub(before) as f64 / count as f64, rate_ratio })
    }
}

/// A separate runtime with one worker for the idle clients. It is `None` only while being dropped.
pub struct IdleRuntime(Option<Runtime>);

impl IdleRuntime {
    pub fn start() -> Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        Ok(Self(Some(runtime)))
    }

    /// Polls `work` in this runtime's context, so that the tasks, sockets and timers it creates belong to this runtime.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| {
            let _entered = self.0.as_ref().map(Runtime::enter);
            work.as_mut().poll(context)
        })
        .await
    }

    fn handle(&self) -> Result<Handle> {
        let runtime = self.0.as_ref().context("the idle clients' runtime has shut down")?;
        Ok(runtime.handle().clone())
    }
}

/// Blocks the idle clients' only worker thread, and returns once it is blocked.
async fn pause(idle: &Handle) -> Result<PauseGuard> {
    let (guard, released) = mpsc::channel();
    let (notify, paused) = oneshot::channel();
    idle.spawn(async move {
        let _ = notify.send(());
        let _ = released.recv();
    });
    paused.await?;
    Ok(guard)
}

/// Dropping this resumes the idle clients.
type PauseGuard = mpsc::Sender<()>;

impl Drop for IdleRuntime {
    /// Shuts down in the background, because a normal drop blocks, which panics inside another runtime.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

const TOPIC: &str = "idle";
/// Streams per connection: control, deliveries and settlements.
const STREAMS: usize = 3;
pub const CONNECTING_MAX: usize = 32;
/// Connections closed concurrently. Each only waits for its last packets.
pub const CLOSING_MAX: usize = 256;
/// The longer turn, so that most keep-alives are sent on time. Those that the pause delayed go out during the lead-in.
const TURN_WITH_IDLE: Turn = Turn {
    lead_in: Duration::from_millis(50),
    measured: Duration::from_millis(200),
    jitter: Duration::from_millis(100),
};
/// A client pings 100 ms before the broker would. This turn is shorter than that, so the broker stays silent too.
const TURN_WITHOUT_IDLE: Turn = Turn {
    lead_in: Duration::from_millis(15),
    measured: Duration::from_millis(60),
    jitter: Duration::ZERO,
};
/// The number of turns per load is the measured time divided by this.
const TURN_EVERY: Duration = Duration::from_millis(100);
