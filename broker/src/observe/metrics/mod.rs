//! The broker's Prometheus metrics. `docs/reference/metrics.md` lists them for users.
//!
//! Events such as commits, waits, bytes and connections are counted in [`BrokerMetrics`] as they happen. Current state,
//! and the counters that the queue keeps, are collected as [`Sample`]s at scrape time. All names start with
//! `millpond_`, except for the standard `process_*` metrics.

mod alerts;
mod api;
mod backup;
mod cluster;
mod health;
pub(crate) mod log_lines;
mod process;
mod push;
mod sample;
mod schedule;
mod space;
mod subscription;
mod sync_times;
mod task;
mod traces;

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use millpond_protocol::ErrorCode;
use millpond_protocol::call::TaskStatus;
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

pub(crate) use self::backup::BackupStep;
pub(crate) use self::cluster::{of_agreement, of_member};
pub(crate) use self::health::{of_certificate, of_findings, of_token_expiry};
pub(crate) use self::push::PushResult;
pub(crate) use self::sample::of_tables;
pub(crate) use self::schedule::of_schedules;
pub(crate) use self::space::{of_erasure, of_log_space};
pub(crate) use self::task::of_task_problem;
pub(crate) use self::traces::SpanLoss;
pub use sample::{
    Sample, of_clock, of_counters, of_disk, of_memory, of_readiness, of_status, of_topics,
};
pub(crate) use sample::{of_drops, of_unclaimed};
pub(crate) use subscription::{
    of_demand, of_lanes, of_ledger, of_problem, of_subscription_counters, of_topic_problem,
};

use self::sync_times::SyncTimes;

/// The event counters of one broker. Updating a counter is one atomic addition.
#[derive(Debug)]
pub struct BrokerMetrics {
    pub(crate) alerts: alerts::AlertMetrics,
    pub(crate) api: api::ApiMetrics,
    pub(crate) backup: backup::BackupMetrics,
    pub(crate) push: push::PushMetrics,
    pub(crate) traces: traces::TraceMetrics,
    pub(crate) syncs: SyncTimes,
    pub(crate) audit_dropped: Counter,
    registry: Registry,
    sync_seconds: Histogram,
    group_records: Histogram,
    group_bytes: Histogram,
    credit_wait: Family<Reason, Histogram>,
    refused: Family<Reason, Counter>,
    messages_in: Counter,
    bytes_in: Counter,
    messages_out: Counter,
    bytes_out: Counter,
    damaged_reads: Counter,
    connections: Gauge,
    accepted: Counter,
    handshakes: Gauge,
    handshakes_failed: Counter,
    streams: Gauge,
    recovery_seconds: Gauge<f64, AtomicU64>,
}

impl BrokerMetrics {
    #[must_use]
    pub fn new() -> Self {
        let mut metrics = Self {
            alerts: alerts::AlertMetrics::default(),
            api: api::ApiMetrics::default(),
            backup: backup::BackupMetrics::default(),
            push: push::PushMetrics::default(),
            traces: traces::TraceMetrics::default(),
            syncs: SyncTimes::default(),
            audit_dropped: Counter::default(),
            registry: Registry::default(),
            sync_seconds: Histogram::new(SYNC_SECONDS),
            group_records: Histogram::new(GROUP_RECORDS),
            group_bytes: Histogram::new(GROUP_BYTES),
            credit_wait: Family::new_with_constructor(|| Histogram::new(WAIT_SECONDS)),
            refused: Family::default(),
            messages_in: Counter::default(),
            bytes_in: Counter::default(),
            messages_out: Counter::default(),
            bytes_out: Counter::default(),
            damaged_reads: Counter::default(),
            connections: Gauge::default(),
            accepted: Counter::default(),
            handshakes: Gauge::default(),
            handshakes_failed: Counter::default(),
            streams: Gauge::default(),
            recovery_seconds: Gauge::default(),
        };
        metrics.registry = metrics.register();
        metrics
    }

    fn register(&self) -> Registry {
        let mut all = Registry::with_prefix(PREFIX);
        let a = &mut all;
        self.alerts.register(a);
        self.api.register(a);
        self.backup.register(a);
        self.push.register(a);
        self.traces.register(a);
        log_lines::register(a);
        let audit = "Entries that the audit log lacks, because its disk was too slow or failed";
        a.register("audit_entries_dropped", audit, self.audit_dropped.clone());
        let sync = "How long the log took to write and sync one commit group";
        a.register("sync_seconds", sync, self.sync_seconds.clone());
        let records = "Records in one commit group";
        a.register("commit_group_records", records, self.group_records.clone());
        let bytes = "Bytes of one commit group";
        a.register("commit_group_bytes", bytes, self.group_bytes.clone());
        let wait = "How long frames waited for memory before they were read, by reason";
        a.register("credit_wait_seconds", wait, self.credit_wait.clone());
        let refused =
            "Refused connections and publishes, and streams refused for lack of memory, by reason";
        a.register("refused", refused, self.refused.clone());
        let messages_in = "Messages received in publishes, duplicates included";
        a.register("received_messages", messages_in, self.messages_in.clone());
        let bytes_in = "Bytes of messages received in publishes";
        a.register("received_bytes", bytes_in, self.bytes_in.clone());
        let messages_out = "Messages sent in deliveries, redeliveries included";
        a.register("sent_messages", messages_out, self.messages_out.clone());
        let bytes_out = "Bytes of messages sent in deliveries";
        a.register("sent_bytes", bytes_out, self.bytes_out.clone());
        let damaged = "Reads for consumers that found corrupt messages";
        a.register("damaged_reads", damaged, self.damaged_reads.clone());
        let connections = "Open connections";
        a.register("connections", connections, self.connections.clone());
        let accepted = "Connections accepted";
        a.register("connections_accepted", accepted, self.accepted.clone());
        let handshakes = "Connections that have not yet been authenticated";
        a.register("handshakes", handshakes, self.handshakes.clone());
        let failed =
            "Failed handshakes, for example because the client does not trust the certificate";
        a.register("handshakes_failed", failed, self.handshakes_failed.clone());
        let streams = "Open streams";
        a.register("streams", streams, self.streams.clone());
        let recovery = "Duration of log recovery at startup";
        a.register("recovery_seconds", recovery, self.recovery_seconds.clone());
        let build = Family::<[(&str, &str); 1], Gauge>::default();
        let version = [("version", env!("CARGO_PKG_VERSION"))];
        build.get_or_create(&version).set(1);
        a.register("build_info", "Always 1; the label is the broker's version", build);
        all
    }

    /// Records a durable commit group.
    pub fn observe_commit(&self, records: u32, bytes: usize, sync: Duration) {
        self.group_records.observe(f64::from(records));
        self.group_bytes.observe(bytes as f64);
        self.sync_seconds.observe(sync.as_secs_f64());
    }

    /// Records how long a frame waited for memory before it was admitted or refused.
    pub fn observe_credit_wait(&self, reason: ErrorCode, wait: Duration) {
        let histogram = self.credit_wait.get_or_create(&Reason::of(reason));
        histogram.observe(wait.as_secs_f64());
    }

    /// Counts a refused connection, stream or publish.
    pub fn refused(&self, reason: ErrorCode) {
        self.refused.get_or_create(&Reason::of(reason)).inc();
    }

    /// Counts the contents of a publish frame.
    pub fn received(&self, messages: u64, bytes: u64) {
        self.messages_in.inc_by(messages);
        self.bytes_in.inc_by(bytes);
    }

    /// Returns the work that publishes have caused so far, in bytes. Each message counts as 256 more than its size.
    pub(crate) fn publish_load_bytes(&self) -> u64 {
        self.bytes_in.get() + 256 * self.messages_in.get()
    }

    /// Counts the contents of a deliver frame.
    pub fn sent(&self, messages: u64, bytes: u64) {
        self.messages_out.inc_by(messages);
        self.bytes_out.inc_by(bytes);
    }

    /// Counts a read for a consumer that found corrupt messages.
    pub fn corrupt_read(&self) {
        self.damaged_reads.inc();
    }

    /// Records the duration of recovery.
    pub fn recovered(&self, took: Duration) {
        self.recovery_seconds.set(took.as_secs_f64());
    }

    /// Counts an open connection until the guard is dropped.
    #[must_use]
    pub fn open_connection(&self) -> GaugeGuard {
        self.accepted.inc();
        GaugeGuard::new(&self.connections)
    }

    /// Counts an unauthenticated connection until the guard is dropped.
    #[must_use]
    pub fn begin_handshake(&self) -> GaugeGuard {
        GaugeGuard::new(&self.handshakes)
    }

    /// Counts a failed handshake.
    pub fn handshake_failed(&self) {
        self.handshakes_failed.inc();
    }

    /// Counts an open stream until the guard is dropped.
    #[must_use]
    pub fn open_stream(&self) -> GaugeGuard {
        GaugeGuard::new(&self.streams)
    }

    /// Returns the number of open connections.
    #[must_use]
    pub fn connections(&self) -> usize {
        usize::try_from(self.connections.get()).unwrap_or(0)
    }

    /// Returns the number of connections that have not yet authenticated.
    #[must_use]
    pub fn handshakes(&self) -> usize {
        usize::try_from(self.handshakes.get()).unwrap_or(0)
    }

    /// Encodes the counters and `samples` in the Prometheus text format.
    #[must_use]
    pub fn encode(&self, samples: Vec<Sample>) -> String {
        self.backup.refresh();
        let mut sampled = Registry::with_prefix(PREFIX);
        sampled.register_collector(Box::new(sample::Samples::new(samples)));
        let mut out = String::new();
        encode_registry(&mut out, &self.registry)
            .and_then(|()| encode_registry(&mut out, &sampled))
            .and_then(|()| encode_eof(&mut out))
            .expect("writing to a String cannot fail");
        out
    }

    /// Returns the metrics of the process and of `tasks`, followed by the text of [`Self::encode`].
    pub(crate) fn scrape(&self, samples: Vec<Sample>, tasks: &[TaskStatus]) -> String {
        let mut out = String::new();
        encode_registry(&mut out, &process::registry()).expect("writing to a String cannot fail");
        task::encode(&mut out, tasks).expect("writing to a String cannot fail");
        out + &self.encode(samples)
    }
}

impl Default for BrokerMetrics {
    fn default() -> Self {
        Self::new()
    }
}

/// Increments a gauge when created and decrements it when dropped.
#[derive(Debug)]
pub struct GaugeGuard(Gauge);

impl GaugeGuard {
    fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// An error code as a metric label. The set of codes is fixed, so the number of series is bounded.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Reason {
    reason: Code,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
struct Code(ErrorCode);

impl Reason {
    fn of(code: ErrorCode) -> Self {
        Self { reason: Code(code) }
    }
}

impl EncodeLabelValue for Code {
    fn encode(&self, encoder: &mut LabelValueEncoder) -> Result<(), std::fmt::Error> {
        snake_case(&format!("{:?}", self.0)).encode(encoder)
    }
}

/// Converts a variant name such as `DiskLow` to `disk_low`.
fn snake_case(name: &str) -> String {
    let mut out = String::with_capacity(name.len() + 4);
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !out.is_empty() {
            out.push('_');
        }
        out.push(letter.to_ascii_lowercase());
    }
    out
}

const PREFIX: &str = "millpond";
/// Bucket bounds, from the flush of a fast NVMe drive to a failing disk.
const SYNC_SECONDS: [f64; 14] = [
    0.000_05, 0.000_1, 0.000_2, 0.000_4, 0.000_8, 0.001_6, 0.003_2, 0.006_4, 0.012_8, 0.025_6, 0.1,
    0.4, 1.6, 6.4,
];
const GROUP_RECORDS: [f64; 8] = [1.0, 4.0, 16.0, 64.0, 256.0, 1_024.0, 4_096.0, 16_384.0];
const GROUP_BYTES: [f64; 8] =
    [4_096.0, 16_384.0, 65_536.0, 262_144.0, 1_048_576.0, 4_194_304.0, 16_777_216.0, 67_108_864.0];
/// Bucket bounds, up to the client's default `send_timeout`.
const WAIT_SECONDS: [f64; 9] = [0.001, 0.004, 0.016, 0.064, 0.25, 1.0, 4.0, 15.0, 30.0];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_events_appear_in_the_output() {
        let metrics = BrokerMetrics::new();
        metrics.observe_commit(3, 5_000, Duration::from_micros(150));
        metrics.observe_credit_wait(ErrorCode::DiskLow, Duration::from_millis(2));
        metrics.received(3, 4_000);
        metrics.refused(ErrorCode::Unauthorized);
        metrics.recovered(Duration::from_millis(1_500));
        let text = metrics.encode(Vec::new());
        for line in [
            "millpond_sync_seconds_bucket{le=\"0.0002\"} 1",
            "millpond_sync_seconds_bucket{le=\"0.0001\"} 0",
            "millpond_commit_group_records_sum 3.0",
            "millpond_credit_wait_seconds_count{reason=\"disk_low\"} 1",
            "millpond_received_messages_total 3",
            "millpond_received_bytes_total 4000",
            "millpond_refused_total{reason=\"unauthorized\"} 1",
            "millpond_recovery_seconds 1.5",
            "# EOF",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
    }

    #[test]
    fn a_guard_is_counted_until_it_is_dropped() {
        let metrics = BrokerMetrics::new();
        let first = metrics.open_connection();
        let second = metrics.open_connection();
        let handshake = metrics.begin_handshake();
        assert_eq!((metrics.connections(), metrics.handshakes()), (2, 1));
        drop((first, handshake));
        assert_eq!((metrics.connections(), metrics.handshakes()), (1, 0));
        drop(second);
        let text = metrics.encode(Vec::new());
        assert!(text.contains("millpond_connections 0\n"), "{text}");
        assert!(text.contains("millpond_connections_accepted_total 2\n"), "{text}");
    }

    #[test]
    fn every_metric_has_one_help_line_and_the_prefix() {
        let metrics = BrokerMetrics::new();
        let text = metrics.encode(vec![Sample::gauge("now", "The present", 1.0)]);
        let mut names: Vec<_> = text
            .lines()
            .filter_map(|line| line.strip_prefix("# HELP "))
            .map(|line| line.split(' ').next().unwrap())
            .collect();
        assert!(names.iter().all(|name| name.starts_with("millpond_")));
        assert!(names.contains(&"millpond_now"));
        let all = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), all, "{text}");
    }
}
