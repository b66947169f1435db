//! The manifest: the durable list of the log's segments and snapshots.
//!
//! The file `manifest` is a sequence of records, each holding one [`Change`]. Applying them in order gives the
//! [`State`]. With it, recovery detects a missing segment, an epoch is raised before anything is written in it, and a
//! truncation, a compaction or an accepted loss is one atomic step.
//!
//! ```text
//! each record starts on a block boundary:
//!  0 magic "MPMF"  4 crc u32  8 payload bytes u32  12 version u16  14 zero u16  16 sequence u64
//! 24 durable index u64  32 previous record's crc u32  36 zero u32   40 payload (postcard), zeros
//! ```
//!
//! Invariants:
//! - Only one record is in flight at a time. Invalid bytes at the end are therefore a torn write, and invalid bytes
//!   before a valid record are corruption.
//! - Sequence numbers ascend by one, and `epoch` never decreases.
//! - The file is preallocated, so startup needs no new space. When it is nearly full, a new file that starts with the
//!   whole state replaces it by a rename.
//!
//! This module never opens the files that the manifest lists.

pub(crate) mod durable_index;
mod state;

use std::io;

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

pub use self::state::ReplicaState;
pub(crate) use self::state::{Change, Cut, SegmentEnd, SegmentEntry, SnapshotEntry, State};
use crate::error::OpenError;
use crate::format::entry::LogIndex;
use crate::planted::{self, Bug};
use crate::storage::buffer::BufferPool;
use crate::storage::{BLOCK_BYTES, Storage, StorageFile, is_full, is_zero};

/// The open manifest.
pub(crate) struct Manifest<S: Storage> {
    storage: S,
    file: S::File,
    pool: BufferPool,
    bytes_max: u64,
    end: u64,
    sequence: u64,
    previous_crc: u32,
    state: State,
    torn: Option<ByteRange>,
}

/// A range of unexpected nonzero bytes in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ByteRange {
    pub position: u64,
    pub bytes: u64,
}

/// A write to the manifest failed. The record may or may not be on disk.
#[derive(Debug)]
pub(crate) struct ManifestError(pub io::Error);

impl<S: Storage> Manifest<S> {
    /// Creates the manifest of a new log.
    pub fn create(
        storage: S,
        pool: BufferPool,
        bytes_max: u64,
        store: [u8; 16],
    ) -> io::Result<Self> {
        let state = State { store, next_segment: 1, ..State::default() };
        Self::write_base(storage, pool, bytes_max, state, 0)
    }

    /// Opens and parses the manifest. A torn last record is treated as never written.
    pub fn read(storage: S, pool: BufferPool, bytes_max: u64) -> Result<Self, OpenError> {
        let io = |source| OpenError::Io { what: "read", file: NAME.into(), source };
        let file = storage.open(NAME).map_err(|source| match source.kind() {
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
                OpenError::ReadOnlyFolder(source)
            }
            _ => io(source),
        })?;
        // Sync first, so that the records read here survive the next power loss.
        file.sync_data().map_err(io)?;
        let bytes = read_all(&file).map_err(io)?;
        let parsed = parse(&bytes)?;
        Ok(Manifest {
            storage,
            file,
            pool,
            bytes_max,
            end: parsed.end,
            sequence: parsed.sequence,
            previous_crc: parsed.crc,
            state: parsed.state,
            torn: parsed.torn,
        })
    }

    /// Returns the bytes after the last valid record, which are presumed to be a torn write.
    pub fn torn(&self) -> Option<ByteRange> {
        self.torn
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// Appends a change and returns when it is durable.
    pub fn append(&mut self, change: Change, durable: LogIndex) -> Result<(), ManifestError> {
        if self.end + RESERVE_BYTES > self.bytes_max {
            self.renew()?;
        }
        let bytes = encode(&self.pool, &change, self.sequence + 1, durable, self.previous_crc);
        let written = if planted::is(Bug::ManifestNotSynced) {
            self.file.write_at(self.end, &bytes.0)
        } else {
            self.file.write_durable_at(self.end, &bytes.0)
        };
        written.map_err(ManifestError)?;
        self.end += bytes.0.len() as u64;
        self.sequence += 1;
        self.previous_crc = bytes.1;
        self.state.apply(&change, durable);
        Ok(())
    }

    /// Returns whether there is room for an optional change, such as a commit marker. On a full
    /// disk, the last eighth of the file is kept for the changes that must be written.
    pub fn has_spare_room(&mut self) -> Result<bool, ManifestError> {
        let is_short = |own: &Self| own.end + RESERVE_BYTES + own.bytes_max / 8 > own.bytes_max;
        if is_short(self) {
            self.renew()?;
        }
        Ok(!is_short(self))
    }

    /// Rewrites the state into a new file. If the disk is full, the old file stays in use and grows past its limit.
    fn renew(&mut self) -> Result<(), ManifestError> {
        let storage = self.storage.clone();
        let pool = self.pool.clone();
        let state = self.state.clone();
        match Self::write_base(storage, pool, self.bytes_max, state, self.sequence) {
            Ok(new) => *self = new,
            Err(error) if is_full(error.kind()) => {}
            Err(error) => return Err(ManifestError(error)),
        }
        Ok(())
    }

    /// Replaces the manifest with a new file whose only record holds `state`.
    pub fn write_base(
        storage: S,
        pool: BufferPool,
        bytes_max: u64,
        state: State,
        sequence: u64,
    ) -> io::Result<Self> {
        match storage.remove(NEW_NAME) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = storage.create(NEW_NAME)?;
        let durable = state.durable;
        let change = match state.replica.clone() {
            Some(replica) => Change::ReplicaBase(state.clone(), replica),
            None => Change::Base(state.clone()),
        };
        let (bytes, crc) = encode(&pool, &change, sequence + 1, durable, 0);
        // Leave space for changes after a large state, or every change would trigger another rewrite.
        let bytes_max = bytes_max.max(2 * bytes.len() as u64 + MANIFEST_BYTES_MIN);
        file.preallocate(bytes_max)?;
        file.write_durable_at(0, &bytes)?;
        file.sync_data()?;
        // From here on, do not report any error as a full disk. The caller would keep using the old file, which may be
        // gone.
        storage.rename(NEW_NAME, NAME).map_err(io::Error::other)?;
        storage.sync_dir().map_err(io::Error::other)?;
        let end = bytes.len() as u64;
        let sequence = sequence + 1;
        Ok(Manifest {
            storage,
            file,
            pool,
            bytes_max,
            end,
            sequence,
            previous_crc: crc,
            state,
            torn: None,
        })
    }
}

/// Parses the manifest without opening it for writing. The offline tools use this.
pub(crate) fn read_state(storage: &impl Storage) -> Result<ParsedManifest, OpenError> {
    let io = |source| OpenError::Io { what: "read", file: NAME.into(), source };
    let file = storage.open_read(NAME).map_err(io)?;
    let bytes = read_all(&file).map_err(io)?;
    parse(&bytes)
}

pub(crate) struct ParsedManifest {
    pub state: State,
    /// Nonzero bytes after the last valid record.
    pub torn: Option<ByteRange>,
    /// Nonzero bytes in the padding of a valid record.
    pub dirty_padding: Option<ByteRange>,
    end: u64,
    sequence: u64,
    crc: u32,
}

fn parse(bytes: &[u8]) -> Result<ParsedManifest, OpenError> {
    let mut parsed = ParsedManifest {
        state: State::default(),
        torn: None,
        dirty_padding: None,
        end: 0,
        sequence: 0,
        crc: 0,
    };
    while let Some(record) = decode(tail(bytes, parsed.end))? {
        // The first record of a file may have any sequence number.
        let first =
            parsed.end == 0 && matches!(record.change, Change::Base(_) | Change::ReplicaBase(..));
        if !first && (record.sequence != parsed.sequence + 1 || record.previous_crc != parsed.crc) {
            break;
        }
        parsed.state.apply(&record.change, record.durable);
        parsed.sequence = record.sequence;
        parsed.crc = record.crc;
        let from = parsed.end + record.used_bytes;
        let end = parsed.end + record.bytes;
        let padding = bytes.get(from as usize..end as usize).unwrap_or_default();
        parsed.dirty_padding = parsed.dirty_padding.or(nonzero(padding, from));
        parsed.end = end;
    }
    check_no_hole(bytes, &parsed)?;
    if parsed.sequence == 0 {
        return Err(OpenError::ManifestDamaged { at: 0 });
    }
    parsed.torn = nonzero(tail(bytes, parsed.end), parsed.end);
    Ok(parsed)
}

/// Returns the bytes after `end`. There are none if the file was truncated in its last record's padding.
fn tail(bytes: &[u8], end: u64) -> &[u8] {
    bytes.get(end as usize..).unwrap_or_default()
}

/// Returns the range from the first nonzero byte to the last.
fn nonzero(bytes: &[u8], position: u64) -> Option<ByteRange> {
    if is_zero(bytes) {
        return None;
    }
    let first = bytes.iter().position(|&byte| byte != 0)?;
    let last = bytes.iter().rposition(|&byte| byte != 0)?;
    Some(ByteRange { position: position + first as u64, bytes: (last - first + 1) as u64 })
}

/// Fails if a valid newer record follows the invalid bytes. Those bytes were then once a complete record, so they are
/// corrupt and not torn.
fn check_no_hole(bytes: &[u8], parsed: &ParsedManifest) -> Result<(), OpenError> {
    let tail = tail(bytes, parsed.end);
    for at in (0..tail.len()).step_by(BLOCK_BYTES) {
        if let Ok(Some(record)) = decode(&tail[at..])
            && record.sequence > parsed.sequence
        {
            return Err(OpenError::ManifestDamaged { at: parsed.end });
        }
    }
    Ok(())
}

struct DecodedRecord {
    change: Change,
    sequence: u64,
    durable: LogIndex,
    previous_crc: u32,
    crc: u32,
    used_bytes: u64,
    /// The size including padding.
    bytes: u64,
}

/// Decodes the record at the start of `bytes`. Returns `None` if there is no valid record.
fn decode(bytes: &[u8]) -> Result<Option<DecodedRecord>, OpenError> {
    let Ok((raw, rest)) = RawManifestHeader::read_from_prefix(bytes) else {
        return Ok(None);
    };
    let payload_bytes = raw.payload_bytes.get() as usize;
    let Some(payload) = rest.get(..payload_bytes).filter(|_| raw.magic == MAGIC) else {
        return Ok(None);
    };
    if crc_of(&raw, payload) != raw.crc.get() {
        return Ok(None);
    }
    let newer = |found| OpenError::NewerFormat { file: NAME.to_owned(), found, known: VERSION };
    if raw.version.get() != VERSION {
        return Err(newer(raw.version.get()));
    }
    // The checksum matches, so a payload that does not decode was written by a newer release.
    let change = postcard::from_bytes(payload).map_err(|_| newer(VERSION + 1))?;
    Ok(Some(DecodedRecord {
        change,
        sequence: raw.sequence.get(),
        durable: LogIndex(raw.durable.get()),
        previous_crc: raw.previous_crc.get(),
        crc: raw.crc.get(),
        used_bytes: (size_of::<RawManifestHeader>() + payload_bytes) as u64,
        bytes: (size_of::<RawManifestHeader>() + payload_bytes).next_multiple_of(BLOCK_BYTES)
            as u64,
    }))
}

fn encode(
    pool: &BufferPool,
    change: &Change,
    sequence: u64,
    durable: LogIndex,
    previous_crc: u32,
) -> (crate::storage::buffer::AlignedBuf, u32) {
    let payload = postcard::to_vec(change).expect("a change has only plain, sized data");
    let mut raw = RawManifestHeader {
        magic: MAGIC,
        crc: U32::ZERO,
        payload_bytes: U32::new(
            u32::try_from(payload.len()).expect("a manifest is far below 4 GiB"),
        ),
        version: U16::new(VERSION),
        zero: U16::ZERO,
        sequence: U64::new(sequence),
        durable: U64::new(durable.0),
        previous_crc: U32::new(previous_crc),
        zero2: U32::ZERO,
    };
    let crc = crc_of(&raw, &payload);
    raw.crc = U32::new(crc);
    let mut buf = pool.take(size_of::<RawManifestHeader>() + payload.len());
    buf.extend_from_slice(raw.as_bytes());
    buf.extend_from_slice(&payload);
    buf.pad_to_block();
    (buf, crc)
}

fn crc_of(raw: &RawManifestHeader, payload: &[u8]) -> u32 {
    let mut without_crc = *raw;
    without_crc.crc = U32::ZERO;
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(without_crc.as_bytes());
    hasher.update(payload);
    hasher.finalize()
}

fn read_all(file: &impl StorageFile) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
    let read = file.read_uncached_at(0, &mut bytes)?;
    bytes.truncate(read);
    Ok(bytes)
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawManifestHeader {
    magic: [u8; 4],
    crc: U32,
    payload_bytes: U32,
    version: U16,
    zero: U16,
    sequence: U64,
    durable: U64,
    previous_crc: U32,
    zero2: U32,
}

pub(crate) const NAME: &str = "manifest";
pub(crate) const NEW_NAME: &str = "manifest.new";
/// The minimum size of a manifest file: the reserve, a base record and a few changes.
pub(crate) const MANIFEST_BYTES_MIN: u64 = 16 * BLOCK_BYTES as u64;
/// Space kept free at the end of the file, so that startup can write its records on a full disk.
const RESERVE_BYTES: u64 = 8 * BLOCK_BYTES as u64;
const MAGIC: [u8; 4] = *b"MPMF";
const VERSION: u16 = 1;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::segment::SegmentId;
    use crate::storage::sim::SimStorage;

    const BYTES_MAX: u64 = MANIFEST_BYTES_MIN;

    fn create(storage: &SimStorage) -> Manifest<SimStorage> {
        Manifest::create(storage.clone(), BufferPool::new(0), BYTES_MAX, [7; 16]).unwrap()
    }

    fn read(storage: &SimStorage) -> Result<Manifest<SimStorage>, OpenError> {
        Manifest::read(storage.clone(), BufferPool::new(0), BYTES_MAX)
    }

    fn began(id: u64) -> Change {
        let first = LogIndex(id * 10);
        Change::Began {
            id: SegmentId(id),
            uuid: [id as u8; 16],
            first,
            epoch: 1,
            file_bytes: 65536,
        }
    }

    /// Returns the position of a record. Each takes one block.
    fn at(record: u64) -> u64 {
        record * BLOCK_BYTES as u64
    }

    #[test]
    fn the_state_survives_rewrites_of_the_file() {
        let storage = SimStorage::new(1);
        let mut manifest = create(&storage);
        for id in 1..100 {
            manifest.append(began(id), LogIndex(id)).unwrap();
        }
        assert!(manifest.end <= manifest.bytes_max, "{} bytes", manifest.end);
        let state = manifest.state().clone();
        assert_eq!((state.segments.len(), state.next_segment), (99, 100));
        storage.restart();
        let again = read(&storage).unwrap();
        assert_eq!((again.state(), again.sequence), (&state, manifest.sequence));
    }

    #[test]
    fn a_torn_last_record_is_ignored() {
        let storage = SimStorage::new(1);
        let mut manifest = create(&storage);
        manifest.append(began(1), LogIndex(1)).unwrap();
        let before = manifest.state().clone();
        manifest.append(began(2), LogIndex(2)).unwrap();
        storage.corrupt(NAME, at(2) + 50, 1).unwrap();
        let mut manifest = read(&storage).unwrap();
        assert_eq!(manifest.state(), &before);
        manifest.append(began(3), LogIndex(3)).unwrap();
        assert_eq!(read(&storage).unwrap().state(), manifest.state());
    }

    #[test]
    fn a_file_truncated_in_its_last_padding_is_intact() {
        let storage = SimStorage::new(1);
        let mut manifest = create(&storage);
        manifest.append(began(1), LogIndex(1)).unwrap();
        storage.open(NAME).unwrap().set_len(at(1) + 500).unwrap();
        let mut again = read(&storage).unwrap();
        assert_eq!(again.state(), manifest.state());
        again.append(began(2), LogIndex(2)).unwrap();
        assert_eq!(read(&storage).unwrap().state(), again.state());
    }

    #[test]
    fn a_file_without_a_record_is_corruption() {
        let storage = SimStorage::new(1);
        let manifest = create(&storage);
        drop(manifest);
        storage.open(NAME).unwrap().set_len(0).unwrap();
        for refused in [read(&storage).map(drop), read_state(&storage).map(drop)] {
            assert!(matches!(refused, Err(OpenError::ManifestDamaged { at: 0 })));
        }
    }

    #[test]
    fn a_bad_record_before_a_good_one_is_corruption() {
        let storage = SimStorage::new(1);
        let mut manifest = create(&storage);
        for id in 1..4 {
            manifest.append(began(id), LogIndex(id)).unwrap();
        }
        storage.corrupt(NAME, at(2) + 50, 1).unwrap();
        let refused = read(&storage).map(drop);
        assert!(matches!(refused, Err(OpenError::ManifestDamaged { at: 8192 })), "{refused:?}");
    }

    #[test]
    fn a_full_disk_leaves_the_old_file_in_use() {
        let storage = SimStorage::new(1);
        let mut manifest = create(&storage);
        storage.set_capacity(manifest.bytes_max);
        let room = (manifest.bytes_max - manifest.end) / at(1);
        for id in 1..=room {
            manifest.append(began(id), LogIndex(id)).unwrap();
        }
        assert_eq!(read(&storage).unwrap().state(), manifest.state());
        assert_eq!(manifest.state().segments.len() as u64, room);
    }
}
