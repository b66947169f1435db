//! Endings as runs: consecutive messages that one record finished in the same way share a row.
//!
//! Invariant: runs do not overlap. A row is keyed by the last offset of its run, so that a forward search finds it.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use millpond_protocol::Timestamp;

use crate::limits::EARLIER_OUTCOMES_MAX;
use crate::state::subscription::ledger::Cause;
use crate::table::codec::{Decoder, Encoder};
use crate::table::{Row, Store, Table, TableId, shared_text};

/// One time that a message was finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ending {
    pub cause: Cause,
    pub at: Timestamp,
    /// The consumer or the token behind it. Empty if the broker decided it.
    pub by: Arc<str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    count: u64,
    last: Ending,
    /// Oldest first.
    earlier: Box<[Ending]>,
}

#[derive(Debug)]
pub struct Runs {
    pub(super) rows: Table<u64, Run>,
    /// Volatile: the time of the record that ended messages last, and the starts and ends of its runs. Only those can be
    /// joined, so no other neighbor is read.
    newest_at: Timestamp,
    newest_edges: BTreeSet<u64>,
}

impl Ending {
    /// Returns the tombstone that replaces the endings of an erased message. No real ending has its cause.
    pub fn tombstone(at: Timestamp) -> Self {
        let cause = Cause::NotAddressed;
        let by = Arc::default();
        Self { cause, at, by }
    }

    pub fn is_tombstone(&self) -> bool {
        self.cause == Cause::NotAddressed
    }
}

impl Runs {
    pub fn new(id: TableId, store: &Store) -> Self {
        Self {
            rows: Table::new(id, store),
            newest_at: Timestamp::default(),
            newest_edges: BTreeSet::new(),
        }
    }

    /// Adds an ending to messages that may have had others. The work grows with the number of runs that they are in.
    pub fn add(&mut self, offsets: Range<u64>, ending: &Ending) {
        let mut at = offsets.start;
        while at < offsets.end {
            let next = self.next(at).filter(|(span, _)| span.start < offsets.end);
            let Some((span, run)) = next.map(|(span, run)| (span, run.into_owned())) else {
                return self.add_first(at..offsets.end, ending);
            };
            if at < span.start {
                self.add_first(at..span.start, ending);
                at = span.start;
            }
            // Split the run, so that only the messages within `offsets` get the new ending.
            let stop = span.end.min(offsets.end);
            self.rows.delete(span.end - 1);
            self.put(span.start..at, run.clone());
            self.put(stop..span.end, run.clone());
            self.put_joined(at..stop, run.followed_by(ending));
            at = stop;
        }
    }

    /// Adds an ending to messages that have none. Unless it extends a run, it reads no row.
    pub fn add_first(&mut self, offsets: Range<u64>, ending: &Ending) {
        let run = Run { count: 0, last: ending.clone(), earlier: Box::default() };
        self.put_joined(offsets, run);
    }

    /// Removes all endings of some messages. The other parts of their runs stay if `is_needed` accepts them.
    pub fn remove(&mut self, offsets: Range<u64>, is_needed: impl Fn(&Range<u64>) -> bool) {
        let mut at = offsets.start;
        while at < offsets.end {
            let next = self.next(at).filter(|(span, _)| span.start < offsets.end);
            let Some((span, run)) = next.map(|(span, run)| (span, run.into_owned())) else {
                return;
            };
            self.rows.delete(span.end - 1);
            for part in [span.start..offsets.start, offsets.end..span.end] {
                if !part.is_empty() && is_needed(&part) {
                    self.put(part, run.clone());
                }
            }
            at = span.end;
        }
    }

    /// Stores a run that has just ended, together with its equal neighbors. The rows therefore do not depend on how a
    /// record groups its messages, which follows the runs of leases and can differ between members.
    fn put_joined(&mut self, mut offsets: Range<u64>, run: Run) {
        if std::mem::replace(&mut self.newest_at, run.last.at) != run.last.at {
            self.newest_edges.clear();
        }
        let [meets_before, meets_after] =
            [offsets.start, offsets.end].map(|edge| !self.newest_edges.insert(edge));
        let before = offsets.start.checked_sub(1).filter(|_| meets_before);
        for neighbor in before.into_iter().chain(meets_after.then_some(offsets.end)) {
            let equal = self.next(neighbor).filter(|(span, other)| {
                span.contains(&neighbor) && other.endings().eq(run.endings())
            });
            if let Some(span) = equal.map(|(span, _)| span) {
                self.rows.delete(span.end - 1);
                offsets = offsets.start.min(span.start)..offsets.end.max(span.end);
            }
        }
        self.put(offsets, run);
    }

    fn put(&mut self, offsets: Range<u64>, run: Run) {
        if !offsets.is_empty() {
            let count = offsets.end - offsets.start;
            self.rows.insert_new(offsets.end - 1, Run { count, ..run });
        }
    }

    /// Returns a message's endings, oldest first.
    pub fn endings(&self, offset: u64) -> Vec<Ending> {
        let run = self.next(offset).filter(|(span, _)| span.start <= offset);
        run.map_or_else(Vec::new, |(_, run)| run.endings().cloned().collect())
    }

    /// Returns the offsets from `start` on and the latest ending of each run, lowest first.
    pub fn ascending(&self, start: u64) -> impl Iterator<Item = (Range<u64>, Ending)> {
        let runs = self.rows.range(start..);
        runs.map(move |(key, run)| (run.span(key).start.max(start)..key + 1, run.last.clone()))
    }

    /// Returns the offsets and the latest cause of each run below `end`, highest first.
    pub fn descending(&self, end: u64) -> impl Iterator<Item = (Range<u64>, Cause)> {
        let high = self.rows.first_in(end..).unwrap_or(end);
        let runs = self.rows.descending_from(high);
        runs.map(move |(key, run)| (run.span(key).start..end.min(key + 1), run.last.cause))
            .filter(|(offsets, _)| !offsets.is_empty())
    }

    /// Returns the offsets up to and including `last` of the run that has it, and its latest cause.
    pub fn up_to(&self, last: u64) -> Option<(Range<u64>, Cause)> {
        let (span, run) = self.next(last).filter(|(span, _)| span.start <= last)?;
        Some((span.start..last + 1, run.last.cause))
    }

    /// Returns the last offset of each run that ends within `offsets`.
    pub fn ends(&self, offsets: Range<u64>) -> impl Iterator<Item = u64> {
        self.rows.keys(offsets)
    }

    /// Returns the run that contains `offset`, or else the one after it.
    pub(super) fn next(&self, offset: u64) -> Option<(Range<u64>, Cow<'_, Run>)> {
        let (key, run) = self.rows.range(offset..).next()?;
        Some((run.span(key), run))
    }

    pub fn check_invariants(&self) {
        let mut end = 0;
        for (key, run) in self.rows.range(..) {
            assert!(end + run.count <= key + 1, "runs do not overlap");
            end = key + 1;
        }
    }
}

impl Run {
    fn span(&self, key: u64) -> Range<u64> {
        let end = key.saturating_add(1);
        end.saturating_sub(self.count)..end
    }

    fn endings(&self) -> impl Iterator<Item = &Ending> {
        self.earlier.iter().chain([&self.last])
    }

    fn followed_by(&self, ending: &Ending) -> Self {
        let surplus = (self.earlier.len() + 1).saturating_sub(EARLIER_OUTCOMES_MAX);
        Self {
            count: self.count,
            last: ending.clone(),
            earlier: self.endings().skip(surplus).cloned().collect(),
        }
    }
}

/// The number of earlier endings; for each ending, oldest first, its cause, name and time; the number of messages.
impl Row for Run {
    fn encode(&self, out: &mut Vec<u8>) {
        out.number(self.earlier.len() as u64);
        for ending in self.endings() {
            out.value(&ending.cause);
            out.text(&ending.by);
            out.fixed(ending.at.0);
        }
        out.number(self.count);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let earlier = input.number::<usize>();
        let earlier = earlier.filter(|count| *count <= EARLIER_OUTCOMES_MAX)?;
        let mut ending = || {
            Some(Ending {
                cause: input.value()?,
                by: shared_text(input.text()?),
                at: Timestamp(input.fixed()?),
            })
        };
        Some(Self {
            earlier: (0..earlier).map(|_| ending()).collect::<Option<_>>()?,
            last: ending()?,
            count: input.number::<u64>().filter(|count| *count > 0)?,
        })
    }

    fn heap_bytes(&self) -> usize {
        let names = self.endings().map(|ending| ending.by.len());
        size_of_val(&*self.earlier) + names.sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::Owner;

    /// Ends each range twice, and returns the rows.
    fn rows_after(ranges: &[Range<u64>]) -> Vec<(u64, Run)> {
        let mut runs = Runs::new(TableId(Owner::Queue, 0), &Store::new(1 << 20));
        let mut rows = Vec::new();
        for at in [1, 2].map(Timestamp) {
            let cause = Cause::Acked;
            let by = "worker".into();
            let ending = Ending { cause, at, by };
            for range in ranges {
                runs.add(range.clone(), &ending);
            }
            rows.extend(runs.rows.range(..).map(|(key, run)| (key, run.into_owned())));
        }
        rows
    }

    #[test]
    fn the_rows_do_not_depend_on_the_order_or_the_grouping_of_endings() {
        let whole = rows_after(&[0..3, 5..6]);
        assert_eq!(whole.len(), 4);
        assert_eq!(rows_after(&[0..1, 1..2, 2..3, 5..6]), whole);
        assert_eq!(rows_after(&[2..3, 5..6, 0..1, 1..2]), whole);
    }
}
