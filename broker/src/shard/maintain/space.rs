//! Tracks what is live in each segment, and decides which segments are worth packing.
//!
//! Two rules bound both the space and the writes:
//!
//! - A segment is *shrunk* when that halves its size, so the work item writes no more than it
//!   frees. The scan's estimate only triggers the work item, which measures exactly and writes
//!   nothing if the estimate was too low.
//! - At least four small adjacent segments are *merged* when none is larger than the others
//!   together. Each merge therefore moves a byte into a file of at least twice the size, which can
//!   happen at most log2(largest / smallest) times.

use std::collections::BTreeMap;

use millpond_protocol::call::LogSpace;
use millpond_wal::storage::BLOCK_BYTES;
use millpond_wal::{LogStats, PACKED_FILE_BYTES, PackOutcome, SegmentId, SegmentInfo};

use crate::shard::maintain::account::Savings;

/// After this many microseconds, a segment in which anything has died is measured exactly, whatever
/// the estimate says. The estimate uses averages, so it misses a few large messages that die among
/// many small ones. The time doubles with each measurement that finds too little to free.
const REMEASURE_US: u64 = 3_600_000_000;
const MERGED_SEGMENTS_MIN: usize = 4;
const MERGED_SEGMENTS_MAX: usize = 64;
/// A merge combines up to half a segment's size, or up to this many bytes if that is more.
const MERGED_BYTES_MIN: u64 = 512 << 10;
/// The maximum number of live index rows in a merge, or in a measurement that is triggered by time
/// and not by the estimate. A work item needs about 300 bytes of memory for each row.
const MERGED_ROWS_MAX: u64 = 65_536;

/// An estimate of the live part of a segment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Live {
    pub bodies: u64,
    /// Records that hold a failure history.
    pub records: u64,
    pub unfinished_bytes: u64,
    pub retained_bytes: u64,
    pub failed_bytes: u64,
    /// The part of `bodies` and of `retained_bytes` that only the history keeps.
    pub history_bodies: u64,
    pub history_bytes: u64,
    /// The headers and the index of the bodies.
    pub overhead_bytes: u64,
    /// The part of the estimate that does not depend on averages: the overhead, and the topics
    /// whose messages in this segment are all live.
    pub certain_bytes: u64,
}

/// The covered segments, as of their last scan.
#[derive(Debug, Default)]
pub(super) struct Space {
    segments: BTreeMap<SegmentId, Tracked>,
    /// The bytes that compaction has written since startup.
    pub compacted_bytes: u64,
}

#[derive(Debug)]
struct Tracked {
    bytes: u64,
    rows: u64,
    live: Live,
    /// The segment is neither about to be removed or shrunk, nor corrupt.
    is_mergeable: bool,
    is_corrupt: bool,
    /// The number of live items at the last measurement. Before any measurement, the number of
    /// items that the segment may originally have had.
    count_before: u64,
    /// The time of that measurement, or else of the first scan.
    since_us: u64,
    remeasure_us: u64,
    measured: Option<Measured>,
}

/// The exact packed size of a segment, and the estimate at that time.
#[derive(Clone, Copy, Debug)]
struct Measured {
    bytes: u64,
    estimate: u64,
}

impl Live {
    /// Returns the number of live items, which is 0 exactly if the segment is not needed.
    pub fn count(&self) -> u64 {
        self.bodies + self.records
    }

    pub fn bytes(&self) -> u64 {
        self.unfinished_bytes + self.retained_bytes + self.failed_bytes + self.overhead_bytes
    }

    /// Returns what removing or shrinking a segment of this size would free, now and without the history.
    pub fn savings(&self, segment_bytes: u64) -> Savings {
        let size = |live: &Self| live.shrunk_bytes(segment_bytes);
        Savings::between(segment_bytes, size(self), size(&self.without_history()))
    }

    fn file_bytes(&self) -> u64 {
        PACKED_FILE_BYTES + self.bytes().next_multiple_of(BLOCK_BYTES as u64)
    }

    /// Returns the size that a segment would have after it is removed or shrunk, or its current
    /// size if neither applies.
    fn shrunk_bytes(&self, segment_bytes: u64) -> u64 {
        match self.file_bytes() {
            _ if self.count() == 0 => 0,
            bytes if bytes <= shrunk_bytes_max(segment_bytes) => bytes.min(segment_bytes),
            _ => segment_bytes,
        }
    }

    fn without_history(&self) -> Self {
        let bodies = self.bodies - self.history_bodies;
        Self {
            bodies,
            retained_bytes: self.retained_bytes - self.history_bytes,
            overhead_bytes: self.overhead_bytes / self.bodies.max(1) * bodies,
            ..*self
        }
    }
}

impl Space {
    /// Notes the result of a scan. Returns whether a work item should try to shrink the segment.
    pub fn observe(&mut self, segment: &SegmentInfo, live: Live, clock_us: u64) -> bool {
        let tracked = self.segments.entry(segment.id).or_insert_with(|| Tracked {
            bytes: segment.bytes,
            rows: 0,
            live,
            is_mergeable: false,
            is_corrupt: false,
            count_before: offsets_in(segment) + live.records,
            since_us: clock_us,
            remeasure_us: REMEASURE_US,
            measured: None,
        });
        tracked.bytes = segment.bytes;
        tracked.live = live;
        tracked.rows = segment.topics.iter().map(|span| u64::from(span.rows)).sum();
        let may_halve = tracked.may_halve(clock_us);
        tracked.is_mergeable = !may_halve && live.count() > 0 && !segment.damaged;
        tracked.is_corrupt = segment.damaged;
        may_halve
    }

    pub fn forget(&mut self, ids: &[SegmentId]) {
        for id in ids {
            self.segments.remove(id);
        }
    }

    /// Notes the outcome of a work item. If `live` is `None`, it has merged `sources`. Otherwise it
    /// has tried to shrink a single segment, for which `live` was the estimate.
    pub fn note_packed(
        &mut self,
        sources: &[SegmentId],
        live: Option<Live>,
        outcome: PackOutcome,
        clock_us: u64,
    ) {
        let (bytes, is_written) = match outcome {
            PackOutcome::Packed { bytes } => (bytes, true),
            // A survey for erasure writes nothing, so the measurements still hold.
            PackOutcome::TooLarge { .. } if live.is_none() => return,
            PackOutcome::TooLarge { bytes } => (bytes, false),
            PackOutcome::Corrupt(id, _) => return self.forget(&[id]),
            PackOutcome::Unchanged { .. } | PackOutcome::TooManyRows => return,
        };
        if is_written {
            self.compacted_bytes += bytes;
        }
        let Some((tracked, live)) = self.segments.get_mut(&sources[0]).zip(live) else {
            return self.forget(sources);
        };
        if is_written {
            (tracked.bytes, tracked.remeasure_us) = (bytes, REMEASURE_US)
        } else {
            tracked.remeasure_us = tracked.remeasure_us.saturating_mul(2)
        }
        let estimate = live.bytes();
        tracked.measured = Some(Measured { bytes, estimate });
        tracked.count_before = live.count();
        tracked.since_us = clock_us;
    }

    /// Returns the oldest run of adjacent segments that is worth merging.
    pub fn next_merge<'a>(
        &self,
        segments: &'a [SegmentInfo],
        segment_bytes: u64,
    ) -> Option<&'a [SegmentInfo]> {
        let bytes_max = (segment_bytes / 2).max(MERGED_BYTES_MIN);
        let sizes = segments.iter().map(|segment| {
            let tracked = self.segments.get(&segment.id)?;
            (tracked.is_mergeable && segment.covered).then_some((segment.bytes, tracked.rows))
        });
        let sizes: Vec<_> = sizes.collect();
        (0..sizes.len()).find_map(|from| {
            let count = merge_length(&sizes[from..], bytes_max)?;
            Some(&segments[from..from + count])
        })
    }

    /// Returns what removing and shrinking the covered segments can free.
    pub fn savings(&self) -> Savings {
        self.segments.values().map(Tracked::savings).fold(Savings::default(), Savings::plus)
    }

    /// Breaks the size of the log down by the reason for which the bytes are kept.
    pub fn report(&self, stats: &LogStats) -> LogSpace {
        let mut space = LogSpace::default();
        let mut covered = 0;
        for tracked in self.segments.values() {
            let needed = tracked.needed_bytes();
            let live = tracked.live;
            let total = live.bytes() - live.overhead_bytes;
            let share = |part: u64| {
                let share = u128::from(needed) * u128::from(part) / u128::from(total.max(1));
                share as u64
            };
            let unfinished = share(live.unfinished_bytes);
            let finished = share(live.unfinished_bytes + live.retained_bytes) - unfinished;
            space.unfinished_bytes += unfinished;
            space.retained_bytes += finished;
            space.failed_bytes += needed - unfinished - finished;
            space.unused_bytes += tracked.bytes - needed;
            covered += tracked.bytes;
        }
        space.recent_bytes = stats.log_bytes.saturating_sub(covered);
        space.appended_bytes = stats.appended_bytes;
        space.compacted_bytes = self.compacted_bytes;
        space
    }
}

impl Tracked {
    fn may_halve(&self, clock_us: u64) -> bool {
        let bytes_max = shrunk_bytes_max(self.bytes);
        // After a measurement, the estimate must halve again before it triggers another.
        let is_news = |before: Measured| 2 * self.live.bytes() <= before.estimate;
        let is_likely = self.live.file_bytes() <= bytes_max && self.measured.is_none_or(is_news);
        let is_possible = self.live.count() < self.count_before
            && bytes_max >= PACKED_FILE_BYTES + self.live.certain_bytes.max(BLOCK_BYTES as u64)
            && self.rows.min(self.live.bodies) <= MERGED_ROWS_MAX
            && clock_us >= self.since_us.saturating_add(self.remeasure_us);
        is_likely || is_possible
    }

    fn savings(&self) -> Savings {
        let size = |live: &Live| {
            if self.is_corrupt && live.count() > 0 {
                self.bytes
            } else {
                live.shrunk_bytes(self.bytes)
            }
        };
        // A measurement may have shown that the estimate is too low.
        let settled = if self.is_mergeable { self.bytes } else { size(&self.live) };
        let bare = match self.live.history_bodies {
            0 => settled,
            _ => size(&self.live.without_history()),
        };
        Savings::between(self.bytes, settled, bare)
    }

    fn needed_bytes(&self) -> u64 {
        let needed = match self.measured {
            _ if self.live.count() == 0 => 0,
            Some(measured) if self.live.count() >= self.count_before => measured.bytes,
            _ => self.live.file_bytes(),
        };
        needed.min(self.bytes)
    }
}

/// Returns the largest file that is worth writing in place of one of `bytes`. That is half its
/// size, apart from the fixed overhead of every file.
pub(super) fn shrunk_bytes_max(bytes: u64) -> u64 {
    PACKED_FILE_BYTES + bytes.saturating_sub(PACKED_FILE_BYTES) / 2
}

/// Returns the number of offsets within a segment's spans. A compacted segment lacks some of them.
fn offsets_in(segment: &SegmentInfo) -> u64 {
    let spans = segment.topics.iter();
    spans.map(|span| span.end_offset - span.first_offset).sum()
}

/// Returns how many segments to merge from the start of `sizes`, or `None` if no merge is
/// worthwhile there. `sizes` has the bytes and rows of each segment, or `None` for one that cannot
/// be merged.
fn merge_length(sizes: &[Option<(u64, u64)>], bytes_max: u64) -> Option<usize> {
    let mut total = 0;
    let mut total_rows = 0;
    let mut largest = 0;
    let mut longest = None;
    let sizes = sizes.iter().map_while(|size| *size);
    for (count, (bytes, rows)) in (1..=MERGED_SEGMENTS_MAX).zip(sizes) {
        total += bytes;
        total_rows += rows;
        largest = largest.max(bytes);
        if total > bytes_max || total_rows > MERGED_ROWS_MAX {
            break;
        }
        if count >= MERGED_SEGMENTS_MIN && 2 * largest <= total {
            longest = Some(count);
        }
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_keeps_few_files_and_rewrites_each_byte_only_a_few_times() {
        const BYTES_MAX: u64 = 1 << 10;
        for spread in [1, 7, 100] {
            let mut files = Vec::new();
            let mut added = 0;
            let mut written = 0;
            for nth in 0..2_000 {
                let bytes = 1 + nth * nth % spread;
                files.push(Some((bytes, 0)));
                added += bytes;
                let next = |files: &[_]| {
                    let mut starts = files.len().saturating_sub(MERGED_SEGMENTS_MAX)..files.len();
                    starts.find_map(|at| Some(at..at + merge_length(&files[at..], BYTES_MAX)?))
                };
                while let Some(run) = next(&files) {
                    let bytes: u64 = files.drain(run.clone()).flatten().map(|it| it.0).sum();
                    files.insert(run.start, Some((bytes, 0)));
                    written += bytes;
                }
            }
            let files_max = 12 + 4 * added / BYTES_MAX;
            assert!(files.len() as u64 <= files_max, "{files:?}");
            assert!(written <= 10 * added, "{written} for {added}");
        }
    }

    #[test]
    fn a_merge_stops_at_its_limits_and_at_a_segment_that_cannot_take_part() {
        let small = Some((10, 1));
        assert_eq!(merge_length(&[small; 3], 1_000), None);
        assert_eq!(merge_length(&[small; 9], 59), Some(5));
        assert_eq!(merge_length(&[small; 99], 1_000), Some(MERGED_SEGMENTS_MAX));
        assert_eq!(merge_length(&[small, small, None, small, small], 99), None);
        assert_eq!(merge_length(&[Some((10, 16_000)); 9], 99), Some(4));
        let large = Some((31, 1));
        assert_eq!(merge_length(&[large, small, small, small], 99), None);
    }
}
