//! [`Sample`], the result of one measurement, and the [`Meter`] that produces it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use millpond_drill::bench::Completed;

use crate::harness::latency::Percentiles;
use crate::harness::proc_stat::{AnonPeak, cpu_time, stolen_time};

/// One measurement of one baseline or workload.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Sample {
    /// Durable messages, round trips or syncs.
    pub operations: u64,
    /// Total payload bytes.
    pub bytes: u64,
    pub seconds: f64,
    pub latency: Option<Percentiles>,
    /// CPU seconds of the server process, if there is one.
    pub server_cpu_s: Option<f64>,
    pub client_cpu_s: f64,
    /// Peak resident anonymous memory of the server process, in MiB.
    pub server_anon_mib: Option<f64>,
    /// Workload-specific results. Each name includes its unit.
    pub figures: BTreeMap<&'static str, f64>,
}

impl Sample {
    /// Adds a workload-specific figure.
    pub fn with(mut self, name: &'static str, value: f64) -> Self {
        self.figures.insert(name, value);
        self
    }

    pub fn per_second(&self) -> f64 {
        self.operations as f64 / self.seconds
    }

    /// Returns the payload rate, in millions of bytes per second.
    pub fn mb_per_second(&self) -> f64 {
        self.bytes as f64 / 1e6 / self.seconds
    }

    pub fn server_cpu_s_per_million(&self) -> Option<f64> {
        self.per_million(self.server_cpu_s?)
    }

    pub fn client_cpu_s_per_million(&self) -> Option<f64> {
        self.per_million(self.client_cpu_s)
    }

    /// Scales CPU seconds to a million operations. Returns `None` for a single operation, where the CPU time mostly
    /// covers other work.
    fn per_million(&self, seconds: f64) -> Option<f64> {
        (self.operations > 1).then(|| seconds * 1e6 / self.operations as f64)
    }
}

/// Accumulates operations, latencies, elapsed time and the CPU time of client and server. It can be paused.
pub struct Meter {
    server: Option<u32>,
    origin: Instant,
    /// The usage at the last resume, or `None` while paused.
    resumed_at: Option<Usage>,
    /// The usage accumulated while not paused.
    total: Usage,
    anon: Option<AnonPeak>,
    completed: Completed,
}

/// Wall-clock and CPU times, either as a reading or as a difference between readings.
#[derive(Copy, Clone, Default)]
struct Usage {
    time: Duration,
    server_cpu: Duration,
    client_cpu: Duration,
    /// Steal time: CPU time that the host withheld from this virtual machine.
    stolen: Duration,
}

impl Usage {
    fn now(server: Option<u32>, origin: Instant) -> Result<Self> {
        Ok(Self {
            server_cpu: server.map(cpu_time).transpose()?.unwrap_or_default(),
            client_cpu: cpu_time(std::process::id())?,
            stolen: stolen_time()?,
            time: origin.elapsed(),
        })
    }

    fn add(&mut self, from: Self, to: Self) {
        self.time += to.time.saturating_sub(from.time);
        self.server_cpu += to.server_cpu.saturating_sub(from.server_cpu);
        self.client_cpu += to.client_cpu.saturating_sub(from.client_cpu);
        self.stolen += to.stolen.saturating_sub(from.stolen);
    }
}

impl Meter {
    /// Starts measuring. `server` is the server's process ID.
    pub fn start(server: Option<u32>) -> Result<Self> {
        let mut meter = Self {
            server,
            origin: Instant::now(),
            resumed_at: None,
            total: Usage::default(),
            anon: server.map(AnonPeak::watch),
            completed: Completed::default(),
        };
        meter.resume()?;
        Ok(meter)
    }

    pub fn resume(&mut self) -> Result<()> {
        self.resumed_at = Some(Usage::now(self.server, self.origin)?);
        Ok(())
    }

    /// Excludes the time until [`Meter::resume`] from the measurement.
    pub fn pause(&mut self) -> Result<()> {
        if let Some(resumed_at) = self.resumed_at.take() {
            self.total.add(resumed_at, Usage::now(self.server, self.origin)?);
        }
        Ok(())
    }

    pub fn count(&mut self, operations: u64) {
        self.completed.operations += operations;
    }

    pub fn record(&mut self, latency: Duration) {
        self.completed.latencies.record(latency);
    }

    /// Returns the counts, for a load that updates them itself.
    pub fn completed(&mut self) -> &mut Completed {
        &mut self.completed
    }

    /// Ends the measurement. `operation_bytes` is the payload size of one operation.
    pub fn stop(mut self, operation_bytes: u64) -> Result<Sample> {
        self.pause()?;
        let seconds = self.total.time.as_secs_f64();
        anyhow::ensure!(
            self.completed.operations > 0,
            "no operation completed within {seconds:.1} s"
        );
        let stolen_percent = 100.0 * self.total.stolen.div_duration_f64(self.total.time);
        Ok(Sample {
            operations: self.completed.operations,
            bytes: self.completed.operations * operation_bytes,
            seconds,
            latency: self.completed.latencies.percentiles(),
            server_cpu_s: self.server.map(|_| self.total.server_cpu.as_secs_f64()),
            client_cpu_s: self.total.client_cpu.as_secs_f64(),
            server_anon_mib: self.anon.map(|peak| peak.finish() as f64 / f64::from(1 << 20)),
            figures: BTreeMap::from([("stolen_percent", stolen_percent)]),
        })
    }
}
