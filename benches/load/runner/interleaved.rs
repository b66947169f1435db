//! Measures one producer or reader interleaved with its baselines: raw QUIC, the baseline program and, for single
//! messages, the raw disk.
//!
//! Measuring them one after the other is too noisy: the same code scores anywhere from 0.61 to 0.91 of raw QUIC.

use std::time::Instant;

use anyhow::{Context, Result};

use crate::baselines::Baseline;
use crate::baselines::disk::DiskSyncs;
use crate::baselines::sink::RawLoad;
use crate::harness::broker::{Bench, with_fresh_broker};
use crate::harness::child::Role;
use crate::harness::driver::{self, Load, Participant, Turn};
use crate::harness::sample::{Meter, Sample};
use crate::harness::settings::Settings;
use crate::workloads::Workload;
use crate::workloads::publish::{Pipeline, SingleMessage};
use crate::workloads::replay::{self, Replay};

/// The baselines' samples in order, and the broker's sample.
type Samples = (Vec<Sample>, Sample);

/// Measures `workload` on a fresh broker, interleaved with `baselines`.
pub async fn measure(
    settings: &Settings,
    workload: Workload,
    baselines: &[Baseline],
) -> Result<Samples> {
    let run = async |bench: &mut Bench<'_>| match workload {
        Workload::BulkOut | Workload::BulkOut6400 => {
            let replay = Replay::prepare(bench).await?;
            interleave(bench, baselines, replay::MESSAGE_BYTES, replay).await
        }
        Workload::AckAlone => {
            let load = SingleMessage::open(bench).await?;
            interleave(bench, baselines, SingleMessage::MESSAGE_BYTES, load).await
        }
        _ => {
            let (message_bytes, window) = workload.size_and_window()?;
            let client = bench.connect("bench-publisher").await?;
            let pipeline = Pipeline::open(&client, 1, message_bytes, window).await?;
            let samples = interleave(bench, baselines, message_bytes, pipeline).await;
            client.close().await?;
            samples
        }
    };
    with_fresh_broker(settings, Role::Broker, workload.mtu(settings), run).await
}

async fn interleave<L: Load>(
    bench: &Bench<'_>,
    baselines: &[Baseline],
    message_bytes: usize,
    load: L,
) -> Result<Samples> {
    let settings = bench.settings;
    let participant = |load, server, operation_bytes| Participant {
        load,
        server,
        operation_bytes,
        turn: Turn::even(settings.timing),
    };
    let mut participants = Vec::new();
    let mut sinks = Vec::new();
    for baseline in baselines {
        if let Some(write_bytes) = baseline.write_bytes() {
            let syncs = DiskSyncs::prepare(settings.dir(), write_bytes).await?;
            participants.push(participant(AnyLoad::Disk(syncs), None, write_bytes));
            continue;
        }
        let traffic = baseline.traffic().context("this baseline has no traffic to interleave")?;
        let sink = baseline.sink(settings).await?;
        let load = AnyLoad::Quic(Box::new(RawLoad::open(&sink, traffic).await?));
        participants.push(participant(load, Some(sink.child.pid), traffic.operation_bytes()));
        sinks.push(sink);
    }
    participants.push(participant(AnyLoad::Broker(load), bench.server(), message_bytes));
    let mut samples = driver::measure_participants(settings.timing, participants).await?;
    for sink in sinks {
        sink.stop().await?;
    }
    let broker = samples.pop().context("the broker has a sample")?;
    Ok((samples, broker))
}

enum AnyLoad<L> {
    Disk(DiskSyncs),
    Quic(Box<RawLoad>),
    Broker(L),
}

impl<L: Load> Load for AnyLoad<L> {
    async fn begin_turn(&mut self) -> Result<()> {
        match self {
            Self::Disk(syncs) => syncs.begin_turn().await,
            Self::Quic(load) => load.begin_turn().await,
            Self::Broker(load) => load.begin_turn().await,
        }
    }

    async fn work(
        &mut self,
        end: Instant,
        messages_max: u64,
        meter: Option<&mut Meter>,
    ) -> Result<()> {
        match self {
            Self::Disk(syncs) => syncs.work(end, messages_max, meter).await,
            Self::Quic(load) => load.work(end, messages_max, meter).await,
            Self::Broker(load) => load.work(end, messages_max, meter).await,
        }
    }

    async fn end_turn(&mut self) -> Result<()> {
        match self {
            Self::Disk(syncs) => syncs.end_turn().await,
            Self::Quic(load) => load.end_turn().await,
            Self::Broker(load) => load.end_turn().await,
        }
    }

    async fn close(self) -> Result<()> {
        match self {
            Self::Disk(syncs) => syncs.close().await,
            Self::Quic(load) => load.close().await,
            Self::Broker(load) => load.close().await,
        }
    }

    fn is_exhausted(&self) -> bool {
        matches!(self, Self::Broker(load) if load.is_exhausted())
    }
}
