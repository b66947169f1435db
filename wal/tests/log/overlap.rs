//! Entries whose writes overlap: they become durable in order, and a crash or a failure keeps only a prefix.

use millpond_wal::sim::{Call, Failure, Fault, SimStorage};
use millpond_wal::{ENTRIES_IN_FLIGHT_MAX, Log, LogError, LogIndex, WriteJob};

use crate::support::{append, apply, body, open, stamp_of};

const BODY_BYTES: usize = 100;

/// Returns a log with one durable entry, and the jobs of the four entries in flight after it.
fn with_entries_in_flight(storage: &SimStorage) -> (Log<SimStorage>, Vec<WriteJob<SimStorage>>) {
    let (mut log, _) = open(storage);
    append(&mut log, 1, BODY_BYTES).unwrap();
    log.prepare_overlap();
    let mut jobs = Vec::new();
    for _ in 0..ENTRIES_IN_FLIGHT_MAX {
        begin(&mut log, &mut jobs);
    }
    // The zeros that the last entry has brought with it.
    assert_eq!(log.finish_write(jobs.pop().unwrap().run()).unwrap(), None);
    assert_eq!(jobs.len(), ENTRIES_IN_FLIGHT_MAX);
    (log, jobs)
}

fn begin(log: &mut Log<SimStorage>, jobs: &mut Vec<WriteJob<SimStorage>>) {
    let index = log.appended().0 + 1;
    let mut group = log.new_group();
    group.push(stamp_of(index, 0), 1, &[&body(index, 0, BODY_BYTES)]);
    log.begin_append(group, jobs).unwrap();
}

/// Applies the entries that have become durable, and returns their indexes.
fn apply_durable(log: &mut Log<SimStorage>) -> Vec<u64> {
    let mut indexes = Vec::new();
    while let Some(appended) = log.next_durable().unwrap() {
        apply(log, &appended, 1);
        indexes.push(appended.index.0);
    }
    indexes
}

#[test]
fn an_entry_is_durable_only_after_all_earlier_ones() {
    let storage = SimStorage::new(1);
    let (mut log, jobs) = with_entries_in_flight(&storage);
    let mut durable = Vec::new();
    for job in jobs.into_iter().rev() {
        assert_eq!((log.durable(), log.appended()), (LogIndex(1), LogIndex(5)));
        log.finish_write(job.run()).unwrap();
        durable = apply_durable(&mut log);
    }
    assert_eq!(durable, [2, 3, 4, 5]);
    assert!(log.needs_commit_marker(), "no entry in flight has confirmed another");
    append(&mut log, 1, BODY_BYTES).unwrap();
    log.close().unwrap();
    assert_eq!(open(&storage).1.len(), 6);
}

#[test]
fn a_crash_with_any_subset_on_disk_keeps_the_entries_before_the_first_gap() {
    for subset in 0..1_u32 << ENTRIES_IN_FLIGHT_MAX {
        let storage = SimStorage::new(subset.into());
        let (log, jobs) = with_entries_in_flight(&storage);
        for (nth, job) in jobs.into_iter().enumerate() {
            if (subset >> nth) & 1 == 1 {
                drop(job.run());
            }
        }
        drop(log);
        storage.restart();
        let kept = 1 + subset.trailing_ones() as usize;
        let (mut log, replayed) = open(&storage);
        assert_eq!(replayed.len(), kept, "{subset:04b}");
        // The entries after the gap must not return once it is filled.
        append(&mut log, 1, BODY_BYTES).unwrap();
        drop(log);
        storage.restart();
        assert_eq!(open(&storage).1.len(), kept + 1, "{subset:04b}");
    }
}

#[test]
fn one_failed_write_keeps_every_entry_in_flight_from_becoming_durable() {
    for failing in 0..ENTRIES_IN_FLIGHT_MAX {
        let storage = SimStorage::new(1);
        let (mut log, mut jobs) = with_entries_in_flight(&storage);
        let failing = jobs.remove(failing);
        for job in jobs {
            log.finish_write(job.run()).unwrap();
        }
        storage.plan(Failure { call: Some(Call::WriteDurable), skip: 0, fault: Fault::Io });
        assert!(matches!(log.finish_write(failing.run()), Err(LogError::Disk { .. })));
        assert!(matches!(log.next_durable(), Err(LogError::Poisoned)));
        assert_eq!(log.durable(), LogIndex(1));
    }
}

#[test]
fn overlap_ends_with_the_segment() {
    let storage = SimStorage::new(1);
    let (mut log, mut jobs) = with_entries_in_flight(&storage);
    while !jobs.is_empty() {
        for job in jobs.drain(..).rev() {
            log.finish_write(job.run()).unwrap();
        }
        apply_durable(&mut log);
        for _ in 0..ENTRIES_IN_FLIGHT_MAX {
            if log.can_overlap(2 * BODY_BYTES, 1) {
                begin(&mut log, &mut jobs);
            }
        }
    }
    assert_eq!(log.stats().segments, 1);
    let last = append(&mut log, 1, BODY_BYTES).unwrap().index;
    assert_eq!(log.stats().segments, 2);
    log.close().unwrap();
    assert_eq!(open(&storage).1.len() as u64, last.0);
}
