//! The due times of a topic's delayed messages. Each has one entry, however many subscriptions there are.
//!
//! Invariants: `by_offset` and `by_due` hold the delays that no record has ended, `head` is their earliest due time, and
//! none of them is in `ended`.

use std::ops::Range;

use millpond_protocol::Timestamp;

use crate::state::offsets::set::OffsetSet;
use crate::state::offsets::table::OffsetTable;
use crate::table::{Owner, Store, Table, TableId};

#[derive(Debug)]
pub struct Delays {
    pub(super) by_offset: OffsetTable<Timestamp>,
    pub(super) by_due: Table<(Timestamp, u64), ()>,
    /// The due times of the stored messages whose delay has ended. Empty below `Level::Tasks`.
    pub ended: OffsetTable<Timestamp>,
    head: Option<Timestamp>,
    /// Volatile: an `EndDelays` record has been proposed and not applied yet.
    pub is_step_proposed: bool,
    /// Volatile: the delays that are over are not counted again before this time.
    pub count_at: Timestamp,
}

impl Delays {
    /// Creates the owner's tables 0, 1 and 15.
    pub fn new(owner: Owner, store: &Store) -> Self {
        Self {
            by_offset: OffsetTable::new(TableId(owner, 0), store),
            by_due: Table::new(TableId(owner, 1), store),
            ended: OffsetTable::new(TableId(owner, 15), store),
            head: None,
            is_step_proposed: false,
            count_at: Timestamp(0),
        }
    }

    pub fn insert(&mut self, offset: u64, due: Timestamp) {
        self.remove(offset);
        self.by_offset.insert(offset, due);
        self.by_due.insert_new((due, offset), ());
        self.head = Some(self.head.map_or(due, |head| head.min(due)));
    }

    pub fn remove(&mut self, offset: u64) -> Option<Timestamp> {
        let due = self.by_offset.remove(offset)?;
        self.by_due.delete((due, offset));
        if self.head == Some(due) {
            self.find_head();
        }
        Some(due)
    }

    /// Removes up to `max` of the entries that are due by `now`, the earliest first, and returns them.
    pub fn take_ready(&mut self, now: Timestamp, max: usize) -> Vec<(Timestamp, u64)> {
        let ready = self.by_due.pop_many(..=(now, u64::MAX), max);
        let ready = Vec::from_iter(ready.into_iter().map(|(entry, ())| entry));
        for (_, offset) in &ready {
            self.by_offset.delete(*offset);
        }
        self.find_head();
        ready
    }

    /// Removes the entries of the offsets below `end`.
    pub fn remove_below(&mut self, end: u64) {
        if self.by_offset.first_in(..end).is_none() {
            return;
        }
        if self.by_offset.first_in(end..).is_none() {
            self.by_due.clear();
        } else {
            for (offset, due) in self.by_offset.range(..end) {
                self.by_due.delete((*due, offset));
            }
        }
        self.by_offset.remove_range(0..end);
        self.find_head();
    }

    /// Forgets when the delays of these messages ended.
    pub fn forget_ended(&mut self, offsets: Range<u64>) {
        let first = self.ended.offsets().next_present(offsets.start);
        if first.is_some_and(|first| first < offsets.end) {
            self.ended.remove_range(offsets);
        }
    }

    /// Rebuilds the derived state after a restore.
    pub fn derive(&mut self) {
        self.by_offset.derive();
        self.ended.derive();
        self.find_head();
    }

    /// Reads the earliest due time from the table.
    fn find_head(&mut self) {
        self.head = self.by_due.first_in(..).map(|(due, _)| due);
    }

    pub fn contains(&self, offset: u64) -> bool {
        self.get(offset).is_some()
    }

    pub fn get(&self, offset: u64) -> Option<Timestamp> {
        #[cfg(test)]
        LOOKUPS.set(LOOKUPS.get() + 1);
        self.by_offset.get(offset).map(|due| *due)
    }

    /// Returns the first delayed offset in `first..end`.
    pub fn next_in(&self, first: u64, end: u64) -> Option<u64> {
        #[cfg(test)]
        LOOKUPS.set(LOOKUPS.get() + 1);
        self.by_offset.first_in(first..end)
    }

    /// Returns the first offset from `from` on that is not delayed.
    pub fn next_absent(&self, from: u64) -> u64 {
        self.by_offset.next_absent(from)
    }

    pub fn head(&self) -> Option<Timestamp> {
        self.head
    }

    /// Returns the entries that are due by `now`, ordered by (due time, offset).
    pub fn ready(&self, now: Timestamp) -> impl Iterator<Item = (Timestamp, u64)> {
        let has_due = self.head.is_some_and(|head| head <= now);
        let ready = has_due.then(|| self.by_due.keys(..=(now, u64::MAX)));
        ready.into_iter().flatten()
    }

    /// Counts the entries that are due by `now`.
    pub fn ready_count(&self, now: Timestamp) -> u64 {
        if self.head.is_some_and(|head| head <= now) {
            self.by_due.count(..=(now, u64::MAX))
        } else {
            0
        }
    }

    /// Returns the entries that are due after `now`, ordered by (due time, offset).
    pub fn later(&self, now: Timestamp) -> impl Iterator<Item = (Timestamp, u64)> {
        self.by_due.keys((now.next(), 0)..)
    }

    /// Returns the earliest due time after `now`.
    pub fn next_due(&self, now: Timestamp) -> Option<Timestamp> {
        if self.head? > now {
            return self.head;
        }
        self.by_due.first_in((now.next(), 0)..).map(|(due, _)| due)
    }

    pub fn len(&self) -> u64 {
        self.by_offset.len()
    }

    /// Returns all delayed offsets.
    pub fn offset_set(&self) -> &OffsetSet {
        self.by_offset.offsets()
    }

    /// Returns the delayed offsets in `first..end`.
    pub fn offsets(&self, first: u64, end: u64) -> impl Iterator<Item = u64> {
        self.by_offset.keys(first..end)
    }

    pub fn range(&self, first: u64, end: u64) -> impl Iterator<Item = (u64, Timestamp)> {
        let entries = self.by_offset.range(first..end);
        entries.map(|(offset, due)| (offset, *due))
    }

    pub fn check_invariants(&self) {
        self.by_offset.check_invariants();
        self.ended.check_invariants();
        assert!(
            !self.ended.keys(..).any(|at| self.offset_set().contains(at)),
            "a delay that has ended is no longer pending"
        );
        let mut entries = self.range(0, u64::MAX);
        assert!(
            entries.all(|(offset, due)| self.by_due.contains((due, offset)))
                && self.by_due.len() == self.len(),
            "both orders hold the same delays"
        );
        let first = self.by_due.first_in(..).map(|(due, _)| due);
        assert_eq!(self.head, first, "`head` is the earliest due time");
    }
}

#[cfg(test)]
thread_local! {
    /// Counts the calls to `get` and `next_in`.
    pub static LOOKUPS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}
