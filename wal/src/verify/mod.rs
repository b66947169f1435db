//! The offline tools for a log that is not in use: verify, dump and salvage.
//!
//! They use the same code as recovery and reading, so they cannot disagree with it. Verify and dump write nothing.
//! Salvage writes one manifest record for each loss that the operator accepts, and deletes nothing.

mod dump;
pub(crate) mod joins;
mod lenient;
mod walk;

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

use self::lenient::Lenient;
use self::walk::{Walked, walk};
use crate::error::{IndexRange, OpenError, ReadError};
use crate::format::entry::{EntryHeader, LogIndex};
use crate::format::record::Records;
use crate::format::segment::{Contents, Footer, SegmentDefect, SegmentHeader, SegmentId};
use crate::format::segment_index::bad_blocks;
use crate::manifest::{
    Change, Manifest, ParsedManifest, ReplicaState, SegmentEnd, State, durable_index, read_state,
};
use crate::options::Options;
use crate::read::catalog::{Body, SealedBody, Segment};
use crate::recover::classify::{self, Classified};
use crate::recover::listing::DirListing;
use crate::recover::scan::OnReadError;
use crate::recover::{RecoveryReport, choose_snapshot};
use crate::snapshot::{Snapshot, SnapshotDefect, defects};
use crate::storage::buffer::BufferPool;
use crate::storage::{BLOCK_BYTES, Storage, StorageFile};

/// A summary of a log, and every problem that was found in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    pub store: [u8; 16],
    pub epoch: u32,
    pub segments: usize,
    pub entries: u64,
    pub records: u64,
    /// The first and last entries that exist.
    pub range: Option<IndexRange>,
    /// The log index of the newest readable snapshot.
    pub snapshot: Option<LogIndex>,
    pub findings: Vec<Finding>,
}

/// One problem that verification found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub file: String,
    pub what: FindingKind,
    /// The affected bytes of the file, unless `what` already gives them.
    pub bytes: Option<Range<u64>>,
    pub harm: Severity,
}

/// The kind of a [`Finding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FindingKind {
    #[error("{0}")]
    Segment(SegmentDefect),
    #[error("entries {0} are corrupt")]
    Entries(IndexRange),
    #[error(
        "entries {0} were reclaimed after snapshots covered them, and none of those snapshots is readable"
    )]
    Uncovered(IndexRange),
    #[error(
        "an incomplete write of {bytes} bytes follows the last confirmed entry, at byte {position}"
    )]
    Torn { position: u64, bytes: u64 },
    #[error("copy {copy} of the segment index has {blocks} corrupt blocks")]
    DirectoryCopy { copy: u64, blocks: u64 },
    #[error("copy {0} of the footer is corrupt")]
    FooterCopy(u64),
    #[error("the entry headers do not match the digest in the footer")]
    Digest,
    #[error("the segment header is corrupt")]
    Header,
    #[error("the file is {bytes} bytes long, but should be {expected}")]
    Short { bytes: u64, expected: u64 },
    #[error("the snapshot file is corrupt: {0}")]
    Snapshot(SnapshotDefect),
    #[error("the snapshot file is missing or cannot be decoded")]
    SnapshotFile,
    #[error(
        "an incomplete write of {bytes} bytes follows the last valid record, at byte {position}"
    )]
    TornRecord { position: u64, bytes: u64 },
    #[error("padding is not zero at byte {position}")]
    Padding { position: u64 },
    #[error("the disk returns a read error")]
    Unreadable,
    #[error("verification stopped because of read errors; the remaining files were not checked")]
    GivenUp,
}

/// The consequence of a [`Finding`], from least to most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Nothing is lost, because there is a second copy or the next startup repairs it.
    None,
    /// Messages are lost, but the log is writable. The snapshot covers the entries, or their loss was accepted.
    Bodies,
    /// Entries after the snapshot are lost. The log is read-only until the loss is accepted.
    State,
    /// The disk cannot read data that startup needs, so the log cannot be opened from it. To learn what is lost, verify
    /// a copy that has zeros in place of the unreadable blocks.
    Start,
}

impl VerifyReport {
    pub fn is_good(&self) -> bool {
        self.findings.is_empty()
    }

    /// Returns the highest severity of any finding.
    pub fn severity(&self) -> Severity {
        self.findings.iter().map(|finding| finding.harm).max().unwrap_or(Severity::None)
    }
}

/// Returns whether the log is one replica of a replicated log. It reads only the manifest, and changes nothing.
pub fn is_replica<S: Storage>(storage: &S) -> Result<bool, OpenError> {
    Ok(replica_state(storage)?.is_some())
}

/// Returns whether the log has a segment whose end was never recorded, as after a crash. It changes nothing.
pub fn has_open_end<S: Storage>(storage: &S) -> Result<bool, OpenError> {
    let segments = read_manifest(storage)?.state.segments;
    let mut ends = segments.values().map(|entry| entry.end);
    Ok(ends.any(|end| matches!(end, SegmentEnd::Open { .. })))
}

/// Returns the state that a replica has saved, or `None` for any other log. It changes nothing.
pub fn replica_state<S: Storage>(storage: &S) -> Result<Option<ReplicaState>, OpenError> {
    Ok(read_manifest(storage)?.state.replica)
}

/// Returns the ID of a log. It changes nothing.
pub fn store_id<S: Storage>(storage: &S) -> Result<[u8; 16], OpenError> {
    Ok(read_manifest(storage)?.state.store)
}

/// Returns whether the directory has no log yet, so that opening it would create one. It changes nothing.
pub fn is_unused<S: Storage>(storage: &S) -> Result<bool, OpenError> {
    let listing = DirListing::list(storage, 0)?;
    Ok(!listing.has_manifest && listing.check_no_log_files().is_ok())
}

/// Reads all stored data and verifies every checksum.
///
/// An unreadable block is reported as a finding, and the data that depends on it as corrupt. The exception is the
/// manifest, where a read error fails the call, because nothing else can be checked without it.
pub fn verify<S: Storage>(storage: &S) -> Result<VerifyReport, OpenError> {
    let manifest = read_manifest(storage)?;
    let state = &manifest.state;
    let mut report =
        VerifyReport { store: state.store, epoch: state.epoch, ..VerifyReport::default() };
    manifest_findings(&manifest, &mut report);
    let lenient = Lenient::new(storage.clone());
    let inspected = verify_files(&lenient, state, &mut report);
    let unreadable = lenient.unreadable();
    let mut aborted = lenient.aborted();
    match &inspected {
        Err(OpenError::Io { .. }) if aborted.is_some() => {}
        // The snapshots may still exist, on a failing disk.
        Err(OpenError::HistoryMissing { .. }) if !unreadable.is_empty() => {
            aborted = unreadable.last().map(|(file, _)| file.clone());
        }
        Err(_) => return inspected.map(|_| report),
        Ok(_) => {}
    }
    for (file, bytes) in unreadable {
        let is_needed = inspected.as_ref().map_or(true, |log| log.needs(&file, &bytes));
        report.findings.push(Finding {
            file,
            what: FindingKind::Unreadable,
            bytes: Some(bytes),
            harm: if is_needed { Severity::Start } else { Severity::None },
        });
    }
    report.findings.extend(aborted.map(|file| Finding {
        file,
        what: FindingKind::GivenUp,
        bytes: None,
        harm: Severity::Start,
    }));
    Ok(report)
}

/// Verifies every file except the manifest.
fn verify_files<S: Storage>(
    storage: &Lenient<S>,
    state: &State,
    report: &mut VerifyReport,
) -> Result<Inspected<<Lenient<S> as Storage>::File>, OpenError> {
    let log = Inspected::of(storage, state)?;
    report.snapshot = log.report.snapshot;
    log.recovery_findings(state, report);
    verify_snapshots(storage, state, report);
    for segment in log.classified.catalog.iter() {
        report.segments += 1;
        log.verify_segment(segment, state, report)?;
        verify_length(storage, state, segment, report)?;
    }
    Ok(log)
}

/// Reads the manifest. Fails if it is missing, or older than the segment files.
fn read_manifest<S: Storage>(storage: &S) -> Result<ParsedManifest, OpenError> {
    let listing = DirListing::list(storage, 0)?;
    if !listing.has_manifest {
        listing.check_no_log_files()?;
    }
    let manifest = read_state(storage)?;
    listing.check_unknown_segments(storage, &manifest.state)?;
    Ok(manifest)
}

fn manifest_findings(manifest: &ParsedManifest, report: &mut VerifyReport) {
    let torn = manifest
        .torn
        .map(|torn| FindingKind::TornRecord { position: torn.position, bytes: torn.bytes });
    let padding =
        manifest.dirty_padding.map(|dirty| FindingKind::Padding { position: dirty.position });
    let findings = torn.into_iter().chain(padding).map(|what| Finding {
        file: crate::manifest::NAME.to_owned(),
        what,
        bytes: None,
        harm: Severity::None,
    });
    report.findings.extend(findings);
}

/// Verifies every file that a retained snapshot needs. A defect is harmless, because there is another generation.
fn verify_snapshots<S: Storage>(storage: &Lenient<S>, state: &State, report: &mut VerifyReport) {
    let files = state.snapshots.iter().flat_map(|snapshot| &snapshot.files);
    for file in files.collect::<BTreeSet<_>>() {
        if storage.aborted().is_some() {
            return;
        }
        let number = crate::snapshot::number_of(file).unwrap_or_default();
        let kinds = match defects(storage, state.store, number) {
            Ok(defects) => defects
                .into_iter()
                .map(|(defect, bytes)| (FindingKind::Snapshot(defect), Some(bytes)))
                .collect(),
            Err(_) => vec![(FindingKind::SnapshotFile, None)],
        };
        let findings = kinds.into_iter().map(|(what, bytes)| Finding {
            file: file.clone(),
            what,
            bytes,
            harm: Severity::None,
        });
        report.findings.extend(findings);
    }
}

/// Checks that a segment is as long as it was when it was created or sealed.
fn verify_length<S: Storage>(
    storage: &S,
    state: &State,
    segment: &Segment<S::File>,
    report: &mut VerifyReport,
) -> Result<(), OpenError> {
    let expected = match state.segments.get(&segment.id).map(|named| named.end) {
        Some(SegmentEnd::Open { file_bytes } | SegmentEnd::Sealed { file_bytes, .. }) => file_bytes,
        Some(SegmentEnd::Cut(_)) | None => return Ok(()),
    };
    if let Body::Lost { .. } = segment.body {
        return Ok(());
    }
    let length = storage.open_read(&segment.name).and_then(|file| file.len());
    let bytes = length.map_err(|source| OpenError::Io {
        what: "read",
        file: segment.name.clone(),
        source,
    })?;
    // A seal shortens the file before the manifest records it.
    if bytes < expected && (segment.sealed().is_some() || !has_complete_seal(segment, bytes)?) {
        report.findings.push(Finding {
            file: segment.name.clone(),
            what: FindingKind::Short { bytes, expected },
            bytes: Some(bytes..expected),
            harm: Severity::None,
        });
    }
    Ok(())
}

/// Returns whether a file of `bytes` has all that a seal writes. A power loss may have left some of the space after that.
fn has_complete_seal<F: StorageFile>(segment: &Segment<F>, bytes: u64) -> Result<bool, OpenError> {
    for number in (1..bytes / BLOCK_BYTES as u64).rev() {
        let mut block = [0; BLOCK_BYTES];
        read(segment, number * BLOCK_BYTES as u64, &mut block)?;
        if let Ok(footer) = Footer::decode(&block)
            && footer.uuid == segment.uuid
        {
            return Ok(footer.file_bytes() <= bytes);
        }
    }
    Ok(false)
}

/// One item of a dump.
pub enum DumpItem<'a> {
    Segment { id: SegmentId, file: &'a str, range: IndexRange, contents: Contents },
    Entry { header: EntryHeader, position: u64, records: Records<'a> },
    Damaged(IndexRange),
}

/// Passes every segment and entry from `from` on to `show`, until it returns `Break`. Corrupt and missing entries are
/// passed as [`DumpItem::Damaged`], in their place.
pub fn dump<S: Storage>(
    storage: &S,
    from: LogIndex,
    mut show: impl FnMut(DumpItem<'_>) -> ControlFlow<()>,
) -> Result<(), OpenError> {
    let state = read_manifest(storage)?.state;
    let log = Inspected::of(storage, &state)?;
    for segment in log.classified.catalog.iter() {
        // An unsealed segment may have lost its last entries.
        let ends = log.gaps(segment).into_iter().map(|gap| gap.last);
        let last = ends.fold(segment.last(), LogIndex::max);
        if last >= from && dump::segment(segment, from, last, &mut show)?.is_break() {
            break;
        }
    }
    Ok(())
}

/// Accepts the loss of every corrupt entry after the snapshot, and records that in the manifest so that replay skips
/// them. Returns the newly accepted ranges, which are empty if the log is already writable.
pub fn salvage_accept_loss<S: Storage>(
    storage: &S,
    options: &Options,
) -> Result<Vec<IndexRange>, OpenError> {
    options.check()?;
    read_manifest(storage)?;
    let pool = BufferPool::new(options.buffer_bytes_idle);
    let mut manifest = Manifest::read(storage.clone(), pool, options.manifest_bytes)?;
    let state = manifest.state().clone();
    let lost = acceptable_losses(storage, &state)?;
    for &range in &lost {
        manifest.append(Change::Skipped(range), state.durable).map_err(|error| OpenError::Io {
            what: "write",
            file: "manifest".into(),
            source: error.0,
        })?;
    }
    Ok(lost)
}

/// Returns the ranges that [`salvage_accept_loss`] would accept, or fails as it would. It changes nothing.
pub fn salvage_preview<S: Storage>(storage: &S) -> Result<Vec<IndexRange>, OpenError> {
    acceptable_losses(storage, &read_manifest(storage)?.state)
}

fn acceptable_losses<S: Storage>(storage: &S, state: &State) -> Result<Vec<IndexRange>, OpenError> {
    if state.replica.is_some() {
        let reason = "it belongs to a cluster member, which would then differ from the others; replace the member";
        return Err(crate::recover::io_error("salvage", "the log", std::io::Error::other(reason)));
    }
    Inspected::of(storage, state)?.losses(state)
}

/// The log as recovery would classify it, without any of recovery's writes.
struct Inspected<F> {
    classified: Classified<F>,
    report: RecoveryReport,
    replay_from: LogIndex,
}

impl<F: StorageFile> Inspected<F> {
    fn of<S: Storage<File = F>>(storage: &S, state: &State) -> Result<Inspected<F>, OpenError> {
        let mut report = RecoveryReport::default();
        let snapshot =
            choose_snapshot(storage, state, &mut report, |_| true)?.map(|(snapshot, _)| snapshot);
        let replay_from = snapshot.as_ref().map_or(LogIndex::NONE, Snapshot::index);
        let recorded = durable_index::read(storage, state);
        let found = classify::find(storage, state, OnReadError::Fail)?;
        let classified = found.classify(state, replay_from, recorded, &mut report);
        Ok(Inspected { classified, report, replay_from })
    }

    fn severity(&self, range: IndexRange, state: &State) -> Severity {
        if range.last > self.replay_from && !is_accepted_loss(range, state) {
            Severity::State
        } else {
            Severity::Bodies
        }
    }

    /// Returns whether startup needs this unreadable range of a file:
    /// - In a sealed segment, it needs the entries after the snapshot. That includes accepted losses, and entries that
    ///   are valid when the range reads as zeros.
    /// - In an unsealed segment, it needs everything.
    /// - In a snapshot file, it needs the range if the newest snapshot had to be passed over.
    /// - It never needs the durable index.
    fn needs(&self, file: &str, bytes: &Range<u64>) -> bool {
        if file == durable_index::NAME {
            return false;
        }
        if crate::snapshot::number_of(file).is_some() {
            return !self.report.snapshots_lost.is_empty();
        }
        let mut segments = self.classified.catalog.iter();
        let sealed = segments.find(|segment| segment.name == file && segment.sealed().is_some());
        let Some(segment) = sealed else {
            return true;
        };
        let replayed = segment.locations_after(self.replay_from);
        replayed.map_or(true, |locations| {
            locations.iter().any(|location| {
                let end = location.position() + location.bytes() as u64;
                location.position() < bytes.end && bytes.start < end
            })
        })
    }

    /// Adds the findings that recovery would report.
    fn recovery_findings(&self, state: &State, report: &mut VerifyReport) {
        let file_of = |id| state.file_name(id).unwrap_or_default();
        for lost in &self.report.lost {
            report.findings.push(Finding {
                file: file_of(lost.segment),
                what: FindingKind::Segment(lost.defect),
                bytes: None,
                harm: self.severity(lost.range, state),
            });
        }
        for range in self.uncovered() {
            let newest = state.snapshots.last();
            let file = newest.and_then(|snapshot| snapshot.files.last());
            report.findings.push(Finding {
                file: file.cloned().unwrap_or_else(|| crate::manifest::NAME.into()),
                what: FindingKind::Uncovered(range),
                bytes: None,
                harm: self.severity(range, state),
            });
        }
        for torn in &self.report.torn {
            report.findings.push(Finding {
                file: file_of(torn.segment),
                what: FindingKind::Torn { position: torn.position, bytes: torn.bytes },
                bytes: None,
                harm: Severity::None,
            });
        }
    }

    fn verify_segment(
        &self,
        segment: &Segment<F>,
        state: &State,
        report: &mut VerifyReport,
    ) -> Result<(), OpenError> {
        let range = segment.range();
        let first = report.range.map_or(range.first, |seen| seen.first);
        report.range = Some(IndexRange { first, last: range.last });
        let mut digest = xxhash_rust::xxh3::Xxh3::new();
        let mut damaged = self.gaps(segment);
        let mut previous = None;
        let _ = walk(segment, LogIndex::NONE, &mut |walked| {
            match walked {
                Walked::Entry(header, _) => {
                    report.entries +=
                        u64::from(previous.replace(header.index) != Some(header.index));
                    report.records += u64::from(header.records);
                    digest.update(&header.encode().0);
                }
                Walked::Corrupt(range) => damaged.push(range),
            }
            ControlFlow::Continue(())
        })?;
        let mut find = |what, bytes, harm| {
            report.findings.push(Finding { file: segment.name.clone(), what, bytes, harm });
        };
        if !matches!(segment.body, Body::Lost { .. }) {
            verify_header(segment, &mut find)?;
        }
        if let Some(sealed) = segment.sealed() {
            verify_copies(segment, sealed, &mut find)?;
            if segment.packed().is_some() {
                verify_padding(segment, sealed, &mut find)?;
            } else if damaged.is_empty() && digest.digest128().to_le_bytes() != sealed.footer.digest
            {
                find(FindingKind::Digest, None, Severity::None);
            }
        }
        damaged.dedup();
        for range in damaged {
            find(FindingKind::Entries(range), None, self.severity(range, state));
        }
        Ok(())
    }

    /// Returns the corrupt entries after the snapshot whose loss has not been accepted yet.
    fn losses(&self, state: &State) -> Result<Vec<IndexRange>, OpenError> {
        let mut lost = Vec::new();
        for segment in self.classified.catalog.iter() {
            // Always check an unsealed segment: it may have lost its last entries, or all of them.
            if segment.last() <= self.replay_from && segment.open_index().is_none() {
                continue;
            }
            if let Body::Lost { .. } = segment.body {
                lost.push(segment.range());
            }
            lost.extend(self.gaps(segment));
            let _ = walk(segment, self.replay_from, &mut |walked| {
                if let Walked::Corrupt(range) = walked {
                    lost.push(range);
                }
                ControlFlow::Continue(())
            })?;
        }
        lost.extend(self.uncovered());
        lost.sort();
        lost.retain(|range| !is_accepted_loss(*range, state));
        Ok(lost)
    }

    /// Returns the entries after the snapshot that were removed or compacted, and so cannot be replayed.
    fn uncovered(&self) -> Vec<IndexRange> {
        let mut uncovered = Vec::new();
        let mut next = self.replay_from.next();
        for segment in self.classified.catalog.iter() {
            let range = IndexRange { first: segment.first.max(next), last: segment.last() };
            if next < range.first {
                uncovered.push(IndexRange { first: next, last: range.first.previous() });
            }
            if segment.contents == Contents::Sparse && range.first <= range.last {
                uncovered.push(range);
            }
            // Entries lost at the end of an unsealed segment are reported as its gaps instead.
            let gaps = self.gaps(segment).into_iter().map(|gap| gap.last);
            next = gaps.fold(next.max(range.last.next()), |next, last| next.max(last.next()));
        }
        uncovered
    }

    /// Returns the confirmed entries that are missing from an unsealed segment.
    fn gaps(&self, segment: &Segment<F>) -> Vec<IndexRange> {
        let damaged = self.report.damaged.iter();
        damaged
            .filter(|corruption| corruption.segment == segment.id)
            .map(|corruption| corruption.range)
            .collect()
    }
}

fn is_accepted_loss(range: IndexRange, state: &State) -> bool {
    state.is_skipped(range.first) && state.is_skipped(range.last)
}

fn verify_header<F: StorageFile>(
    segment: &Segment<F>,
    find: &mut impl FnMut(FindingKind, Option<Range<u64>>, Severity),
) -> Result<(), OpenError> {
    let mut block = [0; BLOCK_BYTES];
    read(segment, 0, &mut block)?;
    let whole = SegmentHeader::decode(&block)
        .is_ok_and(|header| header.uuid == segment.uuid && header.encode() == block);
    if !whole {
        // This is harmless, because the manifest and the footers have the same information.
        find(FindingKind::Header, Some(0..BLOCK_BYTES as u64), Severity::None);
    }
    Ok(())
}

fn verify_copies<F: StorageFile>(
    segment: &Segment<F>,
    sealed: &SealedBody<F>,
    find: &mut impl FnMut(FindingKind, Option<Range<u64>>, Severity),
) -> Result<(), OpenError> {
    let index_bytes = sealed.footer.index_blocks as usize * BLOCK_BYTES;
    for copy in 0..2 {
        let mut bytes = vec![0; index_bytes + BLOCK_BYTES];
        let at = sealed.footer.copy_at(copy);
        let footer_at = at + index_bytes as u64;
        read(segment, at, &mut bytes)?;
        let (segment_index, footer) = bytes.split_at(index_bytes);
        let blocks = bad_blocks(segment_index, segment.uuid);
        if blocks > 0 {
            let what = FindingKind::DirectoryCopy { copy, blocks };
            find(what, Some(at..footer_at), Severity::None);
        }
        if *footer != sealed.footer.encode() {
            let bytes = footer_at..footer_at + BLOCK_BYTES as u64;
            find(FindingKind::FooterCopy(copy), Some(bytes), Severity::None);
        }
    }
    Ok(())
}

/// Checks the zeros after the records of a packed segment.
fn verify_padding<F: StorageFile>(
    segment: &Segment<F>,
    sealed: &SealedBody<F>,
    find: &mut impl FnMut(FindingKind, Option<Range<u64>>, Severity),
) -> Result<(), OpenError> {
    // If the index cannot be read, `walk` has already reported that.
    let locations = segment.record_locations().unwrap_or_default();
    let Some(end) = locations.iter().map(|location| location.end()).max() else {
        return Ok(());
    };
    let mut padding = vec![0; (sealed.footer.entries_end - end).min(BLOCK_BYTES as u64) as usize];
    read(segment, end, &mut padding)?;
    if let Some(at) = padding.iter().position(|&byte| byte != 0) {
        let position = end + at as u64;
        find(FindingKind::Padding { position }, None, Severity::None);
    }
    Ok(())
}

/// Reads into `buf`. If the file is truncated, `buf` keeps zeros, which fail the caller's checks.
fn read<F: StorageFile>(segment: &Segment<F>, at: u64, buf: &mut [u8]) -> Result<(), OpenError> {
    match segment.fill(at, buf) {
        Err(ReadError::Io { file, source }) => Err(OpenError::Io { what: "read", file, source }),
        _ => Ok(()),
    }
}
