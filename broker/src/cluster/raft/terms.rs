//! Finds the last entry of each term, which Raft needs at startup.
//!
//! Terms never decrease along the log, so a binary search finds their ends. It steps around corrupt entries, because
//! their bodies may never be needed.

use millpond_wal::{LogIndex, ReadError};

use crate::shard::member::EntryId;

/// Returns the last entry of each term from `first` to `last`. Fails if a term may end at a corrupt entry.
pub(super) fn last_entries(
    mut first: EntryId,
    last: EntryId,
    read_term: impl Fn(LogIndex) -> Result<u64, ReadError>,
) -> Result<Vec<EntryId>, ReadError> {
    let mut found = Vec::new();
    // The known entries after `first`, with the nearest on top.
    let mut ahead = vec![last];
    while let Some(&next) = ahead.last() {
        if next.term != first.term {
            if let Some(between) = read_between(first.index, next.index, &read_term)? {
                ahead.push(between);
                continue;
            }
            found.push(first);
        }
        first = next;
        ahead.pop();
    }
    found.push(last);
    Ok(found)
}

/// Reads an intact entry near the middle of two others. Returns `None` if they are adjacent.
fn read_between(
    LogIndex(low): LogIndex,
    LogIndex(high): LogIndex,
    read_term: impl Fn(LogIndex) -> Result<u64, ReadError>,
) -> Result<Option<EntryId>, ReadError> {
    let middle = low + (high - low).div_ceil(2);
    let mut result = Ok(None);
    for index in (middle..high).chain((low + 1..middle).rev()).map(LogIndex) {
        result = read_term(index).map(|term| Some(EntryId { term, index }));
        if !matches!(result, Err(ReadError::Damaged(_))) {
            break;
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use millpond_wal::IndexRange;

    use super::*;

    #[test]
    fn only_a_corrupt_entry_beside_the_end_of_a_term_fails_the_search() {
        const TERMS: [u64; 12] = [1, 1, 1, 1, 1, 2, 4, 4, 4, 4, 5, 5];
        let id = |index: usize| EntryId { term: TERMS[index], index: LogIndex(index as u64) };
        // Every set of entries between the first and the last.
        for corrupt in (0..1u32 << 11).step_by(2) {
            let read_term = |index: LogIndex| match corrupt & (1 << index.0) {
                0 => Ok(TERMS[index.0 as usize]),
                _ => Err(ReadError::Damaged(IndexRange { first: index, last: index })),
            };
            let needed = [4, 5, 6, 9, 10];
            let is_known = needed.iter().all(|index| corrupt & (1 << index) == 0);
            assert_eq!(
                last_entries(id(0), id(11), read_term).ok(),
                is_known.then(|| [4, 5, 9, 11].map(id).to_vec()),
                "{corrupt:b}"
            );
        }
    }
}
