//! Tests of packing: live records keep their IDs in one small file, whatever fails on the way.

use std::ops::ControlFlow;

use millpond_wal::sim::SimStorage;
use millpond_wal::storage::{DirStorage, Mapping, Storage, StorageFile};
use millpond_wal::{
    DumpItem, FindingKind, Kept, Log, LogError, LogIndex, OpenError, PACKED_FILE_BYTES,
    PACKED_RECORD_BYTES, PackOutcome, ReadError, RecordId, Row, Severity, dump, verify,
};

use crate::support::{
    TOPIC, append, body, cover, expect_record, files, keep, open, pack, place, reopen, row,
    stamp_of, unlink,
};

const BYTES: usize = 200;
/// With three records each, these entries fill several segments.
const ENTRIES: u64 = 40;

fn filled<S: Storage>(storage: &S) -> Log<S> {
    let mut log = open(storage).0;
    (0..ENTRIES).for_each(|_| drop(append(&mut log, 3, BYTES).unwrap()));
    cover(&mut log);
    assert!(log.segments().len() >= 3);
    log
}

/// Returns the middle record of each entry.
fn live() -> impl Iterator<Item = RecordId> {
    (1..=ENTRIES).map(|index| place(index, 1))
}

fn expect_live<S: Storage>(log: &Log<S>) {
    let reader = log.reader();
    for id in live() {
        expect_record(&reader, id, BYTES);
        let found = reader.find(TOPIC, stamp_of(id.index.0, 1)).unwrap();
        assert_eq!(found.unwrap().place, id);
    }
}

fn positions(storage: &SimStorage) -> Vec<(RecordId, u64)> {
    let mut found = Vec::new();
    let shown = dump(storage, LogIndex::NONE, |item| {
        if let DumpItem::Entry { header, position, records } = item {
            found.extend(records.map(|it| (place(header.index.0, it.number), position)));
        }
        ControlFlow::Continue(())
    });
    shown.unwrap();
    found
}

#[test]
fn live_records_of_several_segments_keep_their_ids_in_one_file() {
    let dir = tempfile::tempdir().unwrap();
    let storage = DirStorage::open(dir.path(), Mapping::On).unwrap();
    let mut log = filled(&storage);
    let mut kept = keep(live());
    kept.records.push(place(20, 2));
    let outcome = pack(&mut log, kept).unwrap();
    let bytes = log.stats().log_bytes;
    assert_eq!(outcome, PackOutcome::Packed { bytes });
    assert!(bytes <= PACKED_FILE_BYTES + ENTRIES * (BYTES as u64 + PACKED_RECORD_BYTES));
    unlink(&mut log);
    assert_eq!(files(&storage, "seg-").len(), 1);

    let check = |log: &Log<DirStorage>| {
        let reader = log.reader();
        expect_live(log);
        expect_record(&reader, place(20, 2), BYTES);
        assert_eq!(reader.rows(TOPIC, 0, 999).unwrap().len() as u64, ENTRIES);
        for dead in [place(1, 0), place(21, 2), place(ENTRIES, 2)] {
            assert!(matches!(reader.record(dead), Err(ReadError::NotFound(_))));
        }
        let limited = reader.record_within(place(2, 1), 10);
        assert!(matches!(limited, Err(ReadError::TooLarge { .. })));
        let for_a_replica = reader.entry(LogIndex(2));
        assert!(matches!(for_a_replica, Err(ReadError::NotFound(_))));
    };
    check(&log);
    log.close().unwrap();
    assert_eq!(verify(&storage).unwrap().findings, []);
    check(&open(&storage).0);
}

#[test]
fn the_records_of_a_topic_are_contiguous_and_a_shared_one_is_stored_once() {
    let storage = SimStorage::new(1);
    let mut log = open(&storage).0;
    for index in 1..=400 {
        let mut group = log.new_group();
        group.push(stamp_of(index, 0), 1, &[&body(index, 0, BYTES)]);
        let appended = log.append_durable(group).unwrap();
        // The last record has messages of all topics.
        for topic in (0..4).filter(|topic| index % 4 == u64::from(*topic) || index == 400) {
            let row = row(place(index, 0), index, index);
            log.add_row(Row { topic, ..row });
        }
        log.set_applied(appended.index);
    }
    cover(&mut log);
    let mut kept = Kept::default();
    (0..4).for_each(|topic| kept.offsets.entry(topic).or_default().push(0..401));
    pack(&mut log, kept).unwrap();
    (1..=400).for_each(|index| expect_record(&log.reader(), place(index, 0), BYTES));
    log.close().unwrap();

    let mut stored = positions(&storage);
    stored.sort_by_key(|(_, position)| *position);
    let mut expected: Vec<u64> = (1..=400).collect();
    expected.sort_by_key(|index| index % 4);
    assert!(stored.iter().map(|(id, _)| id.index.0).eq(expected));
    for pair in stored.windows(2) {
        let bytes = 24 + body(pair[0].0.index.0, 0, BYTES).len() as u64;
        assert_eq!(pair[0].1 + bytes, pair[1].1);
    }
}

#[test]
fn a_packed_segment_is_packed_again_down_to_nothing() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage);
    pack(&mut log, keep(live())).unwrap();
    expect_live(&log);
    pack(&mut log, keep([place(30, 1)])).unwrap();
    expect_record(&log.reader(), place(30, 1), BYTES);
    assert_eq!(log.stats().log_bytes, PACKED_FILE_BYTES + 4096);
    pack(&mut log, Kept::default()).unwrap();
    log.close().unwrap();
    assert_eq!(verify(&storage).unwrap().findings, []);
    assert_eq!(open(&storage).0.reader().find(TOPIC, 0).unwrap(), None);
}

#[test]
fn a_file_above_the_limit_is_measured_exactly_and_not_written() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage);
    let before = (log.segments(), files(&storage, ""));
    let job = log.pack_job(before.0[0].id, usize::MAX, keep(live()), 4096);
    let outcome = log.install_packed(job.unwrap().run().unwrap()).unwrap();
    assert_eq!((log.segments(), files(&storage, "")), before);
    pack(&mut log, keep(live())).unwrap();
    let bytes = log.stats().log_bytes;
    assert_eq!(outcome, PackOutcome::TooLarge { bytes });
}

#[test]
fn a_segment_that_recovery_needs_is_not_packed() {
    let mut log = filled(&SimStorage::new(1));
    append(&mut log, 1, BYTES).unwrap();
    let open = pack(&mut log, keep(live()));
    assert!(matches!(open, Err(LogError::NotSealed(_))));
    crate::support::snapshot(&mut log, b"state");
    let uncovered = pack(&mut log, keep(live()));
    assert!(matches!(uncovered, Err(LogError::NotCovered(_))));
}

#[test]
fn a_job_whose_source_was_removed_leaves_no_file_that_the_next_one_could_lose() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage);
    let ids: Vec<_> = log.segments().iter().map(|segment| segment.id).collect();
    let job = log.pack_job(ids[0], ids.len(), keep(live()), u64::MAX);
    let done = job.unwrap().run().unwrap();
    log.remove_segments(&ids[1..2]).unwrap();
    let outdated = log.install_packed(done);
    assert!(matches!(outdated, Err(LogError::Outdated(_))));
    pack(&mut log, keep(live())).unwrap();
    unlink(&mut log);
    log.close().unwrap();
    expect_record(&open(&storage).0.reader(), place(1, 1), BYTES);
}

#[test]
fn a_power_cut_at_any_call_leaves_the_old_files_or_the_new_one() {
    let mut old = 0;
    let mut new = 0;
    for calls in 0..24 {
        for seed in 0..4 {
            let storage = SimStorage::new(seed);
            let mut log = filled(&storage);
            let count = log.segments().len();
            storage.crash_after(calls);
            let job = log.pack_job(log.segments()[0].id, count, keep(live()), u64::MAX);
            if let Ok(done) = job.unwrap().run()
                && log.install_packed(done).is_ok()
            {
                unlink(&mut log);
            }
            drop(log);
            storage.restart();
            let mut log = open(&storage).0;
            expect_live(&log);
            unlink(&mut log);
            match files(&storage, "seg-").len() {
                1 => new += 1,
                found if found == count => old += 1,
                found => panic!("{found} files after {calls} calls"),
            }
        }
    }
    assert!(old > 0 && new > 0, "{old} {new}");
}

#[test]
fn a_full_disk_fails_the_job_and_leaves_nothing_of_it() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage);
    let before = files(&storage, "");
    let capacity = storage.fill();
    let job = log.pack_job(log.segments()[0].id, usize::MAX, keep(live()), u64::MAX);
    assert!(job.unwrap().run().is_err_and(|error| error.is_disk_full()));
    assert_eq!(files(&storage, ""), before);
    storage.set_capacity(capacity);
    pack(&mut log, keep(live())).unwrap();
    expect_live(&log);
}

/// The new file is then the only copy of a later source, although the first source is still there.
#[test]
fn losing_the_manifest_record_of_a_merge_never_deletes_its_file() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage);
    let sources = files(&storage, "seg-");
    pack(&mut log, keep(live())).unwrap();
    drop(log);
    storage.remove(&sources[1]).unwrap();
    let manifest = storage.open("manifest").unwrap();
    let mut bytes = vec![0; manifest.len().unwrap() as usize];
    manifest.read_at(0, &mut bytes).unwrap();
    let last = bytes.chunks(4096).rposition(|it| it.starts_with(b"MPMF"));
    let at = last.unwrap() as u64 * 4096 + 40;
    storage.corrupt("manifest", at, 1).unwrap();
    let before = files(&storage, "");
    let refused = reopen(&storage).map(drop);
    assert!(matches!(refused, Err(OpenError::ManifestBehind { .. })));
    assert_eq!(files(&storage, ""), before);
}

#[test]
fn a_corrupt_live_record_names_its_segment_and_replaces_nothing() {
    for is_unreadable in [false, true] {
        let storage = SimStorage::new(1);
        let mut log = filled(&storage);
        let before = files(&storage, "");
        let second = log.segments()[1].clone();
        let name = &files(&storage, "seg-")[1];
        if is_unreadable {
            storage.fail_reads(name, 4096..8192).unwrap()
        } else {
            storage.corrupt(name, 4096 + 400, 1).unwrap()
        }
        let outcome = pack(&mut log, keep(live())).unwrap();
        assert!(
            matches!(outcome, PackOutcome::Corrupt(id, range) if (id, range.first) == (second.id, second.first))
        );
        assert!(log.segments()[1].damaged && !log.segments()[0].damaged);
        assert_eq!(files(&storage, ""), before);
    }
}

#[test]
fn corruption_in_a_packed_file_costs_one_record_and_every_check_finds_it() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage);
    pack(&mut log, keep(live())).unwrap();
    unlink(&mut log);
    let name = files(&storage, "seg-").remove(0);
    let (hit, position) = positions(&storage)[17];
    storage.corrupt(&name, position + 60, 1).unwrap();

    let reader = log.reader();
    let is_hit = |error| matches!(error, ReadError::Damaged(range) if range.first == hit.index);
    assert!(reader.record(hit).is_err_and(is_hit));
    (live().filter(|id| *id != hit)).for_each(|id| expect_record(&reader, id, BYTES));
    let mut after = LogIndex::NONE;
    let scrubbed = loop {
        match reader.check_sealed(after, 500) {
            Ok(next) => after = next.expect("the corrupt record is not skipped"),
            Err(error) => break error,
        }
    };
    assert!(after > LogIndex(10) && is_hit(scrubbed));
    let [finding] = &verify(&storage).unwrap().findings[..] else {
        panic!("one record is corrupt");
    };
    assert!(matches!(finding.what, FindingKind::Entries(range) if range.first == hit.index));
    assert_eq!(finding.harm, Severity::Bodies);
    let capture = log.capture(0).unwrap().run().unwrap();
    let part = capture.parts().len() - 1;
    let read = capture.read(part, capture.parts()[part].range.clone());
    assert_eq!(read.unwrap().corrupt.unwrap().first, hit.index);

    let outcome = pack(&mut log, keep(live())).unwrap();
    assert!(matches!(outcome, PackOutcome::Corrupt(..)));
    assert_eq!(files(&storage, "seg-"), [name]);
}

#[test]
fn a_valid_record_in_the_place_of_another_is_corrupt() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage);
    pack(&mut log, keep(live())).unwrap();
    unlink(&mut log);
    let stored = positions(&storage);
    let file = storage.open(&files(&storage, "seg-")[0]).unwrap();
    let mut other = vec![0; (stored[2].1 - stored[1].1) as usize];
    file.read_at(stored[1].1, &mut other).unwrap();
    file.write_at(stored[0].1, &other).unwrap();
    let read = log.reader().record(stored[0].0);
    assert!(matches!(read, Err(ReadError::Damaged(_))));
}
