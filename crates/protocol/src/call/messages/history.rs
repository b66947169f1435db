//! The history of finished messages, which is kept for as long as their topic retains them.

use bytes::Bytes;

use super::explain::{FailedAttempt, OutageFailures, WaitReason};
use crate::basics::ids::{Offset, Timestamp};
use crate::wire::fields::{named, tagged};

named! {
    /// How a message was finished in a subscription.
    pub enum MessageOutcome {
        /// A consumer acknowledged it.
        Acked = "acked",
        /// An operator cancelled it.
        Cancelled = "cancelled",
        /// It did not match the subscription's filter.
        Filtered = "filtered",
        /// It outlived its TTL or max age, in a subscription that makes no dead letter of that.
        Expired = "expired",
        /// The topic's limit evicted it without a dead letter.
        Dropped = "dropped",
        /// An operator purged it.
        Purged = "purged",
        /// A seek passed it, or a move task, a redrive or a resend took it away.
        Skipped = "skipped",
        /// It was dead-lettered or parked. The dead letter may have been removed since.
        Dead = "dead",
    }
    added {
        /// A newer message with its coalesce key replaced it.
        Replaced = "replaced",
    }
}

tagged! {
    /// How a message had finished before a redrive, a seek or an operator made it unfinished again.
    #[non_exhaustive]
    pub struct EarlierOutcome {
        1 => outcome: MessageOutcome,
        2 => at: Timestamp,
        /// The consumer or the token behind it, unless the broker decided it.
        3 => by: Option<String>,
        /// The failures that led up to it, oldest first.
        4 => history: Vec<FailedAttempt>,
    }
}

tagged! {
    /// Lists the finished messages of a queue subscription that its topic still stores, by falling offset.
    pub struct ListFinished {
        1 => topic: String,
        2 => subscription: String,
        /// Only the messages with this outcome.
        3 => outcome: Option<MessageOutcome>,
        /// Only the messages below this offset.
        4 => before: Option<Offset>,
        /// From 1 to 1,000.
        5 => limit: u32,
    }
}

tagged! {
    /// Like [`ListFinished`], but lists only the jobs of one task.
    #[non_exhaustive]
    pub struct ListFinishedJobs {
        1 => of: ListFinished,
        2 => task: String,
        /// Only the jobs that were last finished at or after this time.
        3 => since: Option<Timestamp>,
        /// Only those that were last finished before this time.
        4 => until: Option<Timestamp>,
    }
}

impl ListFinishedJobs {
    /// Narrows a listing to one task.
    #[must_use]
    pub fn new(of: ListFinished, task: impl Into<String>) -> Self {
        Self { of, task: task.into(), ..Self::default() }
    }
}

tagged! {
    /// The reply to [`ListFinished`]. The search is limited, so it may be short or empty although more follow.
    #[non_exhaustive]
    pub struct FinishedPage {
        1 => messages: Vec<FinishedMessage>,
        /// The `before` of the next page, unless this is the last one.
        2 => next: Option<Offset>,
        /// Why the subscription keeps no history, if it keeps none.
        3 => no_history: Option<WaitReason>,
    }
}

tagged! {
    /// A finished message.
    #[non_exhaustive]
    pub struct FinishedMessage {
        1 => offset: Offset,
        2 => outcome: MessageOutcome,
        3 => finished_at: Timestamp,
        /// The consumer or the token behind the outcome, unless the broker decided it.
        4 => finished_by: Option<String>,
        5 => failures: u32,
        /// The text of its last failure, at most 256 bytes.
        6 => error: String,
        /// `None` if the stored message is corrupt.
        7 => published_at: Option<Timestamp>,
        /// The encoded message, or empty if it is corrupt. Parse it with [`MessageView::split`](crate::MessageView::split).
        8 => message: Bytes,
        /// The UUID that consumers see.
        9 => id: String,
        /// The failures that cost it no attempt.
        10 => outage_failures: Option<OutageFailures>,
    }
}

tagged! {
    /// Removes finished messages from a queue subscription's history, by rising offset. One call examines a limited
    /// number, so repeat it until its reply has no `next`.
    #[non_exhaustive]
    pub struct PurgeFinished {
        1 => topic: String,
        2 => subscription: String,
        /// Only the messages with one of these outcomes. At least one is required, and `Purged` and `Dropped` are
        /// refused. `Dead` selects only the messages that have no dead letter any more.
        3 => outcomes: Vec<MessageOutcome>,
        /// Only the jobs of these tasks, at most 1,000. An empty list selects nothing.
        4 => tasks: Option<Vec<String>>,
        /// Only the messages that were finished before this time.
        5 => finished_before: Option<Timestamp>,
        /// The maximum number of messages to remove.
        6 => limit: Option<u64>,
        7 => from: Offset,
        /// Whether to only count the messages.
        8 => dry_run: bool,
        /// Only the messages that were finished at or after this time.
        9 => finished_since: Option<Timestamp>,
        /// Only the message at this offset.
        10 => offset: Option<Offset>,
    }
}

impl PurgeFinished {
    /// Returns a call that selects all messages with these outcomes. Set its other fields to narrow it.
    #[must_use]
    pub fn new(topic: &str, subscription: &str, outcomes: &[MessageOutcome]) -> Self {
        Self {
            topic: topic.to_owned(),
            subscription: subscription.to_owned(),
            outcomes: outcomes.to_vec(),
            ..Self::default()
        }
    }
}

tagged! {
    /// The reply to [`PurgeFinished`].
    #[non_exhaustive]
    pub struct FinishedPurged {
        /// The number of messages that this call has removed. It may be 0 although more follow.
        1 => count: u64,
        /// The `from` of the next call, unless all messages have been examined.
        2 => next: Option<Offset>,
        /// For a count: the `finished_before` that spares every message which finishes after it. Brokers before 0.7.0 do
        /// not report it.
        3 => finished_before: Option<Timestamp>,
    }
}
