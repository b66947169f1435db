//! The history of a subscription's finished messages: how each ended, and the attempts that failed before.
//!
//! It is kept only while the topic has a retention or the rule `history`. It refers to no record of the log.
//! Rows of messages that the topic has removed may linger until `apply/finish/history.rs` drops them, and are never shown.

mod attempts;
mod outcomes;
mod reports;
mod runs;

use std::ops::Range;

use millpond_protocol::Timestamp;

pub use self::attempts::Attempts;
pub use self::outcomes::{ALL, CAUSES, Outcomes, Series, Slots};
pub use self::reports::{JobResult, Reports, Stacks};
pub use self::runs::{Ending, Runs};
use super::Subscription;
use super::redelivery::Retry;
use crate::level::Level;
use crate::limits::{EARLIER_OUTCOMES_MAX, REMOVED_RUNS_MAX};
use crate::state::offsets::set::OffsetSet;
use crate::state::topic::Topic;
use crate::table::{BoxedTable, Owner, Store, Table, TableId, owns_tables};

/// The blocks of each outcome that one step drops from the index. Replaying a log depends on it.
const DROPPED_BLOCKS_MAX: usize = 16;

#[derive(Debug)]
pub struct History {
    /// The endings of the messages that the topic remembers.
    pub retained: Runs,
    /// The index of the latest of those.
    pub outcomes: Outcomes,
    /// The latest endings that also removed their messages from the topic, such as a purge. They are all that is left of
    /// those messages.
    removed: Runs,
    /// Has a row only for a message that failed, or was delivered more than once.
    attempts: BoxedTable<u64, Attempts>,
    pub reports: Reports,
    /// Volatile: no unfinished message from this offset on has an ending. `None` if that is not known. It saves most
    /// acks a search of the table, and changes no row.
    first_run_from: Option<u64>,
}

owns_tables!(History: retained.rows, outcomes.rows, outcomes.covered, removed.rows, attempts, reports.results, reports.stacks, reports.fatal_stacks);

impl History {
    /// Creates the owner's tables 41 to 48.
    pub fn new(owner: Owner, store: &Store) -> Self {
        Self {
            retained: Runs::new(TableId(owner, 41), store),
            outcomes: Outcomes::new(owner, store),
            removed: Runs::new(TableId(owner, 42), store),
            attempts: Table::new(TableId(owner, 43), store),
            reports: Reports::new(owner, store),
            first_run_from: None,
        }
    }

    /// Notes that finished messages have become unfinished again. Every rule that does so must call this.
    pub fn note_reopened(&mut self) {
        self.first_run_from = None;
    }

    /// Records the ending of unfinished messages that stay in their topic.
    pub fn end(&mut self, offsets: Range<u64>, ending: &Ending, topic: &Topic, level: Level) {
        let after_all = || self.retained.rows.key_bound().map_or(0, |key| key + 1);
        let is_first = offsets.start >= *self.first_run_from.get_or_insert_with(after_all);
        if level >= Level::Failures {
            if !self.outcomes.has_begun() {
                let from = self.retained.rows.last_in(..).map_or(0, |last| last + 1);
                self.outcomes.begin(from, topic.by_task.unindexed(topic.next).end);
            }
            // A message that has returned below the first offset may have lost its run, but not yet its place in the index.
            let has_run = || {
                self.retained.next(offsets.start).is_some_and(|(run, _)| run.start < offsets.end)
            };
            if offsets.start < topic.first || !is_first && has_run() {
                self.outcomes.remove(offsets.clone(), usize::MAX);
            }
            self.outcomes.insert(offsets.clone(), ending.cause, &topic.by_task);
        }
        if is_first {
            self.retained.add_first(offsets, ending)
        } else {
            self.retained.add(offsets, ending)
        }
    }

    /// Records the ending of unfinished messages that leave their topic with it.
    pub fn end_removed(&mut self, offsets: Range<u64>, ending: &Ending) {
        self.removed.add(offsets, ending);
        while self.removed.rows.len() > REMOVED_RUNS_MAX as u64
            && self.removed.rows.pop_first_in(..).is_some()
        {}
    }

    /// Adds the attempts of a retry entry that is dropped at `at`. `topic` must be the subscription's, here and below.
    pub fn add_attempts(&mut self, offset: u64, retry: &Retry, topic: &Topic, at: Timestamp) {
        // From `Level::Causes` on, a message that has returned below the first offset is remembered once it is finished.
        let is_kept = topic.retains(offset) || (topic.ledger.is_some() && offset < topic.first);
        let Some(mut attempts) = Attempts::of(retry, at).filter(|_| is_kept) else {
            return;
        };
        match self.attempts.get(offset).map(|older| older.into_owned()) {
            Some(older) => {
                attempts.prepend(older);
                self.attempts.replace(offset, Box::new(attempts));
            }
            None => self.attempts.insert_new(offset, Box::new(attempts)),
        }
    }

    /// Drops the rows of messages that `topic` has removed, as all of `offsets` must be. Returns the number of rows, and
    /// the offset from which it has left the rows of the index to a later step.
    pub fn drop_removed(&mut self, offsets: Range<u64>, topic: &Topic) -> (u64, u64) {
        let (indexed, end) = self.outcomes.remove(offsets.clone(), DROPPED_BLOCKS_MAX);
        // A run is keyed by its last offset, so the first one here may begin with messages that are still retained.
        let from = match self.retained.next(offsets.start) {
            Some((span, _)) if topic.next_remembered(span.start) < offsets.start => span.end,
            _ => offsets.start,
        };
        let rows = self.retained.rows.remove_range(from..offsets.end)
            + self.attempts.remove_range(offsets.clone())
            + self.reports.drop_history(offsets);
        (indexed + rows, end)
    }

    /// Removes the rows of finished messages. If `topic` still has them, it leaves a tombstone, which distinguishes them
    /// from messages whose history was never recorded.
    pub fn erase(&mut self, offsets: Range<u64>, topic: &Topic, at: Timestamp) {
        // Nothing would ever drop a row that has only forgotten messages.
        let is_needed = |part: &Range<u64>| topic.next_remembered(part.start) < part.end;
        self.retained.remove(offsets.clone(), is_needed);
        self.outcomes.remove(offsets.clone(), usize::MAX);
        if is_needed(&offsets) {
            self.retained.add_first(offsets.clone(), &Ending::tombstone(at));
        }
        self.attempts.remove_range(offsets.clone());
        self.reports.drop_history(offsets);
    }

    pub fn clear(&mut self) {
        self.retained.rows.clear();
        self.outcomes.clear();
        self.removed.rows.clear();
        self.attempts.clear();
        self.reports.clear_history();
    }

    pub fn is_empty(&self) -> bool {
        !self.has_retained() && self.removed.rows.is_empty()
    }

    /// Returns whether it has rows that must go when the topic removes their messages.
    pub fn has_retained(&self) -> bool {
        !self.retained.rows.is_empty()
            || !self.outcomes.rows.is_empty()
            || !self.attempts.is_empty()
            || self.reports.has_history()
    }

    /// Estimates the size of the rows of finished messages. The stacks of `retrying` messages are not among them. It must
    /// not decide a result of `apply`.
    pub fn finished_bytes(&self, retrying: u64) -> u64 {
        let Reports { results, stacks, .. } = &self.reports;
        let stack_bytes =
            stacks.bytes() / stacks.len().max(1) * stacks.len().saturating_sub(retrying);
        self.retained.rows.bytes()
            + self.outcomes.rows.bytes()
            + self.attempts.bytes()
            + results.bytes()
            + stack_bytes
    }

    /// Returns a message's latest endings, oldest first.
    pub fn endings(&self, offset: u64, topic: &Topic) -> Vec<Ending> {
        let mut endings = self.removed.endings(offset);
        if topic.remembers(offset) {
            endings.extend(self.retained.endings(offset));
        }
        endings.sort_by_key(|ending| ending.at);
        if let Some(tombstone) = endings.iter().rposition(Ending::is_tombstone) {
            endings.drain(..=tombstone);
        }
        endings.drain(..endings.len().saturating_sub(EARLIER_OUTCOMES_MAX + 1));
        endings
    }

    /// Returns when a message's history was erased, unless it has ended again since.
    pub fn erased_at(&self, offset: u64) -> Option<Timestamp> {
        let last = self.retained.endings(offset).pop();
        last.filter(Ending::is_tombstone).map(|ending| ending.at)
    }

    /// Returns whether an ending after `at` has removed a message from its topic.
    pub fn was_removed_after(&self, offset: u64, at: Timestamp) -> bool {
        self.removed.endings(offset).iter().any(|it| it.at > at)
    }

    /// Returns whether a message has been removed from its topic since its last ending there.
    pub fn ends_in_removal(&self, offset: u64) -> bool {
        let last = self.retained.endings(offset).pop();
        self.was_removed_after(offset, last.map_or(Timestamp(0), |it| it.at))
    }

    /// Returns those of `offsets` that have had an ending which removed them from their topic.
    pub fn removed_among(&self, offsets: Range<u64>) -> OffsetSet {
        let mut removed = OffsetSet::default();
        for (run, _) in self.removed.ascending(offsets.start) {
            removed.insert_range(run.start, run.end.min(offsets.end));
        }
        removed
    }

    pub fn attempts(&self, offset: u64, topic: &Topic) -> Option<Attempts> {
        let attempts = self.attempts.get(offset).filter(|_| topic.remembers(offset));
        attempts.map(|attempts| attempts.into_owned())
    }

    pub fn check_invariants(&self) {
        self.retained.check_invariants();
        self.removed.check_invariants();
    }
}

impl Subscription {
    /// Returns those of `offsets`, which must exist, that its history does not show, whatever rows they have.
    pub fn unlisted(&self, Range { start, end }: Range<u64>, topic: &Topic) -> OffsetSet {
        let mut unlisted = self.unfinished(start..end);
        unlisted.insert_range(start, end.min(self.start));
        unlisted.insert_within(&self.foreign, start..end);
        unlisted.insert_gaps(topic.finished.offsets(), start..end.min(topic.first));
        unlisted.insert_within(&topic.reclaimed, start.max(topic.first)..end);
        unlisted
    }

    /// Checks the index of outcomes against the endings and the topic's labels.
    pub fn check_outcomes(&self, topic: &Topic) {
        let history = &self.history;
        let index = &self.history.outcomes;
        if !index.has_begun() {
            return;
        }
        let mut ignored = self.unlisted(0..topic.next, topic);
        ignored.insert_range(0, index.covered_from(false));
        ignored.insert_all(&history.removed_among(0..topic.next), 0);
        let is_covered = |label, at: u64| {
            !ignored.contains(at) && (label == ALL || at >= index.covered_from(true))
        };
        let mut expected = Vec::new();
        for (run, ending) in history.retained.ascending(0) {
            let mut shown = OffsetSet::default();
            shown.insert_gaps(&ignored, run);
            for at in shown.iter().filter(|_| !ending.is_tombstone()) {
                let own = Some(topic.by_task.label(at))
                    .filter(|it| topic.by_task.has_begun() && *it != ALL);
                let labels = own.into_iter().chain([ALL]).filter(|it| is_covered(*it, at));
                expected.extend(labels.map(|label| (label, ending.cause as u8, at)));
            }
        }
        let mut listed = Vec::new();
        for (label, cause, offsets) in index.entries() {
            let offsets = offsets.into_iter().filter(|at| is_covered(label, *at));
            listed.extend(offsets.map(|at| (label, cause as u8, at)));
        }
        expected.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, expected, "the index has the latest endings");
    }
}
