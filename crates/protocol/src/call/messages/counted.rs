//! The messages that a count has found, so that the action which follows it changes no others.
//!
//! The caller carries the set from the count to the action, so the broker keeps nothing in between.
//!
//! ```text
//! owner, number of messages, number of runs, then for each run: distance from the previous run's end, length
//! ```

use std::ops::Range;
use std::sync::Arc;

use crate::basics::ids::Offset;
use crate::wire::fields::{DecodeError, UnknownTags, Value, from_postcard, to_postcard};

/// The maximum number of runs of consecutive offsets. They take 160 KB in memory.
const RUNS_MAX: usize = 10_000;
/// A varint has at most 10 bytes.
const ENCODED_BYTES_MAX: usize = (3 + 2 * RUNS_MAX) * 10;

/// The offsets that a count has found. [`BulkEdit::only_counted`](crate::call::BulkEdit::only_counted) limits a bulk
/// action to them.
///
/// It is exact for 10,000 runs of consecutive offsets. After those, it has every offset up to the last counted one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counted {
    owner: u64,
    messages: u64,
    /// Rising, and without overlaps. Shared, because each step of a bulk action copies its selection.
    runs: Arc<Vec<Range<u64>>>,
}

impl Counted {
    /// Starts a count. `owner` identifies the topic or the subscription to which the offsets belong.
    #[doc(hidden)]
    #[must_use]
    pub fn new(owner: u64) -> Self {
        Self { owner, ..Self::default() }
    }

    /// Adds an offset, unless a later one has been added.
    #[doc(hidden)]
    pub fn push(&mut self, Offset(offset): Offset) {
        let runs = Arc::make_mut(&mut self.runs);
        let is_full = runs.len() == RUNS_MAX;
        match runs.last_mut() {
            Some(last) if offset < last.end => return,
            Some(last) if offset == last.end || is_full => last.end = offset + 1,
            _ => runs.push(offset..offset + 1),
        }
        self.messages = self.messages.saturating_add(1);
    }

    #[doc(hidden)]
    #[must_use]
    pub const fn owner(&self) -> u64 {
        self.owner
    }

    /// Returns the number of counted messages.
    #[must_use]
    pub const fn messages(&self) -> u64 {
        self.messages
    }

    /// Returns whether the set has this offset.
    #[must_use]
    pub fn contains(&self, Offset(offset): Offset) -> bool {
        let nth = self.runs.partition_point(|run| run.end <= offset);
        self.runs.get(nth).is_some_and(|run| run.start <= offset)
    }
}

impl Value for Counted {
    fn encode(&self) -> Vec<u8> {
        let mut end = 0;
        let mut steps = Vec::with_capacity(self.runs.len());
        for run in &*self.runs {
            steps.push((run.start - end, run.end - run.start));
            end = run.end;
        }
        to_postcard(&(self.owner, self.messages, steps))
    }

    fn decode(bytes: &[u8], _: UnknownTags) -> Result<Self, DecodeError> {
        if bytes.len() > ENCODED_BYTES_MAX {
            return Err(DecodeError::Malformed);
        }
        let (owner, messages, steps): (u64, u64, Vec<(u64, u64)>) = from_postcard(bytes)?;
        if steps.len() > RUNS_MAX {
            return Err(DecodeError::Malformed);
        }
        let mut end = 0_u64;
        let mut runs = Vec::with_capacity(steps.len());
        for (distance, length) in steps {
            let start = end.checked_add(distance).ok_or(DecodeError::Malformed)?;
            end = start.checked_add(length).ok_or(DecodeError::Malformed)?;
            runs.push(start..end);
        }
        Ok(Self { owner, messages, runs: Arc::new(runs) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counted(offsets: impl IntoIterator<Item = u64>) -> Counted {
        let mut counted = Counted::new(7);
        for offset in offsets {
            counted.push(Offset(offset));
        }
        counted
    }

    #[test]
    fn it_has_exactly_the_counted_offsets_and_stable_bytes() {
        let set = counted([2, 3, 3, 4, 9]);
        let members = Vec::from_iter((0..12).filter(|offset| set.contains(Offset(*offset))));
        assert_eq!(members, [2, 3, 4, 9]);
        assert_eq!(set.encode(), [7, 4, 2, 2, 3, 4, 1]);
        assert_eq!(Counted::decode(&set.encode(), UnknownTags::Refuse), Ok(set));
    }

    #[test]
    fn beyond_its_limit_it_still_ends_at_the_last_counted_offset() {
        let last = 4 * RUNS_MAX as u64;
        let set = counted((0..=last).step_by(2));
        assert_eq!(set.messages(), last / 2 + 1);
        assert!(!set.contains(Offset(1)) && !set.contains(Offset(last + 1)));
        assert!((0..=last).step_by(2).all(|offset| set.contains(Offset(offset))));
        assert_eq!(Counted::decode(&set.encode(), UnknownTags::Refuse), Ok(set));
    }

    #[test]
    fn offsets_that_overflow_are_refused() {
        let bytes = to_postcard(&(0_u64, 1_u64, vec![(u64::MAX, 1_u64)]));
        assert_eq!(Counted::decode(&bytes, UnknownTags::Refuse), Err(DecodeError::Malformed));
    }
}
