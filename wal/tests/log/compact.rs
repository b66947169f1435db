//! Tests of compaction and truncation: live records keep their IDs, and truncated entries never reappear.

use std::convert::Infallible;

use millpond_wal::sim::SimStorage;
use millpond_wal::storage::{DirStorage, Mapping, Storage, StorageFile};
use millpond_wal::{
    Contents, IndexRange, Log, LogError, LogIndex, Options, Pace, ReadError, verify,
};

use crate::support::{
    TOPIC, append, cover, expect_record, files, open, options, place, reopen, stamp_of, unlink,
};

const BYTES: usize = 3000;

#[test]
fn live_records_keep_their_ids_in_a_compacted_segment() {
    let storage = SimStorage::new(1);
    let (mut log, _) = open(&storage);
    for _ in 0..12 {
        append(&mut log, 3, 800).unwrap();
    }
    cover(&mut log);
    let before = log.segments()[0].clone();
    let dead = place(3, 1);
    let live = place(3, 2);
    // Keep one live row, and one record that has no row but is still referenced.
    let job = log.compact_job(before.id, [place(5, 0)], |row| row.place == live).unwrap();
    assert_eq!(job.live_rows(), (1, 3 * before.last.0));
    let done = job.run().unwrap();
    assert_eq!(done.corrupt_entries(), None);
    let reader = log.reader();
    let freed = log.install_compacted(done).unwrap();
    let after = log.segments()[0].clone();
    assert_eq!((after.contents, after.generation), (Contents::Sparse, 1));
    assert_eq!((after.first, after.last), (before.first, before.last));
    assert_eq!(freed, before.bytes - after.bytes);
    assert!(freed > 0);

    let check = |reader: &millpond_wal::LogReader<SimStorage>| {
        expect_record(reader, live, 800);
        expect_record(reader, place(5, 0), 800);
        assert!(matches!(reader.record(dead), Err(ReadError::NotFound(_))));
        assert!(matches!(reader.record(place(4, 0)), Err(ReadError::NotFound(_))));
        let found = reader.find(TOPIC, stamp_of(1, 0)).unwrap().unwrap();
        assert_eq!(found.place, live);
        let next_row = reader.find(TOPIC, stamp_of(3, 3)).unwrap().unwrap();
        assert_eq!(next_row.place, place(before.last.0 + 1, 0));
    };
    check(&reader);
    log.close().unwrap();
    assert!(verify(&storage).unwrap().is_good());
    let (log, _) = open(&storage);
    check(&log.reader());
}

#[test]
fn a_job_is_outdated_once_the_segment_was_compacted() {
    let storage = SimStorage::new(1);
    let (mut log, _) = open(&storage);
    for _ in 0..12 {
        append(&mut log, 1, BYTES).unwrap();
    }
    let id = log.segments()[0].id;
    assert!(matches!(log.compact_job(id, [], |_| true), Err(LogError::NotSealed(_))));
    cover(&mut log);
    let first =
        log.compact_job(id, [], |row| row.place.index > LogIndex(5)).unwrap().run().unwrap();
    log.install_compacted(first).unwrap();
    let second = log.compact_job(id, [], |row| row.place.index > LogIndex(9)).unwrap();
    let stale = log.compact_job(id, [], |row| row.place.index > LogIndex(9)).unwrap();
    let second = second.run().unwrap();
    log.install_compacted(second).unwrap();
    let stale = stale.run().unwrap();
    assert!(matches!(log.install_compacted(stale), Err(LogError::Outdated(_))));
    unlink(&mut log);
    assert_eq!(files(&storage, "seg-").len(), log.segments().len());
    expect_record(&log.reader(), place(10, 0), BYTES);
}

#[test]
fn compacting_a_segment_that_is_removed_meanwhile_leaves_no_file() {
    let storage = SimStorage::new(1);
    let (mut log, _) = open(&storage);
    for _ in 0..12 {
        append(&mut log, 1, BYTES).unwrap();
    }
    cover(&mut log);
    let id = log.segments()[0].id;
    let live = |row: &millpond_wal::Row| row.place.index > LogIndex(5);
    let done = log.compact_job(id, [], live).unwrap().run().unwrap();
    log.remove_segments(&[id]).unwrap();
    let overtaken = log.install_compacted(done).map(drop);
    assert!(matches!(overtaken, Err(LogError::UnknownSegment(gone)) if gone == id));
    unlink(&mut log);
    assert_eq!(files(&storage, "seg-").len(), log.segments().len());
}

#[test]
fn a_segment_with_a_corrupt_index_is_excluded_from_compaction() {
    let storage = SimStorage::new(1);
    let (mut log, _) = open(&storage);
    for _ in 0..12 {
        append(&mut log, 1, BYTES).unwrap();
    }
    cover(&mut log);
    let segment = log.segments()[0].clone();
    let name = files(&storage, "seg-").remove(0);
    // The file ends with two copies of four blocks: topic spans, entry locations, rows and the footer.
    for copy in 1..=2 {
        let rows_at = segment.bytes - copy * 4 * 4096 + 2 * 4096;
        storage.corrupt(&name, rows_at + 100, 4).unwrap();
    }
    let refused = log.compact_job(segment.id, [], |_| true).map(drop);
    assert!(matches!(refused, Err(LogError::Read(ReadError::Damaged(_)))));
    assert!(log.segments()[0].damaged, "it is not chosen again");
}

/// Reading a truncated file through its map would kill the process, as a bad sector would.
#[test]
fn rows_that_a_mapped_file_no_longer_has_are_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let storage = DirStorage::open(dir.path(), Mapping::On).unwrap();
    let (mut log, _) = open(&storage);
    for _ in 0..12 {
        append(&mut log, 1, BYTES).unwrap();
    }
    cover(&mut log);
    let id = log.segments()[0].id;
    let file = storage.open(&files(&storage, "seg-")[0]).unwrap();
    file.set_len(4096).unwrap();
    let refused = log.compact_job(id, [], |_| true).map(drop);
    assert!(matches!(refused, Err(LogError::Read(ReadError::Damaged(_)))));
}

/// The index and the footer are stored twice, so losing the last block is harmless.
#[test]
fn compaction_of_a_truncated_segment_may_be_interrupted() {
    let storage = SimStorage::new(1);
    let (mut log, _) = open(&storage);
    for _ in 0..12 {
        append(&mut log, 1, BYTES).unwrap();
    }
    cover(&mut log);
    let segment = log.segments()[0].clone();
    log.close().unwrap();
    let file = storage.open(&files(&storage, "seg-")[0]).unwrap();
    file.set_len(segment.bytes - 4096).unwrap();

    let (mut log, _) = open(&storage);
    let job = log.compact_job(segment.id, [], |row| row.place == place(3, 0));
    job.unwrap().run().unwrap();
    drop(log);
    let (log, _) = open(&storage);
    expect_record(&log.reader(), place(4, 0), BYTES);
}

#[test]
fn a_segment_with_a_corrupt_live_record_is_not_compacted() {
    let storage = SimStorage::new(1);
    let (mut log, _) = open(&storage);
    for _ in 0..12 {
        append(&mut log, 1, BYTES).unwrap();
    }
    cover(&mut log);
    let name = files(&storage, "seg-").remove(0);
    storage.corrupt(&name, 3 * 4096 + 200, 4).unwrap();
    let id = log.segments()[0].id;
    let before = files(&storage, "");
    let done = log.compact_job(id, [], |_| true).unwrap().run().unwrap();
    let damaged = IndexRange { first: LogIndex(3), last: LogIndex(3) };
    assert_eq!(done.corrupt_entries(), Some(damaged));
    assert_eq!(log.install_compacted(done).unwrap(), 0);
    assert!(log.segments()[0].damaged);
    assert_eq!(files(&storage, ""), before, "no file is created or deleted");
    expect_record(&log.reader(), place(4, 0), BYTES);
    let kept = log.reader().record(place(3, 0));
    assert!(matches!(kept, Err(ReadError::Damaged(range)) if range == damaged));
    // Corruption in a dead record does not prevent compaction.
    let live = |row: &millpond_wal::Row| row.place.index > LogIndex(5);
    let done = log.compact_job(id, [], live).unwrap().run().unwrap();
    assert_eq!(done.corrupt_entries(), None);
}

#[test]
fn a_read_error_cancels_compaction_and_leaves_the_log_writable() {
    let storage = SimStorage::new(1);
    let (mut log, _) = open(&storage);
    for _ in 0..12 {
        append(&mut log, 1, BYTES).unwrap();
    }
    cover(&mut log);
    let name = files(&storage, "seg-").remove(0);
    storage.fail_reads(&name, 3 * 4096..4 * 4096).unwrap();
    let id = log.segments()[0].id;
    let before = files(&storage, "");
    let done = log.compact_job(id, [], |_| true).unwrap().run().unwrap();
    let unreadable = IndexRange { first: LogIndex(3), last: LogIndex(3) };
    assert_eq!(done.corrupt_entries(), Some(unreadable));
    assert_eq!(log.install_compacted(done).unwrap(), 0);
    assert!(log.segments()[0].damaged);
    assert_eq!(files(&storage, ""), before);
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
