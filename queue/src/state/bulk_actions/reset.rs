//! The *resets*: seeks, purges and deletions that have begun and still have steps to take.
//!
//! Invariants: of a topic's operations only the oldest has progress, and `low <= turn <= high` in that.

use std::collections::BTreeMap;

use millpond_protocol::{SubscriptionId, Timestamp, TopicId};
use serde::{Deserialize, Serialize};

use crate::record::BulkOperation;

/// Maximum number of operations that run or wait at once.
pub const RESETS_MAX: usize = 1_024;

/// Keyed by the timestamp of the `Begin` record.
pub type Resets = BTreeMap<Timestamp, Reset>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reset {
    pub operation: BulkOperation,
    pub topic: TopicId,
    /// `None` while it waits for an earlier operation on its topic.
    pub progress: Option<Progress>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub action: Action,
    /// The subscriptions that deliver and sort nothing until the end.
    pub held: Vec<SubscriptionId>,
    /// The offsets in `low..high` are still to do. First `low` rises to `turn`, and then `high` falls to it.
    pub low: u64,
    pub turn: u64,
    pub high: u64,
}

/// The effect of the steps on the messages.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// A seek below `Level::Causes`, which skips those below the turn and starts all others afresh.
    Rebuild(SubscriptionId),
    /// Removes them from the topic. `count` is the number to report.
    Purge { count: u64 },
    /// Drops a subscription's retries, which pin records and bodies.
    Abandon(SubscriptionId),
    /// Skips those below the turn, and replays finished ones from there on.
    Seek(SubscriptionId),
}

impl Progress {
    /// Returns the offset from which the held subscriptions need the topic's messages, finished or not.
    pub fn needed_from(&self) -> u64 {
        match self.action {
            Action::Seek(_) | Action::Rebuild(_) => self.turn,
            Action::Purge { .. } | Action::Abandon(_) => u64::MAX,
        }
    }
}
