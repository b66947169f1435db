//! Tests of extent reads, on a real directory and a simulated disk.

use millpond_wal::sim::SimStorage;
use millpond_wal::storage::{DirStorage, Mapping, Storage};
use millpond_wal::{ExtentRead, LogIndex, LogReader, Stage};

use crate::support::{append, body, files, open, place, reopen};

/// Bytes of a test record; an entry of three takes one block.
const BYTES: usize = 1000;
const ENTRY_BYTES: usize = 4096;

/// Plans a read of 40 entries, and checks that it stops at the end of the first segment.
fn first_segment<S: Storage>(reader: &LogReader<S>, last: LogIndex) -> ExtentRead<S> {
    let all = reader.plan_extent(LogIndex(1), LogIndex(40), usize::MAX, usize::MAX);
    let all = all.unwrap();
    assert_eq!(all.last(), last, "an extent ends with its segment");
    all
}

fn reads_an_extent<S: Storage>(storage: &S) {
    let (mut log, _) = open(storage);
    for _ in 0..40 {
        append(&mut log, 3, BYTES).unwrap();
    }
    let reader = log.reader();
    let segments = log.segments();
    assert_eq!(segments[0].stage, Stage::Sealed);
    let last = segments[1].first.previous();
    let extent = first_segment(&reader, last).read().unwrap();
    for index in 1..=last.0 {
        for record in 0..3 {
            let read = extent.record(place(index, record)).unwrap();
            assert_eq!(read.body, body(index, record, BYTES));
        }
        assert!(extent.record(place(index, 3)).is_none());
    }
    assert!(extent.record(place(last.0 + 1, 0)).is_none());
}

#[test]
fn an_extent_is_read_from_a_simulated_disk() {
    reads_an_extent(&SimStorage::new(1));
}

#[test]
fn an_extent_is_read_from_a_real_directory_with_and_without_maps() {
    for mapping in [Mapping::On, Mapping::Off] {
        let dir = tempfile::tempdir().unwrap();
        reads_an_extent(&DirStorage::open(dir.path(), mapping).unwrap());
    }
}

#[test]
fn an_extent_ends_at_its_target_size_or_before_its_limit() {
    let (mut log, _) = open(&SimStorage::new(1));
    for _ in 0..40 {
        append(&mut log, 3, BYTES).unwrap();
    }
    let reader = log.reader();
    let last_of = |last, bytes, bytes_max| {
        let found = reader.plan_extent(LogIndex(2), LogIndex(last), bytes, bytes_max);
        found.map(|found| (found.last().0, found.bytes()))
    };
    assert_eq!(last_of(40, 1, usize::MAX), Some((2, ENTRY_BYTES)));
    assert_eq!(last_of(40, ENTRY_BYTES + 1, usize::MAX), Some((3, 2 * ENTRY_BYTES)));
    assert_eq!(last_of(40, usize::MAX, 2 * ENTRY_BYTES + 1), Some((3, 2 * ENTRY_BYTES)));
    assert_eq!(last_of(2, usize::MAX, usize::MAX), Some((2, ENTRY_BYTES)));
    assert_eq!(last_of(40, usize::MAX, ENTRY_BYTES - 1), None, "too large");
    let open = log.durable();
    assert!(reader.plan_extent(open, open, 1, usize::MAX).is_none(), "its segment is not sealed");
}

#[test]
fn a_corrupt_record_is_not_returned_but_its_neighbours_are() {
    let storage = SimStorage::new(1);
    let (mut log, _) = open(&storage);
    for _ in 0..40 {
        append(&mut log, 3, BYTES).unwrap();
    }
    log.close().unwrap();
    let segment = files(&storage, "seg-").remove(0);
    // Skip the segment header and one entry, and corrupt the middle of the second entry's first record.
    storage.corrupt(&segment, 4096 + ENTRY_BYTES as u64 + 500, 8).unwrap();
    let (opened, ..) = reopen(&storage).unwrap();
    let reader = opened.log.reader();
    let all = reader.plan_extent(LogIndex(1), LogIndex(3), usize::MAX, usize::MAX);
    let extent = all.unwrap().read().unwrap();
    assert!(extent.record(place(2, 0)).is_none());
    for (index, record) in [(1, 2), (2, 1), (2, 2), (3, 0)] {
        let read = extent.record(place(index, record)).unwrap();
        assert_eq!(read.body, body(index, record, BYTES));
    }
}

#[test]
fn the_guard_lives_until_the_last_slice_is_dropped() {
    let (mut log, _) = open(&SimStorage::new(1));
    for _ in 0..40 {
        append(&mut log, 3, BYTES).unwrap();
    }
    let guard = std::sync::Arc::new(());
    let all = log.reader().plan_extent(LogIndex(1), LogIndex(2), usize::MAX, usize::MAX);
    let extent = all.unwrap().read().unwrap().with_guard(guard.clone());
    let record = extent.record(place(2, 1)).unwrap();
    drop(extent);
    assert_eq!(std::sync::Arc::strong_count(&guard), 2);
    drop(record);
    assert_eq!(std::sync::Arc::strong_count(&guard), 1);
}
