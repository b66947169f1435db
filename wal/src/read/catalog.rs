//! The catalog of the current segments, which the log shares with all readers.
//!
//! It holds the segments with their indexes, and a map from topics to sealed segments. Only the log changes it. Readers
//! pin the segments that they need under the lock, and read without it. A segment that is removed meanwhile stays until
//! its last pin is dropped.
//!
//! Invariants: segments do not overlap, sealed segments precede open ones, and a topic's offsets ascend from segment to
//! segment.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Weak};

use parking_lot::RwLock;

use crate::error::{IndexRange, ReadError};
use crate::format::entry::{EntryHeader, LogIndex, check_payload};
use crate::format::segment::{Contents, Footer, SegmentId};
use crate::format::segment_index::{
    EntryLocation, IndexError, OpenIndex, Row, SealedIndex, TopicSpan,
};
use crate::read::readahead::ReadAhead;
use crate::read::retire::{Pin, Shared};
use crate::storage::{BLOCK_BYTES, Map, StorageFile, read_exact_at};

/// One segment, open, sealed or lost.
#[derive(Debug)]
pub(crate) struct Segment<F> {
    pub id: SegmentId,
    pub generation: u32,
    pub uuid: [u8; 16],
    pub epoch: u32,
    pub first: LogIndex,
    pub contents: Contents,
    pub name: String,
    pub body: Body<F>,
}

#[derive(Debug)]
pub(crate) enum Body<F> {
    Open {
        file: Arc<F>,
        open_index: RwLock<OpenIndex>,
        readahead: ReadAhead,
    },
    Sealed(SealedBody<F>),
    /// The file is missing or unusable.
    Lost {
        last: LogIndex,
    },
}

#[derive(Debug)]
pub(crate) struct SealedBody<F> {
    pub file: F,
    pub map: Option<Map>,
    pub footer: Footer,
    /// Shared with the callers of `Log::segments`.
    pub spans: Arc<[TopicSpan]>,
    /// The handle from before sealing. It stays alive while a reader that pinned the open segment still uses it.
    pub unsealed: Weak<F>,
    pub readahead: ReadAhead,
}

impl<F: StorageFile> Segment<F> {
    /// Returns the last entry, or the index before `first` if the segment is empty.
    pub fn last(&self) -> LogIndex {
        match &self.body {
            Body::Open { open_index, .. } => open_index
                .read()
                .locations
                .last()
                .map_or(self.first.previous(), |location| location.index),
            Body::Sealed(sealed) => sealed.footer.last,
            Body::Lost { last } => *last,
        }
    }

    pub fn range(&self) -> IndexRange {
        IndexRange { first: self.first, last: self.last() }
    }

    pub fn open_index(&self) -> Option<&RwLock<OpenIndex>> {
        match &self.body {
            Body::Open { open_index, .. } => Some(open_index),
            _ => None,
        }
    }

    pub fn sealed(&self) -> Option<&SealedBody<F>> {
        match &self.body {
            Body::Sealed(sealed) => Some(sealed),
            _ => None,
        }
    }

    /// Returns the topic's first offset in this segment.
    fn start_of(&self, topic: u32) -> Option<u64> {
        match &self.body {
            Body::Open { open_index, .. } => {
                Some(open_index.read().topics.get(&topic)?.first()?.base)
            }
            Body::Sealed(sealed) => Some(sealed.span(topic)?.first_offset),
            Body::Lost { .. } => None,
        }
    }

    /// Returns the offset after the topic's last one in this segment.
    fn end_of(&self, topic: u32) -> Option<u64> {
        match &self.body {
            Body::Open { open_index, .. } => {
                Some(open_index.read().topics.get(&topic)?.last()?.end())
            }
            Body::Sealed(sealed) => Some(sealed.span(topic)?.end_offset),
            Body::Lost { .. } => None,
        }
    }

    /// Returns the location of an entry, or `None` if the segment does not have it.
    pub fn location(&self, index: LogIndex) -> Result<Option<EntryLocation>, ReadError> {
        match &self.body {
            Body::Open { open_index, .. } => Ok(open_index.read().location(index)),
            Body::Sealed(sealed) => {
                sealed.segment_index().location(index).map_err(|error| self.unreadable(error))
            }
            Body::Lost { .. } => Err(self.corrupt()),
        }
    }

    /// Returns the locations of the entries after `after`.
    pub fn locations_after(&self, after: LogIndex) -> Result<Vec<EntryLocation>, ReadError> {
        let mut locations = match &self.body {
            Body::Open { open_index, .. } => open_index.read().locations.clone(),
            Body::Sealed(sealed) => {
                let mut segment_index = sealed.segment_index();
                let all = (0..sealed.footer.entries).map(|nth| segment_index.nth_location(nth));
                all.collect::<Result<_, _>>().map_err(|error| self.unreadable(error))?
            }
            Body::Lost { .. } => Vec::new(),
        };
        locations.retain(|location| location.index > after);
        Ok(locations)
    }

    /// Returns the rows that these entries added, or `None` if there is no readable sealed index to supply them.
    pub fn rows_of_entries(&self, range: IndexRange) -> Result<Option<Vec<Row>>, ReadError> {
        let Body::Sealed(sealed) = &self.body else {
            return Ok(None);
        };
        let mut segment_index = sealed.segment_index();
        let all = (0..sealed.footer.rows).map(|nth| segment_index.nth_row(nth));
        match all.collect::<Result<Vec<_>, _>>() {
            Ok(mut rows) => {
                rows.retain(|row| range.contains(row.place.index));
                Ok(Some(rows))
            }
            Err(IndexError::Corrupt) => Ok(None),
            Err(error) => Err(self.unreadable(error)),
        }
    }

    /// Reads a whole entry into `buf` and validates it.
    pub fn read_entry(
        &self,
        location: EntryLocation,
        buf: &mut Vec<u8>,
    ) -> Result<EntryHeader, ReadError> {
        let corrupt =
            ReadError::Damaged(IndexRange { first: location.index, last: location.index });
        if !self.has_room_for(location) {
            return Err(corrupt);
        }
        buf.resize(location.bytes(), 0);
        match self.fill(location.position(), buf) {
            Err(ReadError::Damaged(_)) => return Err(corrupt),
            filled => filled?,
        }
        let Ok((header, _)) = EntryHeader::decode(buf) else {
            let newer = EntryHeader::newer(buf, self.uuid, self.epoch, location.position());
            let newer =
                newer.map(|found| ReadError::NewerFormat { file: self.name.clone(), found });
            return Err(newer.unwrap_or(corrupt));
        };
        let expected = (location.index, self.uuid, location.position());
        let here = (header.index, header.segment, header.position) == expected;
        if here && check_payload(&header, buf).is_ok() { Ok(header) } else { Err(corrupt) }
    }

    /// Returns whether the location is within the segment's entries. It comes from the index, which
    /// may be corrupt.
    fn has_room_for(&self, location: EntryLocation) -> bool {
        match &self.body {
            Body::Sealed(sealed) => {
                location.position() + location.bytes() as u64 <= sealed.footer.entries_end
            }
            Body::Open { .. } | Body::Lost { .. } => true,
        }
    }

    /// Fills `buf` from a position of the file.
    pub fn fill(&self, position: u64, buf: &mut [u8]) -> Result<(), ReadError> {
        self.visit(position);
        let filled = match &self.body {
            Body::Open { file, .. } => read_exact_at(&**file, position, buf),
            Body::Sealed(sealed) => sealed.fill(position, buf),
            Body::Lost { .. } => return Err(self.corrupt()),
        };
        filled.map_err(|source| match source.kind() {
            // The file has been truncated.
            io::ErrorKind::UnexpectedEof => self.corrupt(),
            _ => ReadError::Io { file: self.name.clone(), source },
        })
    }

    pub fn unreadable(&self, error: IndexError) -> ReadError {
        match error {
            IndexError::Corrupt => self.corrupt(),
            IndexError::Io(source) => ReadError::Io { file: self.name.clone(), source },
        }
    }

    pub fn corrupt(&self) -> ReadError {
        ReadError::Damaged(self.range())
    }
}

impl<F: StorageFile> SealedBody<F> {
    /// Reads the topic spans with system calls, and only then maps the file. If the disk reads
    /// ahead by megabytes, the first page fault of a new map waits for that whole read, and startup
    /// would pay that cost for every segment.
    pub fn open(file: F, footer: Footer) -> Result<SealedBody<F>, IndexError> {
        // The log decides itself what to read ahead.
        file.expect_random_reads();
        let mut body = SealedBody {
            file,
            map: None,
            footer,
            spans: Arc::default(),
            unsealed: Weak::new(),
            readahead: ReadAhead::default(),
        };
        let spans = body.segment_index().spans();
        body.spans = spans?.into();
        // A process can run out of maps. Without one, the segment is read with system calls.
        body.map = body.file.map().unwrap_or(None);
        // The file is unlinked only after its last reader, unless a copy replaces the whole log.
        body.file.allow_closing();
        Ok(body)
    }

    pub fn segment_index(
        &self,
    ) -> SealedIndex<'_, impl FnMut(u64, &mut [u8; BLOCK_BYTES]) -> io::Result<()>> {
        SealedIndex::new(&self.footer, |at, block| {
            self.visit_index(at);
            self.fill(at, block)
        })
    }

    pub fn fill(&self, position: u64, buf: &mut [u8]) -> io::Result<()> {
        let Some(map) = &self.map else {
            return read_exact_at(&self.file, position, buf);
        };
        let from = usize::try_from(position).map_err(io::Error::other)?;
        if buf.len() > BLOCK_BYTES {
            map.will_need(from..from.saturating_add(buf.len()));
        }
        let slice = from.checked_add(buf.len()).and_then(|to| map.get(from..to));
        buf.copy_from_slice(slice.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    pub fn span(&self, topic: u32) -> Option<&TopicSpan> {
        let at = self.spans.binary_search_by_key(&topic, |span| span.topic).ok()?;
        Some(&self.spans[at])
    }
}

/// The segments by first index, and the lookup structures over them.
#[derive(Debug)]
pub(crate) struct Catalog<F> {
    segments: BTreeMap<LogIndex, Shared<Segment<F>>>,
    /// For each topic, maps its first offset in each sealed segment to that segment's first index.
    topics: BTreeMap<u32, BTreeMap<u64, LogIndex>>,
    /// Entries in unsealed segments that recovery found to be corrupt.
    corrupt: Vec<IndexRange>,
    /// The first indexes of the lost segments.
    lost: BTreeSet<LogIndex>,
}

impl<F: StorageFile> Catalog<F> {
    pub fn new() -> Catalog<F> {
        Catalog {
            segments: BTreeMap::new(),
            topics: BTreeMap::new(),
            corrupt: Vec::new(),
            lost: BTreeSet::new(),
        }
    }

    /// Adds a segment, or replaces the one with the same first index.
    pub fn put(&mut self, segment: Shared<Segment<F>>) {
        self.remove(segment.first);
        for span in segment.sealed().map_or(&[][..], |sealed| &*sealed.spans) {
            self.topics.entry(span.topic).or_default().insert(span.first_offset, segment.first);
        }
        if let Body::Lost { .. } = segment.body {
            self.lost.insert(segment.first);
        }
        self.segments.insert(segment.first, segment);
    }

    pub fn remove(&mut self, first: LogIndex) -> Option<Shared<Segment<F>>> {
        let segment = self.segments.remove(&first)?;
        self.lost.remove(&first);
        for span in segment.sealed().map_or(&[][..], |sealed| &*sealed.spans) {
            if let Some(firsts) = self.topics.get_mut(&span.topic) {
                firsts.remove(&span.first_offset);
                if firsts.is_empty() {
                    self.topics.remove(&span.topic);
                }
            }
        }
        Some(segment)
    }

    pub fn mark_corrupt(&mut self, range: IndexRange) {
        self.corrupt.push(range);
    }

    pub fn corruption_at(&self, index: LogIndex) -> Option<IndexRange> {
        self.corrupt.iter().find(|range| range.contains(index)).copied()
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Shared<Segment<F>>> {
        self.segments.values()
    }

    pub fn by_id(&self, id: SegmentId) -> Option<&Shared<Segment<F>>> {
        self.segments.values().find(|segment| segment.id == id)
    }

    /// Returns the last segment that starts at or before `index`.
    pub fn holding(&self, index: LogIndex) -> Option<&Shared<Segment<F>>> {
        self.segments.range(..=index).next_back().map(|(_, segment)| segment)
    }

    /// Returns the range of a lost segment that may have held `offset`.
    pub fn lost_range_for(&self, topic: u32, offset: u64) -> Option<IndexRange> {
        let mut lost = self.lost.iter();
        let first = lost.find(|&&first| self.possible_offsets(first, topic).contains(&offset))?;
        self.segments.get(first).map(|lost| lost.range())
    }

    /// Returns the offsets that the segment which starts at `first` may hold, without reading it: those between the
    /// topic's last row before it and its first row after it.
    pub fn possible_offsets(&self, first: LogIndex, topic: u32) -> Range<u64> {
        let mut before = self.segments.range(..first).rev();
        let from = before.find_map(|(_, segment)| segment.end_of(topic));
        let mut after = self.segments.range(first.next()..);
        let end = after.find_map(|(_, segment)| segment.start_of(topic));
        from.unwrap_or(0)..end.unwrap_or(u64::MAX)
    }

    /// Pins the next segments that may hold the topic's offsets from `offset` on, in order. Every
    /// open segment is a candidate.
    pub fn with_topic(&self, topic: u32, offset: u64) -> Vec<Pin<Segment<F>>> {
        let mut found = Vec::new();
        if let Some(firsts) = self.topics.get(&topic) {
            let start = firsts.range(..=offset).next_back().map_or(offset, |(&first, _)| first);
            let sealed = firsts.range(start..).filter_map(|(_, first)| self.segments.get(first));
            found.extend(sealed.take(SEGMENTS_PER_LOOKUP).filter_map(Shared::pin));
        }
        if found.len() < SEGMENTS_PER_LOOKUP {
            found.extend(self.open().filter_map(Shared::pin));
        }
        found
    }

    /// Returns the sealed segments that hold the topic, in order.
    pub fn sealed_with_topic(&self, topic: u32) -> impl Iterator<Item = &Shared<Segment<F>>> {
        let firsts = self.topics.get(&topic).into_iter().flat_map(BTreeMap::values);
        firsts.filter_map(|first| self.segments.get(first))
    }

    /// Returns the unsealed segments, in order.
    pub fn open(&self) -> impl Iterator<Item = &Shared<Segment<F>>> {
        // There are few of them, and all are at the end.
        let from_end = self.segments.values().rev().take_while(|s| s.sealed().is_none());
        let open: Vec<_> = from_end.filter(|s| s.open_index().is_some()).collect();
        open.into_iter().rev()
    }
}

/// A lookup needs the segment that holds the offset, and the next one if the offset is in a gap. A longer scan repeats
/// the lookup from where it stopped.
const SEGMENTS_PER_LOOKUP: usize = 2;
