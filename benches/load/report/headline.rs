//! Computes each workload's main value and its ratios to its baselines.
//!
//! A ratio is taken within each round, and only then summarized over the rounds, so that drift in the machine's speed
//! cancels out.

use serde::Serialize;

use crate::baselines::Baseline;
use crate::common::Spread;
use crate::harness::sample::Sample;
use crate::harness::settings::WINDOW;
use crate::runner::Results;
use crate::workloads::Workload;

/// A workload's main value, its baselines in the same unit, and the value divided by each.
#[derive(Clone, Debug, Serialize)]
pub struct Headline {
    pub value: Spread,
    pub unit: &'static str,
    /// The same work done without a broker, or by a broker under easier conditions. `baseline_name` says which. `None`
    /// if nothing is comparable, or if the baseline was not measured.
    pub baseline: Option<Spread>,
    pub baseline_name: Option<&'static str>,
    pub ratio: Option<Spread>,
    /// The baseline program's value, if it does comparable work.
    pub program: Option<Spread>,
    pub program_ratio: Option<Spread>,
}

/// The results of one round.
#[derive(Copy, Clone)]
struct RoundView<'a> {
    measured: &'a Results,
    nth: usize,
}

impl RoundView<'_> {
    fn baseline(&self, kind: Baseline) -> Option<&Sample> {
        let row = self.measured.baseline(kind)?;
        row.samples.get(self.nth)?.as_ref().ok()
    }

    fn workload(&self, kind: Workload) -> Option<&Sample> {
        let row = self.measured.workload(kind)?;
        row.samples.get(self.nth)?.as_ref().ok()
    }

    fn figure(&self, kind: Workload, name: &str) -> Option<f64> {
        self.workload(kind)?.figures.get(name).copied()
    }

    fn rate(&self, kind: Workload) -> Option<f64> {
        Some(self.workload(kind)?.per_second())
    }

    fn baseline_rate(&self, kind: Baseline) -> Option<f64> {
        Some(self.baseline(kind)?.per_second())
    }

    /// Returns the median raw QUIC round trip plus `syncs` median raw disk syncs, in microseconds.
    fn round_trip_plus_syncs(&self, sync: Baseline, syncs: f64) -> Option<f64> {
        let round_trip = self.baseline(Baseline::QuinnRoundTrip)?.latency?.p50_us;
        Some(round_trip + syncs * self.baseline(sync)?.latency?.p50_us)
    }

    /// Returns the upper bound on a pipelined publish rate: the lower of raw QUIC's rate and one window per round trip
    /// plus 1.5 syncs.
    fn window_limit(&self, quic: Baseline, window: u64, sync: Baseline) -> Option<f64> {
        let each_us = self.round_trip_plus_syncs(sync, 1.5)? / window as f64;
        Some(self.baseline_rate(quic)?.min(1e6 / each_us))
    }

    fn value(&self, kind: Workload) -> Option<f64> {
        let sample = self.workload(kind)?;
        match kind {
            Workload::BulkIn | Workload::BulkOut | Workload::BulkOut6400 => {
                Some(sample.mb_per_second())
            }
            Workload::AckAlone | Workload::EndToEnd => Some(sample.latency?.p50_us),
            Workload::RetryStorm | Workload::KeysFair => Some(sample.latency?.p99_us / 1e3),
            Workload::Restart => self.figure(kind, "ms"),
            Workload::Connections => self.figure(kind, "kib_each"),
            Workload::Idle => self.figure(kind, "core_percent"),
            Workload::OutageRetries | Workload::OutageDead => self.figure(kind, "peak_mib"),
            Workload::OutageBreaker => Some(sample.seconds),
            Workload::KeysBlocked | Workload::KeysDistinct | Workload::HistoryMemory => {
                self.figure(kind, "peak_mib")
            }
            Workload::Cost(_) => sample.server_cpu_s_per_million(),
            _ => Some(sample.per_second()),
        }
    }

    fn baseline_value(&self, kind: Workload) -> Option<f64> {
        let bulk = |baseline| Some(self.baseline(baseline)?.mb_per_second());
        match kind {
            Workload::Publish1k => self.window_limit(Baseline::Quinn1k, WINDOW, Baseline::Sync64k),
            Workload::Publish128 => self.window_limit(Baseline::Quinn128, WINDOW, Baseline::Sync4k),
            Workload::Publish1kDeep | Workload::ConsumeAck1k => {
                self.baseline_rate(Baseline::Quinn1kDeep)
            }
            Workload::Publish1k8 => self.rate(Workload::Publish1k),
            Workload::Topics1000 => self.figure(kind, "one_topic_per_second"),
            Workload::Scheduled
            | Workload::Backup
            | Workload::HistoryRate
            | Workload::Idempotent1k
            | Workload::Idempotent128 => self.figure(kind, "without_per_second"),
            Workload::Backlog => self.figure(kind, "consume_empty_per_second"),
            Workload::Publish128Deep | Workload::ConsumeAck128 => {
                self.baseline_rate(Baseline::Quinn128Deep)
            }
            Workload::BulkIn => bulk(Baseline::QuinnBulk),
            Workload::BulkOut => bulk(Baseline::QuinnBulkOut),
            Workload::BulkOut6400 => bulk(Baseline::QuinnBulk6400),
            Workload::AckAlone | Workload::EndToEnd => {
                self.round_trip_plus_syncs(Baseline::Sync4k, 1.0)
            }
            Workload::Connections => self.figure(kind, "quinn_kib_each"),
            Workload::OutageRetries | Workload::OutageDead => self.figure(kind, "tenth_peak_mib"),
            Workload::OutageDrain => self.figure(kind, "first_per_second"),
            Workload::KeysOrdered => self.figure(kind, "unordered_per_second"),
            Workload::KeysFair => self.figure(kind, "alone_p99_ms"),
            Workload::Cost(_) => self.figure(kind, "plain_cpu_us"),
            Workload::BusyConsumer | Workload::BusyProducer => {
                self.figure(kind, "alone_per_second")
            }
            _ => None,
        }
    }

    /// Returns the baseline program's value for the same work, in the workload's unit.
    fn program(&self, kind: Workload) -> Option<f64> {
        match kind {
            Workload::Publish1k => self.baseline_rate(Baseline::Stored1k),
            Workload::Publish1kDeep => self.baseline_rate(Baseline::Stored1kDeep),
            Workload::Topics1000 => self.baseline_rate(Baseline::Stored1kBulk),
            Workload::Publish128 => self.baseline_rate(Baseline::Stored128),
            Workload::Publish128Deep => self.baseline_rate(Baseline::Stored128Deep),
            Workload::BulkIn => Some(self.baseline(Baseline::Stored1kBulk)?.mb_per_second()),
            Workload::BulkOut => Some(self.baseline(Baseline::ReadBulk)?.mb_per_second()),
            Workload::BulkOut6400 => Some(self.baseline(Baseline::ReadBulk6400)?.mb_per_second()),
            Workload::ConsumeAck1k => self.baseline_rate(Baseline::ReadBulk),
            Workload::AckAlone => Some(self.baseline(Baseline::SyncedAlone)?.latency?.p50_us),
            Workload::EndToEnd => Some(self.baseline(Baseline::SyncedPaced)?.latency?.p50_us),
            _ => None,
        }
    }

    fn program_ratio(&self, kind: Workload) -> Option<f64> {
        Some(self.value(kind)? / self.program(kind)?)
    }

    fn ratio(&self, kind: Workload) -> Option<f64> {
        Some(self.value(kind)? / self.baseline_value(kind)?)
    }
}

fn unit(kind: Workload) -> &'static str {
    match kind {
        Workload::BulkIn | Workload::BulkOut | Workload::BulkOut6400 => "MB/s",
        Workload::AckAlone | Workload::EndToEnd => "us p50",
        Workload::RetryStorm => "ms late p99",
        Workload::Restart => "ms",
        Workload::Connections => "KiB each",
        Workload::Idle => "% of a core",
        Workload::OutageRetries | Workload::OutageDead => "MiB at peak",
        Workload::OutageBreaker => "s to drain",
        Workload::KeysBlocked | Workload::KeysDistinct | Workload::HistoryMemory => "MiB at peak",
        Workload::KeysFair => "ms p99",
        Workload::Cost(_) => "us of CPU",
        _ => "msg/s",
    }
}

/// Names the value that [`RoundView::baseline_value`] returns.
fn baseline_name(kind: Workload) -> Option<&'static str> {
    Some(match kind {
        Workload::Publish1k | Workload::Publish128 => "limit of raw QUIC and raw disk",
        Workload::Publish1kDeep
        | Workload::Publish128Deep
        | Workload::ConsumeAck1k
        | Workload::ConsumeAck128
        | Workload::BulkIn
        | Workload::BulkOut
        | Workload::BulkOut6400 => "raw QUIC",
        Workload::Connections => "baseline program",
        Workload::AckAlone | Workload::EndToEnd => "raw QUIC round trip plus raw disk sync",
        Workload::Publish1k8 => "one producer",
        Workload::Backup => "without a backup",
        Workload::HistoryRate => "without a retention",
        Workload::Topics1000 => "one topic",
        Workload::Idempotent1k | Workload::Idempotent128 => "without keys",
        Workload::Scheduled | Workload::Backlog => "empty broker",
        Workload::BusyConsumer | Workload::BusyProducer => "without idle connections",
        Workload::OutageRetries | Workload::OutageDead => "a tenth as many",
        Workload::OutageDrain => "first deliveries",
        Workload::KeysOrdered => "without order",
        Workload::KeysFair => "without the backlog",
        Workload::Cost(_) => "a plain message",
        Workload::KeysBlocked | Workload::KeysDistinct | Workload::HistoryMemory => return None,
        Workload::HttpPublish | Workload::HttpTakeAck | Workload::HttpTakeAckSingle => return None,
        Workload::RetryStorm | Workload::Restart | Workload::Idle | Workload::OutageBreaker => {
            return None;
        }
    })
}

/// Summarizes a workload over all rounds. Returns `None` if it failed in every round.
pub fn headline(measured: &Results, kind: Workload) -> Option<Headline> {
    let each = |value: fn(RoundView<'_>, Workload) -> Option<f64>| {
        Spread::of(rounds(measured).filter_map(|round| value(round, kind)))
    };
    Some(Headline {
        value: each(|round, kind| round.value(kind))?,
        unit: unit(kind),
        baseline: each(|round, kind| round.baseline_value(kind)),
        baseline_name: baseline_name(kind),
        ratio: each(|round, kind| round.ratio(kind)),
        program: each(|round, kind| round.program(kind)),
        program_ratio: each(|round, kind| round.program_ratio(kind)),
    })
}

fn rounds(measured: &Results) -> impl Iterator<Item = RoundView<'_>> {
    let count = measured.workloads.iter().map(|row| row.samples.len()).max();
    (0..count.unwrap_or(0)).map(move |nth| RoundView { measured, nth })
}
