//! Describes the log's segments and counters, for metrics and for decisions about reclaiming space.

use std::sync::Arc;

use super::{Log, bytes_of};
use crate::format::entry::LogIndex;
use crate::format::segment::{Contents, SegmentId};
use crate::format::segment_index::TopicSpan;
use crate::read::catalog::{Body, Segment};
use crate::read::retire::Shared;
use crate::storage::Storage;

/// Metrics of the log. Counters start at zero when it is opened. `log_bytes`, `segments` and `spares` are gauges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    pub entries: u64,
    pub records: u64,
    /// The number of durable entry writes.
    pub syncs: u64,
    pub appended_bytes: u64,
    /// The total size of the current segments.
    pub log_bytes: u64,
    pub segments: usize,
    pub spares: usize,
}

/// A description of one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    pub id: SegmentId,
    pub generation: u32,
    pub first: LogIndex,
    /// The last entry, or the index before `first` if the segment is empty.
    pub last: LogIndex,
    pub bytes: u64,
    pub stage: Stage,
    pub contents: Contents,
    /// Every retained snapshot covers the segment, so it may be compacted or removed.
    pub covered: bool,
    /// Compaction found corruption in the segment, so it cannot be compacted.
    pub damaged: bool,
    pub topics: Arc<[TopicSpan]>,
}

/// The lifecycle stage of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Open,
    Sealed,
    /// The file is missing, or unusable as a whole.
    Lost,
}

impl<S: Storage> Log<S> {
    /// Describes all segments in order. The topic spans of sealed segments are shared, not copied.
    pub fn segments(&self) -> Vec<SegmentInfo> {
        let covered = self.reclaimable();
        let info = |segment: &Shared<Segment<S::File>>| {
            let (stage, topics) = match &segment.body {
                Body::Open { open_index, .. } => (Stage::Open, open_index.read().spans().into()),
                Body::Sealed(sealed) => (Stage::Sealed, sealed.spans.clone()),
                Body::Lost { .. } => (Stage::Lost, Arc::default()),
            };
            SegmentInfo {
                id: segment.id,
                generation: segment.generation,
                first: segment.first,
                last: segment.last(),
                bytes: bytes_of(segment),
                stage,
                contents: segment.contents,
                damaged: self.corrupt_segments.contains(&segment.id),
                covered: stage != Stage::Open && segment.last() <= covered,
                topics,
            }
        };
        self.catalog.read().iter().map(info).collect()
    }

    /// Returns the bytes written so far to the segments that start after `index`.
    pub fn bytes_after(&self, index: LogIndex) -> u64 {
        let catalog = self.catalog.read();
        let from_end = catalog.iter().rev();
        let later = from_end.take_while(|segment| segment.first > index);
        later.map(|segment| bytes_of(segment)).sum()
    }

    /// Returns the size of the active segment and the spares, once all of them exist.
    pub fn preallocated_bytes(&self) -> u64 {
        (1 + self.options.spare_segments as u64) * self.options.segment_bytes
    }

    pub fn stats(&self) -> LogStats {
        let catalog = self.catalog.read();
        LogStats {
            log_bytes: catalog.iter().map(|segment| bytes_of(segment)).sum(),
            segments: catalog.iter().count(),
            spares: self.spares.len(),
            ..self.stats
        }
    }
}
