//! The figures of a broker, and the summaries that a dashboard polls.

use millpond_protocol::control::StatusView;
use serde::Serialize;

use crate::json::{Time, Topic};

/// The figures of a broker itself.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Broker<'a> {
    pub version: &'a str,
    pub store_id: String,
    pub recovery_epoch: u32,
    pub ready: bool,
    /// Warnings.
    pub remarks: &'a [String],
    pub now: Time,
    pub uptime_ms: u64,
    /// QUIC connections.
    pub connections: u32,
    pub log: LogUsage,
    pub memory: MemoryUsage,
    pub disk: DiskUsage,
}

/// The size of the log and its positions.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct LogUsage {
    pub bytes: u64,
    pub segments: u32,
    pub appended: u64,
    pub durable: u64,
}

/// The memory budget, in bytes.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct MemoryUsage {
    pub used: u64,
    pub budget: u64,
}

/// The disk of the data directory, in bytes.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DiskUsage {
    pub free: u64,
    pub total: u64,
}

/// Sums over all topics and subscriptions.
#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Totals {
    /// Without dead-letter topics.
    pub topics: usize,
    pub subscriptions: usize,
    /// Messages ever published to these topics.
    pub published: u64,
    pub backlog: u64,
    pub ready: u64,
    pub in_flight: u64,
    pub scheduled: u64,
    pub dead: u64,
    pub oldest_ready_ms: Option<u64>,
    pub counters: Counters,
}

/// Events since the broker started. They can restart from zero after a failover.
#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Counters {
    pub delivered: u64,
    pub acked: u64,
    pub failed: u64,
    pub dead: u64,
}

/// A QUIC consumer.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Session<'a> {
    pub name: &'a str,
    pub opened_at: Time,
    pub in_flight: u64,
    pub connected: bool,
}

/// An HTTP or SQS consumer.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Taker<'a> {
    /// The name that it gave, or else its token's, or else `take`.
    pub name: &'a str,
    pub in_flight: u64,
    /// Its last request. Null unless that was within a minute and it has given its name.
    pub last_seen_at: Option<Time>,
}

/// A page of the topics that match a search.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TopicOverview<'a> {
    pub matches: usize,
    pub topics: Vec<TopicRow<'a>>,
}

/// A topic with the sums of its subscriptions.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TopicRow<'a> {
    #[serde(flatten)]
    pub topic: Topic<'a>,
    pub backlog: u64,
    pub dead: u64,
}

impl<'a> From<&'a StatusView> for Broker<'a> {
    fn from(view: &'a StatusView) -> Self {
        Self {
            version: &view.broker_version,
            store_id: format!("{:032x}", u128::from_be_bytes(view.store_id)),
            recovery_epoch: view.recovery_epoch,
            ready: view.ready,
            remarks: &view.remarks,
            now: Time(view.now),
            uptime_ms: view.uptime_ms,
            connections: view.connections,
            log: LogUsage {
                bytes: view.log_bytes,
                segments: view.segments,
                appended: view.appended,
                durable: view.durable,
            },
            memory: MemoryUsage { used: view.memory_used, budget: view.memory_budget },
            disk: DiskUsage { free: view.disk_free, total: view.disk_total },
        }
    }
}
