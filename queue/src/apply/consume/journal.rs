//! Writes the journal of what happens to delivered messages.

use std::ops::Range;

use millpond_protocol::SubscriptionId;

use crate::queue::Queue;
use crate::state::volatile::journal::{JournalEntry, JournalEvent};

/// Maximum number of entries between two calls of [`Queue::take_journal`]. Each takes about 130 bytes and its error.
const ENTRIES_MAX: usize = 65_536;

impl Queue {
    /// Adds an entry. `describe` is called only while the journal is on.
    #[inline]
    pub(crate) fn add_to_journal(
        &mut self,
        subscription: SubscriptionId,
        offsets: Range<u64>,
        describe: impl FnOnce(&Self) -> JournalEvent,
    ) {
        if !self.stats.journal.is_on {
            return;
        }
        if self.stats.journal.entries.len() >= ENTRIES_MAX {
            self.stats.journal.missed += 1;
            return;
        }
        let entry = JournalEntry { subscription, offsets, at: self.last, kind: describe(self) };
        self.stats.journal.entries.push(entry);
    }
}
