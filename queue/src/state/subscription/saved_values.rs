//! The values that a subscription's jobs have saved.
//!
//! Names and texts are apart, so a save reads and writes only the rows of its own names, and never an earlier text.
//!
//! Invariant: only a job that is unfinished, dead or parked has rows. Every rule that ends one of those states calls
//! [`Subscription::prune_saved_values`].

use std::hash::Hasher;
use std::ops::{Range, RangeInclusive};

use millpond_protocol::Timestamp;
use millpond_protocol::limits::{SAVED_BYTES_MAX, SAVED_VALUES_MAX};
use siphasher::sip::SipHasher13;

use super::Subscription;
use crate::limits::{LIBRARY_BYTES_MARGIN, LIBRARY_VALUES_MARGIN, STEP_ROWS_MAX};
use crate::planted::tasks::TaskBug;
use crate::record::NamedValue;
use crate::state::topic::coalesced::{KeyDigest, Lineage, OffsetsByKey};
use crate::table::codec::{Decoder, Encoder, join};
use crate::table::{Owner, Row, Store, Table, TableId, owns_tables};

#[derive(Debug)]
pub struct SavedValues {
    /// By offset.
    sizes: Table<u64, SavedSize>,
    /// By offset and the hash of the name. If another name has that key, it is the next free one.
    names: Table<u128, SavedName>,
    /// By offset and ordinal.
    texts: Table<u128, JsonText>,
    /// The jobs that have values and a coalesce key, by offset and by key. Empty below `Level::Failures`.
    lineages: Table<u64, Lineage>,
    by_key: OffsetsByKey,
}

owns_tables!(SavedValues: sizes, names, texts, lineages, by_key.table);

/// The size of one job's saved values.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedSize {
    pub count: u32,
    pub name_bytes: u32,
    pub json_bytes: u32,
}

/// A saved value without its text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedName {
    pub name: Box<str>,
    /// The number of names that its job had before this one.
    pub ordinal: u32,
    pub is_step: bool,
    pub json_bytes: u32,
    pub at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct JsonText(Box<str>);

impl SavedValues {
    /// Creates the owner's tables 90 to 94.
    pub fn new(owner: Owner, store: &Store) -> Self {
        Self {
            sizes: Table::new(TableId(owner, 90), store),
            names: Table::new(TableId(owner, 91), store),
            texts: Table::new(TableId(owner, 92), store),
            lineages: Table::new(TableId(owner, 93), store),
            by_key: OffsetsByKey::new(TableId(owner, 94), store),
        }
    }

    /// Stores a value, in place of any with its name. Returns whether the name is new.
    pub fn insert(&mut self, offset: u64, value: &NamedValue, at: Timestamp) -> bool {
        let (key, old) = self.find(offset, &value.name);
        let size = self.size(offset).unwrap_or_default();
        let row = SavedName {
            name: value.name.as_str().into(),
            ordinal: old.as_ref().map_or(size.count, |old| old.ordinal),
            is_step: value.is_step,
            json_bytes: value.json.len() as u32,
            at,
        };
        let text_key = join(offset, row.ordinal.into());
        let text = JsonText(value.json.as_str().into());
        if old.is_some() {
            self.names.replace(key, row);
            self.texts.replace(text_key, text);
        } else {
            self.names.insert_new(key, row);
            self.texts.insert_new(text_key, text);
        }
        self.sizes.insert(offset, size.with(value, old.as_ref()));
        old.is_none()
    }

    /// Notes the coalesce key of a job, if that has values.
    pub fn note_lineage(&mut self, offset: u64, lineage: Lineage) {
        if self.sizes.contains(offset) && !self.lineages.contains(offset) {
            self.lineages.insert_new(offset, lineage);
            self.by_key.insert(lineage.key, offset);
        }
    }

    /// Returns the jobs that have values.
    pub fn offsets(&self) -> impl Iterator<Item = u64> {
        self.sizes.keys(..)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.sizes.is_empty()
    }

    /// Returns `None` if the job has no values.
    #[inline]
    pub fn size(&self, offset: u64) -> Option<SavedSize> {
        self.sizes.get(offset).map(|size| *size)
    }

    /// Returns the size that a job's values would have with these, whose names must differ.
    pub fn size_with(&self, offset: u64, values: &[NamedValue]) -> SavedSize {
        let add = |size: SavedSize, value: &NamedValue| {
            size.with(value, self.find(offset, &value.name).1.as_ref())
        };
        values.iter().fold(self.size(offset).unwrap_or_default(), add)
    }

    /// Returns a job's names, in the order in which they were first saved.
    pub fn names(&self, offset: u64) -> Vec<SavedName> {
        let rows = self.names.range(keys_of(offset, offset));
        let mut names = Vec::from_iter(rows.map(|(_, row)| row.into_owned()));
        names.sort_unstable_by_key(|name| name.ordinal);
        names
    }

    pub fn json(&self, offset: u64, name: &SavedName) -> Option<String> {
        let text = self.texts.get(join(offset, name.ordinal.into()))?;
        Some(text.into_owned().0.into())
    }

    /// Returns whether a job has saved exactly this value under its name.
    pub fn has(&self, offset: u64, value: &NamedValue) -> bool {
        let (_, name) = self.find(offset, &value.name);
        name.is_some_and(|name| self.json(offset, &name).as_ref() == Some(&value.json))
    }

    /// Estimates the space of all rows. It must not decide a result of `apply`.
    pub fn bytes(&self) -> u64 {
        self.sizes.bytes() + self.names.bytes() + self.texts.bytes()
    }

    /// Returns the key of a name, and its row if the job has it. Names are never removed alone, so the search has no gaps.
    fn find(&self, offset: u64, name: &str) -> (u128, Option<SavedName>) {
        let mut hasher = SipHasher13::new();
        hasher.write(name.as_bytes());
        let mut slot = hasher.finish();
        loop {
            let key = join(offset, slot);
            match self.names.get(key) {
                Some(row) if *row.name != *name => slot = slot.wrapping_add(1),
                row => return (key, row.map(|row| row.into_owned())),
            }
        }
    }

    fn remove(&mut self, first: u64, last: u64) {
        self.sizes.remove_range(first..=last);
        self.names.remove_range(keys_of(first, last));
        self.texts.remove_range(keys_of(first, last));
        for (offset, lineage) in self.lineages.pop_many(first..=last, usize::MAX) {
            self.by_key.remove(lineage.key, offset);
        }
    }
}

impl SavedSize {
    /// Returns the size of the names and the texts together.
    #[must_use]
    pub fn bytes(self) -> usize {
        self.name_bytes as usize + self.json_bytes as usize
    }

    /// Returns the size after `value` has been added, or has replaced `old`.
    fn with(mut self, value: &NamedValue, old: Option<&SavedName>) -> Self {
        if let Some(old) = old {
            self.json_bytes = self.json_bytes.saturating_sub(old.json_bytes);
        } else {
            self.count += 1;
            self.name_bytes += value.name.len() as u32;
        }
        self.json_bytes += value.json.len() as u32;
        self
    }
}

impl Subscription {
    /// Removes the values of those jobs among `offsets` that can no longer continue.
    #[inline]
    pub fn prune_saved_values(&mut self, offsets: Range<u64>) {
        if self.saved_values.is_empty() {
            return;
        }
        let jobs = self.saved_values.sizes.keys(offsets);
        let jobs = Vec::from_iter(jobs.map(|offset| (offset, self.may_continue(offset))));
        // Neighbors go together, so that most of their partitions are dropped unread.
        for run in jobs.chunk_by(|a, b| a.1 == b.1).filter(|run| !run[0].1) {
            self.saved_values.remove(run[0].0, run[run.len() - 1].0);
        }
    }

    /// Removes the values of the jobs of a coalesce key that were sent before one that has succeeded. A run that skipped
    /// their steps would write what those have read over the newer update.
    pub fn discard_outdated_values(&mut self, key: KeyDigest, sent_as: u64) {
        let saved = &mut self.saved_values;
        let is_outdated = |offset: &u64| {
            let lineage = saved.lineages.get(*offset);
            lineage.is_some_and(|it| it.sent_as < sent_as) && self.leases.get(*offset).is_none()
        };
        let jobs = saved.by_key.offsets(key, 0).take(STEP_ROWS_MAX);
        for offset in Vec::from_iter(jobs.filter(is_outdated)) {
            saved.remove(offset, offset);
        }
    }

    pub fn check_saved_values(&self) {
        let saved = &self.saved_values;
        assert_eq!(saved.lineages.len(), saved.by_key.table.len());
        assert!(
            (saved.lineages.keys(..)).all(|offset| saved.sizes.contains(offset)),
            "only a job with values is listed by its coalesce key"
        );
        let mut rows = 0;
        for (offset, size) in saved.sizes.range(..) {
            assert!(
                self.may_continue(offset),
                "only an unfinished, dead or parked job has saved values"
            );
            let mut sum = SavedSize::default();
            for name in saved.names(offset) {
                let json_bytes = saved.json(offset, &name).map(|json| json.len() as u32);
                assert_eq!(
                    (name.ordinal, Some(name.json_bytes)),
                    (sum.count, json_bytes),
                    "each name has a text of its own"
                );
                sum.count += 1;
                sum.name_bytes += name.name.len() as u32;
                sum.json_bytes += name.json_bytes;
            }
            assert_eq!(*size, sum, "the size of a job's values is up to date");
            assert!(
                (1..=SAVED_VALUES_MAX + LIBRARY_VALUES_MARGIN).contains(&(sum.count as usize))
                    && sum.json_bytes as usize <= SAVED_BYTES_MAX + LIBRARY_BYTES_MARGIN,
                "a job's values are within their limits"
            );
            rows += u64::from(sum.count);
        }
        assert_eq!(
            [saved.names.len(), saved.texts.len()],
            [rows; 2],
            "every name and text belongs to a job"
        );
    }

    fn may_continue(&self, offset: u64) -> bool {
        !self.is_finished(offset)
            || self.parked.contains(offset)
            || self.dead.contains(offset) && !TaskBug::DeathDropsValues.is_injected()
    }
}

/// Returns the keys of the names or the texts of the jobs from `first` to `last`.
fn keys_of(first: u64, last: u64) -> RangeInclusive<u128> {
    join(first, 0)..=join(last, u64::MAX)
}

/// The count; the bytes of the names; those of the texts.
impl Row for SavedSize {
    fn encode(&self, out: &mut Vec<u8>) {
        out.number(self.count);
        out.number(self.name_bytes);
        out.number(self.json_bytes);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        Some(Self {
            count: input.number()?,
            name_bytes: input.number()?,
            json_bytes: input.number()?,
        })
    }
}

/// The name; the ordinal; whether it is a step; the bytes of its text; the time.
impl Row for SavedName {
    const PARTITION_ROWS: usize = 256;

    fn encode(&self, out: &mut Vec<u8>) {
        out.text(&self.name);
        out.number(self.ordinal);
        out.number(self.is_step);
        out.number(self.json_bytes);
        out.fixed(self.at.0);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        Some(Self {
            name: input.text()?.into(),
            ordinal: input.number()?,
            is_step: input.value()?,
            json_bytes: input.number()?,
            at: Timestamp(input.fixed()?),
        })
    }

    fn heap_bytes(&self) -> usize {
        self.name.len()
    }
}

impl Row for JsonText {
    const PARTITION_ROWS: usize = 1_024;
    const MAY_BE_LARGE: bool = true;

    fn encode(&self, out: &mut Vec<u8>) {
        out.text(&self.0);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        Some(Self(input.text()?.into()))
    }

    fn heap_bytes(&self) -> usize {
        self.0.len()
    }
}
