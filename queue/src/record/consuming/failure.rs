//! The failures of a message, as settlements and revoked leases carry them.

use millpond_protocol::Timestamp;
use millpond_protocol::control::{LeaseName, Outcome};
use serde::{Deserialize, Serialize};

/// A settlement other than an ack. It carries the message's failure history, so that this record alone describes why a
/// dead letter failed. [`Queue::enrich`](crate::Queue::enrich) fills in `begun_at` (when the handler started) and
/// `history`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettleEntry {
    pub lease: LeaseName,
    pub outcome: Outcome,
    pub begun_at: Option<Timestamp>,
    pub history: Vec<HistoryItem>,
}

/// A message's failures at the moment the broker revoked its lease. The failure that ended the lease is the last item
/// of `history`, and `begun_at` is when that attempt's handler started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureHistory {
    pub begun_at: Option<Timestamp>,
    pub history: Vec<HistoryItem>,
}

impl FailureHistory {
    /// Returns whether the last failure is the loss of a worker. That of a timed lease has the kind `SessionLost` only in its
    /// record. It is applied and shown as a `ProcessingTimeout` with a text, because programs know it by that outcome.
    #[must_use]
    pub fn is_worker_lost(&self) -> bool {
        let last = self.history.last();
        last.is_some_and(|item| item.outcome == FailureKind::SessionLost)
    }
}

/// One failure of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryItem {
    pub at: Timestamp,
    /// How long the handler ran; 0 if unknown.
    pub duration_ms: u64,
    pub consumer: String,
    pub outcome: FailureKind,
    /// The application's error code; 0 if there is none.
    pub code: u32,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FailureKind {
    Nack,
    Reject,
    ProcessingTimeout,
    SessionLost,
}

impl FailureKind {
    /// Every kind.
    pub const ALL: [Self; 4] =
        [Self::Nack, Self::Reject, Self::ProcessingTimeout, Self::SessionLost];

    /// Returns the name used in headers, JSON and metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Nack => "nack",
            Self::Reject => "reject",
            Self::ProcessingTimeout => "processing_timeout",
            Self::SessionLost => "session_lost",
        }
    }
}

/// The start time with which a release is logged if backpressure has refused its lease's ack-and-publish. The log has no
/// field for that, and a release has no other use for its start time. It needs `Level::Failures`.
pub(crate) const AWAITED_ROOM: Timestamp = Timestamp(0);
/// Likewise, the start time of a release whose worker could not run the job.
pub(crate) const MISFIT: Timestamp = Timestamp(1);
