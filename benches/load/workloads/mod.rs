//! Workloads: typical uses of a broker, each measured against a fresh one.

pub mod backlog;
pub mod backup;
pub mod consume;
pub mod cost;
pub mod end_to_end;
pub mod fill;
pub mod history;
pub mod http;
pub mod idempotent;
pub mod idle_broker;
pub mod idle_connections;
pub mod keys;
pub mod many_topics;
pub mod outage;
pub mod publish;
pub mod replay;
pub mod restart;
pub mod retries;
pub mod scheduled;
pub mod series;
pub mod starvation;

use anyhow::{Context, Result};

use crate::baselines::Baseline;
use crate::harness::broker::{Bench, with_fresh_broker};
use crate::harness::child::Role;
use crate::harness::sample::Sample;
use crate::harness::settings::{MTU_LARGE, Settings, WINDOW};
use crate::workloads::cost::Feature;

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    Publish1k,
    Publish1kDeep,
    Publish1k8,
    Topics1000,
    ConsumeAck1k,
    Publish128,
    Publish128Deep,
    Idempotent1k,
    Idempotent128,
    ConsumeAck128,
    BulkIn,
    BulkOut,
    BulkOut6400,
    AckAlone,
    EndToEnd,
    HttpPublish,
    HttpTakeAck,
    HttpTakeAckSingle,
    RetryStorm,
    Scheduled,
    Backlog,
    Restart,
    Backup,
    OutageRetries,
    OutageDead,
    OutageDrain,
    OutageBreaker,
    KeysBlocked,
    KeysDistinct,
    KeysOrdered,
    KeysFair,
    HistoryRate,
    HistoryMemory,
    Cost(Feature),
    Connections,
    BusyConsumer,
    BusyProducer,
    Idle,
}

impl Workload {
    /// All workloads in running order. Those that are compared with each other are close together.
    pub const ALL: [Self; 44] = [
        Self::Publish1k,
        Self::Publish1kDeep,
        Self::Publish1k8,
        Self::Topics1000,
        Self::ConsumeAck1k,
        Self::Publish128,
        Self::Publish128Deep,
        Self::Idempotent1k,
        Self::Idempotent128,
        Self::ConsumeAck128,
        Self::BulkIn,
        Self::BulkOut,
        Self::BulkOut6400,
        Self::AckAlone,
        Self::EndToEnd,
        Self::HttpPublish,
        Self::HttpTakeAck,
        Self::HttpTakeAckSingle,
        Self::RetryStorm,
        Self::Scheduled,
        Self::Backlog,
        Self::Restart,
        Self::Backup,
        Self::OutageRetries,
        Self::OutageDead,
        Self::OutageDrain,
        Self::OutageBreaker,
        Self::KeysBlocked,
        Self::KeysDistinct,
        Self::KeysOrdered,
        Self::KeysFair,
        Self::HistoryRate,
        Self::HistoryMemory,
        Self::Cost(Feature::Retries),
        Self::Cost(Feature::Order),
        Self::Cost(Feature::Fair),
        Self::Cost(Feature::Priorities),
        Self::Cost(Feature::Filters),
        Self::Cost(Feature::Redrive),
        Self::Cost(Feature::Idempotency),
        Self::Connections,
        Self::BusyConsumer,
        Self::BusyProducer,
        Self::Idle,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Publish1k => "publish_1k",
            Self::Publish1kDeep => "publish_1k_deep",
            Self::Publish1k8 => "publish_1k_8",
            Self::Topics1000 => "topics_1000",
            Self::ConsumeAck1k => "consume_ack_1k",
            Self::Publish128 => "publish_128",
            Self::Publish128Deep => "publish_128_deep",
            Self::Idempotent1k => "idempotent_1k",
            Self::Idempotent128 => "idempotent_128",
            Self::ConsumeAck128 => "consume_ack_128",
            Self::BulkIn => "bulk_in",
            Self::BulkOut => "bulk_out",
            Self::BulkOut6400 => "bulk_out_6400",
            Self::AckAlone => "ack_alone",
            Self::EndToEnd => "end_to_end",
            Self::HttpPublish => "http_publish",
            Self::HttpTakeAck => "http_take_ack",
            Self::HttpTakeAckSingle => "http_take_ack_single",
            Self::RetryStorm => "retry_storm",
            Self::Scheduled => "scheduled",
            Self::Backlog => "backlog",
            Self::Restart => "restart",
            Self::Backup => "backup",
            Self::OutageRetries => "outage_retries",
            Self::OutageDead => "outage_dead",
            Self::OutageDrain => "outage_drain",
            Self::OutageBreaker => "outage_breaker",
            Self::KeysBlocked => "keys_blocked",
            Self::KeysDistinct => "keys_distinct",
            Self::KeysOrdered => "keys_ordered",
            Self::KeysFair => "keys_fair",
            Self::HistoryRate => "history_rate",
            Self::HistoryMemory => "history_memory",
            Self::Cost(feature) => feature.name(),
            Self::Connections => "connections",
            Self::BusyConsumer => "busy_consumer",
            Self::BusyProducer => "busy_producer",
            Self::Idle => "idle",
        }
    }

    pub fn description(self) -> &'static str {
        match self {
            Self::Publish1k => "1 KiB, one producer, 256 in flight; latency: enqueue to durable",
            Self::Publish1kDeep => "as publish_1k, 4,096 in flight",
            Self::Publish1k8 => "as publish_1k, 8 producers with 256 each",
            Self::Topics1000 => {
                "1 KiB, 1,000 topics with one producer each, 16 in flight per producer"
            }
            Self::ConsumeAck1k => "1 KiB from a backlog, acked one by one; latency: ack to durable",
            Self::Publish128 => "as publish_1k with 128 B",
            Self::Publish128Deep => "as publish_1k_deep with 128 B",
            Self::Idempotent1k => {
                "as publish_1k, each message with a new idempotency key, against none"
            }
            Self::Idempotent128 => {
                "as publish_128_deep, each message with a new idempotency key, against none"
            }
            Self::ConsumeAck128 => "as consume_ack_1k with 128 B",
            Self::BulkIn => "as publish_1k, 16,000 in flight",
            Self::BulkOut => "1 KiB replayed from the start in stream mode",
            Self::BulkOut6400 => "as bulk_out at MTU 6400",
            Self::AckAlone => "1 KiB, one in flight; latency: send to durable",
            Self::EndToEnd => "1 KiB at 2,000 a second; latency: publish to delivery",
            Self::HttpPublish => {
                "1 KiB over HTTP, 16 connections, 32 in each request; latency: one request"
            }
            Self::HttpTakeAck => {
                "as http_publish, taken from a backlog and acked; latency: take and ack"
            }
            Self::HttpTakeAckSingle => "as http_take_ack, one message in each request",
            Self::RetryStorm => {
                "every message nacked with a 1 s delay; latency: lateness of the retry"
            }
            Self::Scheduled => {
                "delayed messages spread over a day: memory for each, and the publish rate"
            }
            Self::Backlog => "128 B publishes and acked consumption on a deep backlog",
            Self::Backup => {
                "as publish_1k_deep during a backup; its memory, and the speed of restoring"
            }
            Self::Restart => "killed under load; from start to a new client's first delivery",
            Self::OutageRetries => {
                "100 B, every message waits for a retry: peak memory and restart; rate: nacks"
            }
            Self::OutageDead => {
                "100 B, every message is dead-lettered and redriven: peak memory and restart; rate: nacks"
            }
            Self::OutageDrain => {
                "100 B, jittered retries that are all due; latency: publish to delivery on another topic"
            }
            Self::OutageBreaker => {
                "100 B, an outage with a circuit breaker; from its end until the backlog is empty"
            }
            Self::KeysBlocked => {
                "100 B in key order, a backlog behind one failing key: peak memory and restart; rate: other keys"
            }
            Self::KeysDistinct => "as keys_blocked, but nearly every message has a key of its own",
            Self::KeysOrdered => "100 B from a backlog, in key order over 10,000 keys",
            Self::KeysFair => {
                "100 B, fair sharing; latency: publish to delivery of a quiet key beside a backlog"
            }
            Self::HistoryRate => {
                "100 B from a backlog, acked one by one with a retention, against none"
            }
            Self::HistoryMemory => {
                "100 B with a retention, of which a tenth fail once: peak memory; rate: acks"
            }
            Self::Cost(feature) => feature.description(),
            Self::Connections => {
                "idle consumers with one connection each: memory, and the publish rate"
            }
            Self::BusyConsumer => {
                "1 KiB replay among idle consumers, on loopback and with a 20 ms round trip"
            }
            Self::BusyProducer => {
                "1 KiB publishes among idle producers, on loopback and with a 20 ms round trip"
            }
            Self::Idle => "CPU of an idle broker with 1,000 subscriptions",
        }
    }

    /// Returns the baselines that are interleaved with this workload if all of them are selected. The last one is the
    /// baseline program.
    pub fn interleaved_baselines(self) -> Option<&'static [Baseline]> {
        match self {
            Self::Publish1k => Some(&[Baseline::Quinn1k, Baseline::Stored1k]),
            Self::Publish1kDeep => Some(&[Baseline::Quinn1kDeep, Baseline::Stored1kDeep]),
            Self::Publish128 => Some(&[Baseline::Quinn128, Baseline::Stored128]),
            Self::Publish128Deep => Some(&[Baseline::Quinn128Deep, Baseline::Stored128Deep]),
            Self::BulkIn => Some(&[Baseline::QuinnBulk, Baseline::Stored1kBulk]),
            Self::BulkOut => Some(&[Baseline::QuinnBulkOut, Baseline::ReadBulk]),
            Self::BulkOut6400 => Some(&[Baseline::QuinnBulk6400, Baseline::ReadBulk6400]),
            Self::AckAlone => {
                Some(&[Baseline::QuinnRoundTrip, Baseline::Sync4k, Baseline::SyncedAlone])
            }
            _ => None,
        }
    }

    /// Returns the message size and window of a single-producer workload. They are taken from its baseline program, so
    /// that both send the same.
    pub fn size_and_window(self) -> Result<(usize, usize)> {
        let program = self.interleaved_baselines().and_then(<[Baseline]>::last);
        program.context("this workload has no baseline program")?.size_and_window()
    }

    pub fn mtu(self, settings: &Settings) -> u16 {
        match self {
            Self::BulkOut6400 => MTU_LARGE,
            _ => settings.mtu,
        }
    }

    /// Measures this workload against a fresh broker, without interleaving its baselines.
    pub async fn measure(self, settings: &Settings) -> Result<Sample> {
        let role = match self {
            // These choose their own time limits, and some need two brokers.
            Self::OutageRetries => return outage::memory::retries(settings).await,
            Self::OutageDead => return outage::memory::dead_letters(settings).await,
            Self::OutageDrain => return outage::drain::jittered_retries(settings).await,
            Self::OutageBreaker => return outage::breaker::recovery(settings).await,
            Self::KeysBlocked => return keys::ordered::behind_one_key(settings).await,
            Self::KeysDistinct => return keys::ordered::distinct_keys(settings).await,
            Self::KeysOrdered => return keys::ordered::compare_with_unordered(settings).await,
            Self::KeysFair => return keys::fair::quiet_tenant(settings).await,
            Self::HistoryRate => {
                return Box::pin(history::compare_with_no_retention(settings)).await;
            }
            Self::HistoryMemory => return Box::pin(history::memory(settings)).await,
            Self::Cost(feature) => return Box::pin(feature.measure(settings)).await,
            Self::Connections => Role::LargeBroker,
            Self::HttpPublish | Self::HttpTakeAck | Self::HttpTakeAckSingle => Role::ApiBroker,
            _ => Role::Broker,
        };
        let mtu = self.mtu(settings);
        with_fresh_broker(settings, role, mtu, async |bench| self.run(bench).await).await
    }

    async fn run(self, bench: &mut Bench<'_>) -> Result<Sample> {
        match self {
            Self::Publish1k
            | Self::Publish1kDeep
            | Self::Publish128
            | Self::Publish128Deep
            | Self::BulkIn => {
                let (message_bytes, window) = self.size_and_window()?;
                publish::pipelined(bench, 1, message_bytes, window).await
            }
            Self::Publish1k8 => publish::pipelined(bench, 8, 1_024, 8 * WINDOW as usize).await,
            Self::Idempotent1k => {
                let (message_bytes, window) = Self::Publish1k.size_and_window()?;
                idempotent::compare_with_no_keys(bench, message_bytes, window).await
            }
            Self::Idempotent128 => {
                let (message_bytes, window) = Self::Publish128Deep.size_and_window()?;
                idempotent::compare_with_no_keys(bench, message_bytes, window).await
            }
            Self::Topics1000 => {
                many_topics::compare_with_one_topic(bench, TOPICS_MANY, 1_024, TOPICS_WINDOW).await
            }
            Self::ConsumeAck1k => consume::publish_then_consume(bench, 1_024).await,
            Self::ConsumeAck128 => consume::publish_then_consume(bench, 128).await,
            Self::BulkOut | Self::BulkOut6400 => replay::from_start(bench).await,
            Self::AckAlone => publish::single_message(bench).await,
            Self::EndToEnd => end_to_end::end_to_end(bench, 1_024).await,
            Self::HttpPublish => http::publish(bench, http::BATCH).await,
            Self::HttpTakeAck => http::take_and_ack(bench, http::BATCH).await,
            Self::HttpTakeAckSingle => http::take_and_ack(bench, 1).await,
            Self::RetryStorm => retries::storm(bench).await,
            Self::Scheduled => scheduled::delayed_messages(bench).await,
            Self::Backlog => backlog::deep(bench).await,
            Self::Backup => Box::pin(backup::backup_and_restore(bench)).await,
            Self::Restart => restart::under_load(bench).await,
            Self::Connections => idle_connections::idle_consumers(bench).await,
            Self::BusyConsumer => starvation::consumer(bench).await,
            Self::BusyProducer => starvation::producer(bench).await,
            Self::Idle => idle_broker::subscriptions(bench).await,
            Self::OutageRetries | Self::OutageDead | Self::OutageDrain | Self::OutageBreaker => {
                unreachable!("`measure` runs the outage workloads")
            }
            Self::KeysBlocked | Self::KeysDistinct | Self::KeysOrdered | Self::KeysFair => {
                unreachable!("`measure` runs the workloads with keys")
            }
            Self::HistoryRate | Self::HistoryMemory => {
                unreachable!("`measure` runs the history workloads")
            }
            Self::Cost(_) => unreachable!("`measure` runs the cost workloads"),
        }
    }
}

/// Number of topics in `topics_1000`.
pub const TOPICS_MANY: usize = 1_000;
/// Total messages in flight: enough for each producer to pipeline, and few enough for a single producer to hold.
const TOPICS_WINDOW: usize = 16 * TOPICS_MANY;
