//! How keys and values become bytes. These encodings are part of the snapshot format.
//!
//! A page stores only the part of a value that follows its common prefix with a nearby one. A value should therefore
//! begin with the fields that neighbors share, and store times with their high bytes first.

use std::fmt::Debug;
use std::sync::Arc;

use millpond_protocol::{LogIndex, Offset, Timestamp, TopicId};
use serde::{Deserialize, Serialize};

use super::texts::shared_text;
use crate::ids::RecordId;

/// A key that packs into 128 bits with the same order.
pub trait Key: Copy + Debug + 'static {
    fn pack(self) -> u128;
    fn unpack(packed: u128) -> Self;
}

/// The value of a row.
pub trait Row: Clone + Debug + Send + 'static {
    /// The number of rows at which a partition is full. It should give pages of 5 to 30 KiB.
    const PARTITION_ROWS: usize = 2_048;
    /// Whether the table's keys are digests, so that its pages get Bloom filters.
    const HAS_DIGEST_KEYS: bool = false;
    /// Whether one row may fill a page, so that partitions must be flushed and split by their bytes.
    const MAY_BE_LARGE: bool = false;

    fn encode(&self, out: &mut Vec<u8>);

    /// Returns `None` if the bytes are invalid.
    fn decode(input: &mut Decoder<'_>) -> Option<Self>;

    /// Returns the memory that the value uses in addition to its own size.
    fn heap_bytes(&self) -> usize {
        0
    }
}

#[inline]
pub fn join(high: u64, low: u64) -> u128 {
    u128::from(high) << 64 | u128::from(low)
}

#[inline]
pub fn split(packed: u128) -> (u64, u64) {
    ((packed >> 64) as u64, packed as u64)
}

impl Key for u128 {
    fn pack(self) -> u128 {
        self
    }

    fn unpack(packed: u128) -> Self {
        packed
    }
}

impl Key for u64 {
    fn pack(self) -> u128 {
        self.into()
    }

    fn unpack(packed: u128) -> Self {
        split(packed).1
    }
}

impl Key for (Timestamp, u64) {
    fn pack(self) -> u128 {
        join(self.0.0, self.1)
    }

    fn unpack(packed: u128) -> Self {
        let (time, offset) = split(packed);
        (Timestamp(time), offset)
    }
}

impl Key for (TopicId, Offset) {
    fn pack(self) -> u128 {
        join(self.0.0.into(), self.1.0)
    }

    fn unpack(packed: u128) -> Self {
        let (topic, offset) = split(packed);
        (TopicId(topic as u32), Offset(offset))
    }
}

impl Key for RecordId {
    fn pack(self) -> u128 {
        join(self.index.0, self.record.into())
    }

    fn unpack(packed: u128) -> Self {
        let (index, record) = split(packed);
        Self { index: LogIndex(index), record: record as u32 }
    }
}

/// The value of a table that is a set.
impl Row for () {
    const PARTITION_ROWS: usize = 4_096;

    fn encode(&self, _: &mut Vec<u8>) {}

    fn decode(_: &mut Decoder<'_>) -> Option<Self> {
        Some(())
    }
}

impl Row for u64 {
    fn encode(&self, out: &mut Vec<u8>) {
        out.number(*self);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        input.number()
    }
}

impl Row for u32 {
    fn encode(&self, out: &mut Vec<u8>) {
        out.number(*self);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        input.number()
    }
}

impl Row for Timestamp {
    fn encode(&self, out: &mut Vec<u8>) {
        out.fixed(self.0);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        input.fixed().map(Self)
    }
}

impl Row for (TopicId, Offset) {
    fn encode(&self, out: &mut Vec<u8>) {
        out.number(self.0.0);
        out.fixed(self.1.0);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        Some((TopicId(input.number()?), Offset(input.fixed()?)))
    }
}

/// Appends the fields that [`Decoder`] reads.
pub trait Encoder {
    /// Appends a number in LEB128.
    fn number(&mut self, number: impl Into<u64>);
    /// Appends the wrapping difference `number - base`, which is short if they are close.
    fn difference(&mut self, number: u64, base: u64);
    /// Appends eight bytes, the highest first.
    fn fixed(&mut self, number: u64);
    fn text(&mut self, text: &str);
    /// Appends a text, or a single byte if it equals `before`.
    fn text_after(&mut self, text: &str, before: &str);
    /// Appends a value in postcard.
    fn value(&mut self, value: &impl Serialize);
}

impl Encoder for Vec<u8> {
    #[inline]
    fn number(&mut self, number: impl Into<u64>) {
        let mut rest = number.into();
        while rest >= 0x80 {
            self.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        self.push(rest as u8);
    }

    #[inline]
    fn difference(&mut self, number: u64, base: u64) {
        let signed = number.wrapping_sub(base) as i64;
        self.number((signed << 1 ^ signed >> 63) as u64);
    }

    fn fixed(&mut self, number: u64) {
        self.extend_from_slice(&number.to_be_bytes());
    }

    fn text(&mut self, text: &str) {
        self.number(text.len() as u64);
        self.extend_from_slice(text.as_bytes());
    }

    fn text_after(&mut self, text: &str, before: &str) {
        self.push(u8::from(text != before));
        if text != before {
            self.text(text);
        }
    }

    fn value(&mut self, value: &impl Serialize) {
        postcard::to_extend(value, self).expect("encoding into memory cannot fail");
    }
}

/// The unread rest of some bytes. Each method returns `None` if its field is invalid or cut off.
pub struct Decoder<'a>(pub &'a [u8]);

impl<'a> Decoder<'a> {
    // A lookup in a page reads dozens of numbers. As a call, this took a fifth of the time of ordered deliveries.
    #[inline(always)]
    pub fn number<T: TryFrom<u64>>(&mut self) -> Option<T> {
        let (&first, mut rest) = self.0.split_first()?;
        let mut number = u64::from(first & 0x7f);
        let mut byte = first;
        let mut shift = 0;
        while byte & 0x80 != 0 {
            byte = *rest.first()?;
            rest = &rest[1..];
            shift += 7;
            number |= u64::from(byte & 0x7f).checked_shl(shift)?;
        }
        self.0 = rest;
        number.try_into().ok()
    }

    #[inline(always)]
    pub fn difference(&mut self, base: u64) -> Option<u64> {
        let zigzag: u64 = self.number()?;
        Some(base.wrapping_add(zigzag >> 1 ^ (zigzag & 1).wrapping_neg()))
    }

    pub fn fixed(&mut self) -> Option<u64> {
        let (bytes, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_be_bytes(*bytes))
    }

    pub fn text(&mut self) -> Option<&'a str> {
        let len = self.number()?;
        let (bytes, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        std::str::from_utf8(bytes).ok()
    }

    /// Reads what `Encoder::text_after` wrote. `None` stands for the empty text.
    pub fn text_after(&mut self, before: Option<&Arc<str>>) -> Option<Arc<str>> {
        if self.value()? {
            self.text().map(shared_text)
        } else {
            Some(before.cloned().unwrap_or_default())
        }
    }

    pub fn value<T: Deserialize<'a>>(&mut self) -> Option<T> {
        let (value, rest) = postcard::take_from_bytes(self.0).ok()?;
        self.0 = rest;
        Some(value)
    }
}

/// Decodes a value that must use all of `bytes`.
pub fn decode<V: Row>(bytes: &[u8]) -> Option<V> {
    let mut input = Decoder(bytes);
    V::decode(&mut input).filter(|_| input.0.is_empty())
}
