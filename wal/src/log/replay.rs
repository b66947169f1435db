//! Replay: passes every entry after the snapshot to the caller, in order.
//!
//! Replay stops at the first corrupt entry whose loss has not been accepted. Later entries must not be applied, because
//! they depend on a state that can no longer be known. Nothing is written until replay has reached the end.

use super::{Health, Log, PENDING_SEALS_MAX, RowSink};
use crate::error::{IndexRange, LogError, OpenError, ReadError};
use crate::format::entry::{EntryKind, LogIndex, RecordId};
use crate::format::record::Records;
use crate::format::segment::{Contents, ENTRIES_START};
use crate::format::segment_index::{EntryLocation, Row};
use crate::manifest::SegmentEnd;
use crate::read::catalog::Segment;
use crate::read::retire::Shared;
use crate::storage::{Storage, StorageFile};

/// One step of a replay.
#[derive(Clone, Debug)]
pub enum Replayed<'a> {
    Entry(ReplayEntry<'a>),
    Lost(LostEntries),
}

/// Corrupt entries whose loss the operator accepted. Later entries may depend on their effects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostEntries {
    pub range: IndexRange,
    /// The rows that these entries added, if the segment index still has them. A compacted segment is reported twice:
    /// first with its remaining rows, then with `None` for the rows that compaction dropped.
    pub rows: Option<Vec<Row>>,
    /// An upper bound on the size of these entries.
    pub bytes_max: u64,
}

/// One entry to be applied.
#[derive(Clone, Debug)]
pub struct ReplayEntry<'a> {
    pub index: LogIndex,
    /// The recovery epoch in which it was written.
    pub epoch: u32,
    records: Records<'a>,
}

/// One record to be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplayRecord<'a> {
    pub place: RecordId,
    pub stamp: u64,
    pub kind: u8,
    pub body: &'a [u8],
}

impl<'a> ReplayEntry<'a> {
    pub fn records(&self) -> impl Iterator<Item = ReplayRecord<'a>> + use<'a> {
        let index = self.index;
        self.records.clone().map(move |record| ReplayRecord {
            place: RecordId { index, record: record.number },
            stamp: record.stamp,
            kind: record.kind,
            body: record.body,
        })
    }
}

/// The reason why replay failed.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError<E> {
    #[error(transparent)]
    Log(#[from] LogError),
    /// Every entry was applied, but the new epoch could not be written.
    #[error(transparent)]
    Start(OpenError),
    /// The error that `apply` returned.
    #[error("cannot apply a log entry during replay")]
    Apply(E),
}

/// How replay ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayEnd {
    /// Every entry was applied, and the log is writable.
    Healthy,
    /// The entries in `range` are corrupt, and everything before them was applied. The log stays read-only.
    Damaged { range: IndexRange },
}

/// Passes the entries to `apply` like [`Log::replay`], but includes a replica's uncommitted ones, and writes nothing.
/// Returns the corrupt range at which it stopped, if any.
pub fn preview<S: Storage, E>(
    mut log: Log<S>,
    mut apply: impl FnMut(Replayed<'_>, &mut RowSink<'_, S::File>) -> Result<(), E>,
) -> Result<Option<IndexRange>, ReplayError<E>> {
    log.replay_to(LogIndex(u64::MAX), &mut apply)
}

impl<S: Storage> Log<S> {
    /// Passes every entry after the snapshot to `apply`, which adds the resulting rows to the sink. Commit markers are
    /// skipped, and accepted losses are passed as [`Replayed::Lost`].
    ///
    /// Afterwards the log is writable, unless it is corrupt. If `apply` fails, replay stops and nothing has been
    /// written.
    pub fn replay<E>(
        &mut self,
        mut apply: impl FnMut(Replayed<'_>, &mut RowSink<'_, S::File>) -> Result<(), E>,
    ) -> Result<ReplayEnd, ReplayError<E>> {
        if matches!(self.health, Health::Good | Health::Poisoned) {
            self.check_writable()?;
            return Ok(ReplayEnd::Healthy);
        }
        if let Some(range) = self.replay_to(self.replay_limit(), &mut apply)? {
            self.health = Health::Corrupt(range);
            return Ok(ReplayEnd::Damaged { range });
        }
        self.begin_epoch().map_err(ReplayError::Start)?;
        self.health = Health::Good;
        // Leave sealing to a background job, so that startup does not wait for it. Without a spare, seal now, because
        // the first append may need the space that sealing frees.
        let left = if self.spares.is_empty() { 0 } else { PENDING_SEALS_MAX };
        self.seal_pending(left)?;
        Ok(ReplayEnd::Healthy)
    }

    /// Replays the entries up to `limit`. Returns the corrupt range at which it stopped, if any.
    fn replay_to<E>(
        &mut self,
        limit: LogIndex,
        apply: &mut impl FnMut(Replayed<'_>, &mut RowSink<'_, S::File>) -> Result<(), E>,
    ) -> Result<Option<IndexRange>, ReplayError<E>> {
        let mut segments: Vec<_> = self.catalog.read().iter().filter_map(Shared::pin).collect();
        // Always keep unsealed segments: their last entries, or all of them, may be lost, so `last` may be too low.
        segments.retain(|segment| segment.last() > self.applied || segment.open_index().is_some());
        segments.retain(|segment| segment.first <= limit);
        let mut unread = 0;
        for segment in segments {
            if let Some(range) = self.replay_segment(&segment, limit, &mut unread, apply)? {
                return Ok(Some(range));
            }
        }
        // Confirmed entries may also be missing at the very end of the log.
        let bytes_max = self.entries_bytes_max(self.durable).max(unread);
        self.skip_gap(self.durable.min(limit).next(), bytes_max, apply)
    }

    /// Replays one segment. Returns the corrupt range at which it stopped, if any.
    ///
    /// `unread` is the number of bytes after the last valid entry of an unsealed segment, which bounds the size of any
    /// entries lost there. On entry it describes the previous segment, and on return this one.
    fn replay_segment<E>(
        &mut self,
        segment: &Segment<S::File>,
        limit: LogIndex,
        unread: &mut u64,
        apply: &mut impl FnMut(Replayed<'_>, &mut RowSink<'_, S::File>) -> Result<(), E>,
    ) -> Result<Option<IndexRange>, ReplayError<E>> {
        let bytes_max = match std::mem::take(unread) {
            0 => self.entries_bytes_max(segment.first.previous()),
            unread => unread,
        };
        if let Some(range) = self.skip_gap(segment.first, bytes_max, apply)? {
            return Ok(Some(range));
        }
        // A compacted segment lacks records that were once applied, so it cannot be replayed.
        let locations = match segment.contents {
            Contents::Sparse => Err(ReadError::Damaged(segment.range())),
            Contents::Whole => segment.locations_after(self.applied),
        };
        let locations = match locations {
            Ok(locations) => locations,
            Err(ReadError::Damaged(_)) => return self.skip_segment(segment, apply),
            Err(error) => return Err(LogError::from(error).into()),
        };
        let mut entry = Vec::new();
        let mut end = ENTRIES_START;
        for location in locations.into_iter().take_while(|location| location.index <= limit) {
            let between = location.position().saturating_sub(end);
            if let Some(range) = self.skip_gap(location.index, between, apply)? {
                return Ok(Some(range));
            }
            end = location.position() + location.bytes() as u64;
            match segment.read_entry(location, &mut entry) {
                Ok(header) if header.kind == EntryKind::Normal => {
                    let replayed = ReplayEntry {
                        index: header.index,
                        epoch: header.epoch,
                        records: Records::new(&header, &entry),
                    };
                    self.emit(Replayed::Entry(replayed), apply)?;
                }
                Ok(_) => {}
                Err(ReadError::Damaged(_)) if self.manifest.state().is_skipped(location.index) => {
                    let lost = lost_entry(segment, location)?;
                    self.emit(Replayed::Lost(lost), apply)?;
                }
                Err(ReadError::Damaged(range)) => return Ok(Some(range)),
                Err(error) => return Err(LogError::from(error).into()),
            }
            self.applied = location.index;
        }
        let trailing = self.file_bytes(segment).saturating_sub(end);
        if segment.open_index().is_some() {
            *unread = trailing;
            return Ok(None);
        }
        self.skip_gap(segment.last().next(), trailing, apply)
    }

    fn emit<E>(
        &self,
        replayed: Replayed<'_>,
        apply: &mut impl FnMut(Replayed<'_>, &mut RowSink<'_, S::File>) -> Result<(), E>,
    ) -> Result<(), ReplayError<E>> {
        let mut rows = RowSink { catalog: &self.catalog };
        apply(replayed, &mut rows).map_err(ReplayError::Apply)
    }

    /// Skips a segment whose entries cannot all be found, if their loss was accepted. Otherwise returns their range.
    fn skip_segment<E>(
        &mut self,
        segment: &Segment<S::File>,
        apply: &mut impl FnMut(Replayed<'_>, &mut RowSink<'_, S::File>) -> Result<(), E>,
    ) -> Result<Option<IndexRange>, ReplayError<E>> {
        let range =
            IndexRange { first: segment.first.max(self.applied.next()), last: segment.last() };
        let state = self.manifest.state();
        if !(state.is_skipped(range.first) && state.is_skipped(range.last)) {
            return Ok(Some(range));
        }
        let mut lost = LostEntries {
            range,
            rows: segment.rows_of_entries(range).map_err(LogError::from)?,
            // A packed file may have replaced any number of segments, so its size is no bound on
            // their entries.
            bytes_max: match segment.packed() {
                Some(_) => self.entries_bytes_max(range.last),
                None => self.file_bytes(segment),
            },
        };
        self.emit(Replayed::Lost(lost.clone()), apply)?;
        // The index of a compacted segment has only the surviving rows, so also report a loss of unknown rows.
        if segment.contents == Contents::Sparse && lost.rows.take().is_some() {
            self.emit(Replayed::Lost(lost), apply)?;
        }
        self.applied = range.last;
        Ok(None)
    }

    /// Returns an upper bound on the size of the segment's entries.
    fn file_bytes(&self, segment: &Segment<S::File>) -> u64 {
        let named = self.manifest.state().segments.get(&segment.id);
        match named.map(|named| named.end) {
            Some(SegmentEnd::Open { file_bytes }) => file_bytes,
            // The file may be shorter than it once was, if it was sealed after the loss of its end was accepted.
            Some(SegmentEnd::Sealed { file_bytes, .. }) => {
                file_bytes.max(self.options.segment_bytes)
            }
            Some(SegmentEnd::Cut(cut)) => cut.entries_end.max(self.options.segment_bytes),
            None => self.options.segment_bytes,
        }
    }

    /// Returns an upper bound on the size of the unapplied entries up to `last`.
    fn entries_bytes_max(&self, last: LogIndex) -> u64 {
        let missing = last.0.saturating_sub(self.applied.0);
        missing.saturating_mul(self.options.entry_bytes_max as u64)
    }

    /// Skips the accepted losses before `next`, which had at most `bytes_max` bytes. Returns any missing range whose
    /// loss was not accepted.
    fn skip_gap<E>(
        &mut self,
        next: LogIndex,
        bytes_max: u64,
        apply: &mut impl FnMut(Replayed<'_>, &mut RowSink<'_, S::File>) -> Result<(), E>,
    ) -> Result<Option<IndexRange>, ReplayError<E>> {
        while self.applied.next() < next {
            let first = self.applied.next();
            let Some(skipped) = self.manifest.state().skip_at(first) else {
                let last = next.previous();
                return Ok(Some(IndexRange { first, last }));
            };
            let last = skipped.last.min(next.previous());
            let lost = LostEntries { range: IndexRange { first, last }, rows: None, bytes_max };
            self.emit(Replayed::Lost(lost), apply)?;
            self.applied = last;
        }
        Ok(None)
    }
}

fn lost_entry<F: StorageFile>(
    segment: &Segment<F>,
    location: EntryLocation,
) -> Result<LostEntries, LogError> {
    let range = IndexRange { first: location.index, last: location.index };
    Ok(LostEntries {
        range,
        rows: segment.rows_of_entries(range)?,
        bytes_max: location.bytes() as u64,
    })
}
