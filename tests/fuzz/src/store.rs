//! A small log that is built once, and whose copies the targets corrupt.
//!
//! It has a sealed segment, an unsealed one, a manifest, and a snapshot with two chunks. Each record's body identifies
//! the record, so a target can check that it reads what was written.

use std::sync::OnceLock;

use millpond_wal::sim::SimStorage;
use millpond_wal::storage::{Storage, StorageFile};
use millpond_wal::{ChunkId, Log, LogIndex, Options, RecordId, Row};

use crate::Input;
use crate::reseal::{BLOCK_BYTES, reseal};

pub const STORE: [u8; 16] = [0xAB; 16];
pub const TOPIC: u32 = 7;
/// The number of entries in the store. Each has two records.
pub const ENTRIES: u64 = 6;

pub fn options() -> Options {
    Options {
        segment_bytes: 64 << 10,
        entry_bytes_max: 64 << 10,
        spare_segments: 1,
        buffer_bytes_idle: 1 << 20,
        manifest_bytes: 64 << 10,
        fresh_store_id: STORE,
        writer_id: [0; 16],
    }
}

/// A file's contents without their trailing zero blocks, and its full length.
pub struct File {
    pub name: String,
    pub bytes: Vec<u8>,
    pub length: u64,
}

/// Returns the files of the intact store.
pub fn files() -> &'static [File] {
    static FILES: OnceLock<Vec<File>> = OnceLock::new();
    FILES.get_or_init(|| read_all(&written()))
}

pub fn body(place: RecordId) -> Vec<u8> {
    format!("entry {} record {} of the store", place.index, place.record).into_bytes()
}

pub fn stamp(place: RecordId) -> u64 {
    place.index.0 * 1_000 + u64::from(place.record)
}

pub fn row(place: RecordId) -> Row {
    Row {
        topic: TOPIC,
        base: place.index.0 * 2 + u64::from(place.record),
        count: 1,
        skip: 0,
        place,
        stamp: stamp(place),
    }
}

fn written() -> SimStorage {
    let storage = SimStorage::new(1);
    let mut log = Log::open(storage.clone(), options()).expect("the storage is empty").log;
    log.replay(|_, _| Ok::<(), std::convert::Infallible>(())).expect("nothing to replay");
    for nth in 0..ENTRIES {
        append(&mut log);
        if nth == 2 {
            let state = vec![
                (ChunkId(3), b"the state".as_slice().into()),
                (ChunkId(5), vec![5; 300].into()),
            ];
            let job = log.snapshot_job(log.applied(), state, vec![]).expect("applied");
            log.install_snapshot(job.run().expect("no fault is planned")).expect("just written");
            log.roll().expect("no fault is planned");
        }
        while let Some(job) = log.seal_job() {
            let done = job.run().expect("no fault is planned");
            log.install_sealed(done).expect("just sealed");
        }
    }
    log.write_commit_marker().expect("no fault is planned");
    storage
}

fn append(log: &mut Log<SimStorage>) {
    let mut group = log.new_group();
    let index = LogIndex(log.durable().0 + 1);
    let places = [0, 1].map(|record| RecordId { index, record });
    for place in places {
        group.push(stamp(place), 1, &[&body(place)]);
    }
    log.append_durable(group).expect("no fault is planned");
    for place in places {
        log.add_row(row(place));
    }
    log.set_applied(index);
}

fn read_all(storage: &SimStorage) -> Vec<File> {
    let names = storage.list().expect("no fault is planned");
    let read = |name: String| {
        let file = storage.open_read(&name).expect("it was listed");
        let length = file.len().expect("it is open");
        let mut bytes = vec![0; length as usize];
        file.read_at(0, &mut bytes).expect("it is open");
        let used = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |at| at + 1);
        bytes.truncate(used.next_multiple_of(BLOCK_BYTES).min(bytes.len()));
        File { name, bytes, length }
    };
    names.into_iter().map(read).collect()
}

/// Whether checksums are repaired after the edits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Checksums {
    Broken,
    Repaired,
}

/// Returns a copy of the store with the edits that `input` describes. Each names a file, an offset in its used part,
/// and a change.
pub fn damaged(input: &mut Input<'_>, checksums: Checksums) -> SimStorage {
    let storage = SimStorage::new(1);
    let originals = files();
    let mut copies: Vec<_> = originals.iter().map(|file| file.bytes.clone()).collect();
    let mut lengths: Vec<_> = originals.iter().map(|file| file.length).collect();
    while !input.is_empty() {
        let what = input.u8();
        let nth = usize::from(input.u8()) % copies.len();
        let at = usize::from(input.u16());
        match what % 8 {
            // Truncate the file.
            0 => {
                lengths[nth] = lengths[nth].min(at as u64 * 16);
                copies[nth].truncate(at * 16);
            }
            // Overwrite a block with a block from any file.
            1 => {
                let from = &originals[usize::from(input.u8()) % originals.len()].bytes;
                let block = usize::from(input.u8()) * BLOCK_BYTES;
                let to = at / BLOCK_BYTES * BLOCK_BYTES;
                let source = from.get(block..block + BLOCK_BYTES);
                if let Some((source, to)) = source.zip(copies[nth].get_mut(to..to + BLOCK_BYTES)) {
                    to.copy_from_slice(source);
                }
            }
            _ => {
                let bytes = input.u8();
                let bytes = input.bytes((bytes % 32).into());
                let end = copies[nth].len().min(at + bytes.len());
                if at < end {
                    copies[nth][at..end].copy_from_slice(&bytes[..end - at]);
                }
            }
        }
    }
    for ((original, mut bytes), length) in originals.iter().zip(copies).zip(lengths) {
        if checksums == Checksums::Repaired {
            reseal(&mut bytes);
        }
        put_file(&storage, &original.name, &bytes, length);
    }
    storage
}

pub fn put_file(storage: &SimStorage, name: &str, bytes: &[u8], length: u64) {
    let file = storage.create(name).expect("file names are unique");
    file.write_at(0, bytes).expect("no fault is planned");
    file.set_len(length).expect("no fault is planned");
}
