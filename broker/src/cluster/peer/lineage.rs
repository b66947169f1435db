//! The terms of the entries that a member knows to be committed. Comparing two lineages shows whether they are of one
//! history.
//!
//! Within one history, for any two entries `a` and `b`:
//!
//! ```text
//! a.term < b.term  implies  a.index < b.index
//! a.index = b.index  implies  a and b are the same entry
//! ```
//!
//! Raft guarantees that only while no member forgets what it has stored. A member that is restored from an old copy
//! can elect a leader that lacks committed entries, and can even vote a second time in one term. Two histories then
//! have equal entry IDs, so the timestamp of a record tells them apart.
//!
//! A lineage outlasts the purging of its entries. It may have gaps, which can hide a conflict but never invent one.

use std::collections::BTreeMap;

use millpond_wal::LogIndex;
use serde::{Deserialize, Serialize};

use crate::shard::member::EntryId;

/// The number of terms that are remembered. One more replaces the oldest.
const TERMS_MAX: usize = 128;

/// See the module. It is stored and sent, so its fields never change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage(BTreeMap<u64, Span>);

/// The entries of one term that are known to be committed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Span {
    first: LogIndex,
    last: LogIndex,
    /// The first of them that was seen with a record, and that record's timestamp.
    sample: Option<(LogIndex, u64)>,
}

impl Lineage {
    /// Adds a committed entry, with the timestamp of its first record if that is known.
    pub fn add(&mut self, EntryId { term, index }: EntryId, timestamp: Option<u64>) {
        let span = self.0.entry(term).or_insert(Span { first: index, last: index, sample: None });
        span.first = span.first.min(index);
        span.last = span.last.max(index);
        span.sample = span.sample.or(timestamp.map(|at| (index, at)));
        if self.0.len() > TERMS_MAX {
            self.0.pop_first();
        }
    }

    /// Returns the last entry that is known to be committed.
    pub fn last(&self) -> Option<EntryId> {
        let (&term, span) = self.0.last_key_value()?;
        let index = span.last;
        Some(EntryId { term, index })
    }

    /// Returns an entry of this lineage that cannot be in one log with `other`.
    pub fn conflict_with_entry(&self, other: EntryId) -> Option<EntryId> {
        let earlier = self.0.range(..other.term).next_back();
        let earlier = earlier.map(|(&term, span)| (term, span.last));
        let later = self.0.range(other.term..).find(|(t, _)| **t > other.term);
        let later = later.map(|(&term, span)| (term, span.first));
        let (term, index) = earlier
            .filter(|&(_, index)| index >= other.index)
            .or(later.filter(|&(_, index)| index <= other.index))?;
        Some(EntryId { term, index })
    }

    /// Returns an entry of this lineage that cannot be in one log with those of `other`.
    pub fn conflict_with(&self, other: &Self) -> Option<EntryId> {
        other.0.iter().find_map(|(&term, span)| {
            let own_sample = self.0.get(&term).and_then(|own| own.sample);
            if let Some(((index, own), (other_index, theirs))) = own_sample.zip(span.sample)
                && index == other_index
                && own != theirs
            {
                return Some(EntryId { term, index });
            }
            let mut ends = [span.first, span.last].into_iter();
            ends.find_map(|index| self.conflict_with_entry(EntryId { term, index }))
        })
    }

    /// Returns an entry of this lineage that the leader of `term` lacks or contradicts, if its log ends at `last`.
    ///
    /// A leader has all committed entries of earlier terms from its election on. Those of its own term prove nothing,
    /// because `last` may have been read before they were written.
    pub fn conflict_with_leader(&self, term: u64, last: Option<EntryId>) -> Option<EntryId> {
        let (&earlier, span) = self.0.range(..term).next_back()?;
        let needed = EntryId { term: earlier, index: span.last };
        match last {
            Some(last) if last.index >= needed.index => self.conflict_with_entry(last),
            _ => Some(needed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, index: u64) -> EntryId {
        let index = LogIndex(index);
        EntryId { term, index }
    }

    /// Returns the lineage of a log whose entries, from index 1 on, have these terms. `clock` seeds their timestamps.
    fn lineage(terms: &[u64], clock: u64) -> Lineage {
        let mut lineage = Lineage::default();
        for (index, &term) in (1..).zip(terms) {
            lineage.add(at(term, index), Some(clock * (term - 1) + index));
        }
        lineage
    }

    #[test]
    fn no_part_of_one_history_conflicts_with_another_part() {
        let terms = [1, 1, 2, 2, 2, 5, 7, 7];
        let whole = lineage(&terms, 100);
        for end in 0..=terms.len() {
            let mut part = lineage(&terms[..end], 100);
            part.add(at(7, 8), None);
            assert_eq!(whole.conflict_with(&part), None);
            assert_eq!(part.conflict_with(&whole), None);
        }
    }

    #[test]
    fn a_leader_that_was_elected_without_committed_entries_conflicts_in_both_directions() {
        let old = lineage(&[1, 1, 1], 100);
        let new = lineage(&[1, 1, 2, 2], 100);
        assert_eq!(old.conflict_with(&new), Some(at(1, 3)));
        assert_eq!(new.conflict_with(&old), Some(at(2, 3)));
        assert_eq!(old.conflict_with_entry(at(2, 4)), None);
    }

    #[test]
    fn two_leaders_of_one_term_conflict_although_their_entry_ids_are_equal() {
        let one = lineage(&[1, 2, 2], 100);
        let other = lineage(&[1, 2, 2], 200);
        assert_eq!(one.conflict_with(&other), Some(at(2, 2)));
    }

    #[test]
    fn a_leader_must_have_the_entries_of_earlier_terms_but_may_report_its_own_late() {
        let own = lineage(&[1, 1, 2, 2], 100);
        assert_eq!(own.conflict_with_leader(3, Some(at(2, 3))), Some(at(2, 4)));
        assert_eq!(own.conflict_with_leader(3, Some(at(3, 4))), Some(at(2, 4)));
        assert_eq!(own.conflict_with_leader(3, Some(at(3, 5))), None);
        assert_eq!(own.conflict_with_leader(2, Some(at(2, 3))), None);
    }

    #[test]
    fn only_the_newest_terms_are_kept() {
        let terms = Vec::from_iter(1..=2 * TERMS_MAX as u64);
        let kept = lineage(&terms, 100);
        assert_eq!((kept.0.len(), kept.last()), (TERMS_MAX, Some(at(256, 256))));
    }
}
