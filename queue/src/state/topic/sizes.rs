//! The size of every message that a topic stores, run-length encoded.
//!
//! Limits and the sizes shown to users are computed from this table. From `Level::Accounting` on, `apply` also decides
//! by it whether a redriven message fits. The table must therefore follow from the snapshot and the log alone, even where
//! it had to be estimated after an upgrade or a salvage.
//!
//! Offsets are grouped into blocks of [`CHUNK`]. An offset without a stored message has size 0, and a block without
//! messages is removed. Neighbors of equal size share a run of 4 bytes. Once all topics together hold more than
//! [`SIZE_RUNS_MAX`] runs, each block that a large topic completes keeps only its average size.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use millpond_protocol::limits::MESSAGE_BYTES_MAX;

use crate::limits::{SIZE_RUNS_MAX, SIZE_RUNS_OF_SMALL_TOPIC};
use crate::state::offsets::mask::Mask;
use crate::state::offsets::set::CHUNK;
use crate::state::topic::usage::Usage;

#[derive(Debug)]
pub struct Sizes {
    /// Keyed by `offset / CHUNK`.
    blocks: BTreeMap<u64, Block>,
    total: Usage,
    runs: usize,
    runs_of_all_topics: RunCounter,
}

/// The number of runs in all tables of one queue.
#[derive(Clone, Debug, Default)]
pub struct RunCounter(Arc<AtomicUsize>);

/// The sizes of the offsets `first..end`, which lie in one chunk.
#[derive(Debug)]
pub struct Block {
    first: u64,
    end: u64,
    runs: Vec<Run>,
    total: Usage,
}

/// Consecutive offsets of one size: the size in the high 25 bits, their number minus one in the low 7.
#[derive(Copy, Clone, Debug)]
struct Run(u32);

impl Sizes {
    pub fn new(runs_of_all_topics: RunCounter) -> Self {
        Self { blocks: BTreeMap::new(), total: Usage::default(), runs: 0, runs_of_all_topics }
    }

    /// Records that each of `offsets` has `size` bytes. They must follow all offsets recorded so far.
    pub fn push(&mut self, offsets: Range<u64>, size: u64) {
        let size = size.min(SIZE_MAX);
        let mut at = offsets.start;
        while at < offsets.end && size > 0 {
            let key = at / CHUNK;
            let end = offsets.end.min((key + 1).saturating_mul(CHUNK));
            self.edit(key, at, |block| block.push(at..end, size));
            at = end;
        }
    }

    /// Records the sizes of consecutive messages from `first` on, after all offsets recorded so far.
    pub fn extend(&mut self, first: u64, sizes: impl Iterator<Item = u64>) {
        let mut sizes = sizes.peekable();
        let mut at = first;
        while sizes.peek().is_some() {
            self.edit(at / CHUNK, at, |block| {
                for size in sizes.by_ref().take((CHUNK - at % CHUNK) as usize) {
                    block.push(at..at + 1, size.min(SIZE_MAX));
                    at += 1;
                }
            });
        }
    }

    /// Forgets the messages at `offsets`.
    pub fn remove(&mut self, offsets: Range<u64>) {
        let mut at = offsets.start;
        while at < offsets.end
            && let Some(key) = self.first_key(at..offsets.end)
        {
            self.edit(key, at, |block| block.remove(offsets.clone()));
            at = (key + 1).saturating_mul(CHUNK);
        }
    }

    /// Returns whether this table must save memory by averaging the blocks that it completes.
    pub fn is_over_budget(&self) -> bool {
        self.runs > SIZE_RUNS_OF_SMALL_TOPIC
            && self.runs_of_all_topics.0.load(Ordering::Relaxed) > SIZE_RUNS_MAX
    }

    /// Gives the messages of a block their average size, except those in `exact`. The block's total stays exact.
    pub fn average(&mut self, key: u64, exact: &Mask) {
        self.edit(key, key * CHUNK, |block| block.average(exact));
    }

    /// Adds a block that [`Block::encode`] wrote. Returns false if the bytes are not a valid, new block.
    pub fn restore(&mut self, first: u64, bytes: &[u8]) -> bool {
        let key = first / CHUNK;
        match Block::decode(first, bytes) {
            Some(read) if !self.blocks.contains_key(&key) => {
                self.edit(key, first, |block| *block = read);
                true
            }
            _ => false,
        }
    }

    /// Changes a block, which begins at `first` if it is new, and keeps the totals in step.
    fn edit(&mut self, key: u64, first: u64, change: impl FnOnce(&mut Block)) {
        let block = self.blocks.entry(key).or_insert_with(|| Block::new(first));
        let total = block.total;
        let runs_before = block.runs.len();
        change(block);
        self.total = self.total - total + block.total;
        let mut runs = block.runs.len();
        if block.total.messages == 0 {
            self.blocks.remove(&key);
            runs = 0;
        }
        if runs != runs_before {
            self.runs = self.runs - runs_before + runs;
            let change = runs.wrapping_sub(runs_before);
            self.runs_of_all_topics.0.fetch_add(change, Ordering::Relaxed);
        }
    }

    /// Returns all stored messages, finished or not.
    pub fn total(&self) -> Usage {
        self.total
    }

    /// Returns the size of a stored message.
    pub fn get(&self, offset: u64) -> Option<u64> {
        let mut runs = self.blocks.get(&(offset / CHUNK))?.stored();
        let (offsets, size) = runs.find(|(offsets, _)| offset < offsets.end)?;
        offsets.contains(&offset).then_some(size)
    }

    /// Returns the blocks whose chunks overlap `offsets`, with their keys.
    pub fn blocks(&self, offsets: Range<u64>) -> impl Iterator<Item = (u64, &Block)> {
        let first = offsets.start / CHUNK;
        let end = if offsets.is_empty() { first } else { offsets.end.div_ceil(CHUNK) };
        let blocks = self.blocks.range(first..end);
        blocks.map(|(key, block)| (*key, block))
    }

    fn first_key(&self, offsets: Range<u64>) -> Option<u64> {
        self.blocks(offsets).next().map(|(key, _)| key)
    }

    /// Returns the smallest range that holds all stored messages.
    pub fn span(&self) -> Range<u64> {
        match (self.blocks.first_key_value(), self.blocks.last_key_value()) {
            (Some((_, first)), Some((_, last))) => first.first..last.end,
            _ => 0..0,
        }
    }
}

impl Drop for Sizes {
    fn drop(&mut self) {
        let all = &self.runs_of_all_topics.0;
        all.fetch_sub(self.runs, Ordering::Relaxed);
    }
}

impl Block {
    fn new(first: u64) -> Self {
        Self { first, end: first, runs: Vec::new(), total: Usage::default() }
    }

    fn push(&mut self, offsets: Range<u64>, size: u64) {
        let count = offsets.end - offsets.start;
        push_runs(&mut self.runs, offsets.start - self.end, 0);
        push_runs(&mut self.runs, count, size);
        self.end = offsets.end;
        self.total += Usage::of(count, size);
        if self.end.is_multiple_of(CHUNK) {
            self.runs.shrink_to_fit();
        }
    }

    fn remove(&mut self, offsets: Range<u64>) {
        // Find the runs that overlap the range, and the gaps beside them, so that gaps merge.
        let mut from = 0;
        let mut start = self.first;
        while let Some(run) = self.runs.get(from)
            && start + run.count() <= offsets.start
        {
            start += run.count();
            from += 1;
        }
        while from > 0 && self.runs[from - 1].size() == 0 {
            from -= 1;
            start -= self.runs[from].count();
        }
        // Write them again, with size 0 for the part of each that is removed.
        let mut to = from;
        let mut rewritten = Vec::new();
        while let Some(run) = self.runs.get(to)
            && (start < offsets.end || run.size() == 0)
        {
            let end = start + run.count();
            let cut = offsets.start.clamp(start, end)..offsets.end.clamp(start, end);
            push_runs(&mut rewritten, cut.start - start, run.size());
            push_runs(&mut rewritten, cut.end - cut.start, 0);
            push_runs(&mut rewritten, end - cut.end, run.size());
            self.total -= Usage::of(cut.end - cut.start, run.size());
            start = end;
            to += 1;
        }
        // A block never begins with a gap.
        let gaps = rewritten.iter().take_while(|run| from == 0 && run.size() == 0);
        let (skipped, count) = gaps.fold((0, 0), |(n, count), run| (n + 1, count + run.count()));
        self.first += count;
        self.runs.splice(from..to, rewritten.drain(skipped..));
        if self.runs.len() * 4 < self.runs.capacity() {
            self.runs.shrink_to(self.runs.len() * 2);
        }
    }

    fn average(&mut self, exact: &Mask) {
        let Usage { messages, bytes } = self.total - self.sum(exact);
        let Some(average) = bytes.checked_div(messages) else {
            return;
        };
        // The first messages get one byte more, so that the sum is unchanged.
        let mut remainder = bytes % messages;
        let mut averaged = Self::new(self.first);
        for (offset, mut size) in self.messages() {
            if !exact.contains(offset) {
                size = average + remainder.min(1);
                remainder = remainder.saturating_sub(1);
            }
            averaged.push(offset..offset + 1, size);
        }
        *self = averaged;
    }

    fn decode(first: u64, bytes: &[u8]) -> Option<Self> {
        let (words, []) = bytes.as_chunks::<4>() else {
            return None;
        };
        let runs = words.iter().map(|word| Run(u32::from_le_bytes(*word)));
        let runs: Vec<_> = runs.collect();
        let count: u64 = runs.iter().map(|run| run.count()).sum();
        let end = first.checked_add(count)?;
        let total = runs.iter().map(|run| Usage::of(run.count(), run.size()));
        let total = total.sum();
        let is_valid = runs.first()?.size() > 0 && first % CHUNK + count <= CHUNK;
        is_valid.then_some(Self { first, end, runs, total })
    }

    /// Returns the first offset, and the runs as little-endian words.
    pub fn encode(&self) -> (u64, Bytes) {
        let words = self.runs.iter().flat_map(|run| run.0.to_le_bytes());
        (self.first, words.collect::<Vec<u8>>().into())
    }

    /// Adds up the messages whose offsets are in `mask`.
    pub fn sum(&self, mask: &Mask) -> Usage {
        match mask.count(self.first..self.end) {
            0 => Usage::default(),
            all if all == self.end - self.first => self.total,
            _ => {
                let of_run = |(offsets, size)| Usage::of(mask.count(offsets), size);
                self.stored().map(of_run).sum()
            }
        }
    }

    pub fn largest(&self) -> u64 {
        self.runs.iter().map(|run| run.size()).max().unwrap_or(0)
    }

    /// Returns the offset and size of each message.
    pub fn messages(&self) -> impl Iterator<Item = (u64, u64)> {
        let each = |(offsets, size): (Range<u64>, u64)| offsets.map(move |offset| (offset, size));
        self.stored().flat_map(each)
    }

    /// Returns the runs that are not gaps, as offsets and size.
    fn stored(&self) -> impl Iterator<Item = (Range<u64>, u64)> {
        let mut at = self.first;
        self.runs.iter().filter_map(move |run| {
            let start = at;
            at += run.count();
            (run.size() > 0).then_some((start..at, run.size()))
        })
    }
}

impl Run {
    fn new(count: u64, size: u64) -> Self {
        Self((size << COUNT_BITS | (count - 1)) as u32)
    }

    fn count(self) -> u64 {
        u64::from(self.0) % COUNT_MAX + 1
    }

    fn size(self) -> u64 {
        u64::from(self.0 >> COUNT_BITS)
    }
}

/// Appends `count` offsets of one size, filling up the last run first.
fn push_runs(runs: &mut Vec<Run>, mut count: u64, size: u64) {
    if count > 0
        && let Some(last) = runs.pop_if(|last| last.size() == size)
    {
        count += last.count();
    }
    while count > 0 {
        let taken = count.min(COUNT_MAX);
        runs.push(Run::new(taken, size));
        count -= taken;
    }
}

const COUNT_BITS: u32 = 7;
const COUNT_MAX: u64 = 1 << COUNT_BITS;
const SIZE_MAX: u64 = (u32::MAX >> COUNT_BITS) as u64;
const _: () = assert!(MESSAGE_BYTES_MAX as u64 <= SIZE_MAX);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn messages(sizes: &Sizes) -> Vec<(u64, u64)> {
        let blocks = sizes.blocks(0..u64::MAX);
        blocks.flat_map(|(_, block)| block.messages()).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn the_table_agrees_with_a_map(steps in prop::collection::vec((0..4, 0..3_000_u64, 0..3_000_u64), 1..30)) {
            let counter = RunCounter::default();
            let mut sizes = Sizes::new(counter.clone());
            let mut map = BTreeMap::new();
            let mut next = 0;
            for (step, a, b) in steps {
                match step {
                    0 => {
                        sizes.push(next..next + a, b % 3 + 1);
                        map.extend((next..next + a).map(|offset| (offset, b % 3 + 1)));
                        next += a;
                    }
                    1 => {
                        let size = |offset: u64| 16 + offset * b % 5;
                        sizes.extend(next, (next..next + a).map(size));
                        map.extend((next..next + a).map(|offset| (offset, size(offset))));
                        next += a + b % 2;
                    }
                    _ => {
                        let first = next * a / 3_000;
                        let removed = first..first + if step == 2 { b % 3 } else { b };
                        map.retain(|offset, _| !removed.contains(offset));
                        sizes.remove(removed);
                    }
                }
                prop_assert_eq!(sizes.get(a), map.get(&a).copied());
            }
            let expected: Vec<_> = map.into_iter().collect();
            prop_assert_eq!(&messages(&sizes), &expected);
            prop_assert_eq!(sizes.total(), expected.iter().map(|(_, size)| Usage::of(1, *size)).sum());

            let mut restored = Sizes::new(RunCounter::default());
            for (first, bytes) in sizes.blocks(0..u64::MAX).map(|(_, block)| block.encode()) {
                prop_assert!(restored.restore(first, &bytes));
            }
            prop_assert_eq!(messages(&restored), expected);
            prop_assert_eq!(counter.0.load(Ordering::Relaxed), restored.runs);
            drop(sizes);
            prop_assert_eq!(counter.0.load(Ordering::Relaxed), 0);
        }
    }

    #[test]
    fn one_message_left_of_a_block_needs_few_runs() {
        let mut sizes = Sizes::new(RunCounter::default());
        sizes.extend(0, (0..CHUNK).map(|offset| 16 + offset));
        (1..CHUNK).rev().for_each(|at| sizes.remove(at..at + 1));
        assert_eq!(messages(&sizes), [(0, 16)]);
        assert_eq!(sizes.runs as u64, 1 + CHUNK / COUNT_MAX);
    }

    #[test]
    fn bytes_that_are_not_a_block_are_refused() {
        let mut sizes = Sizes::new(RunCounter::default());
        let two = Run::new(2, 16).0.to_le_bytes();
        assert!(!sizes.restore(0, &[]));
        assert!(!sizes.restore(0, &two[..3]));
        assert!(!sizes.restore(0, &Run::new(2, 0).0.to_le_bytes()));
        assert!(!sizes.restore(CHUNK - 1, &two), "it crosses a chunk");
        assert!(!sizes.restore(u64::MAX - 1, &two));
        assert!(sizes.restore(0, &two));
        assert!(!sizes.restore(5, &two), "the block exists");
    }
}
