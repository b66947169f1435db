//! A line: offsets in the order of their positions.
//!
//! ```text
//! head | front block | stored blocks ... | back block
//! ```
//!
//! All but the stored blocks are in the key's row. Lines grow at the back and shrink at the head, so only one change in
//! 32 reaches the table, and a short line never does.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::legacy::{self, Format, TailRows};
use crate::table::codec::{Decoder, Encoder, join, split};
use crate::table::{Key, Row, Store, Table, TableId};

/// The back block is stored when it has this many entries, and any other is split beyond twice as many. Replaying a log
/// depends on this value. Fewer in unit tests.
const BLOCK_ENTRIES: usize = if cfg!(test) { 4 } else { 32 };

/// A position, and the offset XOR that position, which is 0 in a line that is ordered by offset.
pub type Entry = (u64, u64);

/// The entries of a subscription's lines that are not in the keys' rows.
#[derive(Debug)]
pub struct Tails {
    /// A block's entries are at or below its position, and above that of the block before it.
    pub(super) blocks: Table<Slot, Block>,
    pub(super) legacy: TailRows,
}

#[derive(Copy, Clone, Debug)]
pub struct Slot {
    pub line: u64,
    pub position: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    len: u64,
    /// Zeros if the line is empty.
    head: Entry,
    /// `None` if it would be empty. The entries that are neither here nor the head are legacy rows.
    #[serde(skip)]
    rest: Option<Box<Rest>>,
}

/// The blocks of a line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Rest {
    /// The number of entries, including those in stored blocks.
    len: u64,
    front: Block,
    back: Block,
    /// The back block has exactly the entries from this position on.
    back_from: u64,
}

/// Entries in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Block(VecDeque<Entry>);

impl Tails {
    pub fn new(blocks: TableId, legacy: TableId, store: &Store) -> Self {
        let table = Table::new(legacy, store);
        Self { blocks: Table::new(blocks, store), legacy: TailRows { table } }
    }

    pub fn clear(&mut self) {
        self.blocks.clear();
        self.legacy.table.clear();
    }

    /// Counts the entries by reading them all.
    pub fn count(&self) -> u64 {
        let sizes = self.blocks.range(..).map(|(_, block)| block.len());
        sizes.sum::<u64>() + self.legacy.table.len()
    }
}

impl Line {
    /// Adds an offset at a position that must be free.
    pub fn insert(
        &mut self,
        line: u64,
        (position, offset): (u64, u64),
        tails: &mut Tails,
        format: Format,
    ) {
        let mut entry = (position, position ^ offset);
        if self.len == 0 || position < self.head.0 {
            std::mem::swap(&mut entry, &mut self.head);
        }
        match format {
            _ if self.len == 0 => {}
            Format::Rows => tails.legacy.insert(line, entry),
            Format::Blocks => {
                let rest = self.rest.get_or_insert_default();
                rest.insert(line, entry, &mut tails.blocks);
            }
        }
        self.len += 1;
    }

    /// Removes the entry at a position that must be taken.
    pub fn remove(&mut self, line: u64, position: u64, tails: &mut Tails) {
        if position == self.head.0 {
            self.head = self.pop_second(line, tails).unwrap_or_default();
        } else {
            let rest = self.rest.as_mut();
            if !rest.is_some_and(|rest| rest.remove(line, position, &mut tails.blocks)) {
                tails.legacy.remove(line, position);
            }
        }
        self.len = self.len.saturating_sub(1);
        self.rest.take_if(|rest| rest.len == 0);
    }

    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the offset of the first entry.
    pub fn first(&self) -> Option<u64> {
        self.head().map(|(_, offset)| offset)
    }

    /// Returns the position and the offset of the first entry.
    pub fn head(&self) -> Option<(u64, u64)> {
        (self.len > 0).then_some((self.head.0, self.head.0 ^ self.head.1))
    }

    /// Returns the positions from `from` on, with their offsets.
    pub fn starting_at<'a>(
        &'a self,
        line: u64,
        from: u64,
        tails: &'a Tails,
    ) -> impl Iterator<Item = (u64, u64)> {
        let rest = self.rest.iter();
        let packed = rest.flat_map(move |rest| rest.starting_at(line, from, &tails.blocks));
        let rows = (self.legacy_len() > 0).then(|| tails.legacy.starting_at(line, from));
        let others = legacy::merged(packed, rows.into_iter().flatten());
        let head = self.head().filter(|(position, _)| *position >= from);
        let others = others.map(|(position, masked)| (position, position ^ masked));
        head.into_iter().chain(others)
    }

    /// Returns the number of entries that are in `Tails`.
    pub fn stored_len(&self) -> u64 {
        self.legacy_len() + self.rest.as_ref().map_or(0, |rest| rest.stored_len())
    }

    pub fn has_blocks(&self) -> bool {
        self.rest.is_some()
    }

    /// Appends the part that serialization skips.
    pub fn encode_blocks(&self, out: &mut Vec<u8>) {
        out.number(self.rest.as_ref().map_or(0, |rest| rest.len));
        if let Some(rest) = &self.rest {
            out.number(rest.back_from);
            rest.front.encode(out);
            rest.back.encode(out);
        }
    }

    /// Reads what [`Self::encode_blocks`] wrote. Returns `None` if it is invalid.
    pub fn decode_blocks(&mut self, input: &mut Decoder<'_>) -> Option<()> {
        let len: u64 = input.number()?;
        if len > 0 {
            let rest = Rest {
                len,
                back_from: input.number()?,
                front: Block::decode(input)?,
                back: Block::decode(input)?,
            };
            let is_valid = (rest.front.len() + rest.back.len()..self.len).contains(&len);
            self.rest = Some(is_valid.then(|| Box::new(rest))?);
        }
        Some(())
    }

    pub fn heap_bytes(&self) -> usize {
        let bytes = |rest: &Rest| rest.front.heap_bytes() + rest.back.heap_bytes();
        let rest = self.rest.as_deref();
        rest.map_or(0, |rest| size_of::<Rest>() + bytes(rest))
    }

    /// Removes and returns the entry that follows the head.
    fn pop_second(&mut self, line: u64, tails: &mut Tails) -> Option<Entry> {
        // Starting at the head avoids stepping over the rows that were deleted before it.
        let from = self.head.0;
        let has_rows = self.legacy_len() > 0;
        let rest = self.rest.as_mut();
        let packed = rest.and_then(|rest| rest.load_first(line, from, &mut tails.blocks));
        let to = packed.unwrap_or(u64::MAX);
        let row = has_rows.then(|| tails.legacy.pop_first(line, from, to));
        row.flatten().or_else(|| self.rest.as_mut()?.pop_loaded())
    }

    fn legacy_len(&self) -> u64 {
        let packed = self.rest.as_ref().map_or(0, |rest| rest.len);
        self.len.saturating_sub(1 + packed)
    }
}

impl Rest {
    fn insert(&mut self, line: u64, entry: Entry, blocks: &mut Table<Slot, Block>) {
        self.len += 1;
        let position = entry.0;
        // Each branch may leave a block that has to be stored.
        let spilled = if position >= self.back_from {
            self.back.insert(entry);
            self.close_back()
        } else if position <= self.front.last() {
            self.front.insert(entry);
            let is_long = self.front.0.len() > 2 * BLOCK_ENTRIES;
            is_long.then(|| Block(self.front.0.split_off(BLOCK_ENTRIES)))
        } else if let Some(slot) = blocks.first_in(Slot::starting_at(line, position)) {
            let insert = |block: &mut Block| {
                block.insert(entry);
                let is_long = block.0.len() > 2 * BLOCK_ENTRIES;
                is_long.then(|| Block(block.0.drain(..BLOCK_ENTRIES).collect()))
            };
            blocks.edit(slot, insert).flatten()
        } else {
            // This block also takes the later entries that fall before the back block.
            let position = self.back_from - 1;
            return blocks.insert_new(Slot { line, position }, Block([entry].into()));
        };
        if let Some(block) = spilled {
            let position = block.last();
            blocks.insert_new(Slot { line, position }, block);
        }
    }

    /// Begins a new back block if the old one is full. Returns that, unless it becomes the front block.
    fn close_back(&mut self) -> Option<Block> {
        if self.back.0.len() < BLOCK_ENTRIES {
            return None;
        }
        let full = std::mem::take(&mut self.back);
        self.back_from = full.last().saturating_add(1);
        if full.len() < self.len {
            return Some(full);
        }
        self.front = full;
        None
    }

    /// Removes the entry at a position, and returns whether there was one.
    fn remove(&mut self, line: u64, position: u64, blocks: &mut Table<Slot, Block>) -> bool {
        let is_removed = if position >= self.back_from {
            self.back.remove(position)
        } else if position <= self.front.last() {
            self.front.remove(position)
        } else if let Some(slot) = blocks.first_in(Slot::starting_at(line, position)) {
            let remove = |block: &mut Block| (block.remove(position), block.0.is_empty());
            let (is_removed, is_empty) = blocks.edit(slot, remove).unwrap_or_default();
            if is_empty {
                blocks.delete(slot);
            }
            is_removed
        } else {
            false
        };
        self.len = self.len.saturating_sub(is_removed.into());
        is_removed
    }

    /// Brings the first entry, which must be after `from`, into the key's row. Returns its position.
    fn load_first(&mut self, line: u64, from: u64, blocks: &mut Table<Slot, Block>) -> Option<u64> {
        if self.front.0.is_empty() && self.stored_len() > 0 {
            self.front = blocks.pop_first_in(Slot::starting_at(line, from))?.1;
        }
        let first = self.front.0.front().or(self.back.0.front());
        first.map(|(position, _)| *position)
    }

    /// Removes the entry that `load_first` has found.
    fn pop_loaded(&mut self) -> Option<Entry> {
        let first = self.front.0.pop_front();
        let first = first.or_else(|| self.back.0.pop_front())?;
        self.len = self.len.saturating_sub(1);
        Some(first)
    }

    fn starting_at<'a>(
        &'a self,
        line: u64,
        from: u64,
        blocks: &'a Table<Slot, Block>,
    ) -> impl Iterator<Item = Entry> {
        let has_stored = self.stored_len() > 0 && from < self.back_from;
        let stored = has_stored.then_some(blocks).into_iter();
        let stored = stored.flat_map(move |blocks| blocks.range(Slot::starting_at(line, from)));
        let stored = stored.flat_map(|(_, block)| (0..block.0.len()).map(move |nth| block.0[nth]));
        let front = self.front.0.iter().copied();
        let back = self.back.0.iter().copied();
        let all = front.chain(stored).chain(back);
        all.skip_while(move |(position, _)| *position < from)
    }

    fn stored_len(&self) -> u64 {
        self.len.saturating_sub(self.front.len() + self.back.len())
    }
}

impl Block {
    fn insert(&mut self, entry: Entry) {
        if self.0.back().is_none_or(|last| *last < entry) {
            self.0.push_back(entry)
        } else {
            let index = self.0.partition_point(|other| *other < entry);
            self.0.insert(index, entry);
        }
    }

    fn remove(&mut self, position: u64) -> bool {
        let index = self.0.binary_search_by_key(&position, |entry| entry.0);
        index.is_ok_and(|index| self.0.remove(index).is_some())
    }

    fn len(&self) -> u64 {
        self.0.len() as u64
    }

    /// Returns the last position, or 0, which only a head can have, if the block is empty.
    fn last(&self) -> u64 {
        self.0.back().map_or(0, |(position, _)| *position)
    }
}

impl Slot {
    /// Returns the slots of a line from a position on.
    pub fn starting_at(line: u64, position: u64) -> RangeInclusive<Self> {
        let last = Self { line, position: u64::MAX };
        Self { line, position }..=last
    }
}

impl Key for Slot {
    fn pack(self) -> u128 {
        join(self.line, self.position)
    }

    fn unpack(packed: u128) -> Self {
        let (line, position) = split(packed);
        Self { line, position }
    }
}

/// The number of entries, and then for each the distance from the previous position, and its second half.
impl Row for Block {
    const PARTITION_ROWS: usize = 256;

    fn encode(&self, out: &mut Vec<u8>) {
        out.number(self.len());
        let mut previous = 0;
        for &(position, masked) in &self.0 {
            out.number(position.wrapping_sub(previous));
            out.number(masked);
            previous = position;
        }
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let len = input.number::<usize>().filter(|len| *len <= 2 * BLOCK_ENTRIES)?;
        let mut entries = VecDeque::with_capacity(len);
        let mut position = 0_u64;
        for _ in 0..len {
            position = position.checked_add(input.number()?)?;
            entries.push_back((position, input.number()?));
        }
        Some(Self(entries))
    }

    fn heap_bytes(&self) -> usize {
        self.0.capacity() * size_of::<Entry>()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::table::Owner;

    proptest! {
        #[test]
        fn a_line_is_a_sorted_map_however_many_of_its_entries_are_legacy_rows(
            steps in proptest::collection::vec((0..8_u8, 0..200_u64), 0..300),
            legacy_steps in 0..60_usize,
        ) {
            let store = Store::new(8 << 10);
            let id = |number| TableId(Owner::Queue, number);
            let mut tails = Tails::new(id(0), id(1), &store);
            let mut line = Line::default();
            let mut model = BTreeMap::new();
            for (nth, (action, at)) in steps.into_iter().enumerate() {
                let format = if nth < legacy_steps { Format::Rows } else { Format::Blocks };
                let position = match action {
                    0 => model.keys().next().copied().unwrap_or(at),
                    1 => model.range(at..).next().map_or(at, |(position, _)| *position),
                    2..5 => 150 + nth as u64,
                    _ => at,
                };
                if model.remove(&position).is_some() {
                    line.remove(7, position, &mut tails);
                } else {
                    model.insert(position, at);
                    line.insert(7, (position, at), &mut tails, format);
                }
                let expected = model.range(at..).map(|(position, offset)| (*position, *offset));
                prop_assert!(line.starting_at(7, at, &tails).eq(expected));
                prop_assert_eq!(line.first(), model.values().next().copied());
                prop_assert_eq!((line.len(), line.stored_len()), (model.len() as u64, tails.count()));

                let mut bytes = Vec::new();
                let mut copy = Line { rest: None, ..line };
                line.encode_blocks(&mut bytes);
                prop_assert!(copy.decode_blocks(&mut Decoder(&bytes)).is_some());
                prop_assert_eq!(&copy, &line);
            }
        }
    }
}
