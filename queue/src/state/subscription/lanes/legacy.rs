//! The parts of the lanes that exist only for the records and snapshots of `Level::First`.
//!
//! At that level, each member, each turn and each entry of a line has a row of its own. Raising the level converts
//! nothing: new entries go into blocks, and the old rows stay until they are removed.

use millpond_protocol::rules::SubscriptionRules;

use super::line::{Entry, Slot};
use crate::level::Level;
use crate::table::codec::{Decoder, Encoder};
use crate::table::{Row, Table};

/// How new entries are stored.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Format {
    Rows,
    Blocks,
}

impl Format {
    pub fn at(level: Level) -> Self {
        match level {
            Level::First => Self::Rows,
            _ => Self::Blocks,
        }
    }
}

/// Returns whether a subscription that has only a filter keeps its messages in a lane.
pub fn has_lane_for_filter(rules: &SubscriptionRules, level: Level) -> bool {
    level < Level::Accounting && rules.filter.as_ref().is_some_and(|it| !it.is_empty())
}

/// Returns whether the holder of an ordered key waits until no message of its take is leased.
pub fn waits_for_whole_take(format: Format) -> bool {
    format == Format::Rows
}

/// Merges the contents of blocks with the old rows. Both must ascend.
pub fn merged<K: Ord, V>(
    packed: impl Iterator<Item = (K, V)>,
    rows: impl Iterator<Item = (K, V)>,
) -> impl Iterator<Item = (K, V)> {
    let mut packed = packed.peekable();
    let mut rows = rows.peekable();
    std::iter::from_fn(move || {
        let is_first = |(key, _): &(K, V)| packed.peek().is_none_or(|(other, _)| key < other);
        rows.next_if(is_first).or_else(|| packed.next())
    })
}

/// A row for each entry of a line, except its first.
#[derive(Debug)]
pub struct TailRows {
    pub(super) table: Table<Slot, Masked>,
}

/// The second half of an [`Entry`].
#[derive(Copy, Clone, Debug)]
pub struct Masked(u64);

impl TailRows {
    pub fn insert(&mut self, line: u64, (position, masked): Entry) {
        self.table.insert_new(Slot { line, position }, Masked(masked));
    }

    pub fn remove(&mut self, line: u64, position: u64) {
        self.table.remove(Slot { line, position });
    }

    /// Removes and returns the first entry of a line among the positions `from..=to`.
    pub fn pop_first(&mut self, line: u64, from: u64, to: u64) -> Option<Entry> {
        let slot = |position| Slot { line, position };
        let (slot, masked) = self.table.pop_first_in(slot(from)..=slot(to))?;
        Some((slot.position, masked.0))
    }

    pub fn starting_at(&self, line: u64, from: u64) -> impl Iterator<Item = Entry> {
        let rows = self.table.range(Slot::starting_at(line, from));
        rows.map(|(slot, masked)| (slot.position, masked.0))
    }
}

impl Row for Masked {
    fn encode(&self, out: &mut Vec<u8>) {
        out.number(self.0);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        input.number().map(Self)
    }
}
