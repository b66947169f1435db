//! A table's partitions, by the lowest key that each may hold.
//!
//! A `BTreeMap` brings much code for each type of value. The tree therefore holds only positions in a vector, and is
//! compiled once for all tables.

use std::collections::{BTreeMap, btree_map};

/// The vector shrinks to half once it has room for this many times its partitions.
const ROOM_MAX: usize = 4;

#[derive(Debug)]
pub struct PartitionMap<P> {
    positions: Positions,
    /// The partitions with their starts, in no order.
    entries: Vec<(u128, P)>,
}

impl<P: Default> PartitionMap<P> {
    pub fn new() -> Self {
        Self { positions: Positions::default(), entries: Vec::new() }
    }

    /// Returns the partition that begins at `start`, which is added if there is none.
    pub fn get_or_default(&mut self, start: u128) -> &mut P {
        let position = *self.positions.0.entry(start).or_insert(self.entries.len());
        if position == self.entries.len() {
            self.entries.push((start, P::default()));
        }
        &mut self.entries[position].1
    }

    pub fn remove(&mut self, start: u128) -> Option<P> {
        let position = self.positions.0.remove(&start)?;
        let (_, partition) = self.entries.swap_remove(position);
        if let Some((moved, _)) = self.entries.get(position) {
            self.positions.0.insert(*moved, position);
        }
        if self.entries.capacity() > ROOM_MAX * self.entries.len().max(1) {
            self.entries.shrink_to(self.entries.capacity() / 2);
        }
        Some(partition)
    }

    /// Like [`Self::covering`].
    #[inline]
    pub fn covering_mut(&mut self, key: u128) -> Option<(u128, &mut P)> {
        let position = self.position_covering(key)?;
        let (start, partition) = &mut self.entries[position];
        Some((*start, partition))
    }

    /// Calls `each` with every partition and its start, in order.
    pub fn for_each_mut(&mut self, mut each: impl FnMut(u128, &mut P)) {
        for (start, position) in &self.positions.0 {
            each(*start, &mut self.entries[*position].1);
        }
    }

    /// Returns the last partition that begins at or before `key`, and its start.
    #[inline]
    pub fn covering(&self, key: u128) -> Option<(u128, &P)> {
        let (start, partition) = &self.entries[self.position_covering(key)?];
        Some((*start, partition))
    }

    #[inline]
    pub fn first_start(&self) -> Option<u128> {
        self.positions.0.first_key_value().map(|(start, _)| *start)
    }

    /// Returns the partitions that begin from `low` to `high`, with their starts, in order. `low` must not exceed `high`.
    #[inline]
    pub fn range(&self, low: u128, high: u128) -> Partitions<'_, P> {
        Partitions { positions: self.positions.0.range(low..=high), entries: &self.entries }
    }

    pub fn iter(&self) -> Partitions<'_, P> {
        self.range(0, u128::MAX)
    }

    pub fn unordered(&self) -> impl Iterator<Item = &P> {
        self.entries.iter().map(|(_, partition)| partition)
    }

    #[inline]
    fn position_covering(&self, key: u128) -> Option<usize> {
        match self.entries[..] {
            // Most tables are this small.
            [(start, _)] if start <= key => Some(0),
            _ => self.positions.covering(key),
        }
    }
}

/// The position of each partition, by its start.
#[derive(Debug, Default)]
struct Positions(BTreeMap<u128, usize>);

impl Positions {
    fn covering(&self, key: u128) -> Option<usize> {
        self.0.range(..=key).next_back().map(|(_, position)| *position)
    }
}

pub struct Partitions<'a, P> {
    positions: btree_map::Range<'a, u128, usize>,
    entries: &'a [(u128, P)],
}

impl<P> Partitions<'_, P> {
    pub fn empty() -> Self {
        Self { positions: btree_map::Range::default(), entries: &[] }
    }
}

impl<'a, P> Iterator for Partitions<'a, P> {
    type Item = (u128, &'a P);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let (start, position) = self.positions.next()?;
        Some((*start, &self.entries[*position].1))
    }
}

impl<P> DoubleEndedIterator for Partitions<'_, P> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let (start, position) = self.positions.next_back()?;
        Some((*start, &self.entries[*position].1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removals_keep_the_other_partitions_in_order_and_free_their_room() {
        let mut map = PartitionMap::<u128>::new();
        let starts = (0..1_000).map(|nth| nth * 7 % 1_000);
        for start in starts.clone() {
            *map.get_or_default(start) = start + 1;
        }
        for start in starts.filter(|start| start % 400 != 5) {
            assert_eq!(map.remove(start), Some(start + 1));
        }
        assert!(map.iter().eq([(5, &6), (405, &406), (805, &806)]));
        assert_eq!(map.covering(804), Some((405, &406)));
        assert_eq!(map.covering(4), None);
        assert!(map.entries.capacity() <= ROOM_MAX * 3);
    }
}
