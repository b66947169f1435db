//! Appending entries to the active segment, and starting a new segment when it is full.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use xxhash_rust::xxh3::Xxh3;

use super::overlap::InFlight;
use super::{Log, PENDING_SEALS_MAX};
use crate::error::LogError;
use crate::format::entry::{EntryHeader, EntryKind, LogIndex};
use crate::format::record::{Group, RECORD_HEADER_BYTES, RecordHead, table_slot};
use crate::format::segment::{
    Contents, ENTRIES_START, Layout, SegmentHeader, SegmentId, derive_uuid,
};
use crate::format::segment_index::{EntryLocation, OpenIndex};
use crate::manifest::Change;
use crate::planted::{self, Bug};
use crate::read::catalog::{Body, Segment};
use crate::read::retire::Shared;
use crate::reclaim::unlink::Pace;
use crate::storage::{BLOCK_BYTES, Storage, StorageFile, create_empty, is_full};
use crate::write::prezero::Prezeroer;
use crate::write::seal::{PendingSeal, seal_bytes_max};

/// The segment that receives appends.
pub(super) struct Active<F> {
    pub segment: Shared<Segment<F>>,
    pub file: Arc<F>,
    /// The size at which the next segment starts. Only a segment's first entry may exceed it.
    pub bytes_max: u64,
    /// The file position after the durable entries.
    pub end: u64,
    pub in_flight: InFlight<F>,
    pub prezeroer: Prezeroer,
    pub entries: u64,
    pub records: u64,
    pub digest: Xxh3,
    pub last_crc: u32,
}

/// A durable entry. Its bytes are shared, so its records can be kept without copying.
#[derive(Clone, Debug)]
pub struct Appended {
    pub index: LogIndex,
    pub bytes: Bytes,
}

impl Appended {
    /// Returns the body of a record without copying it, or `None` if the entry has no such record.
    pub fn record_body(&self, record: u32) -> Option<Bytes> {
        let at = table_slot(&self.bytes, record)?;
        let head = RecordHead::decode(self.bytes.get(at..)?)?;
        let from = at + RECORD_HEADER_BYTES;
        let to = from + head.body_bytes();
        (to <= self.bytes.len()).then(|| self.bytes.slice(from..to))
    }
}

impl<S: Storage> Log<S> {
    /// Returns an empty group to fill and pass to [`append_durable`](Self::append_durable).
    pub fn new_group(&self) -> Group {
        Group::new(&self.pool)
    }

    /// Appends the group as one entry, and returns when it is durable.
    ///
    /// After [`LogError::Disk`] the log is poisoned and the process must stop. After [`LogError::DiskFull`] nothing was
    /// written, and the group is dropped.
    pub fn append_durable(&mut self, group: Group) -> Result<Appended, LogError> {
        self.check_writable()?;
        self.check_group(&group)?;
        let appended = self.append(EntryKind::Normal, group)?;
        self.last_normal = appended.index;
        Ok(appended)
    }

    /// Reserves disk space for the group, so that appending it next cannot fail with [`LogError::DiskFull`]. If this
    /// call fails with that error, nothing has changed and it can be retried.
    pub fn reserve_for(&mut self, group: &Group) -> Result<(), LogError> {
        self.check_writable()?;
        let disk_bytes = group.bytes().next_multiple_of(BLOCK_BYTES) as u64;
        self.ensure_capacity(disk_bytes, u64::from(group.records()))
    }

    /// Appends a commit marker, unless the last group is already confirmed.
    ///
    /// Call this when 10 ms have passed since a commit and nothing has followed it. Until an entry is confirmed,
    /// recovery cannot distinguish a torn write from an acknowledged entry that was corrupted later.
    pub fn write_commit_marker(&mut self) -> Result<(), LogError> {
        self.check_writable()?;
        if let Some(replica) = self.replica().filter(|_| self.needs_commit_marker()) {
            // A replica must not add an entry of its own. It writes a manifest record instead,
            // which also confirms the durable entries but uses no log index.
            let purged = replica.purged;
            let data = replica.data.clone();
            return self.save_marker(purged, data);
        }
        if self.needs_commit_marker() {
            let all_applied = self.applied == self.durable;
            let blank = self.new_group();
            let appended = self.append(EntryKind::Blank, blank)?;
            // A commit marker has nothing to apply.
            if all_applied {
                self.applied = appended.index;
            }
        }
        Ok(())
    }

    pub(super) fn check_group(&self, group: &Group) -> Result<(), LogError> {
        if group.is_empty() {
            return Err(LogError::EmptyGroup);
        }
        let bytes = group.bytes();
        let max = self.options.entry_bytes_max;
        if bytes > max {
            return Err(LogError::GroupTooLarge { bytes, max });
        }
        Ok(())
    }

    fn append(&mut self, kind: EntryKind, group: Group) -> Result<Appended, LogError> {
        assert!(self.replica().is_none(), "a replica writes no entry of its own");
        let disk_bytes = group.bytes().next_multiple_of(BLOCK_BYTES);
        self.ensure_capacity(disk_bytes as u64, u64::from(group.records()))?;
        let finished = group.finish(EntryHeader { kind, ..self.next_placement() });
        debug_assert_eq!(finished.buf.len(), disk_bytes);
        self.write_entries(&finished.buf, &[(finished.header, finished.crc)])?;
        Ok(Appended { index: self.durable, bytes: finished.buf.freeze() })
    }

    /// Returns a header for the next entry, in which only the fields that place it in this log are set. There must be
    /// an active segment.
    pub(super) fn next_placement(&self) -> EntryHeader {
        let active = self.active.as_ref().expect("ensure_capacity started a segment");
        EntryHeader {
            kind: EntryKind::Normal,
            index: self.durable.next(),
            term: 0,
            segment: active.segment.uuid,
            epoch: self.recovery_epoch(),
            previous_crc: active.last_crc,
            durable: self.durable,
            stamp: 0,
            records: 0,
            payload_bytes: 0,
            payload_crc: 0,
            position: active.end,
        }
    }

    /// Makes consecutive entries durable with one write. `headers` has the header of each entry in `bytes`, and its CRC.
    pub(super) fn write_entries(
        &mut self,
        bytes: &[u8],
        headers: &[(EntryHeader, u32)],
    ) -> Result<(), LogError> {
        let first = self.durable.next();
        let active = self.active.as_mut().expect("ensure_capacity started a segment");
        let mut written = if planted::is(Bug::AckBeforeSync) && first.0.is_multiple_of(16) {
            active.file.write_at(active.end, bytes)
        } else {
            active.prezeroer.write(&*active.file, active.end, bytes, &self.pool)
        };
        if written.is_err() && planted::is(Bug::RetryFailedSync) {
            written = active.file.sync_data();
        }
        if let Err(source) = written {
            let name = active.segment.name.clone();
            return Err(self.poison_io("append to", &name, source));
        }
        self.confirmed = self.durable;
        for (header, crc) in headers {
            active.add_entry(header, *crc);
            self.durable = header.index;
            self.stats.entries += 1;
            self.stats.records += u64::from(header.records);
        }
        self.stats.syncs += 1;
        self.stats.appended_bytes += bytes.len() as u64;
        Ok(())
    }

    /// Ensures that there is an active segment with space for the entry and, later, for the segment index.
    pub(super) fn ensure_capacity(
        &mut self,
        disk_bytes: u64,
        records: u64,
    ) -> Result<(), LogError> {
        assert!(!self.has_writes_in_flight(), "an inline write waits for those in flight");
        if let Some(active) = &self.active
            && active.entries > 0
            && !active.has_capacity(disk_bytes, 1, records)
        {
            self.finish_active();
        }
        if self.active.is_none() {
            self.seal_pending(PENDING_SEALS_MAX)?;
            let needed = ENTRIES_START + disk_bytes + seal_bytes_max(records, 1, records);
            let mut bytes = needed.max(self.options.segment_bytes);
            // If the disk is full, the first append after a restart may use a smaller segment. The
            // previous startup may have used the last spare, and sealing that segment freed
            // slightly less than a whole segment's space.
            let is_start = self.stats.entries == 0 && self.durable > LogIndex::NONE;
            while let Err(error) = self.begin_segment(bytes) {
                if !matches!(error, LogError::DiskFull) || self.stats.entries > 0 {
                    return Err(error);
                }
                // No background job is running yet, so delete the files that the previous run left behind here.
                if let Some(job) = self.unlink_job(Pace::AtOnce) {
                    let done = job.run();
                    self.install_unlinked(done);
                    continue;
                }
                if !is_start || bytes == needed {
                    return Err(error);
                }
                bytes = needed.max(bytes / 2);
            }
        }
        Ok(())
    }

    pub(super) fn finish_active(&mut self) {
        assert!(!self.has_writes_in_flight(), "a segment ends after its writes");
        if self.active.as_ref().is_some_and(|active| active.entries == 0) {
            return;
        }
        let Some(active) = self.active.take() else {
            return;
        };
        self.predecessor = (active.segment.uuid, active.last_crc);
        self.pending_seals.push_back(PendingSeal {
            last: self.durable,
            entries_end: active.end,
            records: active.records,
            digest: active.digest.digest128().to_le_bytes(),
            last_crc: active.last_crc,
            segment: active.segment,
            written: Default::default(),
        });
    }

    fn begin_segment(&mut self, bytes: u64) -> Result<(), LogError> {
        let state = self.manifest.state();
        let id = SegmentId(state.next_segment);
        let epoch = state.epoch;
        let first = self.durable.next();
        let seed = u128::from_le_bytes(state.store) ^ u128::from_le_bytes(self.options.writer_id);
        let header = SegmentHeader {
            store: state.store,
            uuid: derive_uuid(seed.to_le_bytes(), id, 0, epoch),
            id,
            generation: 0,
            first,
            epoch,
            contents: Contents::Whole,
            layout: Layout::Entries,
            predecessor: self.predecessor.0,
            predecessor_crc: self.predecessor.1,
        };
        let name = header.file_name();
        let file = self.new_segment_file(&name, bytes)?;
        let mut block = self.pool.take(BLOCK_BYTES);
        block.extend_from_slice(&header.encode());
        let written =
            file.write_durable_at(0, &block).and_then(|()| file.sync_data()).and_then(|()| {
                if planted::is(Bug::NoDirectorySync) { Ok(()) } else { self.storage.sync_dir() }
            });
        let length = written.and_then(|()| file.len());
        let file_bytes = length.map_err(|source| self.poison_io("create", &name, source))?;
        self.change(Change::Began { id, uuid: header.uuid, first, epoch, file_bytes })?;
        let file = Arc::new(file);
        let body = Body::Open {
            file: file.clone(),
            open_index: RwLock::new(OpenIndex::default()),
            readahead: Default::default(),
        };
        let segment = self.retirement.track(Segment {
            id,
            generation: 0,
            uuid: header.uuid,
            epoch,
            first,
            contents: Contents::Whole,
            name,
            body,
        });
        self.catalog.write().put(segment.clone());
        let bytes_max = bytes.max(file_bytes.min(self.options.segment_bytes));
        self.active = Some(Active {
            segment,
            file,
            bytes_max,
            end: ENTRIES_START,
            in_flight: InFlight::default(),
            prezeroer: Prezeroer::new(ENTRIES_START, bytes_max),
            entries: 0,
            records: 0,
            digest: Xxh3::new(),
            last_crc: self.predecessor.1,
        });
        Ok(())
    }

    /// Returns the file for a new segment: a spare if one is large enough, otherwise a new file. If the disk is full,
    /// nothing changes.
    fn new_segment_file(&mut self, name: &str, bytes: u64) -> Result<S::File, LogError> {
        let fits = self.spares.front().is_some_and(|spare| spare.bytes >= bytes);
        let spare = if fits && self.may_take_spare() { self.spares.pop_front() } else { None };
        let file = match spare {
            Some(spare) => {
                let renamed = self.storage.rename(&spare.name(), name);
                renamed.and_then(|()| self.storage.open(name))
            }
            None => create_empty(&self.storage, name),
        };
        let reserved = file.and_then(|file| {
            // Preallocate a spare too, because it may be sparse if the data directory was copied.
            file.preallocate(bytes)?;
            Ok(file)
        });
        reserved.map_err(|source| {
            if !is_full(source.kind()) {
                return self.poison_io("create", name, source);
            }
            self.unlink(name);
            LogError::DiskFull
        })
    }

    /// Returns whether a spare may be used now. The last one is kept for the first append after a
    /// restart, which must succeed even on a full disk.
    fn may_take_spare(&self) -> bool {
        self.spares.len() > 1 || self.stats.entries == 0
    }
}

impl<F> Active<F> {
    pub fn add_entry(&mut self, header: &EntryHeader, crc: u32) {
        let Body::Open { open_index, .. } = &self.segment.body else {
            unreachable!("the active segment is open");
        };
        open_index.write().locations.push(EntryLocation {
            index: header.index,
            block: (self.end / BLOCK_BYTES as u64) as u32,
            blocks: (header.disk_bytes() / BLOCK_BYTES) as u32,
        });
        self.digest.update(&header.encode().0);
        self.end += header.disk_bytes() as u64;
        self.entries += 1;
        self.records += u64::from(header.records);
        self.last_crc = crc;
    }

    /// Returns whether more entries of this total size fit, and still leave space for sealing.
    pub fn has_capacity(&self, disk_bytes: u64, entries: u64, records: u64) -> bool {
        self.end + disk_bytes + self.seal_bytes_max(entries, records) <= self.bytes_max
    }

    /// Returns the space that sealing needs in the worst case, where each record of the further entries adds a row for
    /// a new topic.
    fn seal_bytes_max(&self, entries: u64, records: u64) -> u64 {
        let Body::Open { open_index, .. } = &self.segment.body else {
            return 0;
        };
        let open_index = open_index.read();
        let topics = open_index.topics.len() as u64;
        let rows = open_index.rows as u64;
        seal_bytes_max(topics + records, self.entries + entries, rows + records)
    }
}
