//! The segment index: maps topic offsets to the records that hold them, and log indexes to file positions.
//!
//! An open segment keeps its index in memory, and sealing writes it into the file. The offsets were assigned when the
//! records were applied, and cannot be derived again once earlier records are reclaimed. The index is therefore
//! authoritative and is stored twice. Each block has its own CRC, and a corrupt block is read from the other copy.
//!
//! ```text
//! block   0 crc u32   4 magic "MPDR"   8 number u32   12 tag u32 (start of the segment's uuid)
//!        16 items of one kind, zeros
//! blocks: topic spans (48 bytes each), then entry locations (16), then rows (40), then record locations (28)
//! span    0 topic u32  4 rows u32  8 first row u32  12 zero u32  16 first offset u64  24 end offset u64
//!        32 first stamp u64  40 last stamp u64
//! entry   0 log index u64  8 block u32  12 blocks u32
//! row     0 topic u32  4 count u32  8 base u64  16 index u64  24 record u32  28 skip u32  32 stamp u64
//! record  0 log index u64  8 record u32  12 record's crc u32  16 position u64  24 body bytes u32
//! ```
//!
//! Only a packed segment has record locations, and it has no entry locations.
//!
//! Invariants: spans are sorted by topic, locations by log index, and rows by (topic, base). The rows of a topic do not
//! overlap, and their timestamps never decrease.
//!
//! Topics and offsets are opaque keys to the log.

mod layout;

use std::collections::BTreeMap;
use std::io;

use self::layout::{
    BLOCK_HEADER_BYTES, BlockWriter, Item, PER_BLOCK_LOCATIONS, PER_BLOCK_ROWS, PER_BLOCK_SPANS,
    RawLocation, RawRecordLocation, RawRow, RawSpan, block_is_good,
};
use crate::format::entry::{LogIndex, RecordId};
use crate::format::record::{RECORD_HEADER_BYTES, RecordHead};
use crate::format::segment::Footer;
use crate::storage::BLOCK_BYTES;

/// Maps the accepted messages of one record to their offsets. It takes 40 bytes, in memory and on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row {
    pub topic: u32,
    /// Offset of the first accepted message.
    pub base: u64,
    /// How many messages were accepted.
    pub count: u32,
    /// The number of messages in the record that come before this row's first one. They were
    /// duplicates and got no offset, belong to other rows, or have been erased.
    pub skip: u32,
    /// The record that holds the messages.
    pub place: RecordId,
    /// The record's timestamp.
    pub stamp: u64,
}

impl Row {
    /// Returns the offset after the last message.
    pub fn end(&self) -> u64 {
        self.base.saturating_add(u64::from(self.count))
    }
}

/// The range of offsets and timestamps that one topic has in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopicSpan {
    pub topic: u32,
    pub rows: u32,
    pub(crate) first_row: u32,
    pub first_offset: u64,
    pub end_offset: u64,
    pub first_stamp: u64,
    pub last_stamp: u64,
}

/// The position and size of an entry in its segment, in blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryLocation {
    pub index: LogIndex,
    pub block: u32,
    pub blocks: u32,
}

impl EntryLocation {
    pub fn position(&self) -> u64 {
        u64::from(self.block) * BLOCK_BYTES as u64
    }

    pub fn bytes(&self) -> usize {
        self.blocks as usize * BLOCK_BYTES
    }
}

/// The position, size and checksum of one record in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordLocation {
    pub id: RecordId,
    /// The record's checksum. A record does not name its entry or its file, so this is what detects
    /// that a misdirected write has put another record in its place.
    pub crc: u32,
    pub position: u64,
    pub body_bytes: u32,
}

impl RecordLocation {
    /// Returns the size of the header and the body.
    pub fn bytes(&self) -> usize {
        RECORD_HEADER_BYTES + self.body_bytes as usize
    }

    pub fn end(&self) -> u64 {
        self.position.saturating_add(self.bytes() as u64)
    }

    /// Returns whether `head` is the header of this record.
    pub fn matches(&self, head: &RecordHead) -> bool {
        (head.number(), head.crc(), head.body_bytes())
            == (self.id.record, self.crc, self.body_bytes as usize)
    }

    /// Returns whether `bytes` start with this record, intact.
    pub fn is_at(&self, bytes: &[u8]) -> bool {
        let body = bytes.get(RECORD_HEADER_BYTES..self.bytes());
        let parts = RecordHead::decode(bytes).zip(body);
        parts.is_some_and(|(head, body)| self.matches(&head) && head.covers(body))
    }
}

/// The in-memory index of a segment that is not sealed yet.
#[derive(Debug, Default)]
pub(crate) struct OpenIndex {
    pub locations: Vec<EntryLocation>,
    /// Empty, except while a packed segment is written.
    pub records: Vec<RecordLocation>,
    pub topics: BTreeMap<u32, Vec<Row>>,
    pub rows: usize,
}

impl OpenIndex {
    pub fn add(&mut self, row: Row) {
        let rows = self.topics.entry(row.topic).or_default();
        debug_assert!(
            rows.last().is_none_or(|last| last.end() <= row.base),
            "a topic's offsets must ascend"
        );
        rows.push(row);
        self.rows += 1;
    }

    pub fn location(&self, index: LogIndex) -> Option<EntryLocation> {
        let at = self.locations.binary_search_by_key(&index, |location| location.index).ok()?;
        Some(self.locations[at])
    }

    /// Returns the topic's first row whose timestamp is at least `stamp`.
    pub fn find_timestamp(&self, topic: u32, stamp: u64) -> Option<Row> {
        let rows = self.topics.get(&topic)?;
        rows.get(rows.partition_point(|row| row.stamp < stamp)).copied()
    }

    pub fn spans(&self) -> Vec<TopicSpan> {
        let mut first_row = 0;
        let span = |(&topic, rows): (&u32, &Vec<Row>)| {
            let first = rows.first()?;
            let last = rows.last()?;
            let span = TopicSpan {
                topic,
                rows: rows.len() as u32,
                first_row,
                first_offset: first.base,
                end_offset: last.end(),
                first_stamp: first.stamp,
                last_stamp: last.stamp,
            };
            first_row += span.rows;
            Some(span)
        };
        self.topics.iter().filter_map(span).collect()
    }

    /// Removes the locations and rows of the entries from `from` on.
    pub fn truncate(&mut self, from: LogIndex) {
        self.locations.retain(|location| location.index < from);
        for rows in self.topics.values_mut() {
            rows.retain(|row| row.place.index < from);
        }
        self.topics.retain(|_, rows| !rows.is_empty());
        self.rows = self.topics.values().map(Vec::len).sum();
    }

    /// Encodes one on-disk copy of the index.
    pub fn encode(&self, uuid: [u8; 16]) -> Vec<u8> {
        let mut out = BlockWriter::new(uuid);
        out.items(self.spans().iter().map(RawSpan::from));
        out.items(self.locations.iter().map(RawLocation::from));
        out.items(self.topics.values().flatten().map(RawRow::from));
        out.items(self.records.iter().map(RawRecordLocation::from));
        out.finish()
    }
}

/// Returns the number of blocks in one copy of an index.
pub(crate) fn index_blocks(topics: u64, entries: u64, rows: u64) -> u64 {
    topics.div_ceil(PER_BLOCK_SPANS)
        + entries.div_ceil(PER_BLOCK_LOCATIONS)
        + rows.div_ceil(PER_BLOCK_ROWS)
}

/// Returns the number of blocks in one copy of the index of a packed segment.
pub(crate) fn packed_index_blocks(topics: u64, rows: u64, records: u64) -> u64 {
    index_blocks(topics, 0, rows) + records.div_ceil(RawRecordLocation::PER_BLOCK)
}

/// Searches the index of a sealed segment on disk, with only one block in memory at a time.
pub(crate) struct SealedIndex<'a, R> {
    footer: &'a Footer,
    /// Reads the block at a file position.
    read: R,
    /// The block that was read last, kept because lookups often read neighbouring items.
    block: [u8; BLOCK_BYTES],
    /// The number of `block`, if it is valid.
    cached_block: Option<u64>,
}

impl<'a, R: FnMut(u64, &mut [u8; BLOCK_BYTES]) -> io::Result<()>> SealedIndex<'a, R> {
    pub fn new(footer: &'a Footer, read: R) -> SealedIndex<'a, R> {
        SealedIndex { footer, read, block: [0; BLOCK_BYTES], cached_block: None }
    }

    pub fn spans(&mut self) -> Result<Vec<TopicSpan>, IndexError> {
        (0..self.footer.topics).map(|nth| Ok(self.item::<RawSpan>(nth)?.into())).collect()
    }

    pub fn location(&mut self, index: LogIndex) -> Result<Option<EntryLocation>, IndexError> {
        let at = self.location_at(index)?;
        if at == self.footer.entries {
            return Ok(None);
        }
        let location = self.nth_location(at)?;
        Ok((location.index == index).then_some(location))
    }

    /// Returns the number of the first location at or after `index`, or the number of locations if there is none.
    pub fn location_at(&mut self, index: LogIndex) -> Result<u64, IndexError> {
        let entries = self.footer.entries;
        // The guess is exact unless the segment has been compacted.
        let guess = index.0.saturating_sub(self.footer.first.0);
        self.partition_near::<RawLocation>(0, entries, guess, |location| {
            location.index.get() < index.0
        })
    }

    pub fn nth_location(&mut self, nth: u64) -> Result<EntryLocation, IndexError> {
        Ok(self.item::<RawLocation>(nth)?.into())
    }

    /// Returns the number of a packed segment's first record location at or after `id`, or their count if there is none.
    pub fn record_at(&mut self, id: RecordId) -> Result<u64, IndexError> {
        // Guess that the records are spread evenly over the segment's entries.
        let Footer { first, last, .. } = *self.footer;
        let entries = last.0.saturating_sub(first.0).saturating_add(1);
        let before = id.index.0.saturating_sub(first.0);
        let guess = before.saturating_mul(self.footer.records) / entries;
        self.partition_near::<RawRecordLocation>(0, self.footer.records, guess, |location| {
            RecordLocation::from(*location).id < id
        })
    }

    /// Returns a record location of a packed segment. Fails as corrupt if the location points
    /// outside the segment's records.
    pub fn nth_record(&mut self, nth: u64) -> Result<RecordLocation, IndexError> {
        let location = RecordLocation::from(self.item::<RawRecordLocation>(nth)?);
        let is_inside = location.end() <= self.footer.entries_end;
        is_inside.then_some(location).ok_or(IndexError::Corrupt)
    }

    pub fn nth_row(&mut self, nth: u64) -> Result<Row, IndexError> {
        Ok(self.item::<RawRow>(nth)?.into())
    }

    /// Returns the number of the topic's first row that ends after `offset`, or one past its last row.
    pub fn row_at(&mut self, span: &TopicSpan, offset: u64) -> Result<u64, IndexError> {
        let (from, to) = span_rows(span);
        // Guess that all rows have the same number of messages.
        let offsets = span.end_offset.saturating_sub(span.first_offset).max(1);
        let before = offset.saturating_sub(span.first_offset).min(offsets);
        let guess = from + before.saturating_mul(to - from) / offsets;
        self.partition_near::<RawRow>(from, to, guess, |row| Row::from(*row).end() <= offset)
    }

    /// Returns the number of the topic's first row whose timestamp is at least `stamp`.
    pub fn row_at_timestamp(&mut self, span: &TopicSpan, stamp: u64) -> Result<u64, IndexError> {
        let (from, to) = span_rows(span);
        self.partition::<RawRow>(from, to, |row| row.stamp.get() < stamp)
    }

    /// Searches like `partition`, but outwards from `guess`. Every block that a search visits is read and verified, so a
    /// good guess saves most of the work.
    fn partition_near<T: Item>(
        &mut self,
        mut from: u64,
        mut to: u64,
        guess: u64,
        before: impl Fn(&T) -> bool,
    ) -> Result<u64, IndexError> {
        // Move from the guess towards the result in growing steps. Once a step has passed the
        // result, the next probe falls outside `from..to`, and a binary search finishes the job.
        let mut probe = guess.min(to.saturating_sub(1));
        let mut step = 1_u64;
        while (from..to).contains(&probe) {
            if before(&self.item::<T>(probe)?) {
                from = probe + 1;
                probe = probe.saturating_add(step);
            } else {
                to = probe;
                probe = probe.saturating_sub(step);
            }
            step = step.saturating_mul(4);
        }
        self.partition(from, to, before)
    }

    fn partition<T: Item>(
        &mut self,
        mut from: u64,
        mut to: u64,
        before: impl Fn(&T) -> bool,
    ) -> Result<u64, IndexError> {
        while from < to {
            let middle = from + (to - from) / 2;
            if before(&self.item::<T>(middle)?) {
                from = middle + 1;
            } else {
                to = middle;
            }
        }
        Ok(from)
    }

    fn item<T: Item>(&mut self, nth: u64) -> Result<T, IndexError> {
        let number = T::first_block(self.footer) + nth / T::PER_BLOCK;
        if self.cached_block != Some(number) {
            self.read_block(number)?;
        }
        let at = BLOCK_HEADER_BYTES + (nth % T::PER_BLOCK) as usize * size_of::<T>();
        T::read_from_prefix(&self.block[at..])
            .map(|(item, _)| item)
            .map_err(|_| IndexError::Corrupt)
    }

    fn read_block(&mut self, number: u64) -> Result<(), IndexError> {
        self.cached_block = None;
        let mut failed = IndexError::Corrupt;
        for copy in 0..2 {
            let at = self.footer.copy_at(copy) + number * BLOCK_BYTES as u64;
            match (self.read)(at, &mut self.block) {
                Ok(()) if block_is_good(&self.block, number, self.footer.uuid) => {
                    self.cached_block = Some(number);
                    return Ok(());
                }
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                    failed = IndexError::Io(error);
                }
                _ => {}
            }
        }
        Err(failed)
    }
}

/// Counts the invalid blocks in one copy of an index.
pub(crate) fn bad_blocks(copy: &[u8], uuid: [u8; 16]) -> u64 {
    let blocks = copy.chunks(BLOCK_BYTES).enumerate();
    blocks.filter(|(number, block)| !block_is_good(block, *number as u64, uuid)).count() as u64
}

/// Returns whether a seal of the segment `uuid`, possibly an interrupted one, wrote this block.
pub(crate) fn is_index_block(block: &[u8], uuid: [u8; 16]) -> bool {
    layout::belongs_to(block, uuid)
}

/// An index block cannot be read from either copy.
#[derive(Debug)]
pub(crate) enum IndexError {
    Corrupt,
    Io(io::Error),
}

fn span_rows(span: &TopicSpan) -> (u64, u64) {
    let first = u64::from(span.first_row);
    (first, first + u64::from(span.rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: [u8; 16] = [5; 16];

    fn open_index(rows_per_topic: u64) -> OpenIndex {
        let mut open_index = OpenIndex::default();
        for nth in 0..rows_per_topic {
            let index = LogIndex(nth + 1);
            open_index.locations.push(EntryLocation { index, block: nth as u32 + 1, blocks: 1 });
            for topic in [3, 8] {
                let place = RecordId { index, record: topic };
                // Each row has three messages, followed by a gap of one offset.
                open_index.add(Row {
                    topic,
                    base: nth * 4,
                    count: 3,
                    skip: 0,
                    place,
                    stamp: 100 + nth,
                });
            }
        }
        open_index
    }

    fn sealed(open_index: &OpenIndex) -> (Footer, Vec<u8>) {
        let copy = open_index.encode(UUID);
        let footer = Footer {
            uuid: UUID,
            layout: crate::format::segment::Layout::Entries,
            first: LogIndex(1),
            last: LogIndex(open_index.locations.len() as u64),
            entries_end: 0,
            entries: open_index.locations.len() as u64,
            records: 0,
            rows: open_index.rows as u64,
            topics: open_index.topics.len() as u64,
            digest: [0; 16],
            last_crc: 0,
            index_blocks: (copy.len() / BLOCK_BYTES) as u32,
        };
        let mut file = copy.clone();
        file.extend(footer.encode());
        file.extend(copy);
        file.extend(footer.encode());
        (footer, file)
    }

    fn find(open_index: &OpenIndex, topic: u32, offset: u64) -> Option<Row> {
        let rows = &open_index.topics[&topic];
        rows.get(rows.partition_point(|row| row.end() <= offset)).copied()
    }

    fn reader(file: &[u8]) -> impl FnMut(u64, &mut [u8; BLOCK_BYTES]) -> io::Result<()> {
        move |at, block| {
            block.copy_from_slice(&file[at as usize..at as usize + BLOCK_BYTES]);
            Ok(())
        }
    }

    #[test]
    fn a_sealed_index_gives_the_same_results_as_the_open_one() {
        let open_index = open_index(700);
        let (footer, file) = sealed(&open_index);
        let blocks = index_blocks(footer.topics, footer.entries, footer.rows);
        assert_eq!(u64::from(footer.index_blocks), blocks);
        let mut segment_index = SealedIndex::new(&footer, reader(&file));
        let spans = segment_index.spans().unwrap();
        assert_eq!(spans, open_index.spans());
        for offset in [0, 1, 3, 4, 1000, 1003, 2798, 2799, 5000] {
            let at = segment_index.row_at(&spans[1], offset).unwrap();
            let (_, end) = span_rows(&spans[1]);
            let found = (at < end).then(|| segment_index.nth_row(at).unwrap());
            assert_eq!(found, find(&open_index, 8, offset), "offset {offset}");
        }
        for index in [1, 255, 256, 700] {
            assert_eq!(
                segment_index.location(LogIndex(index)).unwrap(),
                open_index.location(LogIndex(index))
            );
        }
        assert_eq!(segment_index.location(LogIndex(701)).unwrap(), None);
        let at = segment_index.row_at_timestamp(&spans[0], 400).unwrap();
        assert_eq!(Some(segment_index.nth_row(at).unwrap()), open_index.find_timestamp(3, 400));
    }

    #[test]
    fn a_search_finds_the_same_row_from_any_guess() {
        let (footer, file) = sealed(&open_index(150));
        let mut segment_index = SealedIndex::new(&footer, reader(&file));
        for guess in [0, 149, 150, 151, 200, 298, 299, 300, u64::MAX] {
            for nth in 0..=150 {
                let before = |row: &RawRow| Row::from(*row).base < nth * 4;
                let found = segment_index.partition_near(150, 300, guess, before);
                assert_eq!(found.unwrap(), 150 + nth, "guess {guess}");
            }
        }
    }

    #[test]
    fn a_lookup_among_even_rows_reads_one_block() {
        let (footer, file) = sealed(&open_index(5_000));
        let spans = SealedIndex::new(&footer, reader(&file)).spans().unwrap();
        let mut read = reader(&file);
        let mut blocks = 0;
        let mut segment_index = SealedIndex::new(&footer, |at, block| {
            blocks += 1;
            read(at, block)
        });
        assert_eq!(segment_index.row_at(&spans[0], 4 * 777).unwrap(), 777);
        assert_eq!(segment_index.location_at(LogIndex(778)).unwrap(), 777);
        assert_eq!(blocks, 2);
    }

    #[test]
    fn a_block_that_is_corrupt_in_one_copy_is_read_from_the_other() {
        let open_index = open_index(700);
        let (footer, mut file) = sealed(&open_index);
        for block in 0..footer.index_blocks as usize {
            // Alternate between the copies, so that neither is intact.
            let at = footer.copy_at(block as u64 % 2) as usize + block * BLOCK_BYTES;
            file[at + 77] ^= 4;
        }
        let mut segment_index = SealedIndex::new(&footer, reader(&file));
        let rows: Vec<Row> =
            (0..footer.rows).map(|nth| segment_index.nth_row(nth).unwrap()).collect();
        assert!(rows.iter().eq(open_index.topics.values().flatten()));
    }

    #[test]
    fn a_block_that_is_corrupt_in_both_copies_is_unreadable() {
        let (footer, mut file) = sealed(&open_index(10));
        for copy in 0..2 {
            file[footer.copy_at(copy) as usize + 20] ^= 1;
        }
        let spans = SealedIndex::new(&footer, reader(&file)).spans();
        assert!(matches!(spans, Err(IndexError::Corrupt)));
    }
}
