//! The identity under which each message was stored.
//!
//! A copy of a log that is put back gives the original's later offsets to other messages, and cannot know that it does.
//! So every start logs a new random identity, which is part of the IDs of the messages that follow. A *run* is a range of
//! a topic's offsets with the same identity. A start ends the run of each topic that has grown, so a publish changes
//! nothing here, and a start without traffic adds no run.
//!
//! From `Level::Holds` on, the entries of the log have identities too. They show whether a backup is of this log, or of
//! a copy that has since gone another way, even when those entries have been reclaimed.
//!
//! Invariant: the identity of a message never changes while the message is kept.

use std::collections::VecDeque;

use millpond_protocol::{LogIndex, Offset, Timestamp, TopicId};
use serde::{Deserialize, Serialize};

use crate::record::{Identity, IdentityRecord};
use crate::table::codec::{Decoder, Encoder};
use crate::table::{Owner, Row, Store, Table, TableId, owns_tables};

/// The number of starts for which unused identities are remembered, and the number of former store IDs. Replaying a log
/// depends on this value.
pub const RECENT_MAX: usize = 64;
/// The number of starts for which the identities of entries are remembered. A crash loop that restarts every second
/// reaches it after 12 days, with about 20 MB of rows. Replaying a log depends on this value.
const ENTRY_RUNS_MAX: u64 = 1 << 20;

#[derive(Debug)]
pub struct Identities {
    /// `None` until the first `Identity` record. Until then, all messages have the identity of the store.
    pub head: Option<Head>,
    /// The runs that have ended, by their last offset. Each begins after the one before it.
    pub runs: Table<(TopicId, Offset), Run>,
    /// The same for the entries of the log, by their last index.
    entry_runs: Table<u64, Run>,
    /// Volatile: the identity of the log's store ID, which a restore changes while no broker runs.
    pub store: Identity,
}

owns_tables!(Identities: runs, entry_runs);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The number of identities that have begun.
    pub count: u64,
    /// The newest of them, oldest first. The last is the current one.
    recent: VecDeque<Identity>,
    /// The store of the last record.
    pub store: Identity,
    /// The stores before it, each with the `count` at which it was found replaced.
    former_stores: VecDeque<(Identity, u64)>,
    /// The first offset of the run at which the search for unused runs continues.
    pub cursor: (TopicId, Offset),
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Run {
    pub identity: Identity,
    /// The `count` of the identity that ended it.
    pub ended_by: u64,
    pub ended_at: Timestamp,
}

impl Identities {
    pub fn new(store: &Store) -> Self {
        Self {
            head: None,
            runs: Table::new(TableId(Owner::Queue, 4), store),
            entry_runs: Table::new(TableId(Owner::Queue, 30), store),
            store: Identity::default(),
        }
    }

    /// Makes an identity the current one, and returns the row for the runs that this ends.
    pub fn begin(&mut self, record: IdentityRecord, now: Timestamp) -> Run {
        let previous = self.current().unwrap_or(record.store);
        let head = self.head.get_or_insert_with(|| Head { store: record.store, ..Head::default() });
        head.count += 1;
        push_recent(&mut head.recent, record.identity);
        if head.store != record.store {
            push_recent(&mut head.former_stores, (head.store, head.count));
            head.store = record.store;
        }
        Run { identity: previous, ended_by: head.count, ended_at: now }
    }

    /// Ends the run of the entries before `next`, unless an earlier record of that entry has done so.
    pub fn end_entry_run(&mut self, next: LogIndex, run: Run) {
        let last = next.0.saturating_sub(1);
        if self.entry_runs.first_in(last..).is_none() {
            self.entry_runs.insert_new(last, run);
        }
        if self.entry_runs.len() > ENTRY_RUNS_MAX {
            self.entry_runs.pop_first_in(..);
        }
    }

    /// Returns the identity that was the current one after an entry.
    pub fn of_entry(&self, index: LogIndex) -> Option<Identity> {
        let ended = self.entry_runs.range(index.0..).next();
        ended.map(|(_, run)| run.identity).or(self.current())
    }

    pub fn current(&self) -> Option<Identity> {
        self.head.as_ref()?.recent.back().copied()
    }

    /// Returns whether this is the identity of one of the last starts of this log.
    pub fn is_recent(&self, identity: Identity) -> bool {
        let head = self.head.as_ref();
        head.is_some_and(|head| head.recent.contains(&identity))
    }

    /// Returns whether this may be the identity of a store that the log had before its present one.
    pub fn may_be_former_store(&self, store: Identity) -> bool {
        let is_logged = |head: &Head| {
            head.store == store || head.former_stores.iter().any(|former| former.0 == store)
        };
        self.store != store && self.head.as_ref().is_none_or(is_logged)
    }

    /// Returns the `count` of the identity with which the store's ID last changed.
    pub fn store_replaced_by(&self) -> Option<u64> {
        Some(self.head.as_ref()?.former_stores.back()?.1)
    }

    /// Returns the run of a message with its last offset, unless the message has the current identity.
    pub fn run_of(&self, (topic, offset): (TopicId, Offset)) -> Option<(Offset, Run)> {
        if self.runs.is_empty() {
            return None;
        }
        let rest = (topic, offset)..=(topic, Offset(u64::MAX));
        let ((_, last), run) = self.runs.range(rest).next()?;
        Some((last, *run))
    }

    /// Returns the identity of a message, and the last offset that has it too.
    pub fn of(&self, place: (TopicId, Offset)) -> (Identity, Offset) {
        match self.run_of(place) {
            Some((last, run)) => (run.identity, last),
            None => (self.current().unwrap_or(self.store), Offset(u64::MAX)),
        }
    }

    /// Returns whether an ID with this identity names the message at `place`.
    ///
    /// The Rust client of 0.3.0 computes IDs from the store ID. So that names every message, and a former one names
    /// the messages that the log had when it lost that ID.
    pub fn names(&self, identity: Identity, place: (TopicId, Offset)) -> bool {
        if identity == self.store {
            return true;
        }
        let Some((_, run)) = self.run_of(place) else {
            return Some(identity) == self.current();
        };
        let mut former = self.head.iter().flat_map(|head| &head.former_stores);
        identity == run.identity
            || former.any(|&(store, replaced_by)| store == identity && run.ended_by <= replaced_by)
    }
}

fn push_recent<T>(list: &mut VecDeque<T>, item: T) {
    if list.len() >= RECENT_MAX {
        list.pop_front();
    }
    list.push_back(item);
}

impl Row for Run {
    const PARTITION_ROWS: usize = 512;

    fn encode(&self, out: &mut Vec<u8>) {
        out.fixed(self.ended_at.0);
        out.number(self.ended_by);
        out.number(self.identity.0);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        Some(Self {
            ended_at: Timestamp(input.fixed()?),
            ended_by: input.number()?,
            identity: Identity(input.number()?),
        })
    }
}
