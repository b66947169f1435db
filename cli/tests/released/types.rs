//! The public types of version 0.1.0 that are not `#[non_exhaustive]`. Users may build them with a literal and match
//! them without a wildcard, so this file stops compiling when one of them gains or loses a field or variant.
//!
//! Do not extend these lists to make it compile. Add a new `#[non_exhaustive]` type beside the closed one.

use millpond_broker::config::{DiskConfig, LogConfig, MemoryConfig, QuicConfig, TlsConfig};
use millpond_broker::{BrokerError, Config, ConfigError, Door};
use millpond_client::*;
use millpond_protocol::call::Call;

macro_rules! closed {
    ($(struct $name:ident { $($field:ident),* })*) => {
        $(const _: fn($name) -> $name = |old| $name { $($field: old.$field),* };)*
    };
    ($(enum $name:ident { $($variant:ident),* })*) => {
        $(const _: fn(&$name) = |value| match value { $($name::$variant { .. })|* => () };)*
    };
}

closed! {
    struct Config { data, disk, first_token, http, listen, log, memory, quic, read_threads, require_tokens,
        shutdown_grace_ms, tls }
    struct DeadFilter { limit, offsets, reason }
    struct DeadLetterPage { letters, more, next }
    struct DeadLetterView { consumer, dead_at, deliveries, error, error_code, failures, first_attempt_at, history,
        message, offset, published_at, reason, redrives, releases, source_offset, source_topic, subscription }
    struct DiskConfig { hard_bytes, hard_percent, reserve_bytes, soft_bytes, soft_percent }
    struct HistoryView { at, code, consumer, duration_ms, outcome }
    struct LogConfig { mmap, segment_bytes, snapshot_every_bytes, spare_segments }
    struct MemoryConfig { budget_bytes }
    struct Message { backoff_initial_ms, delay_ms, headers, key, max_attempts, payload, ttl_ms }
    struct Nack { code, delay, reason }
    struct PeekPage { messages, more, next }
    struct PeekedMessage { extra, message, offset, published_at }
    struct Pressure { reason, retry_after }
    struct QuicConfig { handshake_deadline_ms, idle_timeout_ms, keep_alive_ms, max_connections, max_mtu,
        send_window_bytes, stream_window_bytes, streams_max }
    struct RedriveView { cancelled, done, finished, job, total }
    struct Reject { code, reason, undecodable }
    struct SendReceipt { duplicate, offset, sequence }
    struct StatusView { appended, broker_version, connections, disk_free, disk_total, durable, log_bytes,
        memory_budget, memory_used, now, ready, recovery_epoch, remarks, segments, store_id, subscriptions, topics,
        uptime_ms }
    struct SubscriptionConfig { backoff, dead_letter, hold_max_ms, jitter, lease_ms, max_age_ms, max_attempts,
        max_deliveries, max_in_flight, mode, processing_timeout_ms }
    struct SubscriptionPatch { backoff, dead_letter, hold_max_ms, jitter, lease_ms, max_age_ms, max_attempts,
        max_deliveries, max_in_flight, processing_timeout_ms }
    struct SubscriptionView { backlog, config, consumers, dead, dead_letter, floor, id, in_flight, name, next_due,
        oldest_ready_ms, paused, pinned_bytes, ready, scheduled, stalled, topic }
    struct TlsConfig { cert, key, names }
    struct TokenView { created_at, name }
    struct TopicConfig { max_bytes, max_messages, on_limit, retention_ms, ttl_ms }
    struct TopicPatch { max_bytes, max_messages, on_limit, retention_ms, ttl_ms }
    struct TopicView { bytes, config, created_at, dead_letters, delayed, first, id, name, next, oldest_dead_at,
        subscriptions }
    struct Welcome { broker_version, recovery_epoch, store_id, version }
    struct WireError { code, message, retry_after_ms }
    struct WorkerStats { acked, nacked, panicked, refused, rejected, released, timed_out }
}

closed! {
    enum Backoff { Exponential, Fixed, List }
    enum BrokerError { Close, Deaf, Fatal, Gone, Late }
    enum ConfigError { Invalid, Unreadable, Value }
    enum DeadReason { Damaged, Expired, MaxAge, MaxAttempts, MaxDeliveries, Rejected, Undecodable }
    enum Door { Http, Quic }
    enum ErrorClass { Ambiguous, Backpressure, Corrupt, HandleFatal, LeaseLost, RequestFatal, Retriable, Version }
    enum ErrorCode { AlreadyExists, Ambiguous, BacklogLimit, Busy, CommitQueue, Corrupt, CreditOverrun,
        DeadLetterCycle, Deleted, DiskLow, Draining, InvalidName, InvalidPolicy, LeaseLost, LimitReached, Malformed,
        Memory, NotActive, NotEmpty, OffsetOutOfRange, ProducerFenced, ProducerStateExpired, Quota, ReadOnly,
        Recovering, ReservedHeader, SequenceGap, SessionEnded, TooLarge, Unauthorized, Unknown, UnknownSubscription,
        UnknownToken, UnknownTopic, Version, WrongMode }
    enum Jitter { Equal, Full, None }
    enum LostReason { Deleted, Draining, Expired, HoldMax, LeaseExpired, ProcessingTimeout, Purged, Seek }
    enum MessageError { Checksum, DelayTooLong, Flags, HeadersTooLong, KeyTooLong, Lengths, PayloadTooLong,
        ReservedHeader, Short, TooLong, TtlTooLong }
    enum MessageState { Acked, Dead, Gone, Leased, Ready, Scheduled }
    enum OnLimit { DeadLetter, Drop, RefusePublish }
    enum Outcome { Ack, Nack, Reject, Release }
    enum RedriveTarget { Subscription, Topic }
    enum StartAt { Earliest, Latest, Offset, Time }
    enum SubscriptionMode { Queue, Stream }
}

// Released after version 0.1.0.
closed! {
    enum Call { Preview, Execute, ListRedrives, ListReady, ReadMessages, ShowMessage, Configure, Describe, ShowCluster,
        InviteMember, TransferLeader, RemoveMember, UpgradeCluster, NewToken, ListTokens, ShowSqsKey, Explain,
        ListMessages, EditMessages, BulkEdit, CountMatches, ListJobs, ShowJob, CancelJob, FindDeadLetters,
        GroupDeadLetters, ResendDeadLetter, ListKeys, CreateSchedule, UpdateSchedule, ShowSchedule, ListSchedules,
        RunSchedule, DeleteSchedule, BeginBackup, ReadBackup, EndBackup }
}
