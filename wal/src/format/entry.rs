//! The log entry: one group commit on disk.
//!
//! This file encodes the entry header and validates entries. Integers are little-endian.
//!
//! ```text
//!  0  magic "MPEN"   4  version u16   6  flags u16     8  header crc u32   12  payload bytes u32
//! 16  kind u8       17  zero [3]     20  records u32  24  index u64
//! 32  term u64      40  segment uuid [16]
//! 56  epoch u32     60  previous header's crc u32     64  durable index u64
//! 72  stamp u64     80  payload crc u32               84  zero u32         88  file position u64
//! 96  records (see `record`), then their table: one u32 offset from the entry's start for each
//!     zeros up to the next block
//! ```
//!
//! Invariants:
//! - An entry starts on a block boundary, and `durable < index`.
//! - The magic makes an all-zero header invalid, and no length is trusted until the header's CRC matches.
//! - The payload CRC covers the record headers and the table. Each record header covers its own body, so a body is
//!   hashed only once.
//! - The header holds its own file position, so a misdirected write is invalid, and so is a copy of an entry inside a
//!   message.

use std::fmt;

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::format::record::Records;
use crate::storage::{BLOCK_BYTES, is_zero};

/// The sequence number of an entry in the log. The first entry is 1, and 0 means "no entry".
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct LogIndex(pub u64);

impl LogIndex {
    pub const NONE: LogIndex = LogIndex(0);

    pub fn next(self) -> LogIndex {
        LogIndex(self.0 + 1)
    }

    /// Returns the index before this one, saturating at `NONE`.
    pub fn previous(self) -> LogIndex {
        LogIndex(self.0.saturating_sub(1))
    }
}

impl fmt::Display for LogIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The address of a record: the index of its entry and its number within that entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordId {
    pub index: LogIndex,
    pub record: u32,
}

/// The purpose of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// The records of one group commit.
    Normal,
    /// An entry without records. A single log writes one as a commit marker, which confirms that
    /// the entries before it are durable. A replica stores one when it appends a blank payload.
    Blank,
    /// A change in the membership of a replicated log. Its one record is opaque to the log.
    Membership,
}

/// The header of one entry, decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryHeader {
    pub kind: EntryKind,
    pub index: LogIndex,
    pub term: u64,
    pub segment: [u8; 16],
    /// The recovery epoch in which it was written.
    pub epoch: u32,
    pub previous_crc: u32,
    /// The last durable index when this entry was written. It confirms all entries up to that index.
    pub durable: LogIndex,
    /// The timestamp of the last record, or 0 if there are no records.
    pub stamp: u64,
    pub records: u32,
    pub payload_bytes: u32,
    pub payload_crc: u32,
    pub position: u64,
}

impl EntryHeader {
    /// Returns a digest that is the same on every replica, and differs between logs whose histories have diverged. Only
    /// an entry with records has one.
    #[must_use]
    pub fn fingerprint(&self) -> Option<u64> {
        let fields = [self.index.0, self.stamp, u64::from(self.payload_crc)].map(u64::to_le_bytes);
        (self.kind == EntryKind::Normal).then(|| xxhash_rust::xxh3::xxh3_64(fields.as_flattened()))
    }

    /// Returns the header's 96 bytes and their CRC, which the next entry's header repeats.
    pub(crate) fn encode(&self) -> ([u8; HEADER_BYTES], u32) {
        debug_assert!(self.durable < self.index);
        let mut raw = RawEntryHeader {
            magic: MAGIC,
            version: U16::new(VERSION),
            flags: U16::ZERO,
            header_crc: U32::ZERO,
            payload_bytes: U32::new(self.payload_bytes),
            kind: self.kind.code(),
            zero: [0; 3],
            records: U32::new(self.records),
            index: U64::new(self.index.0),
            term: U64::new(self.term),
            segment: self.segment,
            epoch: U32::new(self.epoch),
            previous_crc: U32::new(self.previous_crc),
            durable: U64::new(self.durable.0),
            stamp: U64::new(self.stamp),
            payload_crc: U32::new(self.payload_crc),
            zero2: U32::ZERO,
            position: U64::new(self.position),
        };
        let crc = crc32fast::hash(raw.as_bytes());
        raw.header_crc = U32::new(crc);
        (zerocopy::transmute!(raw), crc)
    }

    /// Decodes and validates the header at the start of `bytes`, without its payload. Also returns its CRC.
    pub(crate) fn decode(bytes: &[u8]) -> Result<(EntryHeader, u32), Defect> {
        let (raw, _) = RawEntryHeader::read_from_prefix(bytes).map_err(|_| Defect::Length)?;
        if raw.magic != MAGIC {
            return Err(Defect::Magic);
        }
        let mut without_crc = raw;
        without_crc.header_crc = U32::ZERO;
        let crc = crc32fast::hash(without_crc.as_bytes());
        if crc != raw.header_crc.get() {
            return Err(Defect::HeaderCrc);
        }
        let known = raw.version.get() == VERSION && raw.flags == U16::ZERO;
        let kind = EntryKind::from_code(raw.kind).filter(|_| known);
        let header = EntryHeader {
            kind: kind.ok_or(Defect::Version)?,
            index: LogIndex(raw.index.get()),
            term: raw.term.get(),
            segment: raw.segment,
            epoch: raw.epoch.get(),
            previous_crc: raw.previous_crc.get(),
            durable: LogIndex(raw.durable.get()),
            stamp: raw.stamp.get(),
            records: raw.records.get(),
            payload_bytes: raw.payload_bytes.get(),
            payload_crc: raw.payload_crc.get(),
            position: raw.position.get(),
        };
        if header.durable >= header.index {
            return Err(Defect::Index);
        }
        Ok((header, crc))
    }

    /// Returns the format version if `bytes` is an entry that a newer release wrote at `position` in this segment.
    ///
    /// The magic, version, header CRC, segment, epoch and position have the same offsets in every format, so a message
    /// body cannot be mistaken for a newer entry.
    pub(crate) fn newer(bytes: &[u8], segment: [u8; 16], epoch: u32, position: u64) -> Option<u16> {
        if EntryHeader::decode(bytes) != Err(Defect::Version) {
            return None;
        }
        let (raw, _) = RawEntryHeader::read_from_prefix(bytes).ok()?;
        let here = (raw.segment, raw.epoch.get(), raw.position.get());
        (here == (segment, epoch, position)).then(|| raw.version.get().max(VERSION + 1))
    }

    /// Returns the size of the header and the payload, without padding.
    pub(crate) fn used_bytes(&self) -> usize {
        HEADER_BYTES + self.payload_bytes as usize
    }

    /// Returns the size on disk, including padding.
    pub(crate) fn disk_bytes(&self) -> usize {
        self.used_bytes().next_multiple_of(BLOCK_BYTES)
    }
}

/// Validates the records, table and padding of an entry whose header has been decoded.
pub(crate) fn check_payload(header: &EntryHeader, entry: &[u8]) -> Result<(), Defect> {
    if entry.len() < header.disk_bytes() {
        return Err(Defect::Length);
    }
    let padding = &entry[header.used_bytes()..header.disk_bytes()];
    if !is_zero(padding) {
        return Err(Defect::Padding);
    }
    Records::new(header, entry).check()
}

/// The reason why bytes are not a valid entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Defect {
    #[error("no entry header was found")]
    Magic,
    #[error("the entry header fails its checksum")]
    HeaderCrc,
    #[error("the entry has an unknown version or kind")]
    Version,
    #[error("the entry belongs to another segment, epoch or file position")]
    Foreign,
    #[error("an entry index or record number is out of order")]
    Index,
    #[error("the entry's link to the previous entry's checksum does not match")]
    Chain,
    #[error("a length or offset is out of bounds")]
    Length,
    #[error("the record headers fail their checksum")]
    PayloadCrc,
    #[error("a record fails its checksum")]
    RecordCrc,
    #[error("padding is not zero")]
    Padding,
}

impl EntryKind {
    fn code(self) -> u8 {
        match self {
            EntryKind::Normal => 1,
            EntryKind::Blank => 2,
            EntryKind::Membership => 3,
        }
    }

    fn from_code(code: u8) -> Option<EntryKind> {
        match code {
            1 => Some(EntryKind::Normal),
            2 => Some(EntryKind::Blank),
            3 => Some(EntryKind::Membership),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawEntryHeader {
    magic: [u8; 4],
    version: U16,
    flags: U16,
    header_crc: U32,
    payload_bytes: U32,
    kind: u8,
    zero: [u8; 3],
    records: U32,
    index: U64,
    term: U64,
    segment: [u8; 16],
    epoch: U32,
    previous_crc: U32,
    durable: U64,
    stamp: U64,
    payload_crc: U32,
    zero2: U32,
    position: U64,
}

pub(crate) const HEADER_BYTES: usize = 96;
const _: () = assert!(size_of::<RawEntryHeader>() == HEADER_BYTES);

const MAGIC: [u8; 4] = *b"MPEN";
const VERSION: u16 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> EntryHeader {
        EntryHeader {
            kind: EntryKind::Normal,
            index: LogIndex(7),
            term: 0,
            segment: [9; 16],
            epoch: 3,
            previous_crc: 0xAABB_CCDD,
            durable: LogIndex(6),
            stamp: 1_000,
            records: 2,
            payload_bytes: 64,
            payload_crc: 5,
            position: 8192,
        }
    }

    #[test]
    fn a_header_round_trips() {
        let (bytes, crc) = header().encode();
        assert_eq!(EntryHeader::decode(&bytes), Ok((header(), crc)));
    }

    #[test]
    fn zeros_are_not_a_header() {
        assert_eq!(EntryHeader::decode(&[0; 4096]), Err(Defect::Magic));
    }

    #[test]
    fn every_flipped_bit_of_a_header_is_detected() {
        let (bytes, _) = header().encode();
        for bit in 0..HEADER_BYTES * 8 {
            let mut bad = bytes;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(EntryHeader::decode(&bad).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_short_header_is_refused() {
        let (bytes, _) = header().encode();
        assert_eq!(EntryHeader::decode(&bytes[..95]), Err(Defect::Length));
    }
}
