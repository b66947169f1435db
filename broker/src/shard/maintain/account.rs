//! Accounts for the disk space: how much is used now, how much will be used once maintenance has
//! caught up, and how much would be used without the history of finished messages.
//!
//! ```text
//! directory = segments + snapshots + spares + reserve + other
//! capacity  = segments + snapshots + spares + free space - the part of the reserve that is released
//! copy      = segments + the newest snapshot
//! ```
//!
//! The capacity is the space that the log's files may take. It changes only when something else
//! takes or frees space, so a reading stays valid while the log grows and shrinks. *Spare space* is
//! the part of the capacity that those files do not use. This module only calculates, and
//! `maintain/room.rs` acts on the results.

use millpond_protocol::call::LogSpace;
use millpond_wal::SnapshotSize;

/// The space that a copy needs beyond its files, for the new manifest and the file system's metadata.
pub const COPY_MARGIN_BYTES: u64 = 4 << 20;
/// When the history is shortened, up to one part in this many is freed beyond what is needed, so
/// that it does not have to be shortened again right away.
const MARGIN_DIVISOR: u64 = 8;

/// The lengths of the files in a data directory, in bytes.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct DirectorySizes {
    pub segments: u64,
    pub snapshots: u64,
    pub spares: u64,
    /// A copy of another member's log that is being received.
    pub incoming: u64,
    pub reserve: u64,
    pub other: u64,
}

/// One measurement of the data directory and its file system.
#[derive(Copy, Clone, Debug, Default)]
pub struct DiskReading {
    pub files: DirectorySizes,
    pub total_bytes: u64,
    /// `None` under a quota, and if the file system reports no size.
    pub free_bytes: Option<u64>,
    /// The size of the reserve, whether or not it is released.
    pub reserve_bytes: u64,
    /// The spare space below which publishes are refused. If the free space is unknown, this is an
    /// estimate of how much space is missing while they are refused.
    pub hard_bytes: u64,
    /// The spare space below which producers are slowed.
    pub soft_bytes: u64,
    /// The spare space below which the history is shortened.
    pub wanted_bytes: u64,
}

/// The bytes that compaction can free in some segments.
#[derive(Copy, Clone, Debug, Default)]
pub(in crate::shard) struct Savings {
    /// The bytes that compaction frees even if the history is kept.
    pub unused: u64,
    /// The additional bytes that compaction would free if the history were dropped.
    pub history: u64,
}

/// The figures from which the sizes of the log and of a copy are calculated.
#[derive(Debug)]
pub(in crate::shard) struct Account {
    pub log_bytes: u64,
    pub savings: Savings,
    /// The newest snapshot, and the one before it.
    pub snapshots: [SnapshotSize; 2],
    /// The size of the table pages that a snapshot would contain now, and the part of that which is
    /// history.
    pub page_bytes: u64,
    pub history_page_bytes: u64,
    pub preallocated_bytes: u64,
}

/// The size of some files.
#[derive(Copy, Clone, Debug)]
pub(in crate::shard) struct Size {
    /// Their size once two more snapshots are written and the segments are compacted.
    pub settled: u64,
    /// The part of `settled` that is needed only for the history.
    pub history: u64,
}

impl DirectorySizes {
    /// Counts a file in the log's directory.
    pub fn add_log_file(&mut self, name: &str, bytes: u64) {
        *match name.split('-').next() {
            Some("seg") => &mut self.segments,
            Some("snapshot") => &mut self.snapshots,
            Some("spare") => &mut self.spares,
            Some("incoming") => &mut self.incoming,
            _ => &mut self.other,
        } += bytes;
    }

    /// Returns the size of the files that maintenance creates and deletes.
    pub(in crate::shard) fn log_files(&self) -> u64 {
        self.segments + self.snapshots + self.spares
    }

    /// Fills in the parts of `space` that describe files other than the log's entries.
    /// `report_bytes` is the size of the results and stack traces.
    pub(in crate::shard) fn complete(&self, space: &mut LogSpace, report_bytes: u64) {
        space.result_bytes = self.snapshots.min(2 * report_bytes);
        space.snapshot_bytes = self.snapshots - space.result_bytes;
        // The log counts only the written part of its active segment.
        space.spare_bytes = (self.segments + self.spares).saturating_sub(space.log_bytes());
        space.reserve_bytes = self.reserve;
        space.other_bytes = self.other + self.incoming;
    }
}

impl DiskReading {
    /// Returns the size of the log's files at which no spare space is left. An incoming copy does
    /// not reduce the capacity, because the spare space is kept for it.
    pub(in crate::shard) fn capacity(&self) -> Option<u64> {
        let files = self.files.log_files() + self.files.incoming + self.files.reserve;
        Some((self.free_bytes?.saturating_add(files)).saturating_sub(self.reserve_bytes))
    }

    /// Returns the size up to which the log's files leave room for publishes. Under a quota the
    /// free space is unknown, and the result is valid only while publishes are being refused.
    pub(in crate::shard) fn room_for_publishes(&self) -> u64 {
        let capacity = self.capacity().unwrap_or(self.files.log_files());
        capacity.saturating_sub(self.hard_bytes)
    }

    /// Returns the capacity if nothing else were on the disk.
    pub(in crate::shard) fn capacity_alone(&self) -> u64 {
        let others = self.reserve_bytes.saturating_add(self.files.other);
        self.total_bytes.saturating_sub(others)
    }
}

impl Savings {
    /// Returns the savings of a segment whose size is `bytes` now, `settled` once compacted, and
    /// `bare` once compacted without the history.
    pub fn between(bytes: u64, settled: u64, bare: u64) -> Self {
        Self { unused: bytes.saturating_sub(settled), history: settled.saturating_sub(bare) }
    }

    pub fn plus(self, other: Self) -> Self {
        Self { unused: self.unused + other.unused, history: self.history + other.history }
    }
}

impl Account {
    /// Returns the size of the segments, snapshots and spares.
    pub fn files(&self) -> Size {
        let mut size = self.log_with(&self.snapshots);
        size.settled += self.preallocated_bytes;
        size
    }

    /// Returns the size of a copy for another member.
    pub fn copy(&self) -> Size {
        self.log_with(&self.snapshots[..1])
    }

    /// Returns the size of the state's snapshot chunks. Only the size of the pages is current, and
    /// the rest is taken from the newest snapshot.
    pub fn state_bytes(&self) -> u64 {
        let newest = self.snapshots[0];
        newest.live_bytes - newest.page_bytes + self.page_bytes
    }

    /// Returns the bytes that two more snapshots would free in the snapshots, and those that they would add.
    pub fn snapshot_change(&self) -> (u64, u64) {
        let now: u64 = self.snapshots.iter().map(|it| it.live_bytes).sum();
        let then = 2 * self.state_bytes();
        (now.saturating_sub(then), then.saturating_sub(now))
    }

    fn log_with(&self, snapshots: &[SnapshotSize]) -> Size {
        // Assume that dead chunks stay in their files. If a snapshot does free some, the next
        // account reflects that.
        let each =
            |it: &SnapshotSize| it.file_bytes.saturating_sub(it.live_bytes) + self.state_bytes();
        let segments = self.log_bytes.saturating_sub(self.savings.unused);
        Size {
            settled: segments + snapshots.iter().map(each).sum::<u64>(),
            history: self.savings.history + snapshots.len() as u64 * self.history_page_bytes,
        }
    }
}

impl Size {
    pub fn plus(self, other: Self) -> Self {
        Self { settled: self.settled + other.settled, history: self.history + other.history }
    }

    /// Returns the size to which a history of `history_bytes` must be limited for the files to fit
    /// into `room_bytes`, with a margin of up to `margin_bytes`. Returns `None` if the files fit
    /// anyway, or if they would not fit even without any history.
    pub fn history_limit(
        self,
        room_bytes: u64,
        history_bytes: u64,
        margin_bytes: u64,
    ) -> Option<u64> {
        let excess = self.settled.saturating_sub(room_bytes);
        if excess == 0 || excess > self.history {
            return None;
        }
        let kept =
            (self.history - excess).saturating_sub(margin_bytes.min(self.history / MARGIN_DIVISOR));
        Some((u128::from(history_bytes) * u128::from(kept) / u128::from(self.history)) as u64)
    }
}
