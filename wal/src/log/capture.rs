//! Captures the log for a backup. A capture holds the log's files as of the last applied entry, and
//! stays readable while the log continues to be written.
//!
//! A capture is a list of *parts*, each a byte range of one file. A part's *key* identifies its
//! contents: if two parts have the same key, the shorter is a prefix of the longer, whichever log
//! or replica they come from. A backup therefore needs to copy only the bytes that it does not
//! already have under that key. File names cannot serve as keys, because replicas and copied
//! directories use the same ones for different contents.
//!
//! | part | its key is the digest of |
//! |---|---|
//! | a snapshot file | its header, which covers the checksum of every chunk |
//! | the entries of a segment, which grow until it is sealed | its header, whose UUID only one writer has used, and its first entry's |
//! | the index of a sealed segment | its footer, which covers every entry header |
//! | a compacted segment | its footer, which covers every entry header or packed record |
//!
//! Up to data format 13, a UUID did not depend on the writer, and replicas can have other bytes under the same one. The
//! key of such a segment also covers its footer, or until it has one, the ID of this writer.
//!
//! Every read verifies the entries or chunks that it touches, so that a backup does not hide a failing disk.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use xxhash_rust::xxh3::xxh3_128;

use super::{Log, losses};
use crate::error::{IndexRange, LogError, ReadError};
use crate::format::entry::{EntryHeader, LogIndex, check_payload};
use crate::format::segment::{Contents, ENTRIES_START, derive_uuid};
use crate::format::segment_index::EntryLocation;
use crate::manifest::{Cut, SegmentEnd, State};
use crate::read::catalog::{Body, Catalog, Segment};
use crate::read::retire::Pin;
use crate::snapshot::{CapturedFile, Snapshot};
use crate::storage::buffer::BufferPool;
use crate::storage::{BLOCK_BYTES, Storage, StorageFile, is_out_of_descriptors};

/// The maximum number of entries without records that [`Capture::fingerprint`] skips.
const FINGERPRINT_STEPS_MAX: u64 = 16;

/// A byte range of one file of a [`Capture`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapturedPart {
    pub file: String,
    /// Identifies the contents; see the module's documentation.
    pub key: u128,
    pub range: Range<u64>,
}

/// Bytes of a part.
#[derive(Debug)]
pub struct CapturedBytes {
    pub bytes: Bytes,
    /// Corrupt entries that reach into these bytes. Their messages are lost, but the log can be opened without them.
    pub corrupt: Option<IndexRange>,
}

/// The files of a capture, before their headers have been read. [`run`](Self::run) blocks on the disk.
pub struct CaptureJob<S: Storage> {
    log: LogFiles<S>,
    snapshot: Option<Snapshot<S>>,
    snapshot_files: Vec<(String, S::File)>,
    segments: Vec<Pin<Segment<S::File>>>,
    recovered_losses: Vec<IndexRange>,
}

/// A consistent set of files that restores the log as of one entry. It keeps their disk space until they are released.
pub struct Capture<S: Storage> {
    log: LogFiles<S>,
    parts: Vec<CapturedPart>,
    losses: Vec<IndexRange>,
    /// The file of each part, until it is released.
    sources: Mutex<Vec<Held<S::File>>>,
}

struct LogFiles<S: Storage> {
    storage: S,
    pool: BufferPool,
    catalog: Arc<RwLock<Catalog<S::File>>>,
    /// The manifest of the restored log.
    state: State,
    /// The ID of this writer, if the log is a replica.
    replica_writer: Option<[u8; 16]>,
}

type Held<F> = Option<Arc<Source<F>>>;

enum Source<F> {
    Snapshot(CapturedFile<F>),
    Segment(Pin<Segment<F>>),
}

impl<S: Storage> Log<S> {
    /// Pins the files that restore the log as of the last applied entry. It writes nothing and reads no file. The
    /// restored log is not a replica, and its recovery epoch is at least `epoch_min`.
    pub fn capture(&self, epoch_min: u32) -> io::Result<CaptureJob<S>> {
        self.check_writable().map_err(io::Error::other::<LogError>)?;
        let mut state = self.manifest.state().clone();
        let older = state.snapshots.len().saturating_sub(1);
        state.snapshots.drain(..older);
        state.durable = self.applied;
        state.epoch = state.epoch.max(epoch_min);
        state.segments.retain(|_, entry| entry.first <= self.applied);

        let catalog = self.catalog.read();
        let mut segments = Vec::new();
        let mut last = self.applied;
        for segment in catalog.iter().rev() {
            let Some(entry) = state.segments.get_mut(&segment.id) else {
                continue;
            };
            if let Some(open_index) = segment.open_index() {
                // A replica's unapplied entries may still be replaced, so the captured segment ends
                // after the applied ones.
                let locations = &open_index.read().locations;
                let applied = &locations[..locations.partition_point(|at| at.index <= last)];
                let entries_end = applied.last().map_or(ENTRIES_START, end_of);
                entry.end = SegmentEnd::Cut(Cut { last, entries_end });
            }
            last = segment.first.previous();
            let pin = segment.pin();
            segments.push(pin.expect("a segment leaves the catalog before it is retired"));
        }
        segments.reverse();

        let names = state.snapshots.iter().flat_map(|entry| &entry.files);
        let open = |name: &String| Ok((name.clone(), self.storage.open_read(name)?));
        Ok(CaptureJob {
            snapshot: self.newest_snapshot.clone(),
            snapshot_files: names.map(open).collect::<io::Result<_>>()?,
            segments,
            recovered_losses: self.recovered_losses(),
            log: LogFiles {
                storage: self.storage.clone(),
                pool: self.pool.clone(),
                catalog: self.catalog.clone(),
                state,
                replica_writer: self.replica().map(|_| self.options.writer_id),
            },
        })
    }
}

impl<S: Storage> CaptureJob<S> {
    /// Reads the files' headers and lists the parts, starting with those that the log is likely to delete first.
    pub fn run(self) -> io::Result<Capture<S>> {
        let mut parts = Vec::new();
        let mut sources = Vec::new();
        let mut add = |file: &str, key, range, source| {
            let file = file.to_owned();
            parts.push(CapturedPart { file, key, range });
            sources.push(Some(source));
        };
        if let Some(snapshot) = &self.snapshot {
            for (name, file) in self.snapshot_files {
                let file = snapshot.capture_file(&name, file)?;
                let key = file.key;
                let bytes = file.bytes;
                add(&name, key, 0..bytes, Arc::new(Source::Snapshot(file)));
            }
        }
        for segment in self.segments {
            let ranges = ranges_of(&segment, &self.log)?;
            let name = segment.name.clone();
            let source = Arc::new(Source::Segment(segment));
            for (key, range) in ranges {
                add(&name, key, range, source.clone());
            }
        }
        let losses = losses::all(&self.log.storage, &self.recovered_losses)?;
        Ok(Capture { log: self.log, parts, losses, sources: Mutex::new(sources) })
    }
}

impl<S: Storage> Capture<S> {
    /// Returns the last entry in the capture.
    pub fn index(&self) -> LogIndex {
        self.log.state.durable
    }

    pub fn store_id(&self) -> [u8; 16] {
        self.log.state.store
    }

    /// Returns the list of files and their roles, for [`Rebuild`](crate::Rebuild).
    pub fn description(&self) -> Vec<u8> {
        postcard::to_vec(&self.log.state).expect("a manifest has only plain, sized data")
    }

    pub fn parts(&self) -> &[CapturedPart] {
        &self.parts
    }

    /// Returns the acknowledged entries that the log is known to have lost, even if it no longer needs them.
    pub fn losses(&self) -> &[IndexRange] {
        &self.losses
    }

    /// Returns a digest of the last entry with records at or before `index`. It is the same on every replica, and differs
    /// between logs whose histories have diverged. Returns `None` if that entry is reclaimed, released or unreadable.
    pub fn fingerprint(&self, index: LogIndex) -> Option<u64> {
        let sources: Vec<_> = self.sources.lock().iter().flatten().cloned().collect();
        let header_at = |index: LogIndex| {
            let segment = sources.iter().find_map(|source| match &**source {
                Source::Segment(segment) if segment.range().contains(index) => Some(segment),
                _ => None,
            });
            let segment = segment.filter(|segment| segment.contents == Contents::Whole)?;
            let position = segment.location(index).ok()??.position();
            let block = self.log.read(segment, position, BLOCK_BYTES).ok()?;
            Some(EntryHeader::decode(&block).ok()?.0)
        };
        for index in (index.0.saturating_sub(FINGERPRINT_STEPS_MAX)..=index.0).rev() {
            if let Some(fingerprint) = header_at(LogIndex(index))?.fingerprint() {
                return Some(fingerprint);
            }
        }
        None
    }

    /// Reads a range of the file of a part. A segment's range must consist of whole blocks.
    ///
    /// # Errors
    /// `InvalidInput` if the range is outside the part, `NotFound` if the part was released, and `InvalidData` if the
    /// bytes are corrupt and a log could not be opened without them.
    pub fn read(&self, part: usize, range: Range<u64>) -> io::Result<CapturedBytes> {
        let is_inside = |part: &&CapturedPart| {
            part.range.start <= range.start
                && range.start < range.end
                && range.end <= part.range.end
        };
        let Some(listed) = self.parts.get(part).filter(is_inside) else {
            let text = "the range is not within a part of the backup";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        };
        let source = self.sources.lock()[part].clone();
        let read = match &*source.ok_or(io::ErrorKind::NotFound)? {
            Source::Snapshot(file) => {
                file.read(range).map(|bytes| CapturedBytes { bytes, corrupt: None })
            }
            Source::Segment(segment) => self.log.read_entries(segment, range),
        };
        read.map_err(|error| {
            if is_out_of_descriptors(&error) {
                return error;
            }
            io::Error::new(error.kind(), format!("{}: {error}", listed.file))
        })
    }

    /// Releases the files that only the parts before `part` need.
    pub fn release_before(&self, part: usize) {
        let mut sources = self.sources.lock();
        let released: Vec<_> = sources.iter_mut().take(part).map(Option::take).collect();
        // Release the lock first, because closing the last handle of a deleted file takes a while.
        drop(sources);
        drop(released);
    }

    /// Returns the size of the files that the log has removed, but that this capture still keeps on
    /// the disk.
    pub fn pinned_bytes(&self) -> u64 {
        let sources = self.sources.lock().clone();
        let is_given_up = |part: &CapturedPart, source: &Source<S::File>| match source {
            Source::Snapshot(_) => self.log.storage.open_read(&part.file).is_err(),
            Source::Segment(segment) => {
                let catalog = self.log.catalog.read();
                let current = catalog.holding(segment.first);
                current.is_none_or(|current| current.name != segment.name)
            }
        };
        let held = self.parts.iter().zip(&sources);
        held.filter(|(part, source)| source.as_ref().is_some_and(|at| is_given_up(part, at)))
            .map(|(part, _)| part.range.end - part.range.start)
            .sum()
    }
}

impl<S: Storage> LogFiles<S> {
    /// Reads a range of a segment, and verifies the entries or packed records that reach into it.
    fn read_entries(
        &self,
        segment: &Segment<S::File>,
        range: Range<u64>,
    ) -> io::Result<CapturedBytes> {
        let records = match segment.packed() {
            Some(packed) if range.start < packed.footer.entries_end => segment.record_locations(),
            _ => Ok(Vec::new()),
        };
        let located = locations_in(segment, &range).and_then(|entries| Ok((entries, records?)));
        let ((locations, mut records), mut corrupt) = match located {
            Ok(located) => (located, Vec::new()),
            Err(ReadError::Damaged(entries)) => (Default::default(), vec![entries]),
            Err(ReadError::Io { source, .. }) => return Err(source),
            Err(error) => return Err(io::Error::other(error)),
        };
        records.retain(|record| range.start < record.end() && record.position < range.end);
        // The first and the last entry or record may reach beyond the range.
        let starts = records.iter().map(|record| record.position);
        let start = starts.chain(locations.first().map(|at| at.position()));
        let start = start.fold(range.start, u64::min);
        let start = start - start % BLOCK_BYTES as u64;
        let ends = records.iter().map(|record| record.end());
        let end = ends.chain(locations.last().map(end_of)).max().unwrap_or(0);
        let end = end.next_multiple_of(BLOCK_BYTES as u64).max(range.end);
        let bytes = self.read(segment, start, (end - start) as usize)?;
        for record in records {
            if !record.is_at(&bytes[(record.position - start) as usize..]) {
                corrupt.push(IndexRange::single(record.id.index));
            }
        }
        for location in locations {
            let entry = bytes.get((location.position() - start) as usize..);
            let entry = entry.unwrap_or_default();
            let is_valid = EntryHeader::decode(entry).is_ok_and(|(header, _)| {
                let expected = (location.index, segment.uuid, location.position());
                (header.index, header.segment, header.position) == expected
                    && check_payload(&header, entry).is_ok()
            });
            if !is_valid {
                let first = location.index;
                let last = location.index;
                corrupt.push(IndexRange { first, last });
            }
        }
        let covered = self.state.snapshots.last();
        let covered = covered.map_or(LogIndex::NONE, |snapshot| snapshot.index);
        let is_replayed =
            |entries: &&IndexRange| entries.last > covered && !self.state.is_skipped(entries.last);
        if let Some(entries) = corrupt.iter().find(is_replayed) {
            let text = format!("entries {entries} are corrupt, and no snapshot covers them yet");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(CapturedBytes {
            bytes: bytes.slice((range.start - start) as usize..(range.end - start) as usize),
            corrupt: corrupt.first().copied(),
        })
    }

    /// Reads whole blocks with direct I/O, so as not to evict the pages that the log's other
    /// readers need. Bytes beyond the end of a truncated file read as zeros, which fail every
    /// checksum.
    fn read(&self, segment: &Segment<S::File>, position: u64, bytes: usize) -> io::Result<Bytes> {
        let file = file_of(segment).ok_or(io::ErrorKind::NotFound)?;
        let mut buf = self.pool.take_blocks(bytes);
        let read = file.read_past_cache_at(position, &mut buf)?;
        buf[read..].fill(0);
        Ok(buf.freeze())
    }
}

/// Returns the key and the range of each part of a segment. A lost segment has none, and is lost in the copy too.
fn ranges_of<S: Storage>(
    segment: &Segment<S::File>,
    log: &LogFiles<S>,
) -> io::Result<Vec<(u128, Range<u64>)>> {
    if file_of(segment).is_none() {
        return Ok(Vec::new());
    }
    let entries = |end: u64| {
        let bytes = end.min(ENTRIES_START + BLOCK_BYTES as u64) as usize;
        let mut headers = log.read(segment, 0, bytes)?.to_vec();
        headers.extend(segment.uuid);
        if let Some(writer) = log.replica_writer
            && segment.uuid == derive_uuid(log.state.store, segment.id, 0, segment.epoch)
        {
            headers.extend(segment.sealed().map_or(writer, |sealed| sealed.footer.digest));
        }
        // Include the accepted losses in the key. A restored log must skip the same entries as this
        // one did, even if an earlier backup has their intact bytes.
        let own = segment.range();
        let losses = log.state.skipped.iter();
        for lost in losses.filter(|lost| lost.first <= own.last && own.first <= lost.last) {
            headers.extend(lost.first.0.to_le_bytes());
        }
        io::Result::Ok((xxh3_128(&headers), 0..end))
    };
    let Some(sealed) = segment.sealed() else {
        let end = log.state.segments.get(&segment.id).map(|entry| entry.end);
        let Some(SegmentEnd::Cut(cut)) = end else {
            unreachable!("`capture` cuts every open segment");
        };
        return Ok(vec![entries(cut.entries_end)?]);
    };
    let footer = &sealed.footer;
    let key = xxh3_128(&footer.encode());
    Ok(match segment.contents {
        Contents::Sparse => vec![(key, 0..footer.file_bytes())],
        Contents::Whole => {
            vec![entries(footer.entries_end)?, (key, footer.entries_end..footer.file_bytes())]
        }
    })
}

/// Returns the locations of the entries that reach into a range of the file.
fn locations_in<F: StorageFile>(
    segment: &Segment<F>,
    range: &Range<u64>,
) -> Result<Vec<EntryLocation>, ReadError> {
    if let Some(open_index) = segment.open_index() {
        let locations = &open_index.read().locations;
        let first = locations.partition_point(|at| end_of(at) <= range.start);
        let next = locations.partition_point(|at| at.position() < range.end);
        return Ok(locations[first..next].to_vec());
    }
    let sealed = segment.sealed().ok_or_else(|| segment.corrupt())?;
    let mut segment_index = sealed.segment_index();
    let mut nth = |nth| {
        let location = segment_index.nth_location(nth);
        location.map_err(|error| segment.unreadable(error))
    };
    // Search for the first one, because a segment may have tens of thousands of entries.
    let mut low = 0;
    let mut high = sealed.footer.entries;
    while low < high {
        let middle = low.midpoint(high);
        if end_of(&nth(middle)?) <= range.start {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    let mut locations = Vec::new();
    for number in low..sealed.footer.entries {
        let location = nth(number)?;
        if location.position() >= range.end {
            break;
        }
        if end_of(&location) > sealed.footer.entries_end {
            return Err(segment.corrupt());
        }
        locations.push(location);
    }
    Ok(locations)
}

fn file_of<F>(segment: &Segment<F>) -> Option<&F> {
    match &segment.body {
        Body::Open { file, .. } => Some(file),
        Body::Sealed(sealed) => Some(&sealed.file),
        Body::Lost { .. } => None,
    }
}

fn end_of(location: &EntryLocation) -> u64 {
    location.position() + location.bytes() as u64
}
