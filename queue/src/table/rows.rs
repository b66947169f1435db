//! Iterates over rows by merging each partition's changes with its pages.

use std::borrow::Cow;
use std::collections::btree_map;
use std::iter::Peekable;

use super::change::{Change, Holder};
use super::codec::{Row, decode};
use super::page::Cursor;
use super::partition::{PageRef, Partition};
use super::store::Store;
use super::work::Cost;

/// The merged rows and deletions of some changes and some pages. For each key, the newest version wins.
pub struct Merge<'a, V, H> {
    changes: Peekable<btree_map::Range<'a, u128, Change<H>>>,
    /// Newest first.
    cursors: Vec<Cursor>,
    current: Option<(u128, Found<'a, V>)>,
    buffer: Vec<u8>,
    store: &'a Store,
}

enum Found<'a, V> {
    Change(Option<&'a V>),
    /// The index of a cursor.
    Stored(usize),
}

impl<'a, V: Row, H: Holder<V>> Merge<'a, V, H> {
    /// Starts before the first key from `low` on. `pages` must be newest first.
    pub fn new<'p>(
        changes: btree_map::Range<'a, u128, Change<H>>,
        pages: impl Iterator<Item = &'p PageRef>,
        low: u128,
        store: &'a Store,
    ) -> Self {
        Self {
            changes: changes.peekable(),
            cursors: pages.filter_map(|page| page.seek(low, store)).collect(),
            current: None,
            buffer: Vec::new(),
            store,
        }
    }

    /// Moves to the next key.
    #[inline]
    pub fn advance(&mut self) -> Option<u128> {
        self.store.count(Cost::Row);
        let before = self.current.take().map(|(key, _)| key);
        let mut lowest: Option<(u128, usize)> = None;
        for (nth, cursor) in self.cursors.iter_mut().enumerate() {
            if before.is_some() && cursor.key == before && cursor.advance().is_err() {
                self.store.fail_invalid();
            }
            if let Some(key) = cursor.key
                && lowest.is_none_or(|(lowest, _)| key < lowest)
            {
                lowest = Some((key, nth));
            }
        }
        let is_next = |(key, _): &(&u128, _)| lowest.is_none_or(|(lowest, _)| **key <= lowest);
        self.current = match self.changes.next_if(is_next) {
            Some((key, change)) => Some((*key, Found::Change(change.value.as_ref().map(H::row)))),
            None => lowest.map(|(key, nth)| (key, Found::Stored(nth))),
        };
        self.current.as_ref().map(|(key, _)| *key)
    }

    #[inline]
    pub fn is_deletion(&self) -> bool {
        match &self.current {
            Some((_, Found::Change(value))) => value.is_none(),
            Some((_, Found::Stored(nth))) => self.cursors[*nth].is_deletion(),
            None => true,
        }
    }

    /// Returns the current value, or `None` if it is a deletion or is invalid.
    pub fn value(&mut self) -> Option<Cow<'a, V>> {
        match self.current.as_ref()?.1 {
            Found::Change(value) => value.map(Cow::Borrowed),
            Found::Stored(nth) => {
                value_at(&self.cursors[nth], &mut self.buffer, self.store).map(Cow::Owned)
            }
        }
    }

    /// Returns the encoding of the current value, or `None` if it is a deletion.
    pub fn encoded(&mut self) -> Option<&[u8]> {
        match self.current.as_ref()?.1 {
            Found::Change(value) => {
                self.buffer.clear();
                value?.encode(&mut self.buffer);
                Some(&self.buffer)
            }
            Found::Stored(nth) => self.cursors[nth].value(&mut self.buffer),
        }
    }
}

/// Decodes the value at a cursor. Returns `None` if it is a deletion or is invalid.
pub fn value_at<V: Row>(cursor: &Cursor, buffer: &mut Vec<u8>, store: &Store) -> Option<V> {
    store.count(Cost::Value);
    let value = decode(cursor.value(buffer)?);
    if value.is_none() {
        store.fail_invalid();
    }
    value
}

/// The rows of a table from one key to another, both included.
pub struct Rows<'a, V, H> {
    partitions: btree_map::Range<'a, u128, Partition<V, H>>,
    merge: Option<Merge<'a, V, H>>,
    bounds: (u128, u128),
    store: &'a Store,
}

impl<'a, V: Row, H: Holder<V>> Rows<'a, V, H> {
    pub fn new(
        partitions: btree_map::Range<'a, u128, Partition<V, H>>,
        bounds: (u128, u128),
        store: &'a Store,
    ) -> Self {
        Self { partitions, merge: None, bounds, store }
    }

    /// Moves to the next row and returns its key.
    pub fn advance(&mut self) -> Option<u128> {
        loop {
            if let Some(merge) = &mut self.merge {
                while let Some(key) = merge.advance().filter(|key| *key <= self.bounds.1) {
                    if !merge.is_deletion() {
                        return Some(key);
                    }
                }
            }
            self.merge = None;
            let (_, partition) = self.partitions.next()?;
            self.merge = Some(partition.merge(self.bounds, self.store));
        }
    }

    pub fn value(&mut self) -> Option<Cow<'a, V>> {
        self.merge.as_mut()?.value()
    }
}
