//! Classifies the entries of each segment as valid, torn or corrupt, by the commit-marker rule (see [`super`]).

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use parking_lot::RwLock;

use super::report::{CorruptEntries, LostSegment, RecoveryReport, TornTail};
use super::{UNREADABLE_BLOCKS_MAX, io_error, newer};
use crate::error::{IndexRange, OpenError};
use crate::format::entry::LogIndex;
use crate::format::segment::{Footer, SegmentDefect, SegmentHeader, SegmentId, file_name};
use crate::format::segment_index::{EntryLocation, IndexError, OpenIndex};
use crate::manifest::{Cut, SegmentEnd, SegmentEntry, State};
use crate::planted::{self, Bug};
use crate::read::catalog::{Body, Catalog, SealedBody, Segment};
use crate::read::retire::Retirement;
use crate::recover::scan::{OnReadError, Scan, ScanTarget, scan_with};
use crate::storage::{BLOCK_BYTES, Storage, StorageFile, read_exact_at};
use crate::write::seal::PendingSeal;

/// The segments as they were read from disk, before classification.
pub(crate) struct FoundSegments<F> {
    /// Sorted by first index.
    segments: Vec<FoundSegment<F>>,
}

struct FoundSegment<F> {
    id: SegmentId,
    entry: SegmentEntry,
    state_on_disk: SegmentState<F>,
}

enum SegmentState<F> {
    Sealed(SealedBody<F>),
    /// An unsealed segment, with its end if an earlier recovery has fixed it.
    Scanned(F, Box<Scan>, Option<Cut>),
    Lost(SegmentDefect),
}

/// The result of classification, from which the log is built.
pub(crate) struct Classified<F> {
    pub retirement: Retirement<Segment<F>>,
    pub catalog: Catalog<F>,
    pub pending_seals: VecDeque<PendingSeal<F>>,
    pub durable: LogIndex,
    pub predecessor: ([u8; 16], u32),
    /// The first corrupt range that replay would reach.
    pub corruption: Option<IndexRange>,
    pub cuts: Vec<(SegmentId, Cut)>,
    /// Open segments that have no entries.
    pub dropped: Vec<SegmentId>,
}

/// Reads every segment that the manifest lists. Sealed segments need only their header, footer and topic spans.
/// Unsealed segments are scanned in full.
pub(crate) fn find<S: Storage>(
    storage: &S,
    state: &State,
    on_read_error: OnReadError,
) -> Result<FoundSegments<S::File>, OpenError> {
    let mut segments = Vec::with_capacity(state.segments.len());
    for (&id, &entry) in &state.segments {
        let name = file_name(id, entry.generation);
        let state_on_disk = match inspect_segment(storage, state, id, &entry, &name, on_read_error)
        {
            Ok(state_on_disk) => state_on_disk,
            Err(InspectError::Newer(found)) => return Err(newer(name, found)),
            Err(InspectError::Defect(defect)) => SegmentState::Lost(defect),
            Err(InspectError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {
                SegmentState::Lost(SegmentDefect::Missing)
            }
            Err(InspectError::Io(source)) => return Err(io_error("read", &name, source)),
        };
        segments.push(FoundSegment { id, entry, state_on_disk });
    }
    segments.sort_by_key(|found| found.entry.first);
    Ok(FoundSegments { segments })
}

impl<F: StorageFile> FoundSegments<F> {
    /// Classifies all segments, given that replay starts after `replay_from`, and that the file of the durable index
    /// confirms `recorded`.
    pub fn classify(
        self,
        state: &State,
        replay_from: LogIndex,
        recorded: LogIndex,
        report: &mut RecoveryReport,
    ) -> Classified<F> {
        // A later segment can confirm the entries of an earlier one, so the confirmed index is computed first.
        let confirmed = self.confirmed(state, replay_from).max(recorded);
        let mut classified = Classified {
            retirement: Retirement::new(),
            catalog: Catalog::new(),
            pending_seals: VecDeque::new(),
            durable: state.durable.max(replay_from),
            predecessor: ([0; 16], 0),
            corruption: None,
            cuts: Vec::new(),
            dropped: Vec::new(),
        };
        let firsts: Vec<LogIndex> = self.segments.iter().map(|found| found.entry.first).collect();
        for (nth, found) in self.segments.into_iter().enumerate() {
            let successor = firsts.get(nth + 1).copied();
            match found.state_on_disk {
                // The entries of a sealed segment are verified later, when they are replayed or read.
                SegmentState::Sealed(body) => classified.add_sealed(found.id, &found.entry, body),
                // The whole segment is unusable. That blocks writes only if replay needs its entries.
                SegmentState::Lost(defect) => {
                    let last = lost_last(&found.entry, successor, confirmed);
                    if last < found.entry.first {
                        // The segment never held an entry.
                        classified.dropped.push(found.id);
                        continue;
                    }
                    classified.add_lost(found.id, &found.entry, last, defect, report);
                    let range = IndexRange { first: found.entry.first, last };
                    classified.note_corruption(range, replay_from, state);
                }
                // Work out which entries the segment must hold, then compare that with what the scan found.
                SegmentState::Scanned(file, scan, cut) => {
                    report.scanned += 1;
                    let bounds = Bounds::of(&found.entry, &scan, cut, successor, confirmed);
                    classified.add_scanned(
                        found.id,
                        &found.entry,
                        file,
                        scan,
                        bounds,
                        state,
                        report,
                    );
                }
            }
        }
        classified
    }

    /// Returns the highest index that the manifest, the snapshot or any entry header confirms as durable.
    fn confirmed(&self, state: &State, replay_from: LogIndex) -> LogIndex {
        let mut confirmed = state.durable.max(replay_from);
        for found in &self.segments {
            if let SegmentState::Scanned(_, scan, _) = &found.state_on_disk {
                confirmed = confirmed.max(scan.confirmed);
            }
        }
        confirmed
    }
}

/// The entries that a scanned segment must hold, and where they end in the file.
struct Bounds {
    /// Any entry up to this index that is missing is corrupt.
    last: LogIndex,
    /// The file position after the last entry.
    entries_end: u64,
    /// The end of the torn write, if the bytes after `entries_end` are one. Otherwise those bytes are ignored.
    torn_end: Option<u64>,
}

impl Bounds {
    fn of(
        entry: &SegmentEntry,
        scan: &Scan,
        cut: Option<Cut>,
        successor: Option<LogIndex>,
        confirmed: LogIndex,
    ) -> Bounds {
        // Case 1: an earlier recovery or truncation fixed the end, and that decision is final.
        if let Some(cut) = cut {
            return Bounds { last: cut.last, entries_end: cut.entries_end, torn_end: None };
        }
        // Case 2: another segment follows. It was created only after all of this one was durable, so this one must hold
        // every entry before the successor's first.
        if let Some(successor) = successor {
            let last = successor.previous();
            return Bounds { last, entries_end: end_at(scan, last), torn_end: None };
        }
        // Case 3: the last segment, and the only one that can have a torn tail. It must hold every confirmed entry.
        // Valid entries that follow without a gap are kept too, because they may have been acknowledged.
        let mut last = confirmed.max(entry.first.previous());
        while contains(scan, last.next()) && !planted::is(Bug::CutUnvouched) {
            last = last.next();
        }
        if lost_end(entry, scan) {
            // The file was truncated, so at least one more entry, and perhaps many, must be presumed lost.
            last = last.next();
        }
        // Anything written after the last entry is a torn write.
        let entries_end = end_at(scan, last);
        let torn_end = (scan.used_end > entries_end).then_some(scan.used_end);
        Bounds { last, entries_end, torn_end }
    }
}

impl<F: StorageFile> Classified<F> {
    fn add_sealed(&mut self, id: SegmentId, entry: &SegmentEntry, body: SealedBody<F>) {
        self.durable = self.durable.max(body.footer.last);
        self.predecessor = (entry.uuid, body.footer.last_crc);
        let segment = segment(id, entry, Body::Sealed(body));
        self.catalog.put(self.retirement.track(segment));
    }

    fn add_lost(
        &mut self,
        id: SegmentId,
        entry: &SegmentEntry,
        last: LogIndex,
        defect: SegmentDefect,
        report: &mut RecoveryReport,
    ) {
        let range = IndexRange { first: entry.first, last };
        report.lost.push(LostSegment { segment: id, range, defect });
        self.durable = self.durable.max(last);
        self.predecessor = (entry.uuid, 0);
        let segment = segment(id, entry, Body::Lost { last });
        self.catalog.put(self.retirement.track(segment));
    }

    #[expect(clippy::too_many_arguments, reason = "called once, with unrelated arguments")]
    fn add_scanned(
        &mut self,
        id: SegmentId,
        entry: &SegmentEntry,
        file: F,
        scan: Box<Scan>,
        bounds: Bounds,
        state: &State,
        report: &mut RecoveryReport,
    ) {
        // Every required entry that the scan did not find is corrupt. Report it, unless its loss was accepted.
        for range in gaps(&scan.locations, entry.first, bounds.last) {
            let skipped = state.is_skipped(range.first) && state.is_skipped(range.last);
            self.catalog.mark_corrupt(range);
            if !skipped {
                report.damaged.push(CorruptEntries { segment: id, range });
                self.note_corruption(range, LogIndex::NONE, state);
            }
        }
        if let Some(torn_end) = bounds.torn_end {
            report.torn.push(TornTail {
                segment: id,
                index: bounds.last.next(),
                position: bounds.entries_end,
                bytes: torn_end - bounds.entries_end,
                defect: scan.defect,
                saved_as: None,
            });
        }
        // Drop valid entries beyond the bound: they follow a gap and were never confirmed.
        let totals = scan.totals_up_to(bounds.last);
        let mut locations = scan.locations;
        locations.retain(|location| location.index <= bounds.last);
        if locations.is_empty() && bounds.last < entry.first {
            self.dropped.push(id);
            return;
        }
        self.durable = self.durable.max(bounds.last);
        self.predecessor = (entry.uuid, totals.last_crc);
        // The segment gets no more appends. Its end goes into the manifest, and it is queued for sealing.
        if let SegmentEnd::Open { .. } = entry.end {
            self.cuts.push((id, Cut { last: bounds.last, entries_end: bounds.entries_end }));
        }
        let open_index = RwLock::new(OpenIndex { locations, ..OpenIndex::default() });
        let segment = self.retirement.track(segment(
            id,
            entry,
            Body::Open { file: Arc::new(file), open_index, readahead: Default::default() },
        ));
        self.catalog.put(segment.clone());
        self.pending_seals.push_back(PendingSeal {
            segment,
            last: bounds.last,
            entries_end: bounds.entries_end,
            records: totals.records,
            digest: totals.digest.digest128().to_le_bytes(),
            last_crc: totals.last_crc,
            written: Default::default(),
        });
    }

    /// Remembers the first corrupt range that is neither covered by the snapshot nor an accepted loss.
    fn note_corruption(&mut self, range: IndexRange, covered: LogIndex, state: &State) {
        let accepted = state.is_skipped(range.first) && state.is_skipped(range.last);
        if range.last > covered && !accepted && self.corruption.is_none() {
            self.corruption = Some(range);
        }
    }
}

pub(super) enum InspectError {
    Defect(SegmentDefect),
    /// A newer release wrote the segment, in this format.
    Newer(u16),
    Io(io::Error),
}

impl From<io::Error> for InspectError {
    fn from(error: io::Error) -> InspectError {
        InspectError::Io(error)
    }
}

fn inspect_segment<S: Storage>(
    storage: &S,
    state: &State,
    id: SegmentId,
    entry: &SegmentEntry,
    name: &str,
    on_read_error: OnReadError,
) -> Result<SegmentState<S::File>, InspectError> {
    match entry.end {
        SegmentEnd::Sealed { file_bytes, .. } => {
            let file = storage.open_read(name)?;
            check_not_newer(&file)?;
            let footer = read_footer(&file, entry.uuid, file_bytes)?;
            let body = SealedBody::open(file, footer).map_err(|error| match error {
                IndexError::Corrupt => InspectError::Defect(SegmentDefect::Directory),
                IndexError::Io(source) => InspectError::Io(source),
            })?;
            Ok(SegmentState::Sealed(body))
        }
        SegmentEnd::Open { .. } | SegmentEnd::Cut(_) => {
            let file = storage.open(name)?;
            // Sync first, so that the entries accepted here survive the next power loss.
            if !planted::is(Bug::TrustPageCache) {
                file.sync_data()?;
            }
            let cut = match entry.end {
                SegmentEnd::Cut(cut) => Some(cut),
                _ => None,
            };
            check_header(&file, state, id, entry)?;
            let target = ScanTarget {
                uuid: entry.uuid,
                epoch: entry.epoch,
                first: entry.first,
                end: cut.map(|cut| cut.entries_end),
            };
            let scanned = scan_with(&file, target, on_read_error)?;
            if let Some(found) = scanned.newer {
                return Err(InspectError::Newer(found));
            }
            Ok(SegmentState::Scanned(file, Box::new(scanned), cut))
        }
    }
}

/// Checks the header of an unsealed segment. A corrupt header is harmless, because the manifest has the same
/// information. A file with a newer format or from another segment must not be touched.
fn check_header<F: StorageFile>(
    file: &F,
    state: &State,
    id: SegmentId,
    entry: &SegmentEntry,
) -> Result<(), InspectError> {
    let mut block = [0; BLOCK_BYTES];
    let read = file.read_uncached_at(0, &mut block)?;
    match SegmentHeader::decode(&block[..read]) {
        Ok(header)
            if header.store != state.store || header.id != id || header.uuid != entry.uuid =>
        {
            Err(InspectError::Defect(SegmentDefect::Foreign))
        }
        Err(SegmentDefect::Version(found)) => Err(InspectError::Newer(found)),
        _ => Ok(()),
    }
}

/// Fails if a sealed segment's header has a newer format. An unreadable header is harmless, because the footers have
/// the same information.
fn check_not_newer<F: StorageFile>(file: &F) -> Result<(), InspectError> {
    let mut block = [0; BLOCK_BYTES];
    let Ok(read) = file.read_at(0, &mut block) else {
        return Ok(());
    };
    match SegmentHeader::decode(&block[..read]) {
        Err(SegmentDefect::Version(found)) => Err(InspectError::Newer(found)),
        _ => Ok(()),
    }
}

/// Searches backwards for a valid footer, so it finds the first copy if the last is corrupt or unreadable.
pub(super) fn read_footer<F: StorageFile>(
    file: &F,
    uuid: [u8; 16],
    file_bytes: u64,
) -> Result<Footer, InspectError> {
    let mut block = [0; BLOCK_BYTES];
    // A truncated file may still have a footer.
    let len = file.len()?.next_multiple_of(BLOCK_BYTES as u64);
    let mut at = file_bytes.min(len);
    let mut failed = None;
    let mut unreadable = 0;
    while at > BLOCK_BYTES as u64 {
        at -= BLOCK_BYTES as u64;
        match read_exact_at(file, at, &mut block) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => continue,
            Err(error) => {
                unreadable += 1;
                if unreadable > UNREADABLE_BLOCKS_MAX {
                    return Err(error.into());
                }
                failed.get_or_insert(error);
                continue;
            }
            Ok(()) => {}
        }
        if let Some(found) = Footer::newer(&block, uuid) {
            return Err(InspectError::Newer(found));
        }
        match Footer::decode(&block) {
            Ok(footer) if footer.uuid == uuid && footer.file_bytes() == file_bytes => {
                return Ok(footer);
            }
            _ => {}
        }
    }
    Err(failed.map_or(InspectError::Defect(SegmentDefect::Footer), InspectError::Io))
}

fn segment<F>(id: SegmentId, entry: &SegmentEntry, body: Body<F>) -> Segment<F> {
    Segment {
        id,
        generation: entry.generation,
        uuid: entry.uuid,
        epoch: entry.epoch,
        first: entry.first,
        contents: entry.contents,
        name: file_name(id, entry.generation),
        body,
    }
}

/// Returns the best estimate of a lost segment's last index.
fn lost_last(entry: &SegmentEntry, successor: Option<LogIndex>, confirmed: LogIndex) -> LogIndex {
    match entry.end {
        SegmentEnd::Sealed { last, .. } => last,
        SegmentEnd::Cut(cut) => cut.last,
        // The file was durable before the manifest listed it, so assume that it held at least one entry.
        SegmentEnd::Open { .. } => successor.map_or(confirmed.max(entry.first), LogIndex::previous),
    }
}

/// Returns whether the file was truncated at a point where entries may have followed. Entries are contiguous, so a
/// surviving block after them that is empty or was written by a seal proves that there were no more.
fn lost_end(entry: &SegmentEntry, scan: &Scan) -> bool {
    let SegmentEnd::Open { file_bytes } = entry.end else {
        return false;
    };
    scan.file_bytes < file_bytes && scan.used_end + BLOCK_BYTES as u64 > scan.file_bytes
}

fn contains(scan: &Scan, index: LogIndex) -> bool {
    scan.locations.binary_search_by_key(&index, |location| location.index).is_ok()
}

/// Returns the file position after entry `last`. If that entry is corrupt, returns the position after every block that
/// may belong to it.
fn end_at(scan: &Scan, last: LogIndex) -> u64 {
    let after = scan.locations.partition_point(|location| location.index <= last);
    match after.checked_sub(1).and_then(|at| scan.locations.get(at)) {
        Some(location) if location.index == last => location.position() + location.bytes() as u64,
        None if last.next() == scan.run_next => scan.run_end,
        _ => match scan.locations.get(after) {
            Some(location) => location.position(),
            None => scan.used_end.next_multiple_of(BLOCK_BYTES as u64),
        },
    }
}

/// Returns the ranges of `first..=last` that have no location.
fn gaps(locations: &[EntryLocation], first: LogIndex, last: LogIndex) -> Vec<IndexRange> {
    let mut gaps = Vec::new();
    let mut expected = first;
    let present = locations.iter().map(|location| location.index).filter(|&index| index <= last);
    for index in present.chain([last.next()]) {
        if expected < index {
            gaps.push(IndexRange { first: expected, last: index.previous() });
        }
        expected = index.next();
    }
    gaps
}
