//! Iterates over rows by merging each partition's changes with its pages.

use std::borrow::Cow;
use std::collections::btree_map;
use std::iter::Peekable;

use super::change::{Change, Holder};
use super::codec::{Row, decode};
use super::cursors::Cursors;
use super::map::Partitions;
use super::page::Cursor;
use super::partition::Partition;
use super::store::Store;
use super::work::Cost;

/// The merged rows and deletions of some changes and some pages. For each key, the newest version wins.
pub struct Merge<'a, V, H> {
    changes: Peekable<btree_map::Range<'a, u128, Change<H>>>,
    cursors: Cursors,
    current: Found<'a, V>,
    /// The current key is also the lowest of the cursors.
    is_stored: bool,
    buffer: Vec<u8>,
    store: &'a Store,
}

enum Found<'a, V> {
    /// `None` is a deletion, or no row at all.
    Change(Option<&'a V>),
    Stored,
}

impl<'a, V: Row, H: Holder<V>> Merge<'a, V, H> {
    /// Starts before the first key.
    pub fn new(
        changes: btree_map::Range<'a, u128, Change<H>>,
        cursors: Cursors,
        store: &'a Store,
    ) -> Self {
        Self {
            changes: changes.peekable(),
            cursors,
            current: Found::Change(None),
            is_stored: false,
            buffer: Vec::new(),
            store,
        }
    }

    /// Moves to the next key.
    #[inline]
    pub fn advance(&mut self) -> Option<u128> {
        self.store.count(Cost::Row);
        if self.is_stored {
            self.cursors.advance(self.store);
        }
        let stored = self.cursors.key();
        if let Some(&(&key, change)) = self.changes.peek()
            && stored.is_none_or(|stored| key <= stored)
        {
            self.changes.next();
            self.current = Found::Change(change.value.as_ref().map(H::row));
            self.is_stored = stored == Some(key);
            return Some(key);
        }
        self.is_stored = stored.is_some();
        self.current = if self.is_stored { Found::Stored } else { Found::Change(None) };
        stored
    }

    #[inline]
    pub fn is_deletion(&self) -> bool {
        match self.current {
            Found::Change(value) => value.is_none(),
            Found::Stored => self.cursors.newest().is_deletion(),
        }
    }

    /// Returns the current value, or `None` if it is a deletion or is invalid.
    pub fn value(&mut self) -> Option<Cow<'a, V>> {
        match self.current {
            Found::Change(value) => value.map(Cow::Borrowed),
            Found::Stored => {
                value_at(self.cursors.newest(), &mut self.buffer, self.store).map(Cow::Owned)
            }
        }
    }

    /// Returns the encoding of the current value, or `None` if it is a deletion.
    pub fn encoded(&mut self) -> Option<&[u8]> {
        match self.current {
            Found::Change(value) => {
                self.buffer.clear();
                value?.encode(&mut self.buffer);
                Some(&self.buffer)
            }
            Found::Stored => self.cursors.newest().value(&mut self.buffer),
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
    partitions: Partitions<'a, Partition<V, H>>,
    merge: Option<Merge<'a, V, H>>,
    bounds: (u128, u128),
    store: &'a Store,
}

impl<'a, V: Row, H: Holder<V>> Rows<'a, V, H> {
    pub fn new(
        partitions: Partitions<'a, Partition<V, H>>,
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
