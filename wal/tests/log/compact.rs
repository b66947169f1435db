//! Tests of compaction and truncation: live records keep their IDs, and truncated entries never reappear. `pack.rs` has
//! the tests of the packed format.

use std::convert::Infallible;
use std::path::Path;

use millpond_wal::sim::SimStorage;
use millpond_wal::storage::{DirStorage, Mapping, Storage, StorageFile};
use millpond_wal::{
    Contents, IndexRange, Kept, Log, LogError, LogIndex, Options, Pace, PackOutcome, ReadError,
    verify,
};

use crate::support::{
    TOPIC, append, cover, expect_record, files, keep, open, options, place, reopen, stamp_of,
    unlink,
};

const BYTES: usize = 3000;
const ENTRIES: u64 = 12;

/// Returns a log whose first segment can be compacted.
fn filled<S: Storage>(storage: &S) -> Log<S> {
    let (mut log, _) = open(storage);
    for _ in 0..ENTRIES {
        append(&mut log, 1, BYTES).unwrap();
    }
    cover(&mut log);
    log
}

/// Keeps the entries from `first` on.
fn keep_from(first: u64) -> Kept {
    keep((first..=ENTRIES).map(|index| place(index, 0)))
}

fn compact_first<S: Storage>(log: &mut Log<S>, kept: Kept) -> PackOutcome {
    let job = log.pack_job(log.segments()[0].id, 1, kept, u64::MAX).unwrap();
    log.install_packed(job.run().unwrap()).unwrap()
}

/// Below feature level 3, compaction has kept each entry's header and padding.
#[test]
fn a_sparse_segment_of_an_earlier_release_is_read_and_packed() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/damage/stores/format-8");
    let dir = tempfile::tempdir().unwrap();
    for file in std::fs::read_dir(golden).unwrap().flatten() {
        std::fs::copy(file.path(), dir.path().join(file.file_name())).unwrap();
    }
    let storage = DirStorage::open(dir.path(), Mapping::Off).unwrap();
    let mut log = Log::open(storage.clone(), options()).unwrap().log;
    log.replay(|_, _| Ok::<(), Infallible>(())).unwrap();
    let sparse = log.segments()[0].clone();
    assert_eq!(sparse.contents, Contents::Sparse);

    let reader = log.reader();
    let mut kept = Kept::default();
    let mut records = Vec::new();
    for span in sparse.topics.iter() {
        kept.offsets.entry(span.topic).or_default().push(span.first_offset..span.end_offset);
        let rows = reader.rows(span.topic, span.first_offset, span.rows as usize).unwrap();
        for row in rows {
            records.push((row.place, reader.record(row.place).unwrap().body));
        }
    }
    assert!(!records.is_empty());
    assert!(matches!(compact_first(&mut log, kept), PackOutcome::Packed { .. }));
    for (id, body) in &records {
        assert_eq!(reader.record(*id).unwrap().body, body);
    }
    log.close().unwrap();
    assert_eq!(verify(&storage).unwrap().findings, []);
}

#[test]
fn a_job_is_outdated_once_the_segment_was_compacted() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage);
    let stale = log.pack_job(log.segments()[0].id, 1, keep_from(10), u64::MAX).unwrap();
    compact_first(&mut log, keep_from(10));
    let stale = stale.run().unwrap();
    assert!(matches!(log.install_packed(stale), Err(LogError::Outdated(_))));
    unlink(&mut log);
    assert_eq!(files(&storage, "seg-").len(), log.segments().len());
    expect_record(&log.reader(), place(10, 0), BYTES);
}

#[test]
fn compacting_a_segment_that_is_removed_meanwhile_leaves_no_file() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage);
    let id = log.segments()[0].id;
    let done = log.pack_job(id, 1, keep_from(6), u64::MAX).unwrap().run().unwrap();
    log.remove_segments(&[id]).unwrap();
    let overtaken = log.install_packed(done);
    assert!(matches!(overtaken, Err(LogError::Outdated(gone)) if gone == id));
    unlink(&mut log);
    assert_eq!(files(&storage, "seg-").len(), log.segments().len());
}

#[test]
fn a_segment_with_a_corrupt_index_is_excluded_from_compaction() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage);
    let segment = log.segments()[0].clone();
    let name = files(&storage, "seg-").remove(0);
    // The file ends with two copies of four blocks: topic spans, entry locations, rows and the footer.
    for copy in 1..=2 {
        let rows_at = segment.bytes - copy * 4 * 4096 + 2 * 4096;
        storage.corrupt(&name, rows_at + 100, 4).unwrap();
    }
    assert!(matches!(compact_first(&mut log, keep_from(1)), PackOutcome::Corrupt(..)));
    assert!(log.segments()[0].damaged, "it is not chosen again");
}

/// Reading a truncated file through its map would kill the process, as a bad sector would.
#[test]
fn rows_that_a_mapped_file_no_longer_has_are_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let storage = DirStorage::open(dir.path(), Mapping::On).unwrap();
    let mut log = filled(&storage);
    let file = storage.open(&files(&storage, "seg-")[0]).unwrap();
    file.set_len(4096).unwrap();
    assert!(matches!(compact_first(&mut log, keep_from(1)), PackOutcome::Corrupt(..)));
}

/// The index and the footer are stored twice, so losing the last block is harmless.
#[test]
fn compaction_of_a_truncated_segment_may_be_interrupted() {
    let storage = SimStorage::new(1);
    let log = filled(&storage);
    let segment = log.segments()[0].clone();
    log.close().unwrap();
    let file = storage.open(&files(&storage, "seg-")[0]).unwrap();
    file.set_len(segment.bytes - 4096).unwrap();

    let (log, _) = open(&storage);
    let job = log.pack_job(segment.id, 1, keep([place(3, 0)]), u64::MAX);
    assert_eq!(job.unwrap().run().unwrap().replaced(), 1);
    drop(log);
    let (log, _) = open(&storage);
    expect_record(&log.reader(), place(4, 0), BYTES);
}

#[test]
fn only_a_corrupt_record_that_is_live_prevents_compaction() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage);
    let name = files(&storage, "seg-").remove(0);
    storage.corrupt(&name, 3 * 4096 + 200, 4).unwrap();
    let id = log.segments()[0].id;
    let damaged = IndexRange { first: LogIndex(3), last: LogIndex(3) };
    assert_eq!(compact_first(&mut log, keep_from(1)), PackOutcome::Corrupt(id, damaged));
    expect_record(&log.reader(), place(4, 0), BYTES);
    let kept = log.reader().record(place(3, 0));
    assert!(matches!(kept, Err(ReadError::Damaged(range)) if range == damaged));
    assert!(matches!(compact_first(&mut log, keep_from(6)), PackOutcome::Packed { .. }));
}

#[test]
fn a_read_error_cancels_compaction_and_leaves_the_log_writable() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage);
    let name = files(&storage, "seg-").remove(0);
    storage.fail_reads(&name, 3 * 4096..4 * 4096).unwrap();
    let id = log.segments()[0].id;
    let unreadable = IndexRange { first: LogIndex(3), last: LogIndex(3) };
    assert_eq!(compact_first(&mut log, keep_from(1)), PackOutcome::Corrupt(id, unreadable));
    append(&mut log, 1, BYTES).unwrap();
}

#[test]
fn a_truncated_suffix_never_reappears() {
    let storage = SimStorage::new(1);
    let (mut log, _) = open(&storage);
    for _ in 0..40 {
        append(&mut log, 1, 9000).unwrap();
    }
    let epoch = log.recovery_epoch();
    let sealed = log.segments().iter().filter(|s| s.stage == millpond_wal::Stage::Sealed).count();
    assert!(sealed > 0);
    let covered = log.truncate_suffix(LogIndex(1));
    assert!(matches!(covered, Err(LogError::TruncateCovered { .. })));
    log.truncate_suffix(LogIndex(39)).unwrap();
    assert_eq!(log.durable(), LogIndex(38));
    assert_eq!(log.recovery_epoch(), epoch + 1);
    assert!(matches!(log.reader().record(place(39, 0)), Err(ReadError::NotFound(_))));
    assert_eq!(log.reader().find(TOPIC, stamp_of(39, 0)).unwrap(), None);
    assert_eq!(append(&mut log, 2, 10).unwrap().index, LogIndex(39));
    drop(log);
    storage.restart();
    let (opened, replayed, _) = reopen(&storage).unwrap();
    assert_eq!(opened.log.durable(), LogIndex(39));
    assert_eq!(replayed[&place(39, 1)], crate::support::body(39, 1, 10));
    assert_eq!(opened.log.reader().rows(TOPIC, stamp_of(38, 0), 10).unwrap().len(), 3);
}

#[test]
fn a_seal_job_from_before_a_truncation_restores_nothing() {
    let storage = SimStorage::new(1);
    let (mut log, _) = open(&storage);
    for _ in 0..3 {
        append(&mut log, 1, BYTES).unwrap();
    }
    log.roll().unwrap();
    let late = log.seal_job().unwrap();
    let done = log.seal_job().unwrap().run().unwrap();
    log.truncate_suffix(LogIndex(3)).unwrap();
    let outdated = log.install_sealed(done);
    assert!(matches!(outdated, Err(LogError::Outdated(_))));
    assert!(late.run().is_err());
    assert_eq!(append(&mut log, 1, 10).unwrap().index, LogIndex(3));
    log.close().unwrap();
    let (_, replayed) = open(&storage);
    assert_eq!(replayed[&place(3, 0)], crate::support::body(3, 0, 10));
}

#[test]
fn a_half_deleted_file_is_removed_after_the_next_startup() {
    let storage = SimStorage::new(1);
    let large = Options { entry_bytes_max: 16 << 20, ..options() };
    let mut log = Log::open(storage.clone(), large).unwrap().log;
    log.replay(|_, _| Ok::<(), Infallible>(())).unwrap();
    append(&mut log, 1, 9 << 20).unwrap();
    cover(&mut log);
    let removed = log.segments()[0].clone();
    log.remove_segments(&[removed.id]).unwrap();
    let job = log.unlink_job(Pace::Step).expect("the segment is not pinned");
    job.run();
    storage.restart_process();

    let (mut log, _) = open(&storage);
    assert!(files(&storage, "seg-").len() > log.segments().len());
    unlink(&mut log);
    assert_eq!(files(&storage, "seg-").len(), log.segments().len());
}
