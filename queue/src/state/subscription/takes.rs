//! The takes that still have leases, and what their leases have in common.
//!
//! A take is known by its record's timestamp, which is the `taken_at` of its leases. An entry outlives its last lease until
//! the next [`sweep`](Takes::sweep), so that the rules for an ended lease can still read it.

use std::collections::BTreeMap;

use millpond_protocol::Timestamp;
use serde::{Deserialize, Serialize};

/// The facts of one take. They are kept from `Level::Accounting` on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Take {
    pub consumer: Option<String>,
    pub lease_ms: u64,
    pub scope: TakeScope,
}

/// The messages that may be lost together with a take's. The first two variants have the bytes of a released flag.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TakeScope {
    /// It leased one message.
    Single,
    /// It leased several.
    Batch,
    /// Its worker runs the messages of other takes too, and at most one suspect.
    Worker,
}

#[derive(Clone, Debug, Default)]
pub struct Takes {
    all: BTreeMap<Timestamp, Entry>,
    /// The takes that have been without a run since the last sweep.
    idle: Vec<Timestamp>,
}

#[derive(Clone, Debug)]
struct Entry {
    take: Take,
    /// The number of its lease runs.
    runs: usize,
    /// The worker that has sent it. Volatile: only the broker that has served the take knows it.
    instance: Option<u32>,
}

impl Takes {
    /// Adds a take. Call it before its leases are inserted.
    pub fn insert(&mut self, at: Timestamp, take: Take) {
        self.all.insert(at, Entry { take, runs: 0, instance: None });
        self.idle.push(at);
    }

    pub fn set_instance(&mut self, at: Timestamp, instance: Option<u32>) {
        if let Some(entry) = self.all.get_mut(&at) {
            entry.instance = instance;
        }
    }

    pub(super) fn add_run(&mut self, at: Timestamp) {
        if let Some(Entry { runs, .. }) = self.all.get_mut(&at) {
            *runs += 1;
        }
    }

    pub(super) fn remove_run(&mut self, at: Timestamp) {
        if let Some(Entry { runs, .. }) = self.all.get_mut(&at) {
            *runs -= 1;
            self.idle.extend((*runs == 0).then_some(at));
        }
    }

    /// Removes the takes that have no lease left.
    pub fn sweep(&mut self) {
        for at in std::mem::take(&mut self.idle) {
            if self.all.get(&at).is_some_and(|entry| entry.runs == 0) {
                self.all.remove(&at);
            }
        }
    }

    pub fn get(&self, at: Timestamp) -> Option<&Take> {
        self.all.get(&at).map(|entry| &entry.take)
    }

    pub fn instance(&self, at: Timestamp) -> Option<u32> {
        self.all.get(&at)?.instance
    }

    /// Returns the takes that have leases, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (Timestamp, &Take)> {
        let held = self.all.iter().filter(|(_, entry)| entry.runs > 0);
        held.map(|(at, entry)| (*at, &entry.take))
    }
}
