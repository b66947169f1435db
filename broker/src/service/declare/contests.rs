//! Tells a rollback from an old worker during a deployment.
//!
//! Running programs repeat their declarations. A declaration that differs from the remembered one begins a *contest*, and
//! one that agrees with it ends the contest. If a contest lasts for `QUIET_MS`, the differing declaration wins. Nothing
//! here is logged: a restart or a failover restarts every contest, which can delay a rollback but never undo a deployment.
//!
//! The changes that have been refused are kept here too, so that a repeat does not try them again.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};

use millpond_protocol::Timestamp;
use parking_lot::Mutex;

use super::merge::Declarer;
use crate::shard::admin::declared::Name;

/// The interval at which programs repeat their declarations.
pub const REPEAT_MS: u64 = 15_000;
/// The length of a contest. It allows the programs with the remembered declaration to miss two repeats.
pub const QUIET_MS: u64 = 3 * REPEAT_MS;
/// The maximum number of open contests, each of which takes 24 bytes. At the limit, they all restart.
const CONTESTS_MAX: usize = 16_384;
/// The maximum number of refusals that are remembered. At the limit, they are all forgotten.
const REFUSALS_MAX: usize = 16_384;

#[derive(Default)]
pub struct Contests {
    /// The open contests, keyed by the hash of the object's name and the setting.
    open: Mutex<HashMap<u64, Contest>>,
    /// The hashes of the refused attempts.
    refusals: Mutex<HashSet<u64>>,
    hasher: RandomState,
}

struct Contest {
    began: Timestamp,
    last: Timestamp,
}

impl Contests {
    /// Begins or continues the contest for a setting, and returns whether the declarer has won it.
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
        let contest = open.entry(key).or_insert(Contest { began: now, last: now });
        // If this worker could not reach the broker, the others may have been cut off too, so the contest restarts. A gap
        // means nothing for a program that only sends, because it repeats its declaration only when it sends.
        if declarer.is_worker() && now > contest.last.plus_ms(2 * REPEAT_MS) {
            contest.began = now;
        }
        contest.last = now;
        now >= contest.began.plus_ms(QUIET_MS)
    }

    /// Remembers the description of some changes, and of the settings to which they could not be made.
    pub(super) fn note_refusal(&self, attempt: &str) {
        let mut refusals = self.refusals.lock();
        if refusals.len() >= REFUSALS_MAX {
            refusals.clear();
        }
        refusals.insert(self.hasher.hash_one(attempt));
    }

    pub(super) fn was_refused(&self, attempt: &str) -> bool {
        self.refusals.lock().contains(&self.hasher.hash_one(attempt))
    }

    pub(super) fn end(&self, name: &Name, setting: &str) {
        self.open.lock().remove(&self.hasher.hash_one((name, setting)));
    }
}
