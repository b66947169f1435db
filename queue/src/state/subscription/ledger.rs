//! A subscription's ledger: how many messages have entered it, and why the finished ones were finished.
//!
//! Invariant: `entered = unfinished + the sum over all causes`. The unfinished messages are counted from the offset sets,
//! and `entered` from the end of the topic, so a publish does not touch the ledger.

use millpond_protocol::Timestamp;
use millpond_protocol::call::MessageOutcome;
use serde::{Deserialize, Serialize};

/// Why a message is finished. Snapshots depend on the order of the variants.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// By a consumer's ack, or by its commit in stream mode.
    Acked,
    /// Also a message that is parked.
    DeadLettered,
    Cancelled,
    Filtered,
    /// Past its TTL or max age, in a subscription that makes no dead letter of that.
    Expired,
    /// Evicted by the topic's limit without a dead letter.
    Dropped,
    Purged,
    /// Passed by a seek, or taken away by a move task, a redrive or a resend.
    Skipped,
    /// The offset holds no message for this subscription, so it does not count as having entered.
    NotAddressed,
    /// By a newer message with its coalesce key. Only from `Level::Causes` on.
    Replaced,
}

impl Cause {
    pub(crate) const fn outcome(self) -> MessageOutcome {
        match self {
            Self::Acked => MessageOutcome::Acked,
            Self::DeadLettered => MessageOutcome::Dead,
            Self::Cancelled => MessageOutcome::Cancelled,
            Self::Replaced => MessageOutcome::Replaced,
            Self::Filtered => MessageOutcome::Filtered,
            Self::Expired => MessageOutcome::Expired,
            Self::Dropped => MessageOutcome::Dropped,
            Self::Purged => MessageOutcome::Purged,
            Self::Skipped | Self::NotAddressed => MessageOutcome::Skipped,
        }
    }
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub struct Ledger {
    /// When counting began. The messages that were unfinished then have entered.
    pub since: Timestamp,
    /// The number of messages that have entered, minus the topic's next offset. Wraps.
    entered_less_next: u64,
    /// Indexed by `Cause`.
    finished: [u64; Cause::NotAddressed as usize],
    /// Whether some finished offsets are not counted, because they were finished before they could enter.
    pub is_partial: bool,
    replaced: u64,
}

/// A ledger in a snapshot. Until a message is replaced, it has the bytes that it has in data format 8.
#[derive(Serialize, Deserialize)]
struct Stored(Timestamp, u64, [u64; Cause::NotAddressed as usize], Tail);

/// The first two variants are encoded like `is_partial` alone.
#[derive(Serialize, Deserialize)]
enum Tail {
    Whole,
    Partial,
    WithReplaced { is_partial: bool, replaced: u64 },
}

impl Ledger {
    /// Starts a ledger for a subscription with `unfinished` messages, whose topic ends at `next`.
    pub fn new(since: Timestamp, unfinished: u64, next: u64) -> Self {
        Self {
            since,
            entered_less_next: unfinished.wrapping_sub(next),
            finished: Default::default(),
            is_partial: false,
            replaced: 0,
        }
    }

    /// Counts finished messages that have become unfinished again.
    pub fn enter_again(&mut self, count: u64) {
        self.entered_less_next = self.entered_less_next.wrapping_add(count);
    }

    /// Counts the change in the number of unfinished messages that a seek below `Level::Causes` makes.
    pub fn count_replay(&mut self, before: u64, after: u64) {
        self.enter_again(after.saturating_sub(before));
        // A redriven message is finished again if its delay was cancelled for the whole topic while it was dead.
        self.count(Cause::Cancelled, before.saturating_sub(after));
    }

    pub fn count(&mut self, cause: Cause, count: u64) {
        match self.finished.get_mut(cause as usize) {
            Some(finished) => *finished = finished.wrapping_add(count),
            None if cause == Cause::Replaced => self.replaced = self.replaced.wrapping_add(count),
            None => {
                self.pass_over(count);
                self.is_partial |= count > 0;
            }
        }
    }

    /// Counts offsets that do not enter, and which the subscription remembers as foreign.
    pub fn pass_over(&mut self, count: u64) {
        self.entered_less_next = self.entered_less_next.wrapping_sub(count);
    }

    /// Returns the number of messages that have entered, if the topic ends at `next`.
    pub fn entered(&self, next: u64) -> u64 {
        next.wrapping_add(self.entered_less_next)
    }

    pub fn finished(&self, cause: Cause) -> u64 {
        match cause {
            Cause::Replaced => self.replaced,
            _ => self.finished.get(cause as usize).copied().unwrap_or(0),
        }
    }

    /// Returns whether the invariant holds.
    pub fn is_balanced(&self, unfinished: u64, next: u64) -> bool {
        let counts = self.finished.into_iter().chain([self.replaced]);
        self.entered(next) == counts.fold(unfinished, u64::wrapping_add)
    }
}

impl From<Ledger> for Stored {
    fn from(ledger: Ledger) -> Self {
        let tail = match (ledger.is_partial, ledger.replaced) {
            (false, 0) => Tail::Whole,
            (true, 0) => Tail::Partial,
            (is_partial, replaced) => Tail::WithReplaced { is_partial, replaced },
        };
        Self(ledger.since, ledger.entered_less_next, ledger.finished, tail)
    }
}

impl From<Stored> for Ledger {
    fn from(Stored(since, entered_less_next, finished, tail): Stored) -> Self {
        let (is_partial, replaced) = match tail {
            Tail::Whole => (false, 0),
            Tail::Partial => (true, 0),
            Tail::WithReplaced { is_partial, replaced } => (is_partial, replaced),
        };
        Self { since, entered_less_next, finished, is_partial, replaced }
    }
}
