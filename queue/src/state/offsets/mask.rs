//! A selection of the offsets of one chunk, as a bitmap that can be combined with others.

use std::ops::{BitAnd, BitOr, Not, Range};

use crate::state::offsets::set::{CHUNK, WORDS};

/// Bit `offset % CHUNK` is set for each selected offset. The caller knows which chunk is meant.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Mask(pub [u64; WORDS]);

impl Mask {
    pub const NONE: Self = Self([0; WORDS]);
    pub const ALL: Self = Self([u64::MAX; WORDS]);

    /// Selects the offsets of chunk `key` that are at least `first`.
    pub fn starting_at(key: u64, first: u64) -> Self {
        let skipped = first.saturating_sub(key * CHUNK);
        Self(std::array::from_fn(|word| {
            let shift = skipped.saturating_sub(word as u64 * 64).min(64);
            u64::MAX.unbounded_shl(shift as u32)
        }))
    }

    pub fn contains(&self, offset: u64) -> bool {
        self.0[(offset % CHUNK / 64) as usize] >> (offset % 64) & 1 == 1
    }

    /// Returns the first selected offset, if this is a selection of chunk `key`.
    pub fn first(&self, key: u64) -> Option<u64> {
        let (index, word) = (0..).zip(self.0).find(|(_, word)| *word != 0)?;
        Some(key * CHUNK + index * 64 + u64::from(word.trailing_zeros()))
    }

    /// Counts the selected offsets in a range that lies within the chunk.
    pub fn count(&self, offsets: Range<u64>) -> u64 {
        let mut at = offsets.start;
        let mut count = 0;
        while at < offsets.end {
            let bits = (64 - at % 64).min(offsets.end - at);
            let word = self.0[(at % CHUNK / 64) as usize] >> (at % 64);
            count += u64::from((word << (64 - bits)).count_ones());
            at += bits;
        }
        count
    }
}

impl FromIterator<u64> for Mask {
    fn from_iter<I: IntoIterator<Item = u64>>(offsets: I) -> Self {
        let mut mask = Self::NONE;
        for offset in offsets {
            mask.0[(offset % CHUNK / 64) as usize] |= 1 << (offset % 64);
        }
        mask
    }
}

impl BitOr for Mask {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] | other.0[word]))
    }
}

impl BitAnd for Mask {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] & other.0[word]))
    }
}

impl Not for Mask {
    type Output = Self;

    fn not(self) -> Self {
        Self(self.0.map(|word| !word))
    }
}
