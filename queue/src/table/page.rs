//! The layout of a page: rows in ascending key order, which can be searched without decoding all of them.
//!
//! ```text
//! page    groups of up to 32 rows; the position of each group, u32; the number of groups, u32
//! row     the key's upper half minus that of the previous row; the zigzag difference of its lower half
//!         tag: 0 if the row is a deletion, else 1 + 2 * (length of the suffix) + (1 if it has a prefix)
//!         the length of the prefix, if it has one; the suffix
//! ```
//!
//! Numbers in rows are LEB128, and the first key of a group is relative to 0. A value is a prefix of the group's first
//! value, followed by its own suffix. The bytes come from disk, so none may cause a panic.

use std::ops::Range;

use bytes::Bytes;

use super::codec::{Decoder, Encoder, join, split};

const GROUP_ROWS: usize = 32;

/// A summary of a page's keys, which lets most lookups skip the small pages above a partition's base. It is exact for
/// 512 consecutive offsets.
#[derive(Copy, Clone, Debug, Default)]
pub struct KeyFilter {
    /// A set bit rules its keys out, so the default rules out none.
    absent: [u64; 8],
}

impl KeyFilter {
    #[inline]
    pub fn may_contain(&self, key: u128) -> bool {
        let (word, bit) = Self::position(key);
        self.absent[word] & bit == 0
    }

    #[inline]
    fn position(key: u128) -> (usize, u64) {
        let (high, low) = split(key);
        let hash = low.wrapping_add(high.wrapping_mul(31));
        (hash as usize / 64 % 8, 1 << (hash % 64))
    }
}

#[derive(Default)]
pub struct PageWriter {
    bytes: Vec<u8>,
    groups: Vec<u32>,
    rows: usize,
    first: u128,
    last: u128,
    /// The complement of the page's `KeyFilter`.
    present: [u64; 8],
    /// The position of the group's first value.
    base: Option<Range<usize>>,
    /// The lower halves of the keys, if the page is to get a Bloom filter.
    pub digests: Vec<u64>,
}

impl PageWriter {
    pub fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes), ..Self::default() }
    }

    /// Appends a row, or a deletion if `value` is `None`. Keys must ascend.
    pub fn push(&mut self, key: u128, value: Option<&[u8]>) {
        let mut before = split(self.last);
        if self.rows.is_multiple_of(GROUP_ROWS) {
            self.groups.push(self.bytes.len() as u32);
            before = (0, 0);
            self.base = None;
        }
        if self.rows == 0 {
            self.first = key;
        }
        self.last = key;
        self.rows += 1;
        let (word, bit) = KeyFilter::position(key);
        self.present[word] |= bit;
        let (high, low) = split(key);
        self.bytes.number(high.wrapping_sub(before.0));
        self.bytes.difference(low, before.1);
        let Some(value) = value else {
            return self.bytes.push(0);
        };
        let base = &self.bytes[self.base.clone().unwrap_or_default()];
        let prefix = base.iter().zip(value).take_while(|(a, b)| a == b).count();
        let suffix = &value[prefix..];
        self.bytes.number(1 + 2 * suffix.len() as u64 + u64::from(prefix > 0));
        if prefix > 0 {
            self.bytes.number(prefix as u64);
        }
        let start = self.bytes.len();
        self.bytes.extend_from_slice(suffix);
        self.base.get_or_insert(start..self.bytes.len());
    }

    pub fn rows(&self) -> usize {
        self.rows
    }

    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the first and the last key.
    pub fn keys(&self) -> (u128, u128) {
        (self.first, self.last)
    }

    pub fn filter(&self) -> KeyFilter {
        KeyFilter { absent: self.present.map(|word| !word) }
    }

    pub fn finish(mut self) -> Bytes {
        for number in self.groups.iter().chain([&(self.groups.len() as u32)]) {
            self.bytes.extend_from_slice(&number.to_le_bytes());
        }
        Bytes::from(self.bytes.into_boxed_slice())
    }
}

/// The page's bytes are not a valid page.
#[derive(Debug)]
pub struct Invalid;

/// A position in a page.
pub struct Cursor {
    page: Bytes,
    /// The position of the next row, and the end of all rows.
    at: usize,
    end: usize,
    last: u128,
    /// The number of rows read since the start of some group.
    rows: usize,
    base: Option<Range<usize>>,
    /// The current row's key, or `None` at the end of the page.
    pub key: Option<u128>,
    /// The current row's prefix and suffix, or `None` if it is a deletion.
    value: Option<[Range<usize>; 2]>,
}

impl Cursor {
    /// Returns a cursor at the first row whose key is at least `key`. A key above `last` makes the page invalid.
    pub fn seek(page: Bytes, key: u128, last: u128) -> Result<Self, Invalid> {
        let (at, end) = group_of(&page, key).ok_or(Invalid)?;
        let mut cursor = Self { page, at, end, last, rows: 0, base: None, key: None, value: None };
        loop {
            cursor.advance()?;
            if cursor.key.is_none_or(|found| found >= key) {
                return Ok(cursor);
            }
        }
    }

    /// Moves to the next row. After an error the cursor is at the end.
    #[inline(always)]
    pub fn advance(&mut self) -> Result<(), Invalid> {
        let before = self.key.take();
        if self.at == self.end {
            return Ok(());
        }
        self.key = self.read_row(before.unwrap_or(0));
        if self.key <= before || self.key > Some(self.last) {
            self.key = None;
            self.at = self.end;
            return Err(Invalid);
        }
        Ok(())
    }

    pub fn is_deletion(&self) -> bool {
        self.value.is_none()
    }

    /// Returns the current row's value, which may be assembled in `buffer`, or `None` if the row is a deletion.
    pub fn value<'a>(&'a self, buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
        let [prefix, suffix] = self.value.clone()?.map(|part| &self.page[part]);
        Some(match (prefix, suffix) {
            ([], whole) | (whole, []) => whole,
            _ => {
                buffer.clear();
                buffer.reserve(prefix.len() + suffix.len());
                buffer.extend_from_slice(prefix);
                buffer.extend_from_slice(suffix);
                buffer
            }
        })
    }

    #[inline(always)]
    fn read_row(&mut self, mut before: u128) -> Option<u128> {
        if self.rows.is_multiple_of(GROUP_ROWS) {
            before = 0;
            self.base = None;
        }
        self.rows += 1;
        let mut input = Decoder(self.page.get(self.at..self.end)?);
        let key = read_key(&mut input, before)?;
        let Some(tag) = input.number::<usize>()?.checked_sub(1) else {
            self.at = self.end - input.0.len();
            self.value = None;
            return Some(key);
        };
        let prefix = if tag % 2 == 1 { input.number()? } else { 0 };
        let base = self.base.clone().unwrap_or_default();
        if prefix > base.len() || tag / 2 > input.0.len() {
            return None;
        }
        let start = self.end - input.0.len();
        self.at = start + tag / 2;
        self.base.get_or_insert(start..self.at);
        self.value = Some([base.start..base.start + prefix, start..self.at]);
        Some(key)
    }
}

#[inline(always)]
fn read_key(input: &mut Decoder<'_>, before: u128) -> Option<u128> {
    let (high, low) = split(before);
    let high = high.checked_add(input.number()?)?;
    Some(join(high, input.difference(low)?))
}

/// Returns the position of the last group that begins at or before `key`, or of the first group, and the end of all
/// rows.
fn group_of(page: &[u8], key: u128) -> Option<(usize, usize)> {
    let (rest, count) = page.split_last_chunk()?;
    let count = usize::try_from(u32::from_le_bytes(*count)).ok()?;
    let (rows, groups) = rest.split_at(rest.len().checked_sub(count.checked_mul(4)?)?);
    let (groups, _) = groups.as_chunks();
    let position = |group: &[u8; 4]| u32::from_le_bytes(*group) as usize;
    let first_key = |group: &[u8; 4]| read_key(&mut Decoder(rows.get(position(group)..)?), 0);
    let after = groups.partition_point(|group| first_key(group).is_some_and(|first| first <= key));
    let at = position(groups.get(after.saturating_sub(1))?);
    (at < rows.len()).then_some((at, rows.len()))
}
