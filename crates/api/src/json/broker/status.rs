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
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "LogSpace"))]
    log_space: Option<LogSpace>,
    /// The size of the data directory, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    directory_bytes: Option<u64>,
    /// In a cluster, the free space that a member needs to receive a copy of the log, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    copy_bytes: Option<u64>,
    /// The problems of the subscriptions and their tasks, most urgent first. The list ends after about 1 MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<QueueProblem<'a>>"))]
    problems: Option<Vec<QueueProblem<'a>>>,
    /// The number of problems, including any beyond that limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    problems_total: Option<u64>,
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
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    results: Option<u64>,
    /// The rest of the snapshots.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    snapshots: Option<u64>,
    /// Space that is preallocated for the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    spare: Option<u64>,
    /// The disk reserve.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    reserve: Option<u64>,
    /// All other files in the data directory, such as the audit log.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u64"))]
    other: Option<u64>,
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
    /// Joins the replies. A broker before version 0.3.0 has no `space`, and one before 0.4.0 no `problems`.
    #[must_use]
    pub fn new(
        view: &'a StatusView,
        space: Option<&call::LogSpace>,
        problems: Option<&'a call::ProblemList>,
    ) -> Self {
        // An older broker counts only its log.
        let whole = space.filter(|space| space.directory_bytes() > space.log_bytes());
        Self {
            directory_bytes: whole.map(call::LogSpace::directory_bytes),
            copy_bytes: whole.map(|it| it.copy_bytes).filter(|bytes| *bytes > 0),
            broker: view.into(),
            topics: view.topics.iter().map(Topic::from).collect(),
            subscriptions: view.subscriptions.iter().map(Subscription::from).collect(),
            problems: problems.map(|list| list.problems.iter().map(Into::into).collect()),
            problems_total: problems.map(|list| list.total),
            log_space: space.map(|space| LogSpace {
                recent: space.recent_bytes,
                unfinished: space.unfinished_bytes,
                retained: space.retained_bytes,
                failed: space.failed_bytes,
                unused: space.unused_bytes,
                results: whole.map(|it| it.result_bytes),
                snapshots: whole.map(|it| it.snapshot_bytes),
                spare: whole.map(|it| it.spare_bytes),
                reserve: whole.map(|it| it.reserve_bytes),
                other: whole.map(|it| it.other_bytes),
                appended: space.appended_bytes,
                compacted: space.compacted_bytes,
                history: space.history_bytes,
                largest_histories: Vec::from_iter(
                    space
                        .largest_histories
                        .iter()
                        .map(|size| HistorySize { topic: size.topic.clone(), bytes: size.bytes }),
                ),
            }),
        }
    }
}
