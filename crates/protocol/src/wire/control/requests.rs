//! The requests of the control stream in protocol version 1, and their responses. Like all of `control`, they are frozen.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::basics::error::WireError;
use crate::basics::ids::{Offset, SubscriptionId, Timestamp, TopicId};
use crate::wire::policy::{
    StartAt, SubscriptionConfig, SubscriptionPatch, TopicConfig, TopicPatch,
};

/// The body of a `Request` frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestFrame {
    /// Chosen by the client and echoed in the response.
    pub id: u64,
    pub request: Request,
}

/// The body of a `Response` frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseFrame {
    pub id: u64,
    pub result: Result<Response, WireError>,
}

/// A request on the control stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    Ping,
    TopicCreate {
        name: String,
        config: TopicConfig,
    },
    TopicList {
        after: Option<String>,
        limit: u32,
    },
    TopicShow {
        name: String,
    },
    TopicUpdate {
        name: String,
        patch: TopicPatch,
    },
    /// Removes every message. Offsets continue from where they were.
    TopicPurge {
        name: String,
    },
    /// Deletes a topic and its subscriptions. Without `force`, it is refused while a subscription has dead letters in
    /// another topic.
    TopicDelete {
        name: String,
        force: bool,
    },
    SubscriptionCreate {
        topic: String,
        name: String,
        config: SubscriptionConfig,
        start: StartAt,
    },
    SubscriptionList {
        topic: String,
    },
    SubscriptionShow {
        topic: String,
        name: String,
    },
    SubscriptionUpdate {
        topic: String,
        name: String,
        patch: SubscriptionPatch,
    },
    SubscriptionPause {
        topic: String,
        name: String,
    },
    SubscriptionResume {
        topic: String,
        name: String,
    },
    SubscriptionSeek {
        topic: String,
        name: String,
        to: StartAt,
    },
    SubscriptionDelete {
        topic: String,
        name: String,
    },
    /// Lists a subscription's dead letters, oldest first, starting at offset `from` of the dead-letter topic.
    DeadList {
        topic: String,
        subscription: String,
        from: Offset,
        limit: u32,
    },
    DeadRedrive {
        topic: String,
        subscription: String,
        filter: DeadFilter,
        rate_per_s: Option<u32>,
        target: RedriveTarget,
    },
    DeadPurge {
        topic: String,
        subscription: String,
        filter: DeadFilter,
    },
    Peek {
        topic: String,
        from: Offset,
        limit: u32,
    },
    TokenNew {
        name: String,
    },
    TokenList,
    TokenRevoke {
        name: String,
    },
    Status,
    /// Returns the progress of a redrive.
    RedriveShow {
        job: u64,
    },
    RedriveCancel {
        job: u64,
    },
}

/// Selects dead letters. All conditions must match. The default selects every dead letter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadFilter {
    /// Offsets in the dead-letter topic, at most [`DEAD_OFFSETS_MAX`](crate::limits::DEAD_OFFSETS_MAX). Empty matches
    /// every offset.
    pub offsets: Vec<Offset>,
    /// Selects only dead letters with this reason.
    pub reason: Option<DeadReason>,
    /// The maximum number of dead letters to select.
    pub limit: Option<u64>,
}

impl DeadFilter {
    /// Returns the filter that selects every dead letter on purpose. A purge refuses the default, which is also what an
    /// empty list of offsets leads to.
    #[must_use]
    pub fn all() -> Self {
        Self { limit: Some(u64::MAX), ..Self::default() }
    }
}

/// Where a redrive sends dead letters.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RedriveTarget {
    /// Only the subscription in which the message failed.
    #[default]
    Subscription,
    /// The source topic. Every subscription receives it as a new message.
    Topic,
}

/// Why a message was dead-lettered.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeadReason {
    /// It failed `max_attempts` times.
    MaxAttempts,
    /// A consumer rejected it.
    Rejected,
    /// It was delivered `max_deliveries` times without being finished.
    MaxDeliveries,
    /// It reached the subscription's `max_age_ms`.
    MaxAge,
    /// Its time to live ended, or the topic's limit evicted it.
    Expired,
    /// A consumer could not decode it.
    Undecodable,
    /// Its stored bytes are corrupt.
    Damaged,
}

impl DeadReason {
    /// Every reason.
    pub const ALL: [Self; 7] = [
        Self::MaxAttempts,
        Self::Rejected,
        Self::MaxDeliveries,
        Self::MaxAge,
        Self::Expired,
        Self::Undecodable,
        Self::Damaged,
    ];

    /// Returns the name used in headers, JSON and metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::MaxAttempts => "max_attempts",
            Self::Rejected => "rejected",
            Self::MaxDeliveries => "max_deliveries",
            Self::MaxAge => "max_age",
            Self::Expired => "expired",
            Self::Undecodable => "undecodable",
            Self::Damaged => "damaged",
        }
    }
}

/// The result of a successful [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    Done,
    Topic(TopicView),
    Topics {
        topics: Vec<TopicView>,
        more: bool,
    },
    Subscription(SubscriptionView),
    Subscriptions(Vec<SubscriptionView>),
    DeadLetters {
        letters: Vec<DeadLetterView>,
        next: Offset,
        more: bool,
    },
    /// The progress of a redrive.
    Redrive(RedriveView),
    Purged {
        count: u64,
    },
    Messages {
        messages: Vec<PeekedMessage>,
        next: Offset,
        more: bool,
    },
    /// A new token. The broker never reveals it again.
    Token {
        name: String,
        token: String,
    },
    Tokens(Vec<TokenView>),
    Status(Box<StatusView>),
}

/// A topic's settings and current state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicView {
    pub name: String,
    pub id: TopicId,
    pub config: TopicConfig,
    /// The offset of the earliest retained message.
    pub first: Offset,
    /// The offset that the next published message will get.
    pub next: Offset,
    /// The size of the retained messages, in bytes.
    pub bytes: u64,
    /// The number of published messages whose delay has not yet passed.
    pub delayed: u64,
    pub subscriptions: u32,
    pub created_at: Timestamp,
    /// For a dead-letter topic, the number of dead letters in it.
    pub dead_letters: Option<u64>,
    /// For a dead-letter topic, when its oldest message was dead-lettered.
    pub oldest_dead_at: Option<Timestamp>,
}

/// A subscription's settings and current state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionView {
    pub topic: String,
    pub name: String,
    pub id: SubscriptionId,
    pub config: SubscriptionConfig,
    /// The name of the dead-letter topic.
    pub dead_letter: String,
    pub paused: bool,
    /// The ack floor: every message below this offset is finished.
    pub floor: Offset,
    /// The number of unfinished messages: ready, in flight and scheduled.
    pub backlog: u64,
    /// The number of messages waiting for a consumer.
    pub ready: u64,
    /// The number of messages leased to consumers.
    pub in_flight: u64,
    /// The number of messages waiting for a delay or a retry backoff to pass.
    pub scheduled: u64,
    /// The number of dead letters from this subscription.
    pub dead: u64,
    pub consumers: u32,
    /// The age of the oldest ready message, in milliseconds.
    pub oldest_ready_ms: Option<u64>,
    /// When the next scheduled message becomes ready.
    pub next_due: Option<Timestamp>,
    /// Bytes of messages that are retained only because this subscription has not finished them.
    pub pinned_bytes: u64,
    /// The reason deliveries are blocked, if they are.
    pub stalled: Option<String>,
}

/// A dead letter: the original message and its failure history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterView {
    /// The offset in the dead-letter topic.
    pub offset: Offset,
    pub source_topic: String,
    /// The offset in the source topic.
    pub source_offset: Offset,
    pub subscription: String,
    pub reason: DeadReason,
    /// The application's code from the last nack or reject, or 0 for none.
    pub error_code: u32,
    /// The reason text from the last nack or reject.
    pub error: String,
    pub failures: u32,
    pub deliveries: u32,
    pub releases: u32,
    pub redrives: u32,
    pub published_at: Timestamp,
    pub first_attempt_at: Option<Timestamp>,
    pub dead_at: Timestamp,
    pub consumer: String,
    /// The last 10 failures, oldest first.
    pub history: Vec<HistoryView>,
    /// The encoded message as published, or empty if it is corrupt. Parse it with
    /// [`MessageView::split`](crate::MessageView::split).
    pub message: Bytes,
}

/// One failed attempt in a dead letter's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryView {
    pub at: Timestamp,
    pub duration_ms: u64,
    pub consumer: String,
    /// One of `nack`, `reject`, `processing_timeout` and `session_lost`.
    pub outcome: String,
    pub code: u32,
}

/// The progress of a redrive, in dead letters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedriveView {
    pub job: u64,
    pub total: u64,
    pub done: u64,
    pub finished: bool,
    pub cancelled: bool,
}

/// A message that was read from a topic without a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeekedMessage {
    pub offset: Offset,
    pub published_at: Timestamp,
    /// Headers added by the broker. Parse them with [`Headers::new`](crate::message::Headers::new).
    pub extra: Bytes,
    /// The encoded message as published, or empty if it is corrupt. Parse it with
    /// [`MessageView::split`](crate::MessageView::split).
    pub message: Bytes,
}

/// An API token's metadata, without the secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenView {
    pub name: String,
    pub created_at: Timestamp,
}

/// The broker's health and resource usage. Memory and disk figures are in bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusView {
    pub broker_version: String,
    pub store_id: [u8; 16],
    pub recovery_epoch: u32,
    pub ready: bool,
    /// Warnings: why the broker is not ready, or what needs attention.
    pub remarks: Vec<String>,
    pub now: Timestamp,
    pub uptime_ms: u64,
    pub topics: Vec<TopicView>,
    pub subscriptions: Vec<SubscriptionView>,
    pub connections: u32,
    pub log_bytes: u64,
    pub segments: u32,
    /// The index of the last entry appended to the log.
    pub appended: u64,
    /// The index of the last entry that would survive a power failure.
    pub durable: u64,
    /// The broker's resident memory in bytes, excluding mapped files. The memory budget applies to this figure.
    pub memory_used: u64,
    pub memory_budget: u64,
    pub disk_free: u64,
    pub disk_total: u64,
}
