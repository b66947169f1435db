//! Baselines: the performance of this machine without a broker. There are three kinds:
//!
//! - Raw QUIC (`quinn_*`): quinn between two processes, in [`quic`].
//! - Raw disk (`sync_*`): durable writes, in [`disk`].
//! - The baseline program (`synced_*`, `stored_*`, `read_*`): raw QUIC plus a disk, in [`program`].

pub mod consumer;
pub mod disk;
pub mod program;
pub mod quic;
pub mod sink;
mod stream;

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::baselines::disk::DiskSyncs;
use crate::baselines::program::Blocks::{New, Overwritten};
use crate::baselines::quic::AckMode::{OnDurable, OnRead};
use crate::baselines::sink::{RawLoad, Sink, Traffic};
use crate::harness::child::Role;
use crate::harness::driver;
use crate::harness::pacing;
use crate::harness::sample::{Meter, Sample};
use crate::harness::settings::{MTU_LARGE, Settings, Timing, WINDOW, WINDOW_DEEP};

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Baseline {
    QuinnBulk,
    QuinnRoundTrip,
    Quinn1k,
    Quinn1kDeep,
    Quinn128,
    Quinn128Deep,
    SyncedAlone,
    Synced1k,
    Stored1k,
    Stored1kDeep,
    Stored1kBulk,
    Synced128,
    Stored128,
    Stored128Deep,
    SyncedPaced,
    QuinnBulkOut,
    ReadBulk,
    QuinnBulk6400,
    ReadBulk6400,
    Sync4k,
    Sync64k,
    Sync1m,
}

impl Baseline {
    pub const ALL: [Self; 22] = [
        Self::QuinnBulk,
        Self::QuinnRoundTrip,
        Self::Quinn1k,
        Self::Quinn1kDeep,
        Self::Quinn128,
        Self::Quinn128Deep,
        Self::SyncedAlone,
        Self::Synced1k,
        Self::Stored1k,
        Self::Stored1kDeep,
        Self::Stored1kBulk,
        Self::Synced128,
        Self::Stored128,
        Self::Stored128Deep,
        Self::SyncedPaced,
        Self::QuinnBulkOut,
        Self::ReadBulk,
        Self::QuinnBulk6400,
        Self::ReadBulk6400,
        Self::Sync4k,
        Self::Sync64k,
        Self::Sync1m,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::QuinnBulk => "quinn_bulk",
            Self::QuinnRoundTrip => "quinn_round_trip",
            Self::Quinn1k => "quinn_1k",
            Self::Quinn1kDeep => "quinn_1k_deep",
            Self::Quinn128 => "quinn_128",
            Self::Quinn128Deep => "quinn_128_deep",
            Self::SyncedAlone => "synced_alone",
            Self::Synced1k => "synced_1k",
            Self::Stored1k => "stored_1k",
            Self::Stored1kDeep => "stored_1k_deep",
            Self::Stored1kBulk => "stored_1k_bulk",
            Self::Synced128 => "synced_128",
            Self::Stored128 => "stored_128",
            Self::Stored128Deep => "stored_128_deep",
            Self::SyncedPaced => "synced_paced",
            Self::QuinnBulkOut => "quinn_bulk_out",
            Self::ReadBulk => "read_bulk",
            Self::QuinnBulk6400 => "quinn_bulk_6400",
            Self::ReadBulk6400 => "read_bulk_6400",
            Self::Sync4k => "sync_4k",
            Self::Sync64k => "sync_64k",
            Self::Sync1m => "sync_1m",
        }
    }

    pub fn description(self) -> &'static str {
        match self {
            Self::QuinnBulk => "raw QUIC: one stream, 256 KiB writes",
            Self::QuinnRoundTrip => "raw QUIC: 128 B round trips, 1 in flight",
            Self::Quinn1k => "raw QUIC: 1 KiB messages on one stream, 256 in flight",
            Self::Quinn1kDeep => "raw QUIC: 1 KiB messages on one stream, 4,096 in flight",
            Self::Quinn128 => "raw QUIC: 128 B messages on one stream, 256 in flight",
            Self::Quinn128Deep => "raw QUIC: 128 B messages on one stream, 4,096 in flight",
            Self::SyncedAlone => {
                "baseline program: 1 KiB written durably over used blocks, 1 in flight"
            }
            Self::Synced1k => "as synced_alone, 256 in flight",
            Self::Stored1k => "as synced_1k, into new blocks like a growing log",
            Self::Stored1kDeep => "as stored_1k, 4,096 in flight",
            Self::Stored1kBulk => "as stored_1k, 16,000 in flight",
            Self::Synced128 => "as synced_1k with 128 B",
            Self::Stored128 => "as stored_1k with 128 B",
            Self::Stored128Deep => "as stored_128, 4,096 in flight",
            Self::SyncedPaced => "as synced_alone, 2,000 a second; latency: publish to delivery",
            Self::QuinnBulkOut => "as quinn_bulk, measured together with bulk_out",
            Self::ReadBulk => "baseline program: a file read from disk onto one QUIC stream",
            Self::QuinnBulk6400 => "as quinn_bulk at MTU 6400",
            Self::ReadBulk6400 => "as read_bulk at MTU 6400",
            Self::Sync4k => "raw disk: 4 KiB written durably over used blocks",
            Self::Sync64k => "as sync_4k with 64 KiB",
            Self::Sync1m => "as sync_4k with 1 MiB",
        }
    }

    /// Measures this baseline by itself. It needs a timeout, because a sink whose disk fails stops responding but keeps
    /// its connection open.
    pub async fn measure(self, settings: &Settings) -> Result<Sample> {
        let limit = settings.timing.total() * 3 + SLACK;
        let measured = timeout(limit, self.run(settings)).await;
        measured.with_context(|| format!("the measurement did not finish within {limit:?}"))?
    }

    async fn run(self, settings: &Settings) -> Result<Sample> {
        let Some(write_bytes) = self.write_bytes() else {
            return self.measure_quinn(settings).await;
        };
        let syncs = DiskSyncs::prepare(settings.dir(), write_bytes).await?;
        driver::measure(settings.timing, write_bytes, syncs, None).await
    }

    /// Returns the write size of a raw disk baseline, or `None` for any other.
    pub fn write_bytes(self) -> Option<usize> {
        match self {
            Self::Sync4k => Some(4 << 10),
            Self::Sync64k => Some(64 << 10),
            Self::Sync1m => Some(1 << 20),
            _ => None,
        }
    }

    /// Starts the server process of a baseline that uses QUIC.
    pub async fn sink(self, settings: &Settings) -> Result<Sink> {
        let mtu = match self {
            Self::QuinnBulk6400 | Self::ReadBulk6400 => MTU_LARGE,
            _ => settings.mtu,
        };
        // The baseline program is an upper bound for a broker, so it must send at least as efficiently as one.
        let role = match self {
            Self::QuinnBulk
            | Self::QuinnBulkOut
            | Self::QuinnBulk6400
            | Self::QuinnRoundTrip
            | Self::Quinn1k
            | Self::Quinn1kDeep
            | Self::Quinn128
            | Self::Quinn128Deep => Role::QuinnSink,
            _ => Role::ProgramSink,
        };
        Sink::start(settings, role, mtu).await
    }

    /// Returns the traffic of a baseline that runs over QUIC at full speed, or `None` for a paced or raw disk one.
    pub fn traffic(self) -> Option<Traffic> {
        let window = Traffic::Window;
        Some(match self {
            Self::QuinnBulk | Self::QuinnBulkOut | Self::QuinnBulk6400 => Traffic::Bulk,
            Self::ReadBulk | Self::ReadBulk6400 => Traffic::Read,
            Self::QuinnRoundTrip => Traffic::Echo,
            Self::Quinn1k => window(OnRead, 1_024, WINDOW),
            Self::Quinn1kDeep => window(OnRead, 1_024, WINDOW_DEEP),
            Self::Quinn128 => window(OnRead, 128, WINDOW),
            Self::Quinn128Deep => window(OnRead, 128, WINDOW_DEEP),
            Self::SyncedAlone => window(OnDurable(Overwritten), 1_024, 1),
            Self::Synced1k => window(OnDurable(Overwritten), 1_024, WINDOW),
            Self::Stored1k => window(OnDurable(New), 1_024, WINDOW),
            Self::Stored1kDeep => window(OnDurable(New), 1_024, WINDOW_DEEP),
            Self::Stored1kBulk => window(OnDurable(New), 1_024, WINDOW_BULK),
            Self::Synced128 => window(OnDurable(Overwritten), 128, WINDOW),
            Self::Stored128 => window(OnDurable(New), 128, WINDOW),
            Self::Stored128Deep => window(OnDurable(New), 128, WINDOW_DEEP),
            _ => return None,
        })
    }

    /// Returns the message size in bytes and the number of messages in flight.
    pub fn size_and_window(self) -> Result<(usize, usize)> {
        match self.traffic() {
            Some(Traffic::Window(_, message_bytes, window)) => Ok((message_bytes, window as usize)),
            _ => anyhow::bail!("{} has no window", self.name()),
        }
    }

    async fn measure_quinn(self, settings: &Settings) -> Result<Sample> {
        let sink = self.sink(settings).await?;
        let sample = match self.traffic() {
            Some(traffic) => measure_unpaced(settings, &sink, traffic).await,
            None => measure_paced(settings.timing, &sink, 1_024).await,
        };
        sink.stop().await?;
        sample
    }
}

async fn measure_unpaced(settings: &Settings, sink: &Sink, traffic: Traffic) -> Result<Sample> {
    let load = RawLoad::open(sink, traffic).await?;
    let bytes = traffic.operation_bytes();
    driver::measure(settings.timing, bytes, load, Some(sink.child.pid)).await
}

/// Measures latency at a fixed rate, with the same connections and threads as the `end_to_end` workload: a thread keeps
/// the schedule and a task receives.
async fn measure_paced(timing: Timing, sink: &Sink, message_bytes: usize) -> Result<Sample> {
    let publisher = sink.connect().await?;
    let subscriber = sink.connect().await?;
    let consumer = subscriber.open_consumer(message_bytes).await?;
    let stream = publisher.open_window(OnDurable(Overwritten), message_bytes, 1).await?;
    let warm_up = pacing::PACE.messages_in(timing.warm_up);
    let total = warm_up + pacing::PACE.messages_in(timing.measured);
    let (due_sender, due) = mpsc::channel(DUE_MAX);
    let pacer = spawn_blocking(move || {
        let origin = Instant::now();
        pacing::PACE.run(origin, total, |from| due_sender.blocking_send(origin + from))
    });
    let mut meter = Meter::start(Some(sink.child.pid))?;
    meter.pause()?;
    let running = tokio::spawn(async move {
        stream.run_paced(consumer, due, warm_up, &mut meter).await?;
        meter.stop(message_bytes as u64)
    });
    // Check this task first. If it fails, the pacer fails too, but without the cause.
    let sample = running.await??;
    pacer.await??;
    subscriber.close().await;
    publisher.close().await;
    Ok(sample)
}

/// Maximum number of messages that are due but not yet sent.
const DUE_MAX: usize = 1_024;
/// Extra time to start the sink, prepare its file and stop it.
const SLACK: Duration = Duration::from_secs(90);
const WINDOW_BULK: u64 = 16_000;
