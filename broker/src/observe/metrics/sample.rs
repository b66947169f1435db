//! Metrics that are sampled at scrape time from the status, the queue's counters, the memory budget and the disk
//! monitor.
//!
//! The number of series is bounded by those sources: a status lists a limited number of topics and subscriptions, and
//! the queue counts a limited number of error codes.

use std::collections::BTreeMap;
use std::fmt;

use millpond_protocol::control::{DeadReason, LostReason, StatusView, SubscriptionView, TopicView};
use millpond_queue::{Counters, FailureKind, LATE_BUCKETS_MS};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use crate::resources::disk::{DiskLevel, DiskMonitor};
use crate::resources::memory::{Class, MemoryBudget, resident_bytes};

/// One value of one metric. Samples with the same name must have the same help text and type.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// The name without the `millpond_` prefix and, for counters, without `_total`.
    pub name: &'static str,
    pub help: &'static str,
    pub labels: Vec<(&'static str, String)>,
    pub value: Value,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Gauge(f64),
    Counter(u64),
    Histogram {
        sum: f64,
        /// The upper bound and the count of each bucket. Counts are not cumulative.
        buckets: Vec<(f64, u64)>,
    },
}

impl Sample {
    /// Creates a gauge sample.
    #[must_use]
    pub fn gauge(name: &'static str, help: &'static str, value: f64) -> Self {
        Self::new(name, help, Value::Gauge(value))
    }

    /// Creates a counter sample.
    #[must_use]
    pub fn counter(name: &'static str, help: &'static str, value: u64) -> Self {
        Self::new(name, help, Value::Counter(value))
    }

    /// Adds a label.
    #[must_use]
    pub fn with(mut self, label: &'static str, value: impl Into<String>) -> Self {
        self.labels.push((label, value.into()));
        self
    }

    fn new(name: &'static str, help: &'static str, value: Value) -> Self {
        Self { name, help, labels: Vec::new(), value }
    }
}

/// Samples sorted by name, as the exposition format requires.
#[derive(Debug)]
pub(super) struct Samples(Vec<Sample>);

impl Samples {
    pub(super) fn new(mut samples: Vec<Sample>) -> Self {
        samples.sort_by_key(|sample| sample.name);
        Self(samples)
    }
}

impl Collector for Samples {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for family in self.0.chunk_by(|one, next| one.name == next.name) {
            let [first, ..] = family else { continue };
            let kind = first.value.kind();
            let mut metric = encoder.encode_descriptor(first.name, first.help, None, kind)?;
            for sample in family {
                if sample.labels.is_empty() {
                    sample.value.encode(&mut metric)?;
                } else {
                    sample.value.encode(&mut metric.encode_family(&sample.labels)?)?;
                }
            }
        }
        Ok(())
    }
}

impl Value {
    fn kind(&self) -> MetricType {
        match self {
            Self::Gauge(_) => MetricType::Gauge,
            Self::Counter(_) => MetricType::Counter,
            Self::Histogram { .. } => MetricType::Histogram,
        }
    }

    fn encode(&self, encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        match self {
            Self::Gauge(value) => encoder.encode_gauge(value),
            Self::Counter(value) => encoder.encode_counter::<NoLabelSet, _, u64>(value, None),
            Self::Histogram { sum, buckets } => {
                let count = buckets.iter().map(|(_, count)| count).sum();
                encoder.encode_histogram::<NoLabelSet>(*sum, count, buckets, None)
            }
        }
    }
}

/// Returns the metrics of the broker's status, including its topics and subscriptions.
#[must_use]
pub fn of_status(status: &StatusView) -> Vec<Sample> {
    let number = |name, help, value: u64| Sample::gauge(name, help, value as f64);
    let mut out = vec![
        of_readiness(status.ready),
        number("uptime_seconds", "Time since the broker started", status.uptime_ms / 1_000),
        number("log_bytes", "Size of the log on disk", status.log_bytes),
        number("log_segments", "Number of log segments", u64::from(status.segments)),
        number("log_appended_index", "Index of the last log entry written", status.appended),
        number("log_durable_index", "Index of the last durable log entry", status.durable),
    ];
    for topic in &status.topics {
        let of = |sample: Sample| sample.with("topic", &topic.name);
        let kept = topic.next.0.saturating_sub(topic.first.0);
        let offsets = "Offsets from the first retained message to the end of the topic";
        out.push(of(number("topic_offsets", offsets, kept)));
        let published =
            "Messages appended to the topic since it was created, including dead letters";
        let published = Sample::counter("topic_published", published, topic.next.0);
        out.push(of(published));
        out.push(of(number("topic_bytes", "Size of the retained messages", topic.bytes)));
        out.push(of(number("topic_delayed", "Messages published but not yet due", topic.delayed)));
        if let Some(letters) = topic.dead_letters {
            let help = "Messages in a dead-letter topic";
            out.push(of(number("dead_letters", help, letters)));
            let age_ms = topic.oldest_dead_at.map_or(0, |at| status.now.ms_since(at));
            let help = "Time since the oldest message of a dead-letter topic was dead-lettered";
            let age = Sample::gauge("dead_letters_oldest_age_seconds", help, age_ms as f64 / 1e3);
            out.push(of(age));
        }
    }
    for subscription in &status.subscriptions {
        of_subscription(subscription, &mut out);
    }
    out
}

/// Returns the readiness gauge, which is exported even when the shard does not respond.
#[must_use]
pub fn of_readiness(ready: bool) -> Sample {
    let help = "1 if the broker is ready to serve clients";
    Sample::gauge("ready", help, f64::from(u8::from(ready)))
}

/// Returns the count of unfinished messages that a topic's limit has dropped.
pub(crate) fn of_drops(topic: &TopicView, dropped: u64) -> Sample {
    let help = "Unfinished messages that the topic's limit dropped without a dead letter";
    Sample::counter("topic_dropped", help, dropped).with("topic", &topic.name)
}

/// Returns the number of a topic's unclaimed messages.
pub(crate) fn of_unclaimed(topic: &TopicView, unclaimed: u64) -> Sample {
    let help = "Messages that nobody has handled and that no subscription awaits";
    Sample::gauge("topic_unclaimed", help, unclaimed as f64).with("topic", &topic.name)
}

/// Returns the total number of topics, which reveals whether the per-topic metrics are truncated.
#[must_use]
pub fn of_topics(count: usize) -> Sample {
    let help = "Number of topics; only the first 5,000 by name, and as many subscriptions, have their own series";
    Sample::gauge("topics", help, count as f64)
}

/// Returns the offset between broker time and the machine's clock.
#[must_use]
pub fn of_clock(behind_us: i64) -> Sample {
    let help = "How far the broker's clock is behind the machine's, which it follows slowly";
    Sample::gauge("clock_behind_seconds", help, behind_us as f64 / 1e6)
}

fn of_subscription(view: &SubscriptionView, out: &mut Vec<Sample>) {
    let of = |name, help, value: f64| {
        Sample::gauge(name, help, value).with("topic", &view.topic).with("subscription", &view.name)
    };
    for (state, count) in [
        ("ready", view.ready),
        ("in_flight", view.in_flight),
        ("scheduled", view.scheduled),
        ("dead", view.dead),
    ] {
        let help = "Messages of a subscription by state";
        out.push(of("messages", help, count as f64).with("state", state));
    }
    out.push(of(
        "consumers",
        "Number of consumer sessions and named HTTP workers",
        f64::from(view.consumers),
    ));
    let pinned = "Bytes retained only because this subscription has not finished them";
    out.push(of("pinned_bytes", pinned, view.pinned_bytes as f64));
    let stalled = f64::from(u8::from(view.stalled.is_some()));
    out.push(of("stalled", "1 if deliveries are blocked", stalled));
    let age = view.oldest_ready_ms.unwrap_or(0) as f64 / 1_000.0;
    out.push(of("oldest_ready_age_seconds", "Age of the oldest message that is ready", age));
    if let Some(due) = view.next_due {
        let help = "When the next scheduled message is due, as Unix time";
        out.push(of("next_due_timestamp_seconds", help, due.0 as f64 / 1e6));
    }
}

/// Returns the memory use and disk reads of the queue's tables.
pub(crate) fn of_tables(usage: millpond_queue::TableUsage) -> [Sample; 2] {
    let memory = "Memory of retries, delays, overrides and dead letters";
    let reads = "Pages of those tables that were read from disk";
    [
        Sample::gauge("table_memory_bytes", memory, usage.memory_bytes as f64),
        Sample::counter("table_page_reads", reads, usage.page_reads),
    ]
}

/// Returns the queue's counters, which start at zero with each process.
#[must_use]
pub fn of_counters(counters: &Counters) -> Vec<Sample> {
    let c = Sample::counter;
    let mut out = vec![
        c("published", "Messages appended", counters.published),
        c(
            "dedup_hits",
            "Published messages that were recognized as duplicates by their sequence numbers; repeats of an idempotency key are not counted",
            counters.dedup_hits,
        ),
        c(
            "idempotency_hits",
            "Published messages that were not stored because their idempotency key or unique key was claimed",
            counters.key_repeats,
        ),
        c(
            "producers_fenced",
            "Publishes refused because a newer epoch has fenced their producer",
            counters.producers_fenced,
        ),
        c(
            "sequence_gaps",
            "Publishes refused because of a gap in their sequences",
            counters.sequence_gaps,
        ),
        c(
            "lost",
            "Messages in corrupt log entries whose loss was accepted, counted during replay",
            counters.lost,
        ),
        c(
            "delivered",
            "Deliveries in queue mode; sent_messages also counts stream mode",
            counters.delivered,
        ),
        c("released", "Messages released without being processed", counters.released),
        c(
            "settlements_late",
            "Settlements refused because the lease was lost",
            counters.settlements_late,
        ),
        c("redriven", "Dead letters redriven", counters.redriven),
        c("purged", "Messages and dead letters purged", counters.purged),
    ];
    let attempt = |outcome: &str, code: u32, count| {
        c("attempts", "Attempts by outcome and the consumer's code", count)
            .with("outcome", outcome)
            .with("code", code.to_string())
    };
    out.push(attempt("ack", 0, counters.acked));
    // A series that starts above zero would hide its first event from `rate`.
    let mut failures = BTreeMap::from(FailureKind::ALL.map(|kind| ((kind, 0), 0)));
    failures.extend(&counters.failures);
    for ((kind, code), count) in failures {
        out.push(attempt(kind.as_str(), code, count));
    }
    for reason in DeadReason::ALL {
        let count = counters.dead.get(&reason).copied().unwrap_or(0);
        let sample = c("dead", "Messages that became dead letters, by reason", count);
        out.push(sample.with("reason", reason.as_str()));
    }
    for reason in LostReason::ALL {
        let count = counters.leases_lost.get(&reason).copied().unwrap_or(0);
        out.push(c("leases_lost", "Leases lost, by reason", count).with("reason", reason.as_str()));
    }
    out.push(lateness(counters));
    out
}

fn lateness(counters: &Counters) -> Sample {
    let bounds = LATE_BUCKETS_MS.iter().map(|ms| *ms as f64 / 1_000.0);
    let buckets = bounds.chain([f64::INFINITY]).zip(counters.redelivery_late);
    let value = Value::Histogram {
        sum: counters.redelivery_late_us as f64 / 1e6,
        buckets: buckets.collect(),
    };
    let help = "Time from a retry's due time to its delivery";
    Sample::new("redelivery_late_seconds", help, value)
}

/// Returns the memory metrics. `others` lists the name and size in bytes of memory that the budget does not track.
#[must_use]
pub fn of_memory(budget: &MemoryBudget, others: &[(&str, u64)]) -> Vec<Sample> {
    let classes = Class::ALL.map(|class| (class.name(), budget.used(class)));
    let reserved = budget.reserved_by_pool();
    let mut out: Vec<_> = classes
        .iter()
        .chain(&reserved)
        .chain(others)
        .map(|(what, bytes)| {
            let sample = Sample::gauge("memory_bytes", "Memory in use, by purpose", *bytes as f64);
            sample.with("budget", *what)
        })
        .collect();
    let used = "Resident memory, excluding mapped files";
    out.push(Sample::gauge("memory_used_bytes", used, resident_bytes() as f64));
    let limit = "The configured memory budget of the process";
    out.push(Sample::gauge("memory_budget_bytes", limit, budget.limit() as f64));
    let waiting = "Requests waiting for memory";
    out.push(Sample::gauge("memory_waiting", waiting, budget.waiting() as f64));
    for (name, pool) in budget.window_pools() {
        let help = "1 if the pool for QUIC windows is exhausted, or was within the last 5 seconds";
        let exhausted = f64::from(pool.is_exhausted());
        out.push(Sample::gauge("window_pool_exhausted", help, exhausted).with("pool", name));
        let help = "Times that a QUIC window could not grow because its pool was exhausted";
        let shortages = pool.shortages();
        out.push(Sample::counter("window_pool_shortages", help, shortages).with("pool", name));
    }
    out
}

/// Returns the metrics of the disk and its reserve.
#[must_use]
pub fn of_disk(disk: &DiskMonitor) -> Vec<Sample> {
    let space = disk.space();
    let level = match disk.level() {
        DiskLevel::Normal => 0.0,
        DiskLevel::Soft => 1.0,
        DiskLevel::Hard => 2.0,
        DiskLevel::ReserveGone => 3.0,
    };
    let reserve = "Disk space reserved for settlements and compaction";
    let help = "0 normal, 1 producers slowed, 2 publishes refused, 3 deliveries paused";
    vec![
        Sample::gauge("disk_free_bytes", "Free disk space", space.free_bytes as f64),
        Sample::gauge("disk_total_bytes", "Size of the disk", space.total_bytes as f64),
        Sample::gauge("disk_reserve_bytes", reserve, disk.reserve_bytes() as f64),
        Sample::gauge("disk_level", help, level),
    ]
}

#[cfg(test)]
mod tests {
    use millpond_protocol::{Offset, SubscriptionConfig, SubscriptionId};

    use super::super::BrokerMetrics;
    use super::*;
    use crate::config::MemoryConfig;

    fn has(text: &str, line: &str) -> bool {
        text.lines().any(|found| found == line)
    }

    #[test]
    fn samples_with_one_name_are_grouped_under_one_help_line() {
        let text = BrokerMetrics::new().encode(vec![
            Sample::gauge("x", "An x", 1.0).with("of", "a"),
            Sample::counter("y", "A y", 7),
            Sample::gauge("x", "An x", 2.5).with("of", "b\"\n"),
        ]);
        let together = "# HELP millpond_x An x\n# TYPE millpond_x gauge\n\
                        millpond_x{of=\"a\"} 1.0\nmillpond_x{of=\"b\\\"\\n\"} 2.5\n";
        assert!(text.contains(together), "{text}");
        assert!(has(&text, "millpond_y_total 7"), "{text}");
    }

    #[test]
    fn the_queues_counters_are_written_with_their_reasons() {
        let mut counters =
            Counters { acked: 4, redelivery_late_us: 2_500_000, ..Counters::default() };
        counters.failures.insert((FailureKind::Nack, 17), 3);
        counters.dead.insert(DeadReason::MaxAttempts, 1);
        counters.leases_lost.insert(LostReason::Seek, 2);
        counters.redelivery_late[0] = 5;
        counters.redelivery_late[8] = 1;
        let text = BrokerMetrics::new().encode(of_counters(&counters));
        for line in [
            "millpond_attempts_total{outcome=\"ack\",code=\"0\"} 4",
            "millpond_attempts_total{outcome=\"nack\",code=\"17\"} 3",
            "millpond_dead_total{reason=\"max_attempts\"} 1",
            "millpond_leases_lost_total{reason=\"seek\"} 2",
            "millpond_redelivery_late_seconds_sum 2.5",
            "millpond_redelivery_late_seconds_bucket{le=\"0.001\"} 5",
            "millpond_redelivery_late_seconds_bucket{le=\"1.0\"} 5",
            "millpond_redelivery_late_seconds_bucket{le=\"+Inf\"} 6",
        ] {
            assert!(has(&text, line), "{line}\n{text}");
        }
    }

    #[test]
    fn an_outcome_is_reported_before_it_first_happens() {
        let text = BrokerMetrics::new().encode(of_counters(&Counters::default()));
        for line in [
            "millpond_attempts_total{outcome=\"session_lost\",code=\"0\"} 0",
            "millpond_dead_total{reason=\"max_attempts\"} 0",
            "millpond_leases_lost_total{reason=\"lease_expired\"} 0",
        ] {
            assert!(has(&text, line), "{line}\n{text}");
        }
    }

    #[test]
    fn a_subscription_reports_messages_by_state_and_omits_a_missing_due_time() {
        let view = SubscriptionView {
            topic: "orders".to_owned(),
            name: "billing".to_owned(),
            id: SubscriptionId(1),
            config: SubscriptionConfig::default(),
            dead_letter: "orders.billing.dead".to_owned(),
            paused: false,
            floor: Offset(10),
            backlog: 6,
            ready: 1,
            in_flight: 2,
            scheduled: 3,
            dead: 4,
            consumers: 1,
            oldest_ready_ms: Some(1_500),
            next_due: None,
            pinned_bytes: 77,
            stalled: None,
        };
        let mut samples = Vec::new();
        of_subscription(&view, &mut samples);
        let text = BrokerMetrics::new().encode(samples);
        let of = "topic=\"orders\",subscription=\"billing\"";
        for line in [
            format!("millpond_messages{{{of},state=\"in_flight\"}} 2.0"),
            format!("millpond_messages{{{of},state=\"dead\"}} 4.0"),
            format!("millpond_oldest_ready_age_seconds{{{of}}} 1.5"),
            format!("millpond_pinned_bytes{{{of}}} 77.0"),
            format!("millpond_stalled{{{of}}} 0.0"),
        ] {
            assert!(has(&text, &line), "{line}\n{text}");
        }
        assert!(!text.contains("next_due"), "{text}");
    }

    #[test]
    fn memory_is_reported_by_purpose() {
        let budget = MemoryBudget::new(&MemoryConfig::default());
        let share = budget.connection(None);
        let _held = budget.try_acquire(100, Class::Outbound, &share).unwrap();
        let text = BrokerMetrics::new().encode(of_memory(&budget, &[("cache", 9)]));
        for line in [
            "millpond_memory_bytes{budget=\"inbound\"} 0.0",
            "millpond_memory_bytes{budget=\"outbound\"} 100.0",
            "millpond_memory_bytes{budget=\"cache\"} 9.0",
            "millpond_memory_budget_bytes 536870912.0",
        ] {
            assert!(has(&text, line), "{line}\n{text}");
        }
    }
}
