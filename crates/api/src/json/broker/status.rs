//! The status of a broker, with what holds the disk space of its log, and the problems of its subscriptions.

use millpond_protocol::call;
use millpond_protocol::control::StatusView;
use serde::Serialize;

use super::attention::QueueProblem;
use crate::json::{Broker, Subscription, Topic};

/// A broker with its topics and subscriptions.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Status<'a> {
    #[serde(flatten)]
    broker: Broker<'a>,
    topics: Vec<Topic<'a>>,
    subscriptions: Vec<Subscription<'a>>,
    log_space: LogSpace,
    /// The size of the data directory, in bytes.
    directory_bytes: u64,
    /// In a cluster, the free space that a member needs to receive a copy of the log, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    copy_bytes: Option<u64>,
    /// The problems of the subscriptions and their tasks, most urgent first. The list ends after about 1 MiB.
    problems: Vec<QueueProblem<'a>>,
    /// The number of problems, including any beyond that limit.
    problems_total: u64,
}

/// The uses of disk space, in bytes. The estimates `recent`, `unfinished`, `retained`, `failed` and `unused` add up to
/// `log.bytes`. With `results`, `snapshots`, `spare`, `reserve` and `other`, they add up to `directory_bytes`.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct LogSpace {
    /// The newest part of the log, which cannot be compacted yet.
    recent: u64,
    /// Older messages that a subscription has not finished.
    unfinished: u64,
    /// Older messages that are kept for their topic's retention or history.
    retained: u64,
    /// Older dead letters, redriven messages and the errors of failed attempts.
    failed: u64,
    /// Space that compaction has not freed yet.
    unused: u64,
    /// Results and stack traces, which both retained snapshots have.
    results: u64,
    /// The rest of the snapshots.
    snapshots: u64,
    /// Space that is preallocated for the log.
    spare: u64,
    /// The disk reserve.
    reserve: u64,
    /// All other files in the data directory, such as the audit log.
    other: u64,
    /// The bytes appended since the broker started.
    appended: u64,
    /// The bytes that compaction has written since the broker started.
    compacted: u64,
    /// The finished messages that the token's topics keep for their history, and their results. An estimate.
    history: u64,
    /// The topics with the largest parts of that, largest first.
    largest_histories: Vec<HistorySize>,
}

/// The estimated size of the finished messages that a topic keeps for its history.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct HistorySize {
    topic: String,
    bytes: u64,
}

impl<'a> Status<'a> {
    /// Joins the replies.
    #[must_use]
    pub fn new(
        view: &'a StatusView,
        space: &call::LogSpace,
        problems: &'a call::ProblemList,
    ) -> Self {
        let history =
            |size: &call::HistorySize| HistorySize { topic: size.topic.clone(), bytes: size.bytes };
        Self {
            directory_bytes: space.directory_bytes(),
            copy_bytes: (space.copy_bytes > 0).then_some(space.copy_bytes),
            broker: view.into(),
            topics: view.topics.iter().map(Topic::from).collect(),
            subscriptions: view.subscriptions.iter().map(Subscription::from).collect(),
            problems: problems.problems.iter().map(Into::into).collect(),
            problems_total: problems.total,
            log_space: LogSpace {
                recent: space.recent_bytes,
                unfinished: space.unfinished_bytes,
                retained: space.retained_bytes,
                failed: space.failed_bytes,
                unused: space.unused_bytes,
                results: space.result_bytes,
                snapshots: space.snapshot_bytes,
                spare: space.spare_bytes,
                reserve: space.reserve_bytes,
                other: space.other_bytes,
                appended: space.appended_bytes,
                compacted: space.compacted_bytes,
                history: space.history_bytes,
                largest_histories: space.largest_histories.iter().map(history).collect(),
            },
        }
    }
}
