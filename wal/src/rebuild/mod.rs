//! Builds a log from the files of a [`Capture`](crate::Capture).
//!
//! A log can be rebuilt as of a moment between two captures. It then starts from the earlier
//! capture, and takes entries from the later one. Truncating the later capture would not work,
//! because it lacks the messages that were reclaimed after that moment. The entries are copied into
//! new segments, so the two captures may come from different replicas.

pub(crate) mod cut;

use std::collections::BTreeMap;
use std::io;

use crate::format::entry::{EntryHeader, LogIndex};
use crate::format::payload::Payload;
use crate::format::segment::{
    Contents, ENTRIES_START, Layout, SegmentHeader, SegmentId, derive_uuid, file_name,
};
use crate::manifest::{Cut, Manifest, SegmentEnd, SegmentEntry, State, read_state};
use crate::options::Options;
use crate::recover::scan::{ScanTarget, scan};
use crate::snapshot;
use crate::storage::buffer::BufferPool;
use crate::storage::{Storage, StorageFile, read_exact_at};

/// A log that is being rebuilt in an empty directory. The caller writes and syncs the captured files.
pub struct Rebuild<S> {
    storage: S,
    state: State,
}

/// A segment of a later capture, whose entries may continue a [`Rebuild`].
#[derive(Clone, Debug)]
pub struct LaterSegment {
    pub file: String,
    entry: SegmentEntry,
}

/// The reason why [`Rebuild::extend`] stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtendEnd {
    /// The next entry is after the wanted time.
    Time,
    /// The segment does not have the next entry.
    Segment,
}

impl<S: Storage> Rebuild<S> {
    /// Begins to rebuild the capture that `description` describes.
    pub fn new(storage: S, description: &[u8]) -> io::Result<Rebuild<S>> {
        let state = decode(description)?;
        Ok(Rebuild { storage, state })
    }

    /// Returns the last entry so far.
    pub fn index(&self) -> LogIndex {
        self.state.durable
    }

    /// Returns the segments of a later capture that can extend this log: those that have not been
    /// compacted, and that contain entries which this log lacks.
    pub fn later_segments(&mut self, description: &[u8]) -> io::Result<Vec<LaterSegment>> {
        let later = decode(description)?;
        // The copied entries may have started recovery epochs.
        self.state.epoch = self.state.epoch.max(later.epoch);
        let is_wanted = |entry: &SegmentEntry| match entry.end {
            SegmentEnd::Sealed { last, .. } | SegmentEnd::Cut(Cut { last, .. }) => {
                entry.contents == Contents::Whole && last > self.index()
            }
            SegmentEnd::Open { .. } => false,
        };
        let wanted = later.segments.iter().filter(|(_, entry)| is_wanted(entry));
        let segment = |(&id, &entry): (&SegmentId, &SegmentEntry)| LaterSegment {
            file: file_name(id, entry.generation),
            entry,
        };
        let mut segments: Vec<_> = wanted.map(segment).collect();
        segments.sort_by_key(|segment| segment.entry.first);
        Ok(segments)
    }

    /// Appends the next entries from `source`, which holds the entries of `segment`, up to the timestamp `until`.
    pub fn extend(
        &mut self,
        segment: &LaterSegment,
        source: &S::File,
        until: u64,
    ) -> io::Result<ExtendEnd> {
        let target = ScanTarget {
            uuid: segment.entry.uuid,
            epoch: segment.entry.epoch,
            first: segment.entry.first,
            end: None,
        };
        let mut writer = None;
        let mut end = ExtendEnd::Segment;
        let mut next = self.index().next();
        for location in scan(source, target)?.locations {
            if location.index != next {
                continue;
            }
            let mut entry = vec![0; location.bytes()];
            read_exact_at(source, location.position(), &mut entry)?;
            let (header, _) = EntryHeader::decode(&entry).map_err(io::Error::other)?;
            if header.stamp > until {
                end = ExtendEnd::Time;
                break;
            }
            let writer = match &mut writer {
                Some(writer) => writer,
                None => writer.insert(SegmentWriter::create(&self.storage, &self.state)?),
            };
            writer.append(header, entry)?;
            next = next.next();
        }
        if let Some(writer) = writer {
            writer.finish(next.previous(), &mut self.state)?;
        }
        Ok(end)
    }

    /// Writes the manifest, after which the log can be opened.
    pub fn finish(self) -> io::Result<()> {
        write_manifest(self.storage, self.state)
    }
}

/// Returns the file names of a capture's segments. The value is true for a sealed segment that the
/// snapshot covers. Such a segment is needed only for the bodies of messages, so the log can be
/// opened without it.
pub fn captured_segments(description: &[u8]) -> io::Result<BTreeMap<String, bool>> {
    let state = decode(description)?;
    let covered = state.snapshots.last();
    let covered = covered.map_or(LogIndex::NONE, |snapshot| snapshot.index);
    let segments = state.segments.iter().map(|(&id, entry)| {
        let is_covered = matches!(entry.end, SegmentEnd::Sealed { last, .. } if last <= covered);
        (file_name(id, entry.generation), is_covered)
    });
    Ok(segments.collect())
}

/// Gives a cleanly closed log another store ID. After an interruption, the log must not be opened until a call succeeds.
pub fn set_store_id<S: Storage>(storage: &S, store: [u8; 16]) -> io::Result<()> {
    let mut state = read_state(storage).map_err(io::Error::other)?.state;
    // Every segment must be sealed, because recovery checks the store ID in the header of an
    // unsealed one. `close` leaves a segment unsealed only on a full disk.
    let mut segments = state.segments.values();
    if !segments.all(|entry| matches!(entry.end, SegmentEnd::Sealed { .. })) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    for name in state.snapshots.iter().flat_map(|entry| &entry.files) {
        snapshot::set_store(storage, name, store)?;
    }
    state.store = store;
    write_manifest(storage.clone(), state)
}

/// A new segment that receives copied entries.
struct SegmentWriter<F> {
    file: F,
    header: SegmentHeader,
    pool: BufferPool,
    end: u64,
    last_crc: u32,
}

impl<F: StorageFile> SegmentWriter<F> {
    fn create(storage: &impl Storage<File = F>, state: &State) -> io::Result<Self> {
        let id = SegmentId(state.next_segment);
        let header = SegmentHeader {
            store: state.store,
            uuid: derive_uuid(state.store, id, 0, state.epoch),
            id,
            generation: 0,
            first: state.durable.next(),
            epoch: state.epoch,
            contents: Contents::Whole,
            layout: Layout::Entries,
            predecessor: [0; 16],
            predecessor_crc: 0,
        };
        let file = storage.create(&header.file_name())?;
        file.write_at(0, &header.encode())?;
        Ok(SegmentWriter {
            file,
            header,
            pool: BufferPool::new(IDLE_BYTES_MAX),
            end: ENTRIES_START,
            last_crc: 0,
        })
    }

    fn append(&mut self, header: EntryHeader, entry: Vec<u8>) -> io::Result<()> {
        let placement = EntryHeader {
            segment: self.header.uuid,
            epoch: self.header.epoch,
            previous_crc: self.last_crc,
            position: self.end,
            ..header
        };
        let entry = Payload::from_checked(header, entry.into()).to_entry(placement, &self.pool);
        self.file.write_at(self.end, &entry.buf)?;
        self.end += entry.buf.len() as u64;
        self.last_crc = entry.crc;
        Ok(())
    }

    fn finish(self, last: LogIndex, state: &mut State) -> io::Result<()> {
        self.file.sync_data()?;
        let entries_end = self.end;
        let entry = SegmentEntry {
            generation: 0,
            uuid: self.header.uuid,
            first: self.header.first,
            epoch: self.header.epoch,
            contents: Contents::Whole,
            end: SegmentEnd::Cut(Cut { last, entries_end }),
        };
        state.segments.insert(self.header.id, entry);
        state.next_segment += 1;
        state.durable = last;
        Ok(())
    }
}

fn decode(description: &[u8]) -> io::Result<State> {
    postcard::from_bytes(description).map_err(io::Error::other)
}

fn write_manifest<S: Storage>(storage: S, state: State) -> io::Result<()> {
    let bytes_max = Options::default().manifest_bytes;
    Manifest::write_base(storage, BufferPool::new(0), bytes_max, state, 0).map(drop)
}

/// The memory kept for building the next entry.
const IDLE_BYTES_MAX: usize = 8 << 20;
