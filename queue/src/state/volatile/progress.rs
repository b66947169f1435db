//! The progress that running jobs last reported. A restart or a failover loses it until their next renewals.
//!
//! An entry counts only while its lease is current. Nothing removes it at a settlement, which must cost no more for it.

use std::collections::BTreeMap;

use millpond_protocol::{SubscriptionId, Timestamp};

use crate::limits::ALL_PROGRESS_BYTES_MAX;

/// The memory of an entry apart from its text.
const ENTRY_BYTES: usize = 96;
/// The shortest time between two sweeps, in milliseconds.
const SWEEP_INTERVAL_MS: u64 = 1_000;

/// A message, and the time of the take that has it.
pub type Attempt = (SubscriptionId, u64, Timestamp);

#[derive(Debug, Default)]
pub struct Progress {
    entries: BTreeMap<Attempt, Box<str>>,
    bytes: usize,
    next_sweep_at: Timestamp,
}

impl Progress {
    /// Sets an attempt's progress. If there is no room, it has none.
    pub fn set(&mut self, attempt: Attempt, json: &str) {
        self.bytes -= self.entries.remove(&attempt).map_or(0, |old| weight(&old));
        if self.bytes + weight(json) <= ALL_PROGRESS_BYTES_MAX {
            self.bytes += weight(json);
            self.entries.insert(attempt, json.into());
        }
    }

    /// Drops the attempts that have ended, if half of the memory is in use and that has not been done lately.
    pub fn sweep(&mut self, now: Timestamp, is_running: impl Fn(Attempt) -> bool) {
        if self.bytes >= ALL_PROGRESS_BYTES_MAX / 2 && now >= self.next_sweep_at {
            self.next_sweep_at = now.plus_ms(SWEEP_INTERVAL_MS);
            self.entries.retain(|attempt, _| is_running(*attempt));
            self.bytes = self.entries.values().map(|json| weight(json)).sum();
        }
    }

    pub fn get(&self, attempt: Attempt) -> Option<&str> {
        self.entries.get(&attempt).map(|json| &**json)
    }
}

fn weight(json: &str) -> usize {
    ENTRY_BYTES + json.len()
}
