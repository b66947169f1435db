//! The changes of one partition that are not in a page yet.
//!
//! A snapshot must see a partition as it was when the snapshot began, but writes it some rounds later. Until then, the
//! first change of each key saves what it replaces. That costs one more tree operation, where writing the partition
//! first would cost a page.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::Debug;

use super::codec::Row;

/// The allocator's overhead for each allocation, in bytes.
const ALLOCATION_BYTES: usize = 16;

/// The form in which a table keeps a changed row: the row itself, or a box.
pub trait Holder<V>: Clone + Debug + Send + 'static {
    /// The memory that the holder allocates.
    const BOX_BYTES: usize;

    fn hold(row: V) -> Self;
    fn row(&self) -> &V;
    fn row_mut(&mut self) -> &mut V;
}

impl<V: Row> Holder<V> for V {
    const BOX_BYTES: usize = 0;

    fn hold(row: V) -> Self {
        row
    }

    fn row(&self) -> &V {
        self
    }

    fn row_mut(&mut self) -> &mut V {
        self
    }
}

impl<V: Row> Holder<V> for Box<V> {
    const BOX_BYTES: usize = size_of::<V>() + ALLOCATION_BYTES;

    fn hold(row: V) -> Self {
        Box::new(row)
    }

    fn row(&self) -> &V {
        self
    }

    fn row_mut(&mut self) -> &mut V {
        self
    }
}

pub type Changes<H> = BTreeMap<u128, Change<H>>;

#[derive(Clone, Debug)]
pub struct Change<H> {
    /// `None` is a deletion.
    pub value: Option<H>,
    /// The pages have a row with this key. Otherwise removing the row leaves no deletion behind.
    pub hides_row: bool,
}

impl<H> Change<H> {
    /// The memory of a change's place in a half-full tree node.
    pub const BYTES: usize = 2 * (size_of::<u128>() + size_of::<Self>()) + 8;
}

/// Returns the memory of a row apart from its place in a tree node.
#[inline]
pub fn heap_bytes<V: Row, H: Holder<V>>(value: Option<&H>) -> usize {
    value.map_or(0, |value| H::BOX_BYTES + value.row().heap_bytes())
}

/// The difference between a partition and the one that the snapshot in progress must see.
#[derive(Debug)]
pub struct Undo<H> {
    /// The number of rows when the snapshot began.
    pub len: u64,
    /// For each key that has changed since, its entry in the changes at that time.
    saved: Vec<Option<Change<H>>>,
    /// The position of each key in `saved`. Unlike a tree of the entries, this is compiled once for all tables.
    positions: BTreeMap<u128, usize>,
}

/// A change that was made after the snapshot in progress began.
pub struct Redo<H> {
    pub key: u128,
    pub value: Option<H>,
    /// The snapshot has a row with this key.
    pub was_present: bool,
}

impl<H: Clone> Undo<H> {
    pub fn new(len: u64) -> Self {
        Self { len, saved: Vec::new(), positions: BTreeMap::new() }
    }

    /// Saves a key's entry in `changes` and returns it, unless the key has been saved before.
    pub fn save(&mut self, key: u128, changes: &Changes<H>) -> Option<&Option<Change<H>>> {
        let Entry::Vacant(entry) = self.positions.entry(key) else {
            return None;
        };
        entry.insert(self.saved.len());
        self.saved.push(changes.get(&key).cloned());
        self.saved.last()
    }

    /// Puts `changes` back as they were. Returns the later changes, in key order.
    pub fn apply(mut self, changes: &mut Changes<H>) -> Vec<Redo<H>> {
        let mut undo = |key: u128, before: Option<Change<H>>| {
            let was_present = before.as_ref().map(|change| change.value.is_some());
            let after = match before {
                Some(before) => changes.insert(key, before),
                None => changes.remove(&key),
            };
            let was_present = was_present.or(after.as_ref().map(|change| change.hides_row))?;
            let value = after.and_then(|change| change.value);
            (was_present || value.is_some()).then_some(Redo { key, value, was_present })
        };
        let mut later = Vec::new();
        for (&key, &position) in &self.positions {
            if let Some(redo) = undo(key, self.saved[position].take()) {
                later.push(redo);
            }
        }
        later
    }
}
