//! Feature levels: the switch between the released rules of `apply` and their successors.
//!
//! A `Level` record raises the level, so replay applies every record by the rules that were in force when it was logged.
//! Invariant: at a given level, outcomes and snapshot bytes are those of the release that introduced it. That is what lets
//! members of two releases share a cluster.

use crate::effect::Outcome;
use crate::queue::Queue;

/// A set of rules. Each level includes the ones before it.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Level {
    /// The rules of data formats 1 to 7.
    First = 1,
    /// The rules of data format 8: subscriptions keep a ledger, and no message is removed unless someone asked for it.
    Accounting = 2,
}

impl Level {
    /// The highest level that this version can apply.
    pub const NEWEST: Self = Self::Accounting;

    /// Returns the number by which logs, snapshots and cluster members name this level.
    #[must_use]
    pub const fn number(self) -> u32 {
        self as u32
    }
}

impl Queue {
    /// Returns the number of the feature level. It starts at 1 and never falls.
    #[must_use]
    pub fn level(&self) -> u32 {
        self.raised_level.unwrap_or(Level::First.number())
    }

    /// Returns whether the rules of `level` are in force.
    #[must_use]
    pub fn has_level(&self, level: Level) -> bool {
        self.level() >= level.number()
    }

    /// Returns the level whose rules are in force.
    pub(crate) fn rule_level(&self) -> Level {
        match self.has_level(Level::Accounting) {
            true => Level::Accounting,
            false => Level::First,
        }
    }

    /// Applies a `Level` record.
    pub(crate) fn raise_level(&mut self, level: u32) -> Outcome {
        let had_ledgers = self.has_level(Level::Accounting);
        if level > self.level() {
            self.raised_level = Some(level);
        }
        if !had_ledgers && self.has_level(Level::Accounting) {
            for id in Vec::from_iter(self.subscriptions.keys().copied()) {
                self.open_ledger(id);
            }
        }
        Outcome::Done
    }
}
