//! The records of timed leases, which have an absolute deadline and belong to no session.
//!
//! They serve clients that make one request at a time, such as those of the HTTP APIs. A client *takes* messages, and
//! later settles each by its offset and delivery number. Unlike a session's delivery, a take is reported only once its
//! record is durable, so its deadline survives a restart.

use millpond_protocol::control::{LeaseName, Outcome, RejectKind};
use millpond_protocol::{SessionId, SubscriptionId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::record::{HistoryItem, LeaseRange, Overdue, SettleEntry};

/// The rules that a timed lease follows.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseKind {
    /// A lease that runs out is a failed attempt, and only the current lease can settle a leased message.
    Native,
    /// A visibility timeout. When it runs out the message is ready at once, and an earlier take may still delete it.
    Visibility,
}

impl LeaseKind {
    /// Returns the reserved session id under which leases of this kind are stored. No session can have it, because its
    /// upper half would be a recovery epoch that is never reached.
    #[must_use]
    pub const fn holder(self) -> SessionId {
        match self {
            Self::Native => SessionId(u64::MAX),
            Self::Visibility => SessionId(u64::MAX - 1),
        }
    }

    /// Returns the kind of the leases that are stored under `holder`, or `None` for a real session.
    #[must_use]
    pub fn of(holder: SessionId) -> Option<Self> {
        let kinds = [Self::Native, Self::Visibility];
        kinds.into_iter().find(|kind| kind.holder() == holder)
    }
}

/// Leases messages until `lease_ms` after the record's timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeRecord {
    pub subscription: SubscriptionId,
    pub kind: LeaseKind,
    pub lease_ms: u64,
    pub ranges: Vec<LeaseRange>,
}

/// A client's decision about a message that it has taken, as the log stores it.
///
/// It is stored, so it cannot change. Requests use [`Settlement`](crate::Settlement).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoggedSettlement {
    /// Finishes a message under a native lease.
    Ack,
    /// Fails an attempt under a native lease. The message is retried after `delay_ms` or else the backoff.
    Nack { delay_ms: Option<u64>, code: u32, reason: String },
    /// Dead-letters a message under a native lease.
    Reject { kind: RejectKind, code: u32, reason: String },
    /// Ends a native lease without charging an attempt.
    Release { delay_ms: Option<u64> },
    /// Makes a native lease end `lease_ms` from now. `None` renews it for the length of its take, and never shortens it.
    Extend { lease_ms: Option<u64> },
    /// Finishes a message under a visibility timeout, even if that has run out.
    Delete,
    /// Makes a visibility timeout end `ms` from now.
    Hide { ms: u64 },
    /// Ends a lease of either kind whose message was never started. The delivery is not counted.
    GiveBack,
    /// Ends any lease, also a session's, whose message the broker cannot read. The delivery is not counted, and the
    /// message is due after `delay_ms`. Only from `Level::Holds` on.
    SetAside { delay_ms: u64 },
}

/// One settlement of a timed lease. [`Queue::settle_taken_record`](crate::Queue::settle_taken_record) fills in
/// `taken_at` and `history`, so that the record alone describes why a dead letter failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakenSettlement {
    pub lease: LeaseName,
    pub settlement: LoggedSettlement,
    pub taken_at: Option<Timestamp>,
    pub history: Vec<HistoryItem>,
}

impl TakenSettlement {
    /// Returns a nack, reject or release in the form that a session's settlement has.
    #[must_use]
    pub fn as_entry(&self) -> Option<SettleEntry> {
        let outcome = match self.settlement.clone() {
            LoggedSettlement::Nack { delay_ms, code, reason } => {
                Outcome::Nack { delay_ms, code, reason }
            }
            LoggedSettlement::Reject { kind, code, reason } => {
                Outcome::Reject { kind, code, reason }
            }
            LoggedSettlement::Release { delay_ms } => Outcome::Release { delay_ms },
            _ => return None,
        };
        Some(SettleEntry {
            lease: self.lease,
            outcome,
            begun_at: self.taken_at,
            history: self.history.clone(),
        })
    }
}

/// Settles timed leases. Each item is accepted or refused on its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettleTakenRecord {
    pub subscription: SubscriptionId,
    pub items: Vec<TakenSettlement>,
}

/// Ends the timed leases whose deadline has passed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimedOutRecord {
    pub subscription: SubscriptionId,
    /// The leases that are charged a failed attempt. See [`FailureHistory::is_worker_lost`](crate::record::FailureHistory::is_worker_lost).
    pub failed: Vec<Overdue>,
    /// The leases whose messages are ready again at once.
    pub released: Vec<LeaseName>,
}
