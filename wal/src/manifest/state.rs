//! The manifest's content: the changes that it records, and the state that results from applying them in order.
//!
//! These types are stored in postcard, so the order of their fields and variants must never change.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::error::IndexRange;
use crate::format::entry::LogIndex;
use crate::format::segment::{Contents, SegmentId, file_name};

/// One record of the manifest. Add new variants only at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// The first record of a file: the whole state so far.
    Base(State),
    /// A startup. It holds the new epoch, the final ends of the segments that were open, the open segments that were
    /// empty, and the snapshots that cannot be read.
    Started {
        epoch: u32,
        cut: Vec<(SegmentId, Cut)>,
        dropped: Vec<SegmentId>,
        lost_snapshots: Vec<u64>,
    },
    Began {
        id: SegmentId,
        uuid: [u8; 16],
        first: LogIndex,
        epoch: u32,
        file_bytes: u64,
    },
    Sealed {
        id: SegmentId,
        last: LogIndex,
        file_bytes: u64,
    },
    Removed {
        ids: Vec<SegmentId>,
    },
    /// Replaces a segment with a sparse copy that has padded entries. Only earlier releases have written it.
    Compacted {
        id: SegmentId,
        generation: u32,
        uuid: [u8; 16],
        last: LogIndex,
        file_bytes: u64,
    },
    Snapshot(SnapshotEntry),
    /// The entries from `from` on are void, and so are their confirmations. The segments that hold them are cut or
    /// dropped, and later entries have a higher epoch.
    Truncated {
        from: LogIndex,
        epoch: u32,
        cut: Vec<(SegmentId, Cut)>,
        dropped: Vec<SegmentId>,
    },
    /// The operator accepted the loss of these entries.
    Skipped(IndexRange),
    /// Makes the log a replica, or replaces its saved state.
    Replica(ReplicaState),
    /// The first record of a replica's file, in place of `Base`.
    ReplicaBase(State, ReplicaState),
    /// Like `Compacted`, but the new file also replaces the `merged` segments, which followed the segment `id`.
    Packed {
        id: SegmentId,
        generation: u32,
        uuid: [u8; 16],
        last: LogIndex,
        file_bytes: u64,
        merged: Vec<SegmentId>,
    },
}

/// The state that a replica keeps in its manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaState {
    /// The last entry that was known to be committed when this was saved.
    pub committed: LogIndex,
    /// The last entry that other replicas no longer need, so that its space may be reclaimed.
    pub purged: LogIndex,
    /// The caller's own state, such as its vote. The log does not interpret it.
    pub data: Vec<u8>,
}

/// The final end of the entries in an unsealed segment. Recovery ignores any bytes after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cut {
    pub last: LogIndex,
    pub entries_end: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotEntry {
    pub number: u64,
    pub index: LogIndex,
    pub digest: [u8; 16],
    /// All files that hold its chunks. The last is its own, which holds the chunk table.
    pub files: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SegmentEntry {
    pub generation: u32,
    pub uuid: [u8; 16],
    pub first: LogIndex,
    pub epoch: u32,
    pub contents: Contents,
    pub end: SegmentEnd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SegmentEnd {
    /// The segment is being written, or was when the broker stopped. The file had this length before the manifest
    /// listed it, so a shorter file has been truncated.
    Open {
        file_bytes: u64,
    },
    Cut(Cut),
    Sealed {
        last: LogIndex,
        file_bytes: u64,
    },
}

/// The result of applying all changes in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct State {
    pub store: [u8; 16],
    pub epoch: u32,
    pub next_segment: u64,
    pub segments: BTreeMap<SegmentId, SegmentEntry>,
    /// Oldest first, at most [`SNAPSHOTS_KEPT`].
    pub snapshots: Vec<SnapshotEntry>,
    pub skipped: Vec<IndexRange>,
    /// The highest index that any manifest record has confirmed.
    pub durable: LogIndex,
    /// Encoded separately from the rest of the state, because the stored encoding of `State` cannot
    /// gain a field.
    #[serde(skip)]
    pub replica: Option<ReplicaState>,
}

impl State {
    pub fn apply(&mut self, change: &Change, durable: LogIndex) {
        self.durable = self.durable.max(durable);
        match change {
            Change::Base(state) => *self = state.clone(),
            Change::Replica(replica) => self.replica = Some(replica.clone()),
            Change::ReplicaBase(state, replica) => {
                *self = state.clone();
                self.replica = Some(replica.clone());
            }
            Change::Started { epoch, cut, dropped, lost_snapshots } => {
                self.epoch = self.epoch.max(*epoch);
                self.end_segments(cut, dropped);
                self.snapshots.retain(|snapshot| !lost_snapshots.contains(&snapshot.number));
            }
            Change::Began { id, uuid, first, epoch, file_bytes } => {
                self.next_segment = self.next_segment.max(id.0 + 1);
                let entry = SegmentEntry {
                    generation: 0,
                    uuid: *uuid,
                    first: *first,
                    epoch: *epoch,
                    contents: Contents::Whole,
                    end: SegmentEnd::Open { file_bytes: *file_bytes },
                };
                self.segments.insert(*id, entry);
            }
            Change::Sealed { id, last, file_bytes } => {
                if let Some(entry) = self.segments.get_mut(id) {
                    entry.end = SegmentEnd::Sealed { last: *last, file_bytes: *file_bytes };
                }
            }
            Change::Removed { ids } => self.remove(ids),
            Change::Compacted { id, generation, uuid, last, file_bytes }
            | Change::Packed { id, generation, uuid, last, file_bytes, .. } => {
                if let Change::Packed { merged, .. } = change {
                    self.remove(merged);
                }
                if let Some(entry) = self.segments.get_mut(id) {
                    entry.generation = *generation;
                    entry.uuid = *uuid;
                    entry.contents = Contents::Sparse;
                    entry.end = SegmentEnd::Sealed { last: *last, file_bytes: *file_bytes };
                }
            }
            Change::Snapshot(entry) => {
                self.snapshots.push(entry.clone());
                let excess = self.snapshots.len().saturating_sub(SNAPSHOTS_KEPT);
                self.snapshots.drain(..excess);
                self.forget_skips();
            }
            Change::Truncated { from, epoch, cut, dropped } => {
                self.epoch = self.epoch.max(*epoch);
                self.durable = self.durable.min(from.previous());
                self.end_segments(cut, dropped);
            }
            Change::Skipped(range) => {
                self.skipped.push(*range);
                self.skipped.sort();
            }
        }
    }

    pub fn is_skipped(&self, index: LogIndex) -> bool {
        self.skip_at(index).is_some()
    }

    /// Returns the accepted loss that contains `index`.
    pub fn skip_at(&self, index: LogIndex) -> Option<IndexRange> {
        self.skipped.iter().find(|range| range.contains(index)).copied()
    }

    /// Returns the index up to which every retained snapshot covers the log. Returns `NONE` while
    /// there is only one snapshot, because the whole log would have to be replayed if that one were
    /// corrupt.
    pub fn covered(&self) -> LogIndex {
        match &self.snapshots[..] {
            [oldest, _, ..] => oldest.index,
            _ => LogIndex::NONE,
        }
    }

    pub fn file_name(&self, id: SegmentId) -> Option<String> {
        self.segments.get(&id).map(|entry| file_name(id, entry.generation))
    }

    fn end_segments(&mut self, cut: &[(SegmentId, Cut)], dropped: &[SegmentId]) {
        for (id, cut) in cut {
            if let Some(entry) = self.segments.get_mut(id) {
                entry.end = SegmentEnd::Cut(*cut);
            }
        }
        self.remove(dropped);
    }

    fn remove(&mut self, ids: &[SegmentId]) {
        for id in ids {
            self.segments.remove(id);
        }
    }

    /// Drops the accepted losses that the oldest retained snapshot covers, since they are never replayed again.
    fn forget_skips(&mut self) {
        let covered = self.covered();
        self.skipped.retain(|range| range.last > covered);
    }
}

/// The number of snapshot generations that are retained. With two, a corrupt newest snapshot loses nothing.
pub(crate) const SNAPSHOTS_KEPT: usize = 2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_snapshots_are_kept_and_both_must_cover() {
        let mut state = State::default();
        for number in 1..=3 {
            let index = LogIndex(number * 10);
            let files = vec![format!("file {number}")];
            let entry = SnapshotEntry { number, index, digest: [0; 16], files };
            state.apply(&Change::Snapshot(entry), index);
        }
        let numbers: Vec<u64> = state.snapshots.iter().map(|entry| entry.number).collect();
        assert_eq!((numbers, state.covered()), (vec![2, 3], LogIndex(20)));
    }
}
