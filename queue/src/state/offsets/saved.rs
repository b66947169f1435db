//! A set of offsets that snapshots store in parts, and that tracks which parts have changed.
//!
//! Parts with even numbers hold the chunks that are partly filled. Those with odd numbers record which chunks are full, as
//! nearly all are after a message that waits for a long time.

use std::ops::{Deref, Range};

use crate::state::offsets::set::{CHUNK, OffsetSet};

/// The chunks that an even part covers, which then takes at most 33 KB, and those that an odd one covers.
const PART_CHUNKS: [u64; 2] = [64, CHUNK];
/// Part numbers wrap here, which is far more than can be live at once.
pub const PARTS: u64 = 1 << 28;

#[derive(Debug, Default)]
pub struct SavedSet {
    set: OffsetSet,
    /// Half the number of each even part whose offsets have changed since the last snapshot.
    changed: OffsetSet,
}

impl SavedSet {
    /// Inserts these offsets, and returns how many were new.
    pub fn insert_range(&mut self, offsets: Range<u64>) -> u64 {
        self.mark(offsets.clone());
        self.set.insert_range(offsets.start, offsets.end)
    }

    /// Inserts the members of `other` from `first` on, and returns how many were new.
    pub fn insert_all(&mut self, other: &OffsetSet, first: u64) -> u64 {
        let before = self.set.len();
        self.mark(other.bounds());
        self.set.insert_all(other, first);
        self.set.len() - before
    }

    pub fn remove(&mut self, offset: u64) {
        if self.set.remove(offset) {
            self.mark(offset..offset + 1);
        }
    }

    pub fn remove_range(&mut self, offsets: Range<u64>) {
        if self.set.count_between(offsets.start, offsets.end) > 0 {
            self.mark(offsets.clone());
            self.set.remove_range(offsets);
        }
    }

    pub fn remove_all(&mut self, other: &OffsetSet) {
        if !self.set.is_empty() {
            self.mark(other.bounds());
            self.set.remove_all(other);
        }
    }

    pub fn remove_below(&mut self, end: u64) {
        if let Some(first) = self.set.next_present(0).filter(|first| *first < end) {
            self.mark(first..end.min(self.set.end()));
            self.set.remove_below(end);
        }
    }

    /// Passes the numbers of the parts that have changed since the last call to `each`.
    pub fn take_changed(&mut self, each: impl FnMut(u64)) {
        let changed = std::mem::take(&mut self.changed);
        changed.iter().flat_map(|nth| parts_of(nth * PART_CHUNKS[0])).for_each(each);
    }

    /// Restores the result of [`Self::part`]. Returns false if it is invalid.
    pub fn restore_part(&mut self, part: u64, items: &[(u64, Vec<u8>)]) -> bool {
        items.iter().all(|(key, bytes)| match part % 2 {
            0 => self.set.set_chunk(*key, bytes),
            _ => self.set.set_full(*key, bytes),
        })
    }

    /// Returns the numbers of the parts that have members, or that the last snapshot may have. Some come more than once.
    pub fn parts(&self) -> impl Iterator<Item = u64> {
        self.set
            .span_keys()
            .flat_map(parts_of)
            .chain(self.changed.iter().flat_map(|nth| parts_of(nth * PART_CHUNKS[0])))
    }

    /// Returns the contents of a part, whose number may have wrapped.
    pub fn part(&self, part: u64) -> impl Iterator<Item = (u64, Vec<u8>)> {
        self.part_among(part, PARTS)
    }

    /// Like [`Self::part`], for numbers that wrap at `parts`, which must be a power of two.
    pub fn part_among(&self, part: u64, parts: u64) -> impl Iterator<Item = (u64, Vec<u8>)> {
        let width = PART_CHUNKS[(part % 2) as usize];
        let lowest = self.set.bounds().start / CHUNK / width;
        let nth = lowest + (part / 2).wrapping_sub(lowest) % (parts / 2);
        let items = match part % 2 {
            0 => Vec::from_iter(
                (nth * width..(nth + 1) * width).map(|key| (key, self.set.partial_bytes(key))),
            ),
            _ => vec![(nth, self.set.full_bytes(nth))],
        };
        items.into_iter().filter(|(_, bytes)| !bytes.is_empty())
    }

    fn mark(&mut self, offsets: Range<u64>) {
        if !offsets.is_empty() {
            let width = PART_CHUNKS[0] * CHUNK;
            self.changed.insert_range(offsets.start / width, offsets.end.div_ceil(width));
        }
    }
}

impl Deref for SavedSet {
    type Target = OffsetSet;

    fn deref(&self) -> &OffsetSet {
        &self.set
    }
}

/// Returns the two parts that can hold a chunk.
fn parts_of(key: u64) -> [u64; 2] {
    [key / PART_CHUNKS[0] * 2, key / PART_CHUNKS[1] * 2 + 1]
}
