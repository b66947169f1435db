//! A subscription's retry entries, with their indexes.
//!
//! Invariants: a waiting entry is in exactly one of `due`, `isolated`, `held` and `never`, and a leased one in none. `lost` lists the
//! entries whose last failure was a lost session. `delayed` lists those of `due` and `isolated` whose stored reason is no
//! failure. Every offset of the sweep is in `due`, with a time up to the cut-off.

use std::borrow::Cow;

use millpond_protocol::Timestamp;

use super::{NEVER, Retry};
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::lease::LeaseRun;
use crate::state::topic::delays::Delays;
use crate::table::{BoxedTable, Owner, Store, Table, TableId, owns_tables};

/// Offsets in the order of their due times.
pub type DueOrder = Table<(Timestamp, u64), ()>;

#[derive(Debug)]
pub struct Retries {
    entries: BoxedTable<u64, Retry>,
    /// Derived: keys of `entries`, which queries combine with other sets without reading a page. It has those of all
    /// messages that have had a delay, and all that were put since the last restore.
    keys: OffsetSet,
    due: DueOrder,
    isolated: DueOrder,
    held: DueOrder,
    /// The follow-ups that wait for their parts. They are no retries, so no limit or timer counts them.
    never: DueOrder,
    lost: Table<u64, ()>,
    /// Only counts read it.
    delayed: DueOrder,
    pub sweep: Sweep,
}

/// Due retries that are being delivered in offset order (`dispatch/ready/retries.rs`). Volatile.
#[derive(Debug, Default)]
pub struct Sweep {
    /// The cut-off: later due times are not part of this sweep.
    pub until: Timestamp,
    /// At most one bit for each offset between the first and the last retry, like a subscription's `done`.
    pub offsets: OffsetSet,
}

impl Sweep {
    /// Returns the position in `due` at which the sweep ends.
    pub fn end(&self) -> (Timestamp, u64) {
        (self.until, u64::MAX)
    }
}

owns_tables!(Retries: entries, due, isolated, held, never, lost, delayed);

impl Retries {
    /// Creates the owner's tables 0 to 3, 55, 57 and 95.
    pub fn new(owner: Owner, store: &Store) -> Self {
        Self {
            entries: Table::new(TableId(owner, 0), store),
            keys: OffsetSet::default(),
            due: Table::new(TableId(owner, 1), store),
            isolated: Table::new(TableId(owner, 2), store),
            held: Table::new(TableId(owner, 55), store),
            never: Table::new(TableId(owner, 95), store),
            lost: Table::new(TableId(owner, 3), store),
            delayed: Table::new(TableId(owner, 57), store),
            sweep: Sweep::default(),
        }
    }

    /// Rebuilds the set of offsets after a restore, as far as the topic has delays. Without any, it reads no page.
    pub fn derive(&mut self, delays: &Delays) {
        for delayed in [delays.offset_set(), delays.ended.offsets()] {
            self.keys.extend(self.entries.keys(delayed.bounds()));
        }
    }

    /// Returns offsets of entries, among them those of all messages that have had a delay.
    pub fn offset_set(&self) -> &OffsetSet {
        &self.keys
    }

    /// Returns the first offset from `from` on that has no entry.
    pub fn next_absent(&self, from: u64) -> u64 {
        if self.keys.len() == self.len() {
            self.keys.next_absent(from)
        } else {
            self.entries.next_absent(from)
        }
    }

    pub fn get(&self, offset: u64) -> Option<Cow<'_, Retry>> {
        self.entries.get(offset)
    }

    /// Reads an entry that is about to change. Unlike `get`, this keeps it decoded, so that the change needs no page.
    pub fn read_ahead_of_change<T>(
        &mut self,
        offset: u64,
        read: impl FnOnce(&Retry) -> T,
    ) -> Option<T> {
        self.entries.edit_in_run(offset, |retry| read(retry))
    }

    pub fn contains(&self, offset: u64) -> bool {
        self.entries.contains(offset)
    }

    pub fn len(&self) -> u64 {
        self.entries.len()
    }

    /// Returns the offsets of the entries in `first..end`.
    pub fn offsets(&self, first: u64, end: u64) -> impl Iterator<Item = u64> {
        self.entries.keys(first..end)
    }

    /// Returns the offset of the first entry in `first..end`.
    pub fn next_in(&self, first: u64, end: u64) -> Option<u64> {
        self.entries.first_in(first..end)
    }

    /// Inserts an entry. Any previous entry at this offset must have been removed with `take`.
    pub fn put(&mut self, offset: u64, retry: Box<Retry>, max_attempts: u32) {
        match retry.due() {
            Some(NEVER) => self.never.insert_new((NEVER, offset), ()),
            Some(due) if retry.needs_isolation(max_attempts) => {
                self.isolated.insert_new((due, offset), ())
            }
            Some(due) => self.due.insert_new((due, offset), ()),
            None => {}
        }
        if let Some(due) = retry.due_if_delayed() {
            self.delayed.insert_new((due, offset), ());
        }
        if retry.lost {
            self.lost.insert_new(offset, ());
        }
        self.keys.insert(offset);
        self.entries.insert_new(offset, retry);
    }

    /// Hides an entry that is due from dispatch, until it is leased or taken.
    pub fn hold(&mut self, offset: u64) {
        if let Some(due) = self.get(offset).and_then(|retry| retry.due()) {
            self.unschedule((due, offset), true);
            self.held.insert_new((due, offset), ());
        }
    }

    pub fn is_held(&self, offset: u64) -> bool {
        let due = || self.get(offset)?.due();
        !self.held.is_empty() && due().is_some_and(|due| self.held.contains((due, offset)))
    }

    /// Removes and returns an entry.
    pub fn take(&mut self, offset: u64) -> Option<Box<Retry>> {
        let retry = self.entries.remove(offset)?;
        self.keys.remove(offset);
        if let Some(due) = retry.due() {
            self.unschedule((due, offset), retry.may_be_isolated());
        }
        if retry.lost {
            self.lost.remove(offset);
        }
        Some(retry)
    }

    /// Leases consecutive entries, starting at `run.first`, for as long as `can_lease` accepts them. Returns the end of
    /// the leased range, or `None` if there is no entry at `run.first`. `on_lease` gets the due time of each.
    pub fn lease(
        &mut self,
        run: LeaseRun,
        can_lease: impl Fn(&Retry) -> bool,
        mut on_lease: impl FnMut(Timestamp),
    ) -> Option<u64> {
        let lease = |retry: &mut Retry| {
            let due = retry.due().filter(|_| can_lease(retry))?;
            retry.lease(run.session, run.delivery);
            Some((due, retry.may_be_isolated()))
        };
        for offset in run.first..run.end {
            match self.entries.edit_in_run(offset, lease) {
                None if offset == run.first => return None,
                None | Some(None) => return Some(offset),
                Some(Some((due, may_be_isolated))) => {
                    self.unschedule((due, offset), may_be_isolated);
                    on_lease(due);
                }
            }
        }
        Some(run.end)
    }

    /// Removes a waiting entry from its index. Usually that is known to be `due`, so no page is read.
    fn unschedule(&mut self, key: (Timestamp, u64), may_be_isolated: bool) {
        self.sweep.offsets.remove(key.1);
        if !self.delayed.is_empty() {
            self.delayed.remove(key);
        }
        if key.0 == NEVER {
            self.never.delete(key);
        } else if self.held.remove(key).is_none()
            && (!may_be_isolated || self.isolated.remove(key).is_none())
        {
            self.due.delete(key);
        }
    }

    /// Adds up to `max` rows of `due` to the sweep, starting at `from`. Returns their number and the next position.
    pub fn read_sweep(&mut self, from: (Timestamp, u64), max: usize) -> (usize, (Timestamp, u64)) {
        let end = self.sweep.end();
        let mut rows = self.due.keys(from..=end);
        let mut count = 0;
        for (_, offset) in rows.by_ref().take(max) {
            self.sweep.offsets.insert(offset);
            count += 1;
        }
        (count, rows.next().unwrap_or(end))
    }

    pub fn clear(&mut self) {
        self.entries.clear();
        self.keys.clear();
        self.due.clear();
        self.isolated.clear();
        self.held.clear();
        self.never.clear();
        self.lost.clear();
        self.delayed.clear();
        self.sweep = Sweep::default();
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, Cow<'_, Retry>)> {
        self.entries.range(..)
    }

    /// Returns the entries in `first..end`.
    pub fn range(&self, first: u64, end: u64) -> impl Iterator<Item = (u64, Cow<'_, Retry>)> {
        self.entries.range(first..end)
    }

    /// Returns the offset of the first entry from `from` on whose last failure was a lost session.
    pub fn next_lost(&self, from: u64) -> Option<u64> {
        self.lost.first_in(from..)
    }

    /// Returns the waiting entries that any session may take.
    pub fn due(&self) -> &DueOrder {
        &self.due
    }

    /// Returns the waiting entries that must go to a session that holds nothing else.
    pub fn isolated(&self) -> &DueOrder {
        &self.isolated
    }

    /// Returns the entries that are due, but wait for the run of another job with their coalesce key.
    pub fn held(&self) -> &DueOrder {
        &self.held
    }

    /// Returns the number of waiting entries that are not held.
    pub fn waiting(&self) -> u64 {
        self.due.len() + self.isolated.len()
    }

    /// Returns the number of follow-ups that wait for their parts, which [`Self::waiting`] leaves out.
    pub fn awaiting_parts(&self) -> u64 {
        self.never.len()
    }

    /// Returns whether a waiting entry is in another index than `due`.
    pub fn is_set_apart(&self, key: (Timestamp, u64)) -> bool {
        self.isolated.contains(key) || self.held.contains(key)
    }

    /// Returns the number of entries that are due and not held.
    pub fn ready(&self, now: Timestamp) -> u64 {
        let until = ..=(now, u64::MAX);
        self.due.count(until) + self.isolated.count(until)
    }

    /// Returns the number of waiting entries that are not due yet, except those whose stored reason makes them delayed.
    pub fn retrying(&self, now: Timestamp) -> u64 {
        self.waiting() - self.ready(now) - self.delayed.count((now.next(), 0)..)
    }

    /// Returns the earliest due time of any entry.
    pub fn first_due(&self) -> Option<Timestamp> {
        self.due_from(Timestamp(0))
    }

    /// Returns the earliest due time after `now`.
    pub fn next_due(&self, now: Timestamp) -> Option<Timestamp> {
        self.due_from(now.next())
    }

    fn due_from(&self, from: Timestamp) -> Option<Timestamp> {
        let firsts = [&self.due, &self.isolated].map(|order| order.first_in((from, 0)..));
        firsts.into_iter().flatten().map(|(due, _)| due).min()
    }

    pub fn check_invariants(&self) {
        assert!(
            self.keys.iter().all(|offset| self.contains(offset)),
            "the set has only offsets of entries"
        );
        let mut waiting = 0;
        let mut lost = 0;
        let mut delayed = 0;
        for (offset, retry) in self.iter() {
            assert_eq!(self.lost.contains(offset), retry.lost, "`lost` lists its entries");
            lost += u64::from(retry.lost);
            if let Some(due) = retry.due() {
                let orders = [&self.due, &self.isolated, &self.held, &self.never].into_iter();
                let found = orders.filter(|order| order.contains((due, offset)));
                assert_eq!(found.count(), 1, "a waiting entry is in one index");
                waiting += 1;
                let is_delayed = retry.due_if_delayed().is_some() && !self.is_held(offset);
                assert_eq!(self.delayed.contains((due, offset)), is_delayed);
                delayed += u64::from(is_delayed);
            }
        }
        for offset in self.sweep.offsets.iter() {
            let due = self.get(offset).and_then(|retry| retry.due());
            assert!(
                due.is_some_and(|due| due <= self.sweep.until && self.due.contains((due, offset))),
                "a sweep has only retries that were due at its cut-off"
            );
        }
        assert_eq!(
            (waiting, lost, delayed),
            (
                self.waiting() + self.held.len() + self.never.len(),
                self.lost.len(),
                self.delayed.len()
            ),
            "the indexes have no other rows"
        );
    }
}

impl Retry {
    /// Returns its due time if it belongs in `Retries::delayed`.
    fn due_if_delayed(&self) -> Option<Timestamp> {
        let is_delayed = self.stored_wait.is_some() && !self.is_retrying();
        self.due().filter(|due| is_delayed && *due != NEVER)
    }
}
