//! Tells a rollback from an old worker during a deployment.
//!
//! Running programs repeat their declarations. One that differs from the remembered declaration begins a *contest*, and
//! one that agrees ends it. A contest that lasts is won. Nothing here is logged: a restart or a failover begins every
//! contest afresh, which can delay a rollback but never undo a deployment.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use millpond_protocol::Timestamp;
use parking_lot::Mutex;

use super::merge::Declarer;
use crate::shard::admin::declared::Name;

/// The interval at which programs repeat their declarations.
pub const REPEAT_MS: u64 = 15_000;
/// The length of a contest. The other side may miss two repeats.
pub const QUIET_MS: u64 = 3 * REPEAT_MS;
/// The number of contests at once, each of 24 bytes. At the limit, all begin afresh.
const CONTESTS_MAX: usize = 16_384;

#[derive(Default)]
pub struct Contests {
    /// By the hash of the object's name and the setting.
    open: Mutex<HashMap<u64, Contest>>,
    hasher: RandomState,
}

struct Contest {
    began: Timestamp,
    last: Timestamp,
}

impl Contests {
    /// Begins or continues the contest for a setting, and returns whether it is won.
    pub(super) fn contest(
        &self,
        name: &Name,
        setting: &str,
        declarer: &Declarer,
        now: Timestamp,
    ) -> bool {
        let mut open = self.open.lock();
        if open.len() >= CONTESTS_MAX {
            open.clear();
        }
        let key = self.hasher.hash_one((name, setting));
        let contest = open.entry(key).or_insert(Contest {
            began: now,
            last: now,
        });
        // If this worker could not reach the broker, the others may not have either. A sender repeats only as it sends.
        if declarer.is_worker() && now > contest.last.plus_ms(2 * REPEAT_MS) {
            contest.began = now;
        }
        contest.last = now;
        now >= contest.began.plus_ms(QUIET_MS)
    }

    pub(super) fn end(&self, name: &Name, setting: &str) {
        self.open
            .lock()
            .remove(&self.hasher.hash_one((name, setting)));
    }
}
