//! Feature levels: the switch between the released rules of `apply` and their successors.
//!
//! A `Level` record raises the level, so replay applies every record by the rules that were in force when it was logged.
//! Invariant: at a given level, outcomes and snapshot bytes are those of the release that introduced it. That is what lets
//! members of two releases share a cluster.
//!
//! A leader raises a lower level to [`Level::Holds`] before it serves. So admission, dispatch, plans and previews assume
//! that level. Below it a queue only applies records, writes snapshots and answers simple views.

/// A set of rules. Each level includes the ones before it.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Level {
    /// The rules of data formats 1 to 7.
    First = 1,
    /// The rules of data format 8: subscriptions keep a ledger, and no message is removed unless someone asked for it.
    Accounting = 2,
    /// The rules of data format 9: a message is deleted only for a cause, and a seek keeps the state of other messages.
    Causes = 3,
    /// The rules of data format 10: a queue knows the task of each job.
    Tasks = 4,
    /// The rules of data format 11.
    Outages = 5,
    /// The rules of data format 12: only a failure makes a dead letter.
    Failures = 6,
    /// The rules of data format 13: a job's wait counts towards its `outage_max` while its task is held.
    Holds = 7,
    /// The rules of data format 14: a job that succeeds replaces the older debounced jobs of its key. A confirmed purge
    /// checks its count when it is applied, a topic forgets the finished messages of a deleted subscription, and a
    /// limit per key finds the keys of cancelled handlers.
    Successors = 8,
}

impl Level {
    /// The highest level that this version can apply.
    pub const NEWEST: Self = Self::Successors;

    /// Returns the highest known level that `number` includes.
    pub(crate) const fn at(number: u32) -> Self {
        match number {
            ..=1 => Self::First,
            2 => Self::Accounting,
            3 => Self::Causes,
            4 => Self::Tasks,
            5 => Self::Outages,
            6 => Self::Failures,
            7 => Self::Holds,
            8.. => Self::Successors,
        }
    }

    /// Returns the number by which logs, snapshots and cluster members name this level.
    #[must_use]
    pub const fn number(self) -> u32 {
        self as u32
    }
}

const _: () = assert!(Level::at(u32::MAX).number() == Level::NEWEST.number());
