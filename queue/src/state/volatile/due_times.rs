//! The earliest due time among a subscription's ready messages that once had a delay.
//!
//! Due times are in no order among the offsets, and an index of them would cost every delivery a write. So queries
//! remember what they have read, and read only the messages that are new to them, and the chunks that have lost their
//! earliest message.
//!
//! Invariant: for each chunk, `earliest` has the earliest of its messages in `examined`.

use std::collections::BTreeMap;

use millpond_protocol::Timestamp;

use crate::state::offsets::set::{CHUNK, OffsetSet};
use crate::table::Table;

/// The number of consecutive rows that could be read in the time of one search among them.
pub const SEARCH_COST: u64 = 8;

#[derive(Debug, Default)]
pub struct DueTimes {
    examined: OffsetSet,
    /// A due time and its offset, by the number of their chunk.
    earliest: BTreeMap<u64, (Timestamp, u64)>,
}

impl DueTimes {
    /// Returns the earliest due time among `ready`. It reads at least one new row; those that `budget` does not cover are
    /// left to the next call.
    pub fn earliest(
        &mut self,
        ready: &OffsetSet,
        due_times: &Table<u64, Timestamp>,
        budget: &mut u64,
    ) -> Option<Timestamp> {
        self.earliest.retain(|key, (_, offset)| {
            let is_ready = ready.contains(*offset);
            if !is_ready {
                self.examined.remove_range(key * CHUNK..(key + 1) * CHUNK);
            }
            is_ready
        });
        let mut new = OffsetSet::default();
        new.insert_difference(ready, &self.examined, ready.bounds());
        for run in new.runs() {
            let count = (run.end - run.start).min(*budget).max(1);
            for (offset, due) in due_times.range(run.start..run.start + count) {
                let earliest = self.earliest.entry(offset / CHUNK);
                let earliest = earliest.or_insert((*due, offset));
                // Of equal times it keeps the last, which is usually delivered last.
                if *due <= earliest.0 {
                    *earliest = (*due, offset);
                }
            }
            self.examined.insert_range(run.start, run.start + count);
            *budget = budget.saturating_sub(count + SEARCH_COST);
            if *budget == 0 {
                break;
            }
        }
        self.earliest.values().map(|(due, _)| *due).min()
    }
}
