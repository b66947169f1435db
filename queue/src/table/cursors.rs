//! Reads several pages of a partition together, in key order.

use super::page::Cursor;
use super::store::Store;

#[derive(Default)]
pub struct Cursors {
    /// Newest first.
    cursors: Vec<Cursor>,
    /// The index of the newest cursor at the lowest key. If all are at their end, it may be any.
    lowest: usize,
}

impl Cursors {
    /// `cursors` must be newest first.
    pub fn new(cursors: Vec<Cursor>) -> Self {
        let keys = cursors.iter().enumerate().filter_map(|(nth, cursor)| Some((cursor.key?, nth)));
        let lowest = keys.min().map_or(0, |(_, nth)| nth);
        Self { cursors, lowest }
    }

    /// Advances the cursors that are at the lowest key.
    #[inline]
    pub fn advance(&mut self, store: &Store) {
        match &mut self.cursors[..] {
            [only] => advance_one(only, store),
            _ => self.advance_several(store),
        }
    }

    fn advance_several(&mut self, store: &Store) {
        let Some(passed) = self.key() else {
            return;
        };
        let mut lowest_key = u128::MAX;
        let mut lowest = 0;
        // Oldest first, so that the newest of the cursors at one key comes last.
        for (nth, cursor) in self.cursors.iter_mut().enumerate().rev() {
            if cursor.key == Some(passed) && cursor.advance().is_err() {
                store.fail_invalid();
            }
            if let Some(key) = cursor.key
                && key <= lowest_key
            {
                lowest_key = key;
                lowest = nth;
            }
        }
        self.lowest = lowest;
    }

    /// Returns the lowest key, or `None` at the end of all pages.
    #[inline]
    pub fn key(&self) -> Option<u128> {
        self.cursors.get(self.lowest)?.key
    }

    /// Returns the cursor at the newest version of the lowest key, which must exist.
    #[inline]
    pub fn newest(&self) -> &Cursor {
        &self.cursors[self.lowest]
    }
}

// Not inlined, because reading a row takes much code, which each table would get.
#[inline(never)]
fn advance_one(cursor: &mut Cursor, store: &Store) {
    if cursor.advance().is_err() {
        store.fail_invalid();
    }
}
