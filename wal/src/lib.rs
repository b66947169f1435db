//! Millpond's segmented, append-only write-ahead log.
//!
//! This crate is a part of Millpond's own programs, and may change in any release. Applications use `millpond-client`.
//!
//! The log stores opaque bytes and knows nothing of messages or async runtimes. One thread owns the [`Log`] and writes
//! inline. Other threads read through a [`LogReader`], or run the jobs that the log creates for sealing, snapshots,
//! preallocation, compaction and deletion. On a slow disk they can also [write entries](Log::begin_append).
//!
//! # Example
//!
//! A *record* is a timestamp, a kind and a body. Records that are appended together share one *entry* and one sync, and
//! after a crash they are either all there or all gone.
//!
//! ```
//! use std::convert::Infallible;
//!
//! use millpond_wal::storage::{DirStorage, Mapping};
//! use millpond_wal::{Log, Options, ReplayEnd, Replayed};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let directory = tempfile::tempdir()?;
//! let storage = DirStorage::open(directory.path(), Mapping::Off)?;
//! let options = Options { segment_bytes: 1 << 20, ..Options::default() };
//!
//! // Every run opens the log and replays it, also when it is new. Only then can it append.
//! let mut log = Log::open(storage.clone(), options.clone())?.log;
//! log.replay(|_, _| Ok::<_, Infallible>(()))?;
//!
//! let (timestamp, kind) = (1, 7);
//! let mut group = log.new_group();
//! group.push(timestamp, kind, &[b"first"]);
//! group.push(timestamp, kind, &[b"second"]);
//! log.append_durable(group)?; // Returns after the sync.
//!
//! // A clean shutdown calls `Log::close`. Without it, the files are as a crash leaves them.
//! drop(log);
//!
//! let mut log = Log::open(storage, options)?.log;
//! let mut places = Vec::new();
//! let end = log.replay(|step, _| {
//!     if let Replayed::Entry(entry) = step {
//!         places.extend(entry.records().map(|record| record.place));
//!     }
//!     Ok::<_, Infallible>(())
//! })?;
//! assert_eq!((end, places.len()), (ReplayEnd::Healthy, 2));
//!
//! // Any thread can read a record by its place.
//! assert_eq!(log.reader().record(places[1])?.body, "second");
//! log.close()?;
//! # Ok(())
//! # }
//! ```
//!
//! # Modules
//!
//! From the bottom up. Each imports only from those listed before it.
//! - [`storage`]: the file system interface, its real and simulated implementations, and aligned buffers.
//! - `format`: the bytes of segments, entries, records and the segment index.
//! - `manifest` and [`snapshot`]: the other two kinds of file.
//! - `read`: the catalog of segments, and its readers.
//! - `write`: preallocating, writing and sealing a segment file.
//! - `reclaim`: compacting and deleting segments.
//! - `recover`: scanning the files at startup, and distinguishing torn writes from corruption.
//! - `log`: the [`Log`] itself.
//! - `verify` and `rebuild`: the offline tools, and restoring a backup.

mod error;
mod format;
mod log;
mod manifest;
mod options;
pub mod planted;
mod read;
mod rebuild;
mod reclaim;
mod recover;
pub mod snapshot;
pub mod storage;
mod verify;
mod write;

pub use error::{IndexRange, JobError, LogError, OpenError, ReadError};
pub use format::entry::{Defect, EntryHeader, EntryKind, LogIndex, RecordId};
pub use format::payload::Payload;
pub use format::record::{Group, Record, RecordBytes, Records};
pub use format::segment::{Contents, SegmentDefect, SegmentId};
pub use format::segment_index::{Row, TopicSpan};
pub use log::{
    Appended, Log, LogStats, LostEntries, Opened, PENDING_SEALS_MAX, ReplayBase, ReplayEnd,
    ReplayEntry, ReplayError, ReplayRecord, Replayed, RowSink, SegmentInfo, Stage,
};
pub use log::{Capture, CaptureJob, CapturedBytes, CapturedPart, Export, Import, preview};
pub use log::{ENTRIES_IN_FLIGHT_MAX, WRITES_IN_FLIGHT_MAX, WriteDone, WriteJob};
pub use manifest::ReplicaState;
pub use manifest::durable_index::DurableIndexJob;
pub use options::Options;
pub use read::extent::{Extent, ExtentRead};
pub use read::part::{BodyPosition, Boundary};
pub use read::reader::LogReader;
pub use rebuild::cut::{cut_at, files_from};
pub use rebuild::{ExtendEnd, LaterSegment, Rebuild, captured_segments, set_store_id};
pub use reclaim::pack::{
    Eraser, Kept, PACKED_FILE_BYTES, PACKED_RECORD_BYTES, PackDone, PackJob, PackOutcome,
};
pub use reclaim::unlink::{Pace, UnlinkDone, UnlinkJob};
pub use recover::{CorruptEntries, FORMAT, LostSegment, RecoveryReport, TornManifest, TornTail};
pub use snapshot::size::SnapshotSize;
pub use snapshot::{ChunkId, Snapshot, SnapshotDone, SnapshotJob};
pub use storage::sim;
pub use verify::joins::{JoinCheck, JoinDefect, JoinPoint};
pub use verify::{
    DumpItem, Finding, FindingKind, Severity, VerifyReport, dump, has_open_end, is_replica,
    is_unused, replica_state, salvage_accept_loss, salvage_preview, store_id, verify,
};
pub use write::seal::{SealDone, SealJob};
pub use write::spare::{SpareDone, SpareJob, remove_spares};
