//! The messages that a topic remembers because they were finished recently: their bodies and their history stay, even
//! below the topic's first offset. They are out of the reach of seeks and of new subscriptions.
//!
//! A row for each message would double the cost of an ack. Instead the messages are grouped into *periods* by the time
//! of their last finish, and a period is forgotten once its newest message is old enough.
//!
//! Invariant: the periods are disjoint, and `all` is their union. Below `Level::Causes` there are none.

use std::ops::Range;

use millpond_protocol::Timestamp;
use serde::{Deserialize, Serialize};

use super::Topic;
use crate::state::dirty;
use crate::state::offsets::saved::SavedSet;
use crate::state::offsets::set::OffsetSet;

/// A period spans this fraction of the time for which messages are remembered, so they stay at most that much longer.
const PERIOD_DIVISOR: u64 = 32;
/// More than `PERIOD_DIVISOR` periods are needed only after that time has been raised.
pub const PERIODS_MAX: usize = 64;
/// A retention covers a message that is finished within this fraction of it, which therefore needs no period.
const PROMPT_DIVISOR: u64 = 1_024;

#[derive(Debug, Default)]
pub struct RecentlyFinished {
    /// In no order, because a period's place names its snapshot chunks. One without offsets is unused.
    pub periods: Vec<Period>,
    /// Derived.
    all: OffsetSet,
    /// The heads have changed since the last snapshot.
    pub has_changed: bool,
    /// Volatile: a `ForgetFinished` record has been proposed and not applied yet.
    pub is_forgetting_proposed: bool,
}

#[derive(Debug, Default)]
pub struct Period {
    pub head: PeriodHead,
    pub offsets: SavedSet,
}

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeriodHead {
    /// The times of its first and its last finish.
    pub began_at: Timestamp,
    pub last_at: Timestamp,
    /// The messages and bytes that the topic had ever had when it began.
    published: (u64, u64),
}

impl RecentlyFinished {
    /// Removes messages from whichever periods have them.
    pub fn remove_all(&mut self, offsets: &OffsetSet) {
        let Range { start, end } = offsets.bounds();
        for period in &mut self.periods {
            if period.offsets.count_between(start, end) > 0 {
                period.offsets.remove_all(offsets);
                self.has_changed = true;
            }
        }
        self.all.remove_all(offsets);
    }

    /// Makes every period due to be forgotten.
    pub fn expire_all(&mut self) {
        for period in &mut self.periods {
            period.head = PeriodHead::default();
            self.has_changed = true;
        }
    }

    /// Rebuilds `all` after a restore. Returns false if the periods overlap.
    pub fn derive(&mut self) -> bool {
        for period in &self.periods {
            self.all.insert_all(&period.offsets, 0);
        }
        self.all.len() == self.used().map(|(_, it)| it.offsets.len()).sum::<u64>()
    }

    /// Returns the period in a place, and creates it if necessary. Returns `None` if there is no such place.
    pub fn place(&mut self, place: usize) -> Option<&mut Period> {
        if (self.periods.len()..PERIODS_MAX).contains(&place) {
            self.periods.resize_with(place + 1, Period::default);
        }
        self.periods.get_mut(place)
    }

    pub fn offsets(&self) -> &OffsetSet {
        &self.all
    }

    /// Returns the periods that have messages, each with its place.
    pub fn used(&self) -> impl Iterator<Item = (usize, &Period)> {
        let places = self.periods.iter().enumerate();
        places.filter(|(_, period)| !period.offsets.is_empty())
    }

    pub fn oldest(&self) -> Option<&Period> {
        let used = self.used().map(|(_, period)| period);
        used.min_by_key(|period| period.head.began_at)
    }

    fn insert(&mut self, offsets: Range<u64>, head: PeriodHead, span_ms: u64) {
        let newest = self.used().max_by_key(|(_, it)| it.head.began_at);
        let newest = newest.map(|(place, it)| (place, it.head));
        let is_unused = |at: &usize| self.periods.get(*at).is_none_or(|it| it.offsets.is_empty());
        let open = newest.filter(|(_, it)| head.began_at < it.began_at.plus_ms(span_ms.max(1)));
        let unused = || Some(((0..PERIODS_MAX).find(is_unused)?, head));
        let (place, mut chosen) = open.or_else(unused).or(newest).unwrap_or_default();
        chosen.last_at = head.last_at;
        let Some(period) = self.place(place) else {
            return;
        };
        period.head = chosen;
        let added = period.offsets.insert_range(offsets.clone());
        if added > self.all.insert_range(offsets.start, offsets.end) {
            // Some were finished before, in an older period.
            for (_, older) in (0..).zip(&mut self.periods).filter(|(at, _)| *at != place) {
                older.offsets.remove_range(offsets.clone());
            }
        }
        self.has_changed = true;
    }
}

impl Topic {
    /// Remembers messages that a queue subscription finishes at `now`, unless the retention keeps them for long enough.
    pub fn remember(&mut self, mut offsets: Range<u64>, now: Timestamp) {
        let history_ms = self.history_ms();
        if self.rules.history_ms.is_none() {
            let prompt_ms = history_ms / PROMPT_DIVISOR;
            let late_end = self.index.older_end(now, prompt_ms, self.next);
            offsets.end = offsets.end.min(late_end.max(self.first));
        }
        if self.ledger.is_some() && !offsets.is_empty() {
            let head = PeriodHead {
                began_at: now,
                last_at: now,
                published: (self.next, self.index.total),
            };
            let span_ms = history_ms / PERIOD_DIVISOR;
            self.finished.insert(offsets, head, span_ms);
        }
    }

    /// Stops remembering some finished messages, all of which lie `within` a range.
    pub fn forget(&mut self, offsets: &OffsetSet, within: Range<u64>) {
        self.finished.remove_all(offsets);
        if within.end > self.first {
            // The scans for what can be reclaimed out of order have passed over them.
            self.handled_scanned = self.handled_scanned.min(within.start);
            self.dead_letters_scanned = self.dead_letters_scanned.min(within.start);
        }
    }

    /// Returns for how long a finished message keeps its history, which is 0 if it has none.
    pub fn history_ms(&self) -> u64 {
        let own_ms = self.rules.history_ms.unwrap_or(0);
        own_ms.max(self.config.retention_ms)
    }

    /// Returns whether a published message is retained or was finished recently.
    pub fn remembers(&self, offset: u64) -> bool {
        if offset < self.first {
            self.finished.all.contains(offset)
        } else {
            !self.reclaimed.contains(offset)
        }
    }

    /// Returns the first offset from `from` on for which `remembers` holds.
    pub fn next_remembered(&self, from: u64) -> u64 {
        let finished = self.finished.all.next_present(from);
        let trimmed = finished.filter(|offset| *offset < self.first);
        trimmed.unwrap_or_else(|| self.next_retained(from))
    }

    /// Returns the first offset from `from` on for which `remembers` does not hold.
    pub fn next_forgotten(&self, from: u64) -> Option<u64> {
        let trimmed = Some(self.finished.all.next_absent(from)).filter(|at| *at < self.first);
        trimmed.or_else(|| self.reclaimed.next_present(from.max(self.first)))
    }

    /// Returns a lower bound on the offsets that it remembers.
    pub fn first_remembered(&self) -> u64 {
        let finished = self.finished.all.next_present(0);
        finished.map_or(self.first, |offset| offset.min(self.first))
    }

    /// Counts the finished messages that only the history keeps.
    pub fn remembered_beyond_retention(&self) -> u64 {
        self.count_beyond_retention(&self.finished.all)
    }

    /// Counts those among some finished messages. A retention keeps all from the first offset on.
    pub fn count_beyond_retention(&self, finished: &OffsetSet) -> u64 {
        match self.config.retention_ms {
            0 => finished.len(),
            _ => finished.count_between(0, self.first),
        }
    }

    /// Returns about how many messages may have a history, within the retention or beyond it.
    pub fn history_holders(&self) -> u64 {
        let retained = match self.config.retention_ms {
            0 => 0,
            _ => self.next - self.first,
        };
        self.remembered_beyond_retention() + retained
    }

    /// Returns when the oldest period is due to be forgotten.
    pub fn forgets_at(&self) -> Option<Timestamp> {
        let oldest = self.finished.oldest()?;
        Some(oldest.head.last_at.plus_ms(self.history_ms()))
    }

    /// Estimates the size of a recently finished message from those that were published since the oldest period began.
    pub fn finished_message_bytes(&self) -> u64 {
        let since = self.finished.oldest().map(|period| period.head.published);
        let (count, bytes) = since.filter(|it| it.0 < self.next).unwrap_or_default();
        let recent = self.index.total.saturating_sub(bytes) / (self.next - count).max(1);
        // A backlog of larger messages may have been published before.
        recent.max(self.index.total / self.next.max(1)).max(1)
    }

    /// Returns the ids of the snapshot chunks that hold the periods, or have held them.
    pub fn finished_chunks(&self) -> impl Iterator<Item = u64> {
        let periods = self.finished.periods.iter().enumerate();
        periods.flat_map(move |(place, period)| {
            let parts = period.offsets.parts();
            let parts = parts.map(move |part| dirty::period(self.id, place, part));
            parts.chain([dirty::period_heads(self.id)])
        })
    }
}
