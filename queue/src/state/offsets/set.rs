//! A compact set of offsets: bitmap chunks of 4,096 offsets, with one entry for any run of full chunks.
//!
//! 100 million alternating offsets take 13 MB, and any number of consecutive ones less than 2 KB. Invariants: no chunk
//! is empty, adjacent full chunks share one entry, and `len` is the number of members.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::state::offsets::mask::Mask;

/// Offsets in one chunk.
pub const CHUNK: u64 = 4_096;
pub const WORDS: usize = (CHUNK / 64) as usize;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OffsetSet {
    /// Keyed by chunk number. A run of full chunks is keyed by the number of its last chunk.
    chunks: BTreeMap<u64, Chunk>,
    len: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Chunk {
    /// All chunks from this number up to the entry's key are full. A billion messages may be finished after one that is
    /// still waiting.
    Full(u64),
    Bits(Box<Bits>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Bits {
    words: [u64; WORDS],
    count: u32,
}

impl OffsetSet {
    /// Inserts an offset, and returns whether it was new.
    pub fn insert(&mut self, offset: u64) -> bool {
        self.insert_range(offset, offset + 1) == 1
    }

    /// Inserts `first..end`, and returns how many offsets were new.
    pub fn insert_range(&mut self, first: u64, end: u64) -> u64 {
        let mut added = 0;
        let mut at = first;
        while at < end {
            let key = at / CHUNK;
            let from = at % CHUNK;
            let stop = if from == 0 && key < end / CHUNK {
                added += self.fill_chunks(key, end / CHUNK);
                end / CHUNK * CHUNK
            } else {
                let stop = end.min((key + 1) * CHUNK);
                added += self.insert_in_chunk(key, from, stop - at);
                stop
            };
            at = stop;
        }
        self.len += added;
        added
    }

    fn insert_in_chunk(&mut self, key: u64, from: u64, count: u64) -> u64 {
        let chunk = match self.chunk_mut(key) {
            Some(chunk) => chunk,
            None => self.chunks.entry(key).or_insert(Chunk::of(0)),
        };
        let Chunk::Bits(bits) = chunk else {
            return 0;
        };
        let before = bits.count;
        for_words(from, count, |word, mask| {
            bits.count += (mask & !bits.words[word]).count_ones();
            bits.words[word] |= mask;
        });
        let added = u64::from(bits.count - before);
        if u64::from(bits.count) == CHUNK {
            self.fill_chunks(key, key + 1);
        }
        added
    }

    /// Fills the chunks `first..end`, and returns how many offsets were new.
    fn fill_chunks(&mut self, first: u64, end: u64) -> u64 {
        let added = (end - first) * CHUNK - self.take_chunks(first, end);
        let mut start = first;
        if let Some(before) = first.checked_sub(1)
            && let Some(Chunk::Full(first)) = self.chunks.get(&before)
        {
            start = *first;
            self.chunks.remove(&before);
        }
        match self.chunks.range_mut(end..).next() {
            Some((_, Chunk::Full(first))) if *first == end => *first = start,
            _ => {
                self.chunks.insert(end - 1, Chunk::Full(start));
            }
        }
        added
    }

    /// Removes the chunks `first..end`, and returns how many members they had.
    fn take_chunks(&mut self, first: u64, end: u64) -> u64 {
        let mut taken = 0;
        while let Some((&last, chunk)) = self.chunks.range_mut(first..).next() {
            let start = chunk.first(last);
            if start >= end {
                break;
            }
            taken += match chunk {
                Chunk::Full(_) => (end.min(last + 1) - start.max(first)) * CHUNK,
                Chunk::Bits(bits) => u64::from(bits.count),
            };
            if last < end {
                self.chunks.remove(&last);
            } else {
                *chunk = Chunk::Full(end);
            }
            if start < first {
                self.chunks.insert(first - 1, Chunk::Full(start));
            }
        }
        taken
    }

    /// Removes an offset, and returns whether it was present.
    pub fn remove(&mut self, offset: u64) -> bool {
        self.clear_in_chunk(offset / CHUNK, offset % CHUNK, 1) == 1
    }

    /// Removes everything below `end`.
    pub fn remove_below(&mut self, end: u64) {
        self.len -= self.take_chunks(0, end / CHUNK);
        self.clear_in_chunk(end / CHUNK, 0, end % CHUNK);
    }

    /// Removes everything from `first` on.
    pub fn remove_from(&mut self, first: u64) {
        let edge = first.next_multiple_of(CHUNK);
        self.len -= self.take_chunks(edge / CHUNK, u64::MAX);
        self.clear_in_chunk(first / CHUNK, first % CHUNK, edge - first);
    }

    pub fn remove_range(&mut self, Range { start, end }: Range<u64>) {
        let head_end = start.next_multiple_of(CHUNK).min(end).max(start);
        self.clear_in_chunk(start / CHUNK, start % CHUNK, head_end - start);
        if head_end < end {
            if head_end / CHUNK < end / CHUNK {
                self.len -= self.take_chunks(head_end / CHUNK, end / CHUNK);
            }
            self.clear_in_chunk(end / CHUNK, 0, end % CHUNK);
        }
    }

    /// Removes the members of `other`.
    pub fn remove_all(&mut self, other: &OffsetSet) {
        let bounds = other.bounds();
        let mut kept = Self::default();
        kept.insert_difference(self, other, bounds.clone());
        self.remove_range(bounds);
        self.insert_all(&kept, 0);
    }

    /// Clears part of one chunk, and returns how many members it removed.
    fn clear_in_chunk(&mut self, key: u64, from: u64, count: u64) -> u64 {
        if count == 0 {
            return 0;
        }
        let chunk = match self.chunk_mut(key) {
            None => return 0,
            Some(Chunk::Full(_)) => {
                self.take_chunks(key, key + 1);
                self.chunks.entry(key).or_insert(Chunk::of(u64::MAX))
            }
            Some(chunk) => chunk,
        };
        let Chunk::Bits(bits) = chunk else {
            return 0;
        };
        let before = bits.count;
        for_words(from, count, |word, mask| {
            bits.count -= (bits.words[word] & mask).count_ones();
            bits.words[word] &= !mask;
        });
        let removed = u64::from(before - bits.count);
        if bits.count == 0 {
            self.chunks.remove(&key);
        }
        self.len -= removed;
        removed
    }

    /// Inserts the members of `other` from `first` on.
    pub fn insert_all(&mut self, other: &OffsetSet, first: u64) {
        self.insert_within(other, first..other.end());
    }

    /// Inserts the members of `other` within `range`.
    pub fn insert_within(&mut self, other: &OffsetSet, range: Range<u64>) {
        self.insert_difference(other, &Self::default(), range);
    }

    /// Inserts the offsets of `range` that are not in `other`.
    pub fn insert_gaps(&mut self, other: &OffsetSet, range: Range<u64>) {
        let mut all = Self::default();
        all.insert_range(range.start, range.end);
        self.insert_difference(&all, other, range);
    }

    /// Inserts the members of `set` within `range` that are not in `minus`. It takes a step for each chunk that is
    /// neither full nor empty in both, however scattered the members are.
    pub fn insert_difference(&mut self, set: &OffsetSet, minus: &OffsetSet, range: Range<u64>) {
        let mut at = range.start;
        while let Some(start) = set.next_present(at).filter(|start| *start < range.end) {
            let key = start / CHUNK;
            let chunk_end = (key + 1).saturating_mul(CHUNK);
            let excluded_end = minus.next_absent(start);
            let run_end = set.next_absent(start).min(range.end);
            let run_end = minus.next_present(start).map_or(run_end, |at| at.min(run_end));
            at = chunk_end.max(excluded_end).max(run_end);
            if run_end == at {
                self.insert_range(start, run_end);
            } else if excluded_end < chunk_end {
                let within = Mask::starting_at(key, start) & !Mask::starting_at(key, range.end);
                self.insert_mask(key, set.mask(key) & !minus.mask(key) & within);
            }
        }
    }

    /// Inserts the members that `one` and `other` have in common, at the cost of `insert_difference`.
    pub fn insert_common(&mut self, one: &OffsetSet, other: &OffsetSet) {
        let mut at = 0;
        while let Some(start) = one.next_present(at).and_then(|at| other.next_present(at)) {
            let key = start / CHUNK;
            let run_end = one.next_absent(start).min(other.next_absent(start));
            at = run_end.max((key + 1).saturating_mul(CHUNK));
            if run_end == at {
                _ = self.insert_range(start, run_end)
            } else {
                self.insert_mask(key, one.mask(key) & other.mask(key))
            }
        }
    }

    fn insert_mask(&mut self, key: u64, mask: Mask) {
        let Mask(words) = self.mask(key) | mask;
        let count = words.iter().map(|word| word.count_ones()).sum();
        if u64::from(count) == CHUNK {
            self.len += self.fill_chunks(key, key + 1);
        } else if count > 0 {
            self.len -= self.take_chunks(key, key + 1);
            self.len += u64::from(count);
            let bits = Box::new(Bits { words, count });
            self.chunks.insert(key, Chunk::Bits(bits));
        }
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }

    pub fn contains(&self, offset: u64) -> bool {
        match self.chunk(offset / CHUNK) {
            None => false,
            Some(Chunk::Full(_)) => true,
            Some(Chunk::Bits(bits)) => {
                let (word, mask) = bit(offset);
                bits.words[word] & mask != 0
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns the first member at or after `from`.
    pub fn next_present(&self, from: u64) -> Option<u64> {
        for (last, chunk) in self.chunks.range(from / CHUNK..) {
            let start = from.max(chunk.first(*last) * CHUNK);
            match chunk {
                Chunk::Full(_) => return Some(start),
                Chunk::Bits(bits) => {
                    if let Some(at) = bits.find(start % CHUNK, |word| word) {
                        return Some(last * CHUNK + at);
                    }
                }
            }
        }
        None
    }

    /// Returns the first offset at or after `from` that is not a member.
    pub fn next_absent(&self, from: u64) -> u64 {
        let mut at = from;
        for (last, chunk) in self.chunks.range(from / CHUNK..) {
            if chunk.first(*last) > at / CHUNK {
                break;
            }
            if let Chunk::Bits(bits) = chunk
                && let Some(found) = bits.find(at % CHUNK, |word| !word)
            {
                return last * CHUNK + found;
            }
            at = (last + 1) * CHUNK;
        }
        at
    }

    /// Returns one past the last member, or 0 if the set is empty.
    pub fn end(&self) -> u64 {
        let Some((key, chunk)) = self.chunks.last_key_value() else {
            return 0;
        };
        let last = match chunk {
            Chunk::Full(_) => CHUNK - 1,
            Chunk::Bits(bits) => bits.last(),
        };
        key * CHUNK + last + 1
    }

    /// Returns the range from the first member to the last.
    pub fn bounds(&self) -> Range<u64> {
        self.next_present(0).unwrap_or(0)..self.end()
    }

    /// Returns the number of members in `first..end`.
    pub fn count_between(&self, first: u64, end: u64) -> u64 {
        if first >= end {
            return 0;
        }
        // Fast path: the range usually covers the whole set.
        if self.end() <= end && self.next_present(0).is_none_or(|lowest| lowest >= first) {
            return self.len;
        }
        let of_chunk = |(last, chunk): (&u64, &Chunk)| {
            #[cfg(test)]
            CHUNKS_COUNTED.set(CHUNKS_COUNTED.get() + 1);
            let base = chunk.first(*last) * CHUNK;
            let from = first.max(base) - base;
            let to = end.min((last + 1) * CHUNK) - base;
            match chunk {
                Chunk::Full(_) => to - from,
                Chunk::Bits(bits) if to - from == CHUNK => u64::from(bits.count),
                Chunk::Bits(bits) => {
                    let mut count = 0;
                    for_words(from, to - from, |word, mask| {
                        count += (bits.words[word] & mask).count_ones();
                    });
                    u64::from(count)
                }
            }
        };
        let chunks = self.chunks.range(first / CHUNK..);
        let chunks = chunks.take_while(|(last, chunk)| chunk.first(**last) * CHUNK < end);
        chunks.map(of_chunk).sum()
    }

    /// Returns the members of one chunk.
    pub fn mask(&self, key: u64) -> Mask {
        #[cfg(test)]
        CHUNKS_COUNTED.set(CHUNKS_COUNTED.get() + 1);
        match self.chunk(key) {
            None => Mask::NONE,
            Some(Chunk::Full(_)) => Mask::ALL,
            Some(Chunk::Bits(bits)) => Mask(bits.words),
        }
    }

    /// Returns the members in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u64> {
        let mut from = 0;
        std::iter::from_fn(move || {
            let found = self.next_present(from)?;
            from = found + 1;
            Some(found)
        })
    }

    /// Returns the runs of consecutive members in ascending order.
    pub fn runs(&self) -> impl Iterator<Item = Range<u64>> {
        let run_from = |from| self.next_present(from).map(|at| at..self.next_absent(at));
        std::iter::successors(run_from(0), move |run| run_from(run.end))
    }

    /// Returns the number of steps that combining it with another set may take.
    pub fn steps(&self) -> u64 {
        self.chunks.len() as u64
    }

    #[cfg(test)]
    pub fn memory_bytes(&self) -> u64 {
        let bits = |chunk: &Chunk| match chunk {
            Chunk::Full(_) => 24,
            Chunk::Bits(_) => 24 + size_of::<Bits>() as u64,
        };
        self.chunks.values().map(bits).sum()
    }

    /// Returns the numbers of the chunks that have members.
    pub fn chunk_keys(&self) -> impl Iterator<Item = u64> {
        let chunks = self.chunks.iter();
        chunks.flat_map(|(last, chunk)| chunk.first(*last)..=*last)
    }

    /// Like `chunk_keys`, but for a run of full chunks returns only the first in each span of 4,096 chunks.
    pub fn span_keys(&self) -> impl Iterator<Item = u64> {
        let chunks = self.chunks.iter();
        chunks.flat_map(|(last, chunk)| {
            let first = chunk.first(*last);
            let spans = first / CHUNK..=last / CHUNK;
            spans.map(move |span| first.max(span * CHUNK))
        })
    }

    /// Encodes a chunk as little-endian words. An empty chunk encodes as no bytes, and a full one as a single byte.
    pub fn chunk_bytes(&self, key: u64) -> Vec<u8> {
        match self.chunk(key) {
            None => Vec::new(),
            Some(Chunk::Full(_)) => vec![1],
            Some(Chunk::Bits(bits)) => bits.words.iter().flat_map(|w| w.to_le_bytes()).collect(),
        }
    }

    /// Like `chunk_bytes`, but returns no bytes for a full chunk, which `full_bytes` covers instead.
    pub fn partial_bytes(&self, key: u64) -> Vec<u8> {
        match self.chunk(key) {
            Some(Chunk::Full(_)) => Vec::new(),
            _ => self.chunk_bytes(key),
        }
    }

    /// Encodes which chunks of a span are full, as the `chunk_bytes` of the set of their numbers.
    pub fn full_bytes(&self, span: u64) -> Vec<u8> {
        let mut full = Self::default();
        for (last, chunk) in self.chunks.range(span * CHUNK..) {
            if chunk.first(*last) / CHUNK > span {
                break;
            }
            if let Chunk::Full(first) = chunk {
                full.insert_range(*first, last + 1);
            }
        }
        full.chunk_bytes(span)
    }

    /// Restores the output of `full_bytes`. Returns false if the bytes are invalid or one of the chunks already exists.
    pub fn set_full(&mut self, span: u64, bytes: &[u8]) -> bool {
        let mut full = Self::default();
        if span >= u64::MAX / CHUNK / CHUNK || !full.set_chunk(span, bytes) {
            return false;
        }
        let mut at = 0;
        while let Some(first) = full.next_present(at) {
            at = full.next_absent(first);
            if self.insert_range(first * CHUNK, at * CHUNK) < (at - first) * CHUNK {
                return false;
            }
        }
        true
    }

    /// Restores the output of `chunk_bytes`. Returns false if the bytes are invalid or the chunk already exists.
    pub fn set_chunk(&mut self, key: u64, bytes: &[u8]) -> bool {
        if bytes.is_empty() {
            return true;
        }
        if key >= u64::MAX / CHUNK || self.chunk(key).is_some() {
            return false;
        }
        if bytes == [1] {
            self.len += self.fill_chunks(key, key + 1);
            return true;
        }
        let mut words = [0; WORDS];
        for (word, bytes) in words.iter_mut().zip(bytes.as_chunks().0) {
            *word = u64::from_le_bytes(*bytes);
        }
        let count: u32 = words.iter().map(|w: &u64| w.count_ones()).sum();
        if bytes.len() != WORDS * 8 || count == 0 || u64::from(count) == CHUNK {
            return false;
        }
        self.len += u64::from(count);
        let bits = Box::new(Bits { words, count });
        self.chunks.insert(key, Chunk::Bits(bits));
        true
    }

    /// Returns the entry that covers this chunk number, if there is one.
    fn chunk(&self, key: u64) -> Option<&Chunk> {
        let (last, chunk) = self.chunks.range(key..).next()?;
        (chunk.first(*last) <= key).then_some(chunk)
    }

    fn chunk_mut(&mut self, key: u64) -> Option<&mut Chunk> {
        let (last, chunk) = self.chunks.range_mut(key..).next()?;
        (chunk.first(*last) <= key).then_some(chunk)
    }
}

impl Extend<u64> for OffsetSet {
    fn extend<I: IntoIterator<Item = u64>>(&mut self, offsets: I) {
        for offset in offsets {
            self.insert(offset);
        }
    }
}

impl Chunk {
    /// Creates a bitmap in which every word is `word`.
    fn of(word: u64) -> Self {
        Self::Bits(Box::new(Bits { words: [word; WORDS], count: word.count_ones() * WORDS as u32 }))
    }

    /// Returns the number of the first chunk that this entry covers, given its key `last`.
    fn first(&self, last: u64) -> u64 {
        match self {
            Self::Full(first) => *first,
            Self::Bits(_) => last,
        }
    }
}

impl Bits {
    /// Returns the first set bit at or after `from`, after applying `view` to each word.
    fn find(&self, from: u64, view: impl Fn(u64) -> u64) -> Option<u64> {
        let first = (from / 64) as usize;
        for (index, word) in self.words.iter().enumerate().skip(first) {
            let mut seen = view(*word);
            if index == first {
                seen &= u64::MAX << (from % 64);
            }
            if seen != 0 {
                return Some(index as u64 * 64 + u64::from(seen.trailing_zeros()));
            }
        }
        None
    }

    /// Returns the last set bit.
    fn last(&self) -> u64 {
        let mut words = self.words.iter().enumerate().rev();
        let last = words.find(|(_, word)| **word != 0);
        last.map_or(0, |(index, word)| index as u64 * 64 + u64::from(word.ilog2()))
    }
}

fn bit(offset: u64) -> (usize, u64) {
    let within = offset % CHUNK;
    ((within / 64) as usize, 1 << (within % 64))
}

/// Calls `each` with the index and bit mask of every word that overlaps the `count` bits starting at `from`.
fn for_words(from: u64, count: u64, mut each: impl FnMut(usize, u64)) {
    let mut at = from;
    let end = from + count;
    while at < end {
        let stop = end.min((at / 64 + 1) * 64);
        let mask = (u64::MAX >> (64 - (stop - at))) << (at % 64);
        each((at / 64) as usize, mask);
        at = stop;
    }
}

#[cfg(test)]
thread_local! {
    /// Counts the chunks visited while counting members.
    pub static CHUNKS_COUNTED: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_full_chunk_costs_next_to_nothing() {
        let mut set = OffsetSet::default();
        assert_eq!(set.insert_range(0, 10 * CHUNK), 10 * CHUNK);
        assert!(set.memory_bytes() < 500);
        assert_eq!(set.next_absent(5), 10 * CHUNK);
        assert!(set.remove(CHUNK + 1));
        assert_eq!(set.next_absent(5), CHUNK + 1);
    }

    #[test]
    fn any_number_of_full_chunks_in_a_row_costs_what_one_does() {
        let mut set = OffsetSet::default();
        for at in (1..1_000 * CHUNK).step_by(1_000) {
            set.insert_range(at, at + 1_000);
        }
        assert!(set.memory_bytes() < 1_500, "{}", set.memory_bytes());
    }

    #[test]
    fn full_chunks_in_a_row_are_one_entry() {
        let mut set = OffsetSet::default();
        let full = |set: &OffsetSet| {
            let full = set.chunks.iter().filter_map(|(last, chunk)| match chunk {
                Chunk::Full(first) => Some((*first, *last)),
                Chunk::Bits(_) => None,
            });
            full.collect::<Vec<_>>()
        };
        set.insert_range(0, 1_000 * CHUNK);
        assert_eq!(full(&set), [(0, 999)]);
        set.remove(5 * CHUNK);
        assert_eq!(full(&set), [(0, 4), (6, 999)]);
        assert_eq!(set.next_absent(5 * CHUNK + 1), 1_000 * CHUNK);
        set.insert(5 * CHUNK);
        assert_eq!(full(&set), [(0, 999)]);
        set.remove_from(7 * CHUNK);
        assert_eq!(full(&set), [(0, 6)]);
        set.remove_below(6 * CHUNK + 1);
        assert!(full(&set).is_empty());
    }

    #[test]
    fn full_chunks_are_encoded_per_span() {
        let mut set = OffsetSet::default();
        set.insert_range(5 * CHUNK, 2 * CHUNK * CHUNK + 3 * CHUNK);
        set.remove(9 * CHUNK);
        assert_eq!(set.full_bytes(1), [1]);
        let keys: Vec<_> = set.span_keys().collect();
        assert_eq!(keys, [5, 9, 10, CHUNK, 2 * CHUNK]);
        let mut copy = OffsetSet::default();
        assert!(copy.set_chunk(9, &set.partial_bytes(9)));
        for span in 0..3 {
            assert!(copy.set_full(span, &set.full_bytes(span)));
        }
        assert_eq!(copy, set);
        assert!(!copy.set_full(0, &set.full_bytes(0)));
    }

    #[test]
    fn members_are_counted_across_chunks() {
        let mut set = OffsetSet::default();
        set.insert_range(10, 3 * CHUNK + 5);
        set.remove(CHUNK + 1);
        assert_eq!(set.count_between(0, u64::MAX / 2), set.len());
        assert_eq!(set.count_between(CHUNK, CHUNK + 3), 2);
        assert_eq!(set.count_between(3 * CHUNK, 9 * CHUNK), 5);
        assert_eq!(set.count_between(5, 5), 0);
    }

    proptest! {
        #[test]
        fn ranges_are_removed_and_differences_inserted(
            runs in proptest::collection::vec((0..3_usize, 0..4 * CHUNK, prop_oneof![1..9_u64, 1..3 * CHUNK]), 0..9),
            (start, end) in (0..5 * CHUNK, 0..7 * CHUNK),
        ) {
            let mut sets: [OffsetSet; 3] = Default::default();
            for (nth, first, count) in runs {
                sets[nth].insert_range(first, first + count);
            }
            let [mut all, set, minus] = sets;
            let mut expected = OffsetSet::default();
            for at in (0..7 * CHUNK).filter(|at| if (start..end).contains(at) {
                set.contains(*at) && !minus.contains(*at)
            } else {
                all.contains(*at)
            }) {
                expected.insert(at);
            }
            all.remove_range(start..end);
            all.insert_difference(&set, &minus, start..end);
            prop_assert_eq!(all, expected);
        }

        #[test]
        fn it_behaves_as_an_ordinary_set(
            steps in proptest::collection::vec((0u8..5, 0u64..10_000, 0u64..5_000), 1..40),
        ) {
            let mut set = OffsetSet::default();
            let mut model = BTreeSet::new();
            for (operation, at, count) in steps {
                match operation {
                    0 => {
                        let added = (at..at + count).filter(|o| model.insert(*o)).count();
                        prop_assert_eq!(set.insert_range(at, at + count), added as u64);
                    }
                    1 => prop_assert_eq!(set.remove(at), model.remove(&at)),
                    2 => {
                        set.remove_below(at);
                        model = model.split_off(&at);
                    }
                    3 => {
                        set.remove_from(at);
                        model.split_off(&at);
                    }
                    _ => prop_assert_eq!(set.insert(at), model.insert(at)),
                }
                prop_assert_eq!(set.len(), model.len() as u64);
                prop_assert_eq!(set.next_present(at), model.range(at..).next().copied());
                let absent = (at..).find(|o| !model.contains(o)).unwrap();
                prop_assert_eq!(set.next_absent(at), absent);
                prop_assert_eq!(set.contains(at), model.contains(&at));
                prop_assert_eq!(set.end(), model.last().map_or(0, |last| last + 1));
                let between = model.range(at..at + count).count();
                prop_assert_eq!(set.count_between(at, at + count), between as u64);
            }
            let mut copy = OffsetSet::default();
            for key in set.chunk_keys() {
                prop_assert!(copy.set_chunk(key, &set.chunk_bytes(key)));
            }
            prop_assert_eq!(&copy, &set);
            prop_assert!(set.iter().eq(model.iter().copied()));
        }

        // The model divides each chunk into three pieces: the first offset, the last offset, and all those between.
        #[test]
        fn runs_of_full_chunks_behave_as_an_ordinary_set(
            steps in proptest::collection::vec((0u8..6, 0u64..36, 0u64..36), 1..40),
        ) {
            let edge = |range: u64| range / 3 * CHUNK + [0, 1, CHUNK - 1][(range % 3) as usize];
            let offsets = |range: u64| edge(range + 1) - edge(range);
            let mut set = OffsetSet::default();
            let mut model = BTreeSet::new();
            for (operation, at, count) in steps {
                let end = at + count;
                match operation {
                    0 | 1 => {
                        let added = (at..end).filter(|range| model.insert(*range));
                        let added: u64 = added.map(offsets).sum();
                        prop_assert_eq!(set.insert_range(edge(at), edge(end)), added);
                    }
                    2 | 3 => {
                        let one = at / 3 * 3 + at % 2 * 2;
                        prop_assert_eq!(set.remove(edge(one)), model.remove(&one));
                    }
                    4 => {
                        set.remove_below(edge(at));
                        model = model.split_off(&at);
                    }
                    _ => {
                        set.remove_from(edge(end));
                        model.split_off(&end);
                    }
                }
                prop_assert_eq!(set.len(), model.iter().copied().map(offsets).sum::<u64>());
                let present = model.range(at..).next().copied();
                prop_assert_eq!(set.next_present(edge(at)), present.map(edge));
                let absent = (at..).find(|range| !model.contains(range)).unwrap();
                prop_assert_eq!(set.next_absent(edge(at)), edge(absent));
                prop_assert_eq!(set.contains(edge(at)), model.contains(&at));
                prop_assert_eq!(set.end(), model.last().map_or(0, |last| edge(last + 1)));
                let between: u64 = model.range(at..end).copied().map(offsets).sum();
                prop_assert_eq!(set.count_between(edge(at), edge(end)), between);
            }
            let mut copy = OffsetSet::default();
            for key in set.chunk_keys() {
                prop_assert!(copy.set_chunk(key, &set.chunk_bytes(key)));
            }
            prop_assert_eq!(&copy, &set);
        }
    }
}
