//! The cause of a failed attempt, where its outcome does not tell it.

use super::explain::FailedAttempt;
use crate::wire::fields::named;

/// The error of an attempt whose worker has stopped renewing its lease. Stored failures are recognized by it, so it must
/// never change.
pub const WORKER_LOST_ERROR: &str =
    "the worker was lost while it ran the job: it was killed, frozen or disconnected";

named! {
    /// Why an attempt failed that its consumer has not settled.
    pub enum FailureCause {
        /// The consumer's session has ended, or the worker has stopped renewing the lease.
        WorkerLost = "worker_lost",
    }
}

impl FailureCause {
    /// Returns the cause of a failure that has this outcome and this error text.
    #[must_use]
    pub fn of(outcome: &str, error: &str) -> Option<Self> {
        // Only the broker gives a text to a `processing_timeout`.
        let is_lost = matches!(
            (outcome, error),
            ("session_lost", _) | ("processing_timeout", WORKER_LOST_ERROR)
        );
        is_lost.then_some(Self::WorkerLost)
    }
}

impl FailedAttempt {
    /// Returns its cause, if that is neither a settlement nor a timeout.
    #[must_use]
    pub fn cause(&self) -> Option<FailureCause> {
        FailureCause::of(&self.outcome, &self.error)
    }
}
