//! The figures that the queue collects for metrics, statistics and traces. No rule decides by them.

use millpond_protocol::Timestamp;

use crate::record::SlotCounts;
use crate::state::volatile::counters::Counters;
use crate::state::volatile::drops::Drops;
use crate::state::volatile::journal::Journal;

#[derive(Debug, Default)]
pub struct Stats {
    pub counters: Counters,
    /// The time of the first record since this state was built or its counters were reset.
    pub counted_since: Option<Timestamp>,
    /// The slots of all schedules since the counters were reset.
    pub slot_counts: SlotCounts,
    pub drops: Drops,
    pub journal: Journal,
    /// Whether a collection of statistics has begun since this state was built.
    pub was_collected: bool,
}

impl Stats {
    /// Resets every count except that of lost messages.
    pub fn reset_counters(&mut self) {
        self.counters = Counters { lost: self.counters.lost, ..Counters::default() };
        self.counted_since = None;
        self.slot_counts = SlotCounts::default();
        self.drops = Drops::default();
    }
}
