//! Reads a table from its end. Pages can only be read forward, so each partition is decoded whole.

use std::ops::RangeBounds;

use super::change::Holder;
use super::{Key, Row, Table, bounds};

impl<K: Key, V: Row, H: Holder<V>> Table<K, V, H> {
    /// Returns a key that no row exceeds, unless the table is empty. It reads no page, and depends on when partitions were
    /// flushed, so it must not decide a result of `apply`.
    pub fn key_bound(&self) -> Option<K> {
        let (_, partition) = self.partitions.covering(u128::MAX)?;
        Some(K::unpack(partition.last()))
    }

    /// Returns the highest key in a range. It decodes no values.
    pub fn last_in(&self, range: impl RangeBounds<K>) -> Option<K> {
        let (low, high) = bounds(&range)?;
        let from = self.partition_of(low).map_or(0, |(start, _)| start);
        let mut partitions = self.partitions.range(from, high).rev();
        let last = partitions.find_map(|(start, partition)| {
            let low = low.max(start);
            let high = high.min(partition.last());
            let mut rows = self.rows((low <= high).then_some((low, high)));
            std::iter::from_fn(|| rows.advance()).last()
        });
        last.map(K::unpack)
    }

    /// Returns the rows with keys up to and including `high`, highest first.
    pub fn descending_from(&self, high: K) -> impl Iterator<Item = (K, V)> {
        let high = high.pack();
        let partitions = self.partitions.range(0, high).rev();
        partitions.flat_map(move |(start, partition)| {
            let within = K::unpack(start)..=K::unpack(high.min(partition.last()));
            let rows = self.range(within).map(|(key, row)| (key, row.into_owned()));
            Vec::from_iter(rows).into_iter().rev()
        })
    }
}
