//! Checks that the bytes of a captured segment, which a backup stores in pieces, are one writer's entries.
//!
//! Replicas store the same entries under different headers, so the pieces of two of them can each be intact and still
//! not fit. Each header repeats the checksum of the one before it, and the footer repeats that of the last.
//!
//! The bytes are read once, in order, and only one entry is held in memory. A [`JoinPoint`] lets a later check continue
//! where a growing segment ended.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use crate::format::entry::{EntryHeader, check_payload};
use crate::format::segment::{Contents, ENTRIES_START, Footer, file_name};
use crate::manifest::State;
use crate::storage::BLOCK_BYTES;

/// How far a segment has been checked. Backups store it, so no field may be renamed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinPoint {
    /// The first byte that has not been checked.
    pub position: u64,
    /// The number of valid entries, and the end and the header's checksum of the last.
    entries: u64,
    entries_end: u64,
    last_crc: u32,
    /// The position of the first block that belongs to no valid entry.
    gap: Option<u64>,
}

/// The check of one segment that has not been compacted.
pub struct JoinCheck {
    uuid: [u8; 16],
    point: JoinPoint,
    /// The bytes from `point.position` on, which hold less than one entry between calls.
    pending: Vec<u8>,
}

/// The reason why a segment's bytes cannot be restored whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinDefect {
    #[error("the bytes before and after position {0} come from different writers")]
    Mixed(u64),
    #[error("the entry at position {0} is corrupt")]
    Corrupt(u64),
}

impl JoinCheck {
    /// Returns a check for each such segment in a capture's description, by its file name.
    pub fn all_of(description: &[u8]) -> io::Result<BTreeMap<String, Self>> {
        let state: State = postcard::from_bytes(description).map_err(io::Error::other)?;
        let whole = state.segments.iter().filter(|(_, entry)| entry.contents == Contents::Whole);
        let checks = whole.map(|(&id, entry)| {
            let check = Self { uuid: entry.uuid, point: JoinPoint::default(), pending: Vec::new() };
            (file_name(id, entry.generation), check)
        });
        Ok(checks.collect())
    }

    /// Continues an earlier check of the same bytes.
    #[must_use]
    pub fn after(self, point: JoinPoint) -> Self {
        Self { point, pending: Vec::new(), ..self }
    }

    /// Checks the next bytes of the segment's first part. The first call's bytes start at the position of [`Self::point`].
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), JoinDefect> {
        self.pending.extend_from_slice(bytes);
        let start = self.point.position;
        loop {
            let rest = &self.pending[(self.point.position - start) as usize..];
            let Some(length) = self.point.step(self.uuid, rest)? else {
                break;
            };
            self.point.position += length as u64;
        }
        self.pending.drain(..(self.point.position - start) as usize);
        Ok(())
    }

    pub fn point(&self) -> JoinPoint {
        self.point
    }

    /// Judges the entries up to `end`, all of whose bytes have been pushed. `last_block` is that of a sealed file.
    pub fn finish(&self, end: u64, last_block: Option<&[u8]>) -> Result<(), JoinDefect> {
        let point = self.point;
        // A footer counts only the entries that a salvage has left. If this copy is corrupt, a restore uses the other.
        let footer = last_block.and_then(|block| Footer::decode(block).ok());
        if footer.is_none_or(|footer| footer.entries != point.entries) {
            let valid_end = point.gap.unwrap_or(point.position);
            if valid_end < end {
                return Err(JoinDefect::Corrupt(valid_end));
            }
        }
        if footer.is_some_and(|footer| footer.last_crc != point.last_crc) {
            return Err(JoinDefect::Mixed(end));
        }
        Ok(())
    }
}

impl JoinPoint {
    /// Checks the entry or the block at the start of `bytes`, and returns its length, or `None` if it has not all arrived.
    fn step(&mut self, uuid: [u8; 16], bytes: &[u8]) -> Result<Option<usize>, JoinDefect> {
        if bytes.len() < BLOCK_BYTES {
            return Ok(None);
        }
        if self.position < ENTRIES_START {
            return Ok(Some(BLOCK_BYTES));
        }
        let header = EntryHeader::decode(bytes).ok();
        let header = header.filter(|(it, _)| it.segment == uuid && it.position == self.position);
        let length = header.map_or(BLOCK_BYTES, |(header, _)| header.disk_bytes());
        let Some(entry) = bytes.get(..length) else {
            return Ok(None);
        };
        let Some((header, crc)) = header.filter(|(it, _)| check_payload(it, entry).is_ok()) else {
            self.gap.get_or_insert(self.position);
            return Ok(Some(length));
        };
        if self.entries_end == self.position && header.previous_crc != self.last_crc {
            return Err(JoinDefect::Mixed(self.position));
        }
        self.entries += 1;
        self.entries_end = self.position + length as u64;
        self.last_crc = crc;
        Ok(Some(length))
    }
}
