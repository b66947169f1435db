//! A subscription's unfinished jobs by coalesce key. Those of one key are *siblings*.
//!
//! A job is listed from when it is due. If a seek or the subscription's start brings a job in, it is listed only when
//! a lease first names it, so that those operations need no work for each message. A replay lists only the jobs that are still
//! delayed. `apply/consume/siblings.rs` has the rules.
//!
//! Invariants:
//!
//! - `by_key` has exactly the jobs of `jobs`, and `last_leased`, `held` and `copies` have only such jobs.
//! - A job is held only while a sibling is leased, or waits without being held.

use std::ops::Range;

use millpond_protocol::Timestamp;
use serde::{Deserialize, Serialize};

use super::Subscription;
use super::lanes::Stage;
use crate::state::offsets::table::OffsetTable;
use crate::state::topic::Topic;
use crate::state::topic::coalesced::{KeyDigest, Lineage, OffsetsByKey, offset_of};
use crate::table::codec::{Decoder, Encoder};
use crate::table::{Owner, Row, Store, Table, TableId, owns_tables};

#[derive(Debug)]
pub struct Siblings {
    jobs: OffsetTable<Sibling>,
    by_key: OffsetsByKey,
    /// At most one job for each key. Its lease may have ended.
    last_leased: OffsetsByKey,
    /// The jobs that wait for a sibling's run to end. `Retries::is_held` tells whether one still does.
    held: OffsetsByKey,
    /// The offset of the original of each listed copy, keyed like `by_key`.
    copies: Table<u128, u64>,
    /// The key of each message that died below `Level::Outages`. Later dead letters have their own lineage.
    pub dead: Table<u64, KeyDigest>,
}

owns_tables!(Siblings: jobs.table, by_key.table, last_leased.table, held.table, dead, copies);

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sibling {
    pub key: KeyDigest,
    /// The time of its last lease. Before the first, a time by which all the sends that it stands for were due.
    pub since: Timestamp,
    pub has_started: bool,
    /// False if an operator has replayed, returned or rescheduled it, and it has not been leased since.
    pub may_merge: bool,
}

/// Orders the jobs of a key by age. A copy comes directly after its original.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    pub sent_as: u64,
    pub offset: u64,
}

impl Sibling {
    pub fn new(key: KeyDigest, since: Timestamp) -> Self {
        Self { key, since, has_started: false, may_merge: true }
    }

    /// Returns a job that is to run as it is.
    fn exempt(key: KeyDigest, since: Timestamp) -> Self {
        Self { may_merge: false, ..Self::new(key, since) }
    }
}

impl Siblings {
    /// Creates the subscription's tables 50 to 54, and 56.
    pub fn new(owner: Owner, store: &Store) -> Self {
        let table = |number| TableId(owner, number);
        Self {
            jobs: OffsetTable::new(table(50), store),
            by_key: OffsetsByKey::new(table(51), store),
            last_leased: OffsetsByKey::new(table(52), store),
            held: OffsetsByKey::new(table(53), store),
            dead: Table::new(table(54), store),
            copies: Table::new(table(56), store),
        }
    }

    /// Lists a job, unless it is listed.
    pub fn add(&mut self, offset: u64, job: Sibling) {
        if !self.contains(offset) {
            self.jobs.insert(offset, job);
            self.by_key.insert(job.key, offset);
        }
    }

    /// Lists a job that is to run as it is, unless it is listed.
    pub fn add_exempt(&mut self, offset: u64, lineage: Lineage, now: Timestamp) {
        self.add(offset, Sibling::exempt(lineage.key, now));
        if lineage.sent_as != offset {
            self.copies.insert(lineage.key.with(offset), lineage.sent_as);
        }
    }

    pub fn note_lease(&mut self, offset: u64, lineage: Lineage, now: Timestamp) {
        let key = lineage.key;
        let job = Sibling { has_started: true, ..Sibling::new(key, now) };
        self.add_exempt(offset, lineage, now);
        self.jobs.insert(offset, job);
        self.held.remove(key, offset);
        self.last_leased.clear(key);
        self.last_leased.insert(key, offset);
    }

    /// Notes that `new` is about to replace `old`, whose sends may have become due later than its own.
    pub fn note_replacement(&mut self, old: u64, new: u64) {
        if let Some((old, job)) = self.get(old).zip(self.get(new))
            && old.since > job.since
        {
            let since = old.since;
            self.jobs.insert(new, Sibling { since, ..job });
        }
    }

    /// Notes that an operator has given a job a due time.
    pub fn note_rescheduling(&mut self, offset: u64) {
        if let Some(mut job) = self.get(offset) {
            job.may_merge = false;
            self.jobs.insert(offset, job);
            self.held.remove(job.key, offset);
        }
    }

    /// Removes and returns the first listed job among `offsets`.
    pub fn pop_in(&mut self, offsets: Range<u64>) -> Option<(Rank, Sibling)> {
        let offset = self.next_in(offsets)?;
        let job = self.jobs.remove(offset)?;
        for index in [&mut self.by_key, &mut self.last_leased, &mut self.held] {
            index.remove(job.key, offset);
        }
        let sent_as = self.copies.remove(job.key.with(offset)).unwrap_or(offset);
        Some((Rank { sent_as, offset }, job))
    }

    /// Returns the oldest `max` jobs that were held for a key, and forgets that they were.
    pub fn pop_held(&mut self, key: KeyDigest, max: usize) -> Vec<u64> {
        self.held.pop(key, max)
    }

    /// Rebuilds the derived state after a restore.
    pub fn derive(&mut self) {
        self.jobs.derive();
    }

    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    pub fn contains(&self, offset: u64) -> bool {
        self.jobs.offsets().contains(offset)
    }

    /// Returns whether a job is listed, and is to run as it is.
    pub fn is_exempt(&self, offset: u64) -> bool {
        self.get(offset).is_some_and(|job| !job.may_merge)
    }

    pub fn get(&self, offset: u64) -> Option<Sibling> {
        let row = self.contains(offset).then(|| self.jobs.get(offset));
        row.flatten().map(|job| *job)
    }

    /// Returns the first listed job among `offsets`.
    pub fn next_in(&self, offsets: Range<u64>) -> Option<u64> {
        let next = self.jobs.offsets().next_present(offsets.start);
        next.filter(|offset| *offset < offsets.end)
    }

    /// Returns the listed jobs among these offsets.
    pub fn offsets(&self, Range { start, end }: Range<u64>) -> impl Iterator<Item = u64> {
        let next = move |at: &u64| self.next_in(at + 1..end);
        std::iter::successors(self.next_in(start..end), next)
    }

    pub fn count_in(&self, Range { start, end }: Range<u64>) -> u64 {
        self.jobs.offsets().count_between(start, end)
    }

    /// Returns the jobs of a key from `from` on, by offset.
    pub fn of_key(&self, key: KeyDigest, from: u64) -> impl Iterator<Item = u64> {
        self.by_key.offsets(key, from)
    }

    /// Like [`Self::of_key`], but only the copies.
    pub fn copies_of_key(&self, key: KeyDigest, from: u64) -> impl Iterator<Item = u64> {
        self.copies.keys(key.starting_at(from)).map(offset_of)
    }

    pub fn rank(&self, key: KeyDigest, offset: u64) -> Rank {
        let sent_as = self.copies.get(key.with(offset)).map_or(offset, |at| *at);
        Rank { sent_as, offset }
    }
}

impl Subscription {
    /// Holds a job that has a due retry entry, so that dispatch does not find it.
    pub fn hold_sibling(&mut self, offset: u64, key: KeyDigest) {
        self.retries.hold(offset);
        self.siblings.held.insert(key, offset);
        if let Some(lanes) = &mut self.lanes {
            lanes.set_stage(offset, Stage::Isolated);
        }
    }

    /// Returns the coalesce key of an unfinished message. `topic` must be this subscription's.
    pub fn coalesce_key(&self, offset: u64, topic: &Topic) -> Option<KeyDigest> {
        let listed = self.siblings.get(offset).map(|job| job.key);
        listed.or_else(|| Some(topic.coalesced.get(offset)?.key))
    }

    /// Like [`Self::coalesce_key`], with the message's send. The topic may have removed the row of a redriven job.
    pub fn lineage(&self, offset: u64, topic: &Topic) -> Option<Lineage> {
        topic.coalesced.lineage(offset).or_else(|| {
            let key = self.siblings.get(offset)?.key;
            let sent_as = self.siblings.rank(key, offset).sent_as;
            Some(Lineage { key, sent_as })
        })
    }

    /// Returns the job of a key that is leased.
    pub fn running_sibling(&self, key: KeyDigest) -> Option<u64> {
        let last = self.siblings.last_leased.offsets(key, 0).next();
        last.filter(|offset| self.leases.get(*offset).is_some())
    }

    /// Returns whether a job has had no lease, and waits only by the rules for siblings, if it has a retry entry.
    pub fn is_unstarted_sibling(&self, offset: u64) -> bool {
        let job = self.siblings.get(offset);
        job.is_some_and(|job| job.may_merge && !job.has_started)
    }

    /// Returns whether a job waits for its first run, and no operator has replayed, returned or rescheduled it.
    pub fn is_untried(&self, offset: u64, topic: &Topic) -> bool {
        if self.siblings.contains(offset) {
            return self.is_unstarted_sibling(offset);
        }
        // A replay lists only the jobs that are still delayed.
        let may_be_replayed = self.delivery_base > 0 && !topic.delays.contains(offset);
        self.awaits_first_delivery(offset) && !may_be_replayed
    }

    /// Returns whether a message is sorted, waits for a lease, and has reached its due time.
    pub fn is_due(&self, offset: u64, topic: &Topic, now: Timestamp) -> bool {
        let is_waiting = !self.is_finished(offset) && self.leases.get(offset).is_none();
        is_waiting
            && !self.is_unsorted(offset)
            && match self.retries.get(offset) {
                Some(retry) => retry.due().is_some_and(|due| due <= now),
                None => !topic.delays.contains(offset),
            }
    }

    /// Returns whether a purge or a deletion is removing its messages in steps.
    pub fn is_being_emptied(&self) -> bool {
        self.is_held() && !self.is_seeking
    }

    /// Panics if an invariant of the siblings is violated.
    pub fn check_siblings(&self) {
        let siblings = &self.siblings;
        siblings.jobs.check_invariants();
        assert_eq!(siblings.jobs.len(), siblings.by_key.table.len());
        for index in [&siblings.by_key, &siblings.last_leased, &siblings.held] {
            for (key, offset) in index.entries() {
                let job = siblings.get(offset);
                assert!(
                    job.is_some_and(|job| job.key == key) && !self.is_finished(offset),
                    "the indexes have only unfinished jobs"
                );
            }
        }
        assert!(
            (siblings.copies.keys(..)).all(|entry| siblings.by_key.table.contains(entry)),
            "a copy is listed"
        );
        assert!(
            siblings.dead.keys(..).all(|at| self.dead.contains(at)),
            "only dead letters keep their coalesce keys"
        );
        let held = self.retries.held().keys(..);
        for (_, offset) in held.filter(|_| !self.is_being_emptied()) {
            let key = siblings.get(offset).expect("a held job is listed").key;
            assert!(
                siblings.held.offsets(key, offset).next() == Some(offset)
                    && siblings.of_key(key, 0).any(|at| !self.retries.is_held(at)),
                "a sibling will release a held job"
            );
        }
    }
}

impl Row for Sibling {
    const PARTITION_ROWS: usize = 1_024;

    fn encode(&self, out: &mut Vec<u8>) {
        out.value(self);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        input.value()
    }
}
