//! The results of a subscription's latest ack-and-publish requests, so that a resent request gets its first result.
//!
//! They belong to the subscription because takes have no session, and a session may end before its request is resent.
//!
//! Invariants: `by_offset` and `by_time` hold the same requests, and at most `ACK_RESULTS_KEPT_MAX` of them.

use millpond_protocol::ack_and_publish::OutputRun;
use millpond_protocol::{Delivery, SessionId, Timestamp, TopicId};
use serde::{Deserialize, Serialize};

use crate::limits::ACK_RESULTS_KEPT_MAX;
use crate::table::codec::{Decoder, Encoder};
use crate::table::{Owner, Row, Store, Table, TableId, owns_tables};

#[derive(Debug)]
pub struct AckResults {
    /// Keyed by the offset of the message that the request finished.
    by_offset: Table<u64, AckResult>,
    by_time: Table<(Timestamp, u64), ()>,
}

owns_tables!(AckResults: by_offset, by_time);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AckResult {
    pub holder: SessionId,
    pub delivery: Delivery,
    pub at: Timestamp,
    pub runs: Vec<OutputRun>,
}

/// The full topic that has last refused a request of a subscription. Volatile. See `admit/overshoot.rs`.
#[derive(Copy, Clone, Debug)]
pub struct AwaitedRoom {
    pub topic: TopicId,
    pub at: Timestamp,
    /// The outputs could not even overshoot.
    pub is_at_bound: bool,
}

impl AckResults {
    /// Creates the owner's tables 20 and 21.
    pub fn new(owner: Owner, store: &Store) -> Self {
        Self {
            by_offset: Table::new(TableId(owner, 20), store),
            by_time: Table::new(TableId(owner, 21), store),
        }
    }

    /// Adds a request, in place of the oldest if there are too many.
    pub fn insert(&mut self, offset: u64, done: AckResult) {
        // A seek lets the same message be finished again.
        if let Some(earlier) = self.by_offset.remove(offset) {
            self.by_time.remove((earlier.at, offset));
        }
        if self.is_full()
            && let Some(oldest) = self.by_time.first_in(..)
        {
            self.by_time.remove(oldest);
            self.by_offset.remove(oldest.1);
        }
        self.by_time.insert_new((done.at, offset), ());
        self.by_offset.insert_new(offset, done);
    }

    pub fn get(&self, offset: u64) -> Option<AckResult> {
        self.by_offset.get(offset).map(|done| done.into_owned())
    }

    /// Returns whether a request has finished a message at or after this offset.
    pub fn has_any_from(&self, offset: u64) -> bool {
        self.by_offset.first_in(offset..).is_some()
    }

    /// Returns whether older requests may have been forgotten.
    pub fn is_full(&self) -> bool {
        self.by_offset.len() >= ACK_RESULTS_KEPT_MAX
    }
}

impl Row for AckResult {
    const PARTITION_ROWS: usize = 1_024;

    fn encode(&self, out: &mut Vec<u8>) {
        out.value(self);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        input.value()
    }

    fn heap_bytes(&self) -> usize {
        size_of_val(&*self.runs)
    }
}
