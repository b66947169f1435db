//! Captures: they stay readable while the log reclaims their files, hold only applied entries, and rebuild a log.

use std::io::ErrorKind;

use millpond_wal::sim::SimStorage;
use millpond_wal::storage::{Storage, StorageFile};
use millpond_wal::{
    Capture, ExtendEnd, IndexRange, JoinCheck, JoinDefect, Log, LogIndex, Options, Payload,
    Rebuild, set_store_id, verify,
};

use crate::support::{
    append, cover, expect_record, files, keep, open, options, pack, place, snapshot, stamp_of,
    unlink,
};

const BYTES: usize = 10_000;

fn capture(log: &Log<SimStorage>) -> Capture<SimStorage> {
    log.capture(0).unwrap().run().unwrap()
}

fn filled(storage: &SimStorage, entries: u64) -> Log<SimStorage> {
    let mut log = open(storage).0;
    (0..entries).for_each(|_| drop(append(&mut log, 1, BYTES).unwrap()));
    log
}

/// Copies the parts of one file in reads of two blocks, so that entries straddle them.
fn copy(capture: &Capture<SimStorage>, name: &str, file: &impl StorageFile) {
    let parts = capture.parts().iter().enumerate();
    for (number, part) in parts.filter(|(_, part)| part.file == name) {
        for start in part.range.clone().step_by(8192) {
            let read = capture.read(number, start..part.range.end.min(start + 8192)).unwrap();
            assert_eq!(read.corrupt, None);
            file.write_at(start, &read.bytes).unwrap();
        }
    }
    file.sync_data().unwrap();
}

/// A rebuild in progress, and the storage to which it writes.
struct Rebuilding {
    storage: SimStorage,
    rebuild: Rebuild<SimStorage>,
}

fn rebuild(capture: &Capture<SimStorage>) -> Rebuilding {
    let storage = SimStorage::new(2);
    for parts in capture.parts().chunk_by(|one, other| one.file == other.file) {
        copy(capture, &parts[0].file, &storage.create(&parts[0].file).unwrap());
    }
    let rebuild = Rebuild::new(storage.clone(), &capture.description()).unwrap();
    Rebuilding { storage, rebuild }
}

#[track_caller]
fn finish(Rebuilding { storage, rebuild }: Rebuilding, last: u64) -> Log<SimStorage> {
    rebuild.finish().unwrap();
    assert_eq!(verify(&storage).unwrap().findings, []);
    let log = open(&storage).0;
    assert_eq!(log.durable(), LogIndex(last));
    log
}

#[test]
fn a_capture_names_a_lost_segment_after_the_manifest_has_forgotten_it() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage, 10);
    cover(&mut log);
    cover(&mut log);
    assert_eq!(capture(&log).losses(), []);
    let segment = log.segments().remove(0);
    let name = capture(&log)
        .parts()
        .iter()
        .map(|part| &part.file)
        .find(|file| file.starts_with("seg-"))
        .cloned();
    drop(log);
    storage.remove(&name.unwrap()).unwrap();

    let mut log = open(&storage).0;
    let lost = [IndexRange { first: segment.first, last: segment.last }];
    assert_eq!(capture(&log).losses(), lost);
    log.save_losses().unwrap();
    assert_eq!(capture(&log).losses(), lost);
    log.remove_segments(&[segment.id]).unwrap();
    drop(log);
    assert_eq!(capture(&open(&storage).0).losses(), lost);
}

#[test]
fn a_capture_outlives_compaction_and_removal_and_counts_what_it_pins() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage, 10);
    snapshot(&mut log, b"state");
    append(&mut log, 1, BYTES).unwrap();
    let before = capture(&log);
    assert_eq!(before.pinned_bytes(), 0);

    append(&mut log, 1, BYTES).unwrap();
    cover(&mut log);
    cover(&mut log);
    let ids: Vec<_> = log.segments().iter().map(|segment| segment.id).collect();
    let job = log.pack_job(ids[0], 1, keep([place(2, 0)]), u64::MAX).unwrap();
    log.install_packed(job.run().unwrap()).unwrap();
    log.remove_segments(&ids[1..]).unwrap();
    unlink(&mut log);
    let total: u64 = before.parts().iter().map(|part| part.range.end - part.range.start).sum();
    assert_eq!(before.pinned_bytes(), total);
    let restored = finish(rebuild(&before), 11);
    (1..=11).for_each(|index| expect_record(&restored.reader(), place(index, 0), BYTES));

    let after = capture(&log);
    let is_shared = |key| before.parts().iter().any(|part| part.key == key);
    assert!(!after.parts().iter().any(|part| is_shared(part.key)));
    expect_record(&finish(rebuild(&after), 12).reader(), place(2, 0), BYTES);

    before.release_before(usize::MAX);
    assert_eq!(before.pinned_bytes(), 0);
    assert_eq!(before.read(0, 0..4096).unwrap_err().kind(), ErrorKind::NotFound);
    unlink(&mut log);
    assert_eq!(files(&storage, "seg-").len(), 1);
}

#[test]
fn a_capture_outlives_packing_and_a_packed_file_is_restored() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage, 12);
    cover(&mut log);
    let before = capture(&log);
    let live = || (1..=12).step_by(2).map(|index| place(index, 0));
    pack(&mut log, keep(live())).unwrap();
    unlink(&mut log);
    assert!(before.pinned_bytes() > 12 * BYTES as u64);
    let restored = finish(rebuild(&before), 12);
    (1..=12).for_each(|index| expect_record(&restored.reader(), place(index, 0), BYTES));
    let restored = finish(rebuild(&capture(&log)), 12);
    live().for_each(|id| expect_record(&restored.reader(), id, BYTES));
}

#[test]
fn a_growing_segment_keeps_its_key_and_a_diverged_log_gets_others() {
    let mut log = filled(&SimStorage::new(1), 1);
    let first = capture(&log);
    append(&mut log, 1, BYTES).unwrap();
    cover(&mut log);
    let sealed = capture(&log);
    assert_eq!(sealed.parts()[1].key, first.parts()[0].key);
    assert_eq!(sealed.fingerprint(LogIndex(1)), first.fingerprint(LogIndex(1)));

    let mut other = open(&SimStorage::new(1)).0;
    append(&mut other, 2, BYTES).unwrap();
    let other = capture(&other);
    assert_eq!(other.parts()[0].file, first.parts()[0].file);
    assert_ne!(other.parts()[0].key, first.parts()[0].key);
    assert_ne!(other.fingerprint(LogIndex(1)), first.fingerprint(LogIndex(1)));
}

#[test]
fn a_replica_leaves_out_its_uncommitted_entries() {
    let mut log = filled(&SimStorage::new(1), 2);
    log.save_replica(LogIndex::NONE, Vec::new()).unwrap();
    for _ in 0..8 {
        let mut group = log.new_group();
        group.push(9_000, 1, &[&[0; BYTES]]);
        log.append_payload(1, &Payload::from_group(group)).unwrap();
    }
    let captured = log.capture(40).unwrap().run().unwrap();
    log.truncate_uncommitted(LogIndex(3)).unwrap();
    cover(&mut log);
    let restored = finish(rebuild(&captured), 2);
    assert_eq!((restored.replica(), restored.recovery_epoch()), (None, 41));
}

#[test]
fn later_entries_extend_a_log_up_to_every_moment() {
    let mut log = filled(&SimStorage::new(1), 3);
    let base = capture(&log);
    (0..9).for_each(|_| drop(append(&mut log, 1, BYTES).unwrap()));
    let later = capture(&log);
    for last in 3..=12 {
        let Rebuilding { storage, mut rebuild } = rebuild(&base);
        let segments = rebuild.later_segments(&later.description()).unwrap();
        let has_reached_time = segments.iter().any(|segment| {
            let file = SimStorage::new(3).create("scratch").unwrap();
            copy(&later, &segment.file, &file);
            rebuild.extend(segment, &file, stamp_of(last, 1)).unwrap() == ExtendEnd::Time
        });
        assert_eq!(has_reached_time, last < 12);
        let mut restored = finish(Rebuilding { storage: storage.clone(), rebuild }, last);
        (1..=last).for_each(|index| expect_record(&restored.reader(), place(index, 0), BYTES));

        cover(&mut restored);
        restored.close().unwrap();
        set_store_id(&storage, [5; 16]).unwrap();
        let report = verify(&storage).unwrap();
        assert_eq!(
            (report.store, report.snapshot, report.findings),
            ([5; 16], Some(LogIndex(last)), vec![])
        );
    }
}

#[test]
fn corruption_fails_a_read_unless_a_snapshot_covers_it() {
    let storage = SimStorage::new(1);
    let mut log = filled(&storage, 2);
    // The first entry starts in the range that is read, and is damaged beyond it.
    let segment = files(&storage, "seg-").remove(0);
    let file = storage.open(&segment).unwrap();
    file.write_at(9_000, b"damage").unwrap();
    file.sync_data().unwrap();
    assert_eq!(capture(&log).read(0, 0..8192).unwrap_err().kind(), ErrorKind::InvalidData);
    // No entry starts in the range that has the damage.
    assert_eq!(capture(&log).read(0, 8192..12_288).unwrap_err().kind(), ErrorKind::InvalidData);

    snapshot(&mut log, b"state");
    let captured = capture(&log);
    let corrupt = captured.read(1, 0..8192).unwrap().corrupt.unwrap();
    assert_eq!((corrupt.first, corrupt.last), (LogIndex(1), LogIndex(1)));
    let file = storage.open(&captured.parts()[0].file).unwrap();
    file.write_at(4096, b"S").unwrap();
    assert_eq!(captured.read(0, 0..8192).unwrap_err().kind(), ErrorKind::InvalidData);
}

/// Returns a replica with four entries. It has stored the first alone, and the others in writes of `batch`.
fn replica(writer_id: [u8; 16], batch: usize) -> Log<SimStorage> {
    let mut log =
        Log::open(SimStorage::new(1), Options { writer_id, segment_bytes: 128 << 10, ..options() })
            .unwrap()
            .log;
    log.replay(|_, _| Ok::<(), ()>(())).unwrap();
    log.save_replica(LogIndex::NONE, Vec::new()).unwrap();
    let payloads = [1, 2, 3, 4].map(|stamp| {
        let mut group = log.new_group();
        group.push(stamp, 1, &[&[0; BYTES]]);
        Payload::from_group(group)
    });
    log.append_payload(1, &payloads[0]).unwrap();
    for write in payloads[1..].chunks(batch) {
        log.append_payloads(write.iter().map(|payload| (1, payload))).unwrap();
    }
    log.set_applied(LogIndex(4));
    log
}

/// Returns the key and the bytes of each part of the first segment.
fn first_segment(capture: &Capture<SimStorage>) -> Vec<(u128, Vec<u8>)> {
    let parts = capture.parts().iter().enumerate();
    let parts = parts.filter(|(_, part)| part.file.starts_with("seg-0000000000000001"));
    let read = |(number, part): (usize, &millpond_wal::CapturedPart)| {
        (part.key, capture.read(number, part.range.clone()).unwrap().bytes.to_vec())
    };
    parts.map(read).collect()
}

#[test]
fn replicas_share_a_key_only_for_equal_bytes() {
    let [one, other] = [(1, 1), (2, 3)].map(|(id, batch)| replica([id; 16], batch));
    assert_ne!(first_segment(&capture(&one))[0].0, first_segment(&capture(&other))[0].0);

    // With this ID, the UUIDs are those that data format 13 gave.
    let [one, same, other] = [1, 1, 3].map(|batch| {
        let mut log = replica([0; 16], batch);
        cover(&mut log);
        first_segment(&capture(&log)).remove(0)
    });
    assert_eq!(one, same);
    assert_eq!(one.1[..8192], other.1[..8192]);
    assert_ne!(one.1, other.1);
    assert_ne!(one.0, other.0);
}

#[test]
fn a_join_check_finds_mixed_writers_and_corrupt_entries_however_the_bytes_are_split() {
    let [one, other] = [1, 3].map(|batch| {
        let mut log = replica([0; 16], batch);
        cover(&mut log);
        capture(&log)
    });
    let [(_, entries), (_, index)] = &first_segment(&one)[..] else { panic!("two parts") };
    let [(_, other_entries), (_, other_index)] = &first_segment(&other)[..] else { panic!() };
    let end = entries.len() as u64;
    let last_entry = entries.len() - 12_288;
    let mixed = [&entries[..last_entry], &other_entries[last_entry..]].concat();
    let mut corrupt = entries.clone();
    corrupt[last_entry + 5_000] ^= 1;
    for piece in [4096, 8192, 1 << 20] {
        let judge = |entries: &[u8], index: &[u8]| {
            let new = || JoinCheck::all_of(&one.description()).unwrap().pop_first().unwrap().1;
            // The first entry was checked earlier.
            let mut check = new();
            check.push(&entries[..16_384])?;
            let mut check = new().after(check.point());
            entries[16_384..].chunks(piece).try_for_each(|bytes| check.push(bytes))?;
            check.finish(end, Some(&index[index.len() - 4096..]))
        };
        assert_eq!(judge(entries, index), Ok(()));
        assert_eq!(judge(&mixed, other_index), Err(JoinDefect::Mixed(last_entry as u64)));
        assert_eq!(judge(entries, other_index), Err(JoinDefect::Mixed(end)));
        assert_eq!(judge(&corrupt, index), Err(JoinDefect::Corrupt(last_entry as u64)));
    }
}
