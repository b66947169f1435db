//! A sorted map whose keys are mostly consecutive, such as offsets and tickets. A row of its table is a *block* with the
//! values of 32 consecutive keys, so the table is small enough to stay decoded, and a page search serves many keys.
//!
//! Invariants: no block is empty, and no key is both in a block and in a legacy row.

use super::legacy::{self, Format};
use crate::table::codec::{Decoder, Encoder};
use crate::table::{Key, Row, Store, Table, TableId};

const SLOT_BITS: u32 = 5;

#[derive(Debug)]
pub struct Packed<K: Key, V: Row> {
    /// By the packed key without its lowest `SLOT_BITS`.
    pub(super) blocks: Table<u128, Block<V>>,
    /// The number of values in `blocks`. Snapshots store it beside the table.
    pub packed_len: u64,
    /// The values that were inserted in `Format::Rows`.
    pub(super) legacy: Table<K, V>,
}

#[derive(Clone, Debug)]
pub struct Block<V> {
    /// A bit for each slot that has a value.
    present: u32,
    values: Vec<V>,
}

impl<K: Key, V: Row + Copy> Packed<K, V> {
    pub fn new(blocks: TableId, legacy: TableId, store: &Store) -> Self {
        Self { blocks: Table::new(blocks, store), packed_len: 0, legacy: Table::new(legacy, store) }
    }

    /// Inserts a key that must not be in the map.
    pub fn insert_new(&mut self, key: K, value: V, format: Format) {
        if format == Format::Rows {
            return self.legacy.insert_new(key, value);
        }
        let (number, bit) = locate(key);
        let insert = |block: &mut Block<V>| {
            block.values.insert(block.rank(bit), value);
            block.present |= bit;
        };
        if self.blocks.edit(number, insert).is_none() {
            let present = bit;
            let values = vec![value];
            self.blocks.insert_new(number, Block { present, values });
        }
        self.packed_len += 1;
    }

    /// Changes a value in place, which also keeps it in memory for a while. Returns `None` if there is none.
    pub fn edit<T>(&mut self, key: K, edit: impl Fn(&mut V) -> T) -> Option<T> {
        let (number, bit) = locate(key);
        let in_block = |block: &mut Block<V>| {
            let index = block.index(bit)?;
            Some(edit(&mut block.values[index]))
        };
        let result = self.blocks.edit(number, in_block).flatten();
        result.or_else(|| self.legacy.edit(key, edit))
    }

    pub fn remove(&mut self, key: K) -> Option<V> {
        let (number, bit) = locate(key);
        let remove = |block: &mut Block<V>| {
            let value = block.values.remove(block.index(bit)?);
            block.present &= !bit;
            Some((value, block.present))
        };
        let Some((value, present)) = self.blocks.edit(number, remove).flatten() else {
            return self.legacy.remove(key);
        };
        if present == 0 {
            self.blocks.delete(number);
        }
        self.packed_len = self.packed_len.saturating_sub(1);
        Some(value)
    }

    pub fn clear(&mut self) {
        self.blocks.clear();
        self.legacy.clear();
        self.packed_len = 0;
    }

    pub fn len(&self) -> u64 {
        self.packed_len + self.legacy.len()
    }

    pub fn get(&self, key: K) -> Option<V> {
        let (number, bit) = locate(key);
        let block = self.blocks.get(number);
        let value = block.and_then(|block| Some(block.values[block.index(bit)?]));
        value.or_else(|| self.legacy.get(key).map(|value| *value))
    }

    /// Returns the keys from `first` on, in order, with their values.
    pub fn starting_at(&self, first: K) -> impl Iterator<Item = (K, V)> {
        let blocks = self.blocks.range(locate(first).0..);
        let packed = blocks.flat_map(|(number, block)| {
            let mut present = block.present;
            (0..block.values.len()).map(move |index| {
                let slot = present.trailing_zeros();
                present &= present - 1;
                (number << SLOT_BITS | u128::from(slot), block.values[index])
            })
        });
        let packed = packed.skip_while(move |(key, _)| *key < first.pack());
        let rows = self.legacy.range(first..);
        let rows = rows.map(|(key, value)| (key.pack(), *value));
        legacy::merged(packed, rows).map(|(key, value)| (K::unpack(key), value))
    }
}

/// Returns the number of a key's block, and the bit of its slot.
fn locate(key: impl Key) -> (u128, u32) {
    let packed = key.pack();
    (packed >> SLOT_BITS, 1 << (packed as u32 % u32::BITS))
}

impl<V> Block<V> {
    /// Returns the number of values before a slot.
    fn rank(&self, bit: u32) -> usize {
        (self.present & (bit - 1)).count_ones() as usize
    }

    fn index(&self, bit: u32) -> Option<usize> {
        (self.present & bit != 0).then(|| self.rank(bit))
    }
}

impl<V: Row> Row for Block<V> {
    const PARTITION_ROWS: usize = 256;

    fn encode(&self, out: &mut Vec<u8>) {
        out.number(self.present);
        self.values.iter().for_each(|value| value.encode(out));
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let present = input.number::<u32>().filter(|present| *present != 0)?;
        let mut values = Vec::with_capacity(present.count_ones() as usize);
        for _ in 0..present.count_ones() {
            values.push(V::decode(input)?);
        }
        Some(Self { present, values })
    }

    fn heap_bytes(&self) -> usize {
        self.values.capacity() * size_of::<V>()
    }
}

const _: () = assert!(1 << SLOT_BITS == u32::BITS);
