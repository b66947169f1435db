//! A topic's ledger: which of its messages have been *handled*, and how many by each cause.
//!
//! A message is handled by the first cause that ends it in any subscription or in the topic itself. Only then may the
//! topic remove it. Invariants: `first <= floor <= next`, reclaimed messages are handled, and the counts are balanced.

use std::ops::Range;

use millpond_protocol::Timestamp;
use serde::{Deserialize, Serialize};

use super::Topic;
use crate::state::dirty;
use crate::state::offsets::mask::Mask;
use crate::state::offsets::saved::SavedSet;
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::ledger::{Cause, Ledger};

#[derive(Debug)]
pub struct TopicLedger {
    pub head: LedgerHead,
    /// `head` as the last snapshot has it.
    pub saved: Option<LedgerHead>,
    /// The handled messages above the floor.
    pub handled: SavedSet,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerHead {
    pub counts: Ledger,
    /// The first message that is not handled.
    pub floor: u64,
    /// The end of the topic when a subscription was last created or deleted. Filters discard no earlier message, because
    /// it was not published for these subscriptions.
    pub backlog_end: u64,
    /// A message has returned since the last append. The next one starts a row of the index, which then shows their order.
    pub has_return: bool,
}

impl TopicLedger {
    /// Starts the ledger of a topic that ends at `next`.
    pub fn new(since: Timestamp, unhandled: &OffsetSet, next: u64) -> Self {
        let floor = unhandled.next_present(0).unwrap_or(next);
        let mut others = OffsetSet::default();
        let mut handled = SavedSet::default();
        others.insert_gaps(unhandled, floor..next);
        handled.insert_all(&others, floor);
        let head = LedgerHead {
            counts: Ledger::new(since, unhandled.len(), next),
            floor,
            backlog_end: next,
            has_return: false,
        };
        Self { head, saved: None, handled }
    }

    /// Books those of `offsets` that are not handled yet.
    pub fn book(&mut self, Range { start, end }: Range<u64>, cause: Cause) {
        let floor = self.head.floor;
        if start > floor {
            let count = self.handled.insert_range(start..end);
            self.head.counts.count(cause, count);
        } else if end > floor {
            let count = end - floor - self.handled.count_between(floor, end);
            self.head.counts.count(cause, count);
            self.raise_floor(end);
        }
    }

    /// Like [`Self::book`], for scattered offsets.
    pub fn book_all(&mut self, offsets: &OffsetSet, cause: Cause) {
        let count = self.handled.insert_all(offsets, self.head.floor);
        self.head.counts.count(cause, count);
        self.raise_floor(self.head.floor);
    }

    /// Makes a stored message unhandled again.
    pub fn reopen(&mut self, offset: u64) {
        self.head.counts.enter_again(self.is_handled(offset).into());
        self.handled.remove(offset);
        self.handled.insert_range(offset + 1..self.head.floor);
        self.head.floor = self.head.floor.min(offset);
    }

    pub fn is_handled(&self, offset: u64) -> bool {
        offset < self.head.floor || self.handled.contains(offset)
    }

    /// Returns the first offset from `from` on that is not handled, which may be the end of the topic.
    pub fn next_unhandled(&self, from: u64) -> u64 {
        self.handled.next_absent(from.max(self.head.floor))
    }

    pub fn unhandled(&self, Range { start, end }: Range<u64>) -> OffsetSet {
        let mut unhandled = OffsetSet::default();
        unhandled.insert_gaps(&self.handled, start.max(self.head.floor)..end);
        unhandled
    }

    pub fn unhandled_mask(&self, key: u64) -> Mask {
        Mask::starting_at(key, self.head.floor) & !self.handled.mask(key)
    }

    pub fn count_unhandled(&self, Range { start, end }: Range<u64>) -> u64 {
        let start = start.max(self.head.floor);
        end.saturating_sub(start) - self.handled.count_between(start, end)
    }

    fn raise_floor(&mut self, to: u64) {
        self.head.floor = self.handled.next_absent(to);
        self.handled.remove_below(self.head.floor);
    }
}

impl Topic {
    /// Books those of `offsets` that are not handled yet, so that the topic may remove them.
    pub fn book(&mut self, offsets: Range<u64>, cause: Cause) {
        if let Some(ledger) = &mut self.ledger {
            let offsets = offsets.start.max(ledger.head.floor)..offsets.end.min(self.next);
            ledger.book(offsets.clone(), cause);
            self.invalidate_usage(offsets);
        }
    }

    /// Like [`Self::book`], for scattered offsets.
    pub fn book_all(&mut self, offsets: &OffsetSet, cause: Cause) {
        if let Some(ledger) = &mut self.ledger {
            ledger.book_all(offsets, cause);
            self.invalidate_usage(offsets.bounds());
        }
    }

    /// Returns whether the rule `drop_unsubscribed` applies now.
    pub fn drops_all(&self) -> bool {
        self.drops_unsubscribed() && self.subscriptions.is_empty()
    }

    /// Returns whether it drops its messages whenever it has no subscription.
    pub fn drops_unsubscribed(&self) -> bool {
        self.rules.drop_unsubscribed == Some(true) && !self.is_dead_letter
    }

    pub fn is_unhandled(&self, offset: u64) -> bool {
        let ledger = self.ledger.as_ref();
        ledger.is_some_and(|ledger| !ledger.is_handled(offset))
    }

    /// Keeps filters from discarding the present messages. Call it when a subscription comes or goes.
    pub fn keep_backlog(&mut self) {
        if let Some(ledger) = &mut self.ledger {
            ledger.head.backlog_end = self.next;
        }
    }

    /// Returns the ids of the snapshot chunks that hold the ledger and the recently finished messages, or have held them.
    pub fn ledger_chunks(&self) -> impl Iterator<Item = u64> {
        let parts = self.ledger.iter().flat_map(|ledger| ledger.handled.parts());
        parts
            .map(|part| dirty::handled(self.id, part))
            .chain([dirty::topic_ledger(self.id)])
            .chain(self.finished_chunks())
    }

    /// Returns the place in line of a message that returned at this time: the offset of the first one appended after it.
    pub fn place_of_return(&self, at: Timestamp) -> u64 {
        self.index.older_end(at, 0, self.next)
    }
}
