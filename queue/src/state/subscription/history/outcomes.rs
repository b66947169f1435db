//! The index of a subscription's history by task and outcome, from `Level::Failures` on.
//!
//! A row has the offsets of one block whose latest ending has one cause, either for one task or for all. A page therefore
//! visits only what it lists, and a count adds up rows.
//!
//! Invariant: a remembered offset that the index covers is in the rows of its latest ending, and in no other. Rows may also
//! have offsets that are forgotten or unfinished again, which readers leave out.

use std::ops::{Range, RangeInclusive};

use crate::state::subscription::ledger::Cause;
use crate::state::topic::task_index::{BLOCK_OFFSETS, Label, TaskIndex};
use crate::table::codec::{Decoder, Encoder, join, split};
use crate::table::{Owner, Row, Store, Table, TableId};

/// The label of the rows that have every message, whatever its task.
pub const ALL: Label = Label::NONE;
/// The causes that have rows. Snapshots depend on the order.
pub const CAUSES: [Cause; 7] = [
    Cause::Acked,
    Cause::DeadLettered,
    Cause::Cancelled,
    Cause::Filtered,
    Cause::Expired,
    Cause::Skipped,
    Cause::Replaced,
];
/// The bits of a key that hold the block's number.
const NUMBER_BITS: u32 = 61;
const LAST_BLOCK: u64 = (1 << NUMBER_BITS) - 1;
const WORDS: usize = BLOCK_OFFSETS.div_ceil(64) as usize;
/// A row with more slots is stored as a bitmap, which is then shorter. Snapshots depend on this value.
const LISTED_SLOTS_MAX: u64 = BLOCK_OFFSETS / 8;

#[derive(Debug)]
pub struct Outcomes {
    /// Keyed by label, cause and block number.
    pub(super) rows: Table<u128, Ended>,
    /// Once the index has begun, one row: the first offsets that the rows of [`ALL`] and those of tasks cover.
    pub(super) covered: Table<u64, Range<u64>>,
    /// Volatile: the labels of the block in which a job ended last.
    recent: (u64, Vec<Option<Label>>),
}

/// The rows with one label and one cause.
#[derive(Copy, Clone, Debug)]
pub struct Series {
    pub label: Label,
    /// A place in [`CAUSES`].
    pub cause: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ended {
    slots: Slots,
    /// In a row of [`ALL`], the labels that have rows for its block and cause. Sorted.
    labels: Vec<Label>,
}

/// A set of the offsets of one block.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Slots([u64; WORDS]);

impl Outcomes {
    /// Creates the owner's tables 47 and 48.
    pub fn new(owner: Owner, store: &Store) -> Self {
        Self {
            rows: Table::new(TableId(owner, 47), store),
            covered: Table::new(TableId(owner, 48), store),
            recent: (0, Vec::new()),
        }
    }

    pub(super) fn has_begun(&self) -> bool {
        !self.covered.is_empty()
    }

    /// Begins the index. No message from `from` on may have an ending, and none from `labelled_from` on may lack its label.
    pub(super) fn begin(&mut self, from: u64, labelled_from: u64) {
        self.covered.insert(0, from..labelled_from.max(from));
    }

    /// Returns the first offset that the rows of tasks cover, or else those of [`ALL`].
    pub fn covered_from(&self, is_by_task: bool) -> u64 {
        let covered = self.covered.get(0);
        covered.map_or(u64::MAX, |it| if is_by_task { it.end } else { it.start })
    }

    /// Adds messages that are in no row.
    pub(super) fn insert(&mut self, offsets: Range<u64>, cause: Cause, tasks: &TaskIndex) {
        let Some(cause) = CAUSES.iter().position(|it| *it == cause) else {
            return;
        };
        for number in blocks_of(&offsets) {
            let slots = Slots::of(number, &offsets);
            let by_label = self.split_by_label(number, slots, tasks);
            for (label, slots) in &by_label {
                let series = Series { label: *label, cause };
                self.upsert(series.key(number), |row| row.slots.insert_all(*slots));
            }
            self.upsert(Series { label: ALL, cause }.key(number), |row| {
                row.slots.insert_all(slots);
                for (label, _) in &by_label {
                    if let Err(place) = row.labels.binary_search(label) {
                        row.labels.insert(place, *label);
                    }
                }
            });
        }
    }

    fn upsert(&mut self, key: u128, change: impl Fn(&mut Ended)) {
        if self.rows.edit(key, &change).is_none() {
            let mut row = Ended::default();
            change(&mut row);
            self.rows.insert_new(key, row);
        }
    }

    /// Returns the jobs among some offsets of a block, by label.
    fn split_by_label(
        &mut self,
        number: u64,
        slots: Slots,
        tasks: &TaskIndex,
    ) -> Vec<(Label, Slots)> {
        let mut by_label: Vec<(Label, Slots)> = Vec::new();
        if !tasks.has_blocks() {
            return by_label;
        }
        // A label never changes, but the block may have gained some since it was read.
        let (read, labels) = &mut self.recent;
        let label_of = |labels: &[Option<Label>], slot: usize| labels.get(slot).copied().flatten();
        if *read != number || slots.iter().any(|slot| label_of(labels, slot).is_none()) {
            *read = number;
            *labels = tasks.labels_of_block(number);
        }
        for (slot, label) in slots.iter().filter_map(|slot| Some((slot, label_of(labels, slot)?))) {
            let place = by_label.iter().position(|(known, _)| *known == label);
            let place = place.unwrap_or_else(|| {
                by_label.push((label, Slots::default()));
                by_label.len() - 1
            });
            by_label[place].1.insert(slot);
        }
        by_label
    }

    /// Removes messages, from at most `blocks_max` blocks of each cause. Returns the number of rows that it has visited, and
    /// the offset from which some may be left.
    pub(super) fn remove(&mut self, offsets: Range<u64>, blocks_max: usize) -> (u64, u64) {
        let mut visited = 0;
        let mut done_to = offsets.end;
        if self.rows.is_empty() || offsets.is_empty() {
            return (visited, done_to);
        }
        for cause in 0..CAUSES.len() {
            let all = Series { label: ALL, cause };
            let rows = self.rows.range(all.keys(blocks_of(&offsets)));
            let rows = rows.take(blocks_max.saturating_add(1));
            let mut rows =
                Vec::from_iter(rows.map(|(key, row)| (number_of(key), row.into_owned())));
            if rows.len() > blocks_max
                && let Some((number, _)) = rows.pop()
            {
                done_to = done_to.min(number * BLOCK_OFFSETS);
            }
            for (number, mut row) in rows {
                let gone = Slots::of(number, &offsets).common(row.slots);
                if gone.is_empty() {
                    continue;
                }
                visited += 1 + row.labels.len() as u64;
                row.labels
                    .retain(|&label| self.remove_slots(Series { label, cause }.key(number), gone));
                row.slots.remove_all(gone);
                self.rewrite(all.key(number), row);
            }
        }
        (visited, done_to)
    }

    /// Returns whether the row has other slots, and so stays.
    fn remove_slots(&mut self, key: u128, gone: Slots) -> bool {
        let mut row = self.rows.get(key).unwrap_or_default().into_owned();
        let has_any = !row.slots.common(gone).is_empty();
        row.slots.remove_all(gone);
        let stays = !row.slots.is_empty();
        if has_any {
            self.rewrite(key, row);
        }
        stays
    }

    fn rewrite(&mut self, key: u128, row: Ended) {
        if row.slots.is_empty() { self.rows.delete(key) } else { self.rows.replace(key, row) }
    }

    pub(super) fn clear(&mut self) {
        self.rows.clear();
        self.covered.clear();
    }

    /// Returns the rows of a series within some blocks, with their numbers.
    pub fn blocks(
        &self,
        series: Series,
        numbers: Range<u64>,
    ) -> impl Iterator<Item = (u64, Slots)> {
        let rows = self.rows.range(series.key(numbers.start)..series.key(numbers.end));
        rows.map(|(key, row)| (number_of(key), row.slots))
    }

    /// Returns the number of the first block from `from` on in which a series has a row.
    pub fn first_block(&self, series: Series, from: u64) -> Option<u64> {
        self.rows.first_in(series.keys(from..=LAST_BLOCK)).map(number_of)
    }

    /// Returns the number of the last block up to `last` in which a series has a row.
    pub fn last_block(&self, series: Series, last: u64) -> Option<u64> {
        let key = self.rows.last_in(series.keys(0..=last));
        key.map(number_of)
    }

    /// Returns the offsets in each row, with its label and its cause.
    pub fn entries(&self) -> impl Iterator<Item = (Label, Cause, Vec<u64>)> {
        self.rows.range(..).map(|(key, row)| {
            let (label, rest) = split(key);
            let offsets = row.slots.offsets(number_of(key)).collect();
            (Label(label), CAUSES[(rest >> NUMBER_BITS) as usize], offsets)
        })
    }
}

impl Series {
    fn key(self, number: u64) -> u128 {
        join(self.label.0, (self.cause as u64) << NUMBER_BITS | number.min(LAST_BLOCK))
    }

    fn keys(self, numbers: RangeInclusive<u64>) -> RangeInclusive<u128> {
        self.key(*numbers.start())..=self.key(*numbers.end())
    }
}

fn number_of(key: u128) -> u64 {
    split(key).1 & LAST_BLOCK
}

/// Returns the numbers of the blocks that have some of these offsets, of which there must be at least one.
fn blocks_of(offsets: &Range<u64>) -> RangeInclusive<u64> {
    offsets.start / BLOCK_OFFSETS..=(offsets.end - 1) / BLOCK_OFFSETS
}

impl Slots {
    /// Returns those of `offsets` that are in a block.
    pub fn of(number: u64, offsets: &Range<u64>) -> Self {
        let base = number * BLOCK_OFFSETS;
        let slot = |offset: u64| offset.saturating_sub(base).min(BLOCK_OFFSETS);
        let start = slot(offsets.start);
        let end = slot(offsets.end);
        Self(std::array::from_fn(|word| {
            let below =
                |slot: u64| ((1_u128 << slot.saturating_sub(64 * word as u64).min(64)) - 1) as u64;
            below(end) & !below(start)
        }))
    }

    fn insert(&mut self, slot: usize) {
        self.0[slot / 64] |= 1 << (slot % 64);
    }

    pub fn insert_all(&mut self, other: Self) {
        self.0 = std::array::from_fn(|word| self.0[word] | other.0[word]);
    }

    pub fn remove_all(&mut self, other: Self) {
        self.0 = std::array::from_fn(|word| self.0[word] & !other.0[word]);
    }

    pub fn common(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] & other.0[word]))
    }

    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    pub fn len(self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum()
    }

    /// Returns its offsets in rising order, if it belongs to this block.
    pub fn offsets(self, number: u64) -> impl Iterator<Item = u64> {
        self.iter().map(move |slot| number * BLOCK_OFFSETS + slot as u64)
    }

    fn iter(self) -> impl Iterator<Item = usize> {
        self.0.into_iter().enumerate().flat_map(|(place, mut word)| {
            std::iter::from_fn(move || {
                let bit = (word != 0).then(|| word.trailing_zeros() as usize)?;
                word &= word - 1;
                Some(64 * place + bit)
            })
        })
    }
}

/// The number of slots; if they are few, the gap before each, and otherwise a bitmap; the number of labels, and each label.
impl Row for Ended {
    const PARTITION_ROWS: usize = 256;

    fn encode(&self, out: &mut Vec<u8>) {
        out.number(self.slots.len());
        match self.slots.len() {
            BLOCK_OFFSETS => {}
            count if count <= LISTED_SLOTS_MAX => {
                let mut next = 0;
                for slot in self.slots.iter() {
                    out.number((slot - next) as u64);
                    next = slot + 1;
                }
            }
            _ => self.slots.0.iter().for_each(|word| out.fixed(*word)),
        }
        out.number(self.labels.len() as u64);
        self.labels.iter().for_each(|label| out.fixed(label.0));
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let all = Slots::of(0, &(0..BLOCK_OFFSETS));
        let mut slots = Slots::default();
        match input.number()? {
            BLOCK_OFFSETS => slots = all,
            count if count <= LISTED_SLOTS_MAX => {
                let mut next = 0;
                for _ in 0..count {
                    let slot = next + usize::from(input.number::<u16>()?);
                    slots.insert(Some(slot).filter(|it| (*it as u64) < BLOCK_OFFSETS)?);
                    next = slot + 1;
                }
            }
            _ => {
                for word in &mut slots.0 {
                    *word = input.fixed()?;
                }
            }
        }
        let count = input.number().filter(|count| *count <= BLOCK_OFFSETS)?;
        let labels = (0..count).map(|_| input.fixed().map(Label));
        let labels = labels.collect::<Option<_>>()?;
        Some(Self { slots: slots.common(all), labels })
    }

    fn heap_bytes(&self) -> usize {
        self.labels.capacity() * size_of::<Label>()
    }
}
