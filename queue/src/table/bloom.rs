//! Bloom filters for the pages of tables whose keys are digests.
//!
//! Most lookups in such a table are for new keys, and would each search, and often read, every page of a partition.
//! Filters are volatile: after a restart, a page gets its filter when it is first read.
//!
//! When their memory runs out, all filters are folded to half their size, at most twice. A lookup then reads a few more
//! pages everywhere. Only after that do new pages go without a filter.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed};

/// With four bits of one word for each key, this gives about 2% false positives. One fold makes that 10%, and two 40%.
const BITS_PER_KEY: usize = 10;
/// A third fold would leave a filter that rules out next to nothing.
const FOLDS_MAX: u32 = 2;
/// The memory of a filter apart from its words.
const FILTER_BYTES: usize = 64;

/// The memory of all filters.
#[derive(Debug, Default)]
pub struct BloomMemory {
    bytes: Arc<AtomicUsize>,
    bytes_max: usize,
    /// How often a new filter is folded.
    folds: AtomicU32,
}

#[derive(Debug)]
pub struct Bloom {
    words: Box<[u64]>,
    /// The number of words before any fold.
    unfolded: u32,
    folds: u32,
    memory: Arc<AtomicUsize>,
}

impl BloomMemory {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// Returns a filter of these digests, unless there are none or no fold can make room for it.
    pub fn filter_of(&self, digests: &[u64]) -> Option<Bloom> {
        let unfolded = (digests.len() * BITS_PER_KEY).div_ceil(64) as u32;
        let folds = self.folds.load(Relaxed);
        let count = unfolded.div_ceil(1 << folds) as usize;
        if count == 0 || folds == FOLDS_MAX && self.bytes() + bytes_of(count) > self.bytes_max {
            return None;
        }
        self.bytes.fetch_add(bytes_of(count), Relaxed);
        let mut words: Box<[u64]> = vec![0; count].into();
        for digest in digests {
            let (word, bits) = position(*digest, unfolded);
            words[word >> folds] |= bits;
        }
        Some(Bloom { words, unfolded, folds, memory: Arc::clone(&self.bytes) })
    }

    /// Adapts the size of new filters to the memory in use. If the existing ones must shrink too, returns the number of
    /// folds that each must have.
    #[inline]
    pub fn adapt(&self) -> Option<u32> {
        let folds = self.folds.load(Relaxed);
        if self.bytes() > self.bytes_max && folds < FOLDS_MAX {
            self.folds.store(folds + 1, Relaxed);
            return Some(folds + 1);
        }
        if self.bytes() < self.bytes_max / 4 {
            self.folds.store(0, Relaxed);
        }
        None
    }

    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }
}

impl Bloom {
    #[inline]
    pub fn may_contain(&self, digest: u64) -> bool {
        let (word, bits) = position(digest, self.unfolded);
        self.words[word >> self.folds] & bits == bits
    }

    /// Merges neighboring words until the filter has been folded `folds` times.
    pub fn fold_to(&mut self, folds: u32) {
        if folds > self.folds {
            let groups = self.words.chunks(1 << (folds - self.folds));
            let merged = groups.map(|words| words.iter().fold(0, |all, word| all | word));
            let words: Box<[u64]> = merged.collect();
            let freed = bytes_of(self.words.len()) - bytes_of(words.len());
            self.memory.fetch_sub(freed, Relaxed);
            self.words = words;
            self.folds = folds;
        }
    }
}

impl Drop for Bloom {
    fn drop(&mut self) {
        self.memory.fetch_sub(bytes_of(self.words.len()), Relaxed);
    }
}

/// Returns a digest's word, chosen by its upper half, and its bits there, chosen by its lower half.
#[inline]
fn position(digest: u64, words: u32) -> (usize, u64) {
    let bits = [0, 6, 12, 18].map(|shift| 1 << (digest >> shift & 63));
    let word = ((digest >> 32) * u64::from(words)) >> 32;
    (word as usize, bits[0] | bits[1] | bits[2] | bits[3])
}

const fn bytes_of(words: usize) -> usize {
    FILTER_BYTES + 8 * words
}

#[cfg(test)]
mod tests {
    use std::hash::Hasher;

    use super::*;

    #[test]
    fn a_filter_keeps_its_keys_when_it_is_folded_and_returns_its_memory() {
        let digest = |number: u64| {
            let mut hasher = siphasher::sip::SipHasher13::new();
            hasher.write_u64(number);
            hasher.finish()
        };
        let memory = BloomMemory::new(1_000);
        let digests = Vec::from_iter((0..1_000).map(digest));
        let false_positives = |filter: &Bloom| {
            assert!(digests.iter().all(|digest| filter.may_contain(*digest)));
            let others = (1_000..11_000).filter(|number| filter.may_contain(digest(*number)));
            others.count()
        };
        let mut filters = Vec::new();
        for (folds, false_positives_max) in [(1, 1_300), (2, 4_500)] {
            filters.extend(memory.filter_of(&digests));
            assert!(folds > 1 || false_positives(&filters[0]) < 300);
            assert_eq!(memory.adapt(), Some(folds));
            for filter in &mut filters {
                filter.fold_to(folds);
                assert!(false_positives(filter) < false_positives_max);
            }
            assert!(memory.bytes() <= 1_000);
        }
        assert!(memory.filter_of(&digests).is_none());
        drop(filters);
        assert_eq!(memory.bytes(), 0);
    }
}
