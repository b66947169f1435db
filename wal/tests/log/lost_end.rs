//! Tests of the file `durable`: it reveals a disk that has zeroed the end of the log, and never invents a loss.

use millpond_wal::sim::SimStorage;
use millpond_wal::storage::{Storage, StorageFile};
use millpond_wal::{
    FindingKind, IndexRange, Log, LogIndex, ReplayEnd, Severity, cut_at, salvage_accept_loss,
    verify,
};

use crate::support::{append, files, open, options, place, reopen};

/// An entry of one record of this size takes one block.
const BYTES: usize = 3000;
const BLOCK: u64 = 4096;

/// Returns a log with five entries and a commit marker, whose durable index is written.
fn recorded() -> (SimStorage, Log<SimStorage>) {
    let storage = SimStorage::new(3);
    let (mut log, _) = open(&storage);
    append_some(&mut log, 5);
    log.write_commit_marker().unwrap();
    log.durable_index_job().unwrap().run().unwrap();
    (storage, log)
}

fn append_some(log: &mut Log<SimStorage>, entries: u64) {
    for _ in 0..entries {
        append(log, 1, BYTES).unwrap();
    }
}

/// Cuts the power, and zeroes the first segment from its entry `first` on.
fn crash_and_zero(storage: &SimStorage, log: Log<SimStorage>, first: u64) {
    drop(log);
    storage.restart();
    let file = storage.open(&files(storage, "seg-")[0]).unwrap();
    let zeros = vec![0; (file.len().unwrap() - first * BLOCK) as usize];
    file.write_durable_at(first * BLOCK, &zeros).unwrap();
}

#[test]
fn a_zeroed_end_is_corruption_until_its_loss_is_accepted() {
    for first in [1, 3, 5] {
        let (storage, log) = recorded();
        crash_and_zero(&storage, log, first);
        let range = IndexRange { first: LogIndex(first), last: LogIndex(5) };
        for _ in 0..2 {
            let (opened, _, end) = reopen(&storage).unwrap();
            assert_eq!(end, ReplayEnd::Damaged { range });
            assert_eq!(opened.log.report().damaged[0].range, range);
        }
        let findings = verify(&storage).unwrap().findings;
        let found = Vec::from_iter(findings.iter().map(|it| (it.what, it.harm)));
        assert_eq!(found, [(FindingKind::Entries(range), Severity::State)]);

        assert_eq!(salvage_accept_loss(&storage, &options()).unwrap(), [range]);
        let (mut log, _) = open(&storage);
        assert_eq!(append(&mut log, 1, BYTES).unwrap().index, LogIndex(6));
        log.close().unwrap();
        assert_eq!(open(&storage).1.len() as u64, first);
    }
}

#[test]
fn the_loss_of_only_the_commit_marker_is_harmless() {
    let (storage, log) = recorded();
    crash_and_zero(&storage, log, 6);
    assert_eq!(open(&storage).1.len(), 5);
}

#[test]
fn only_groups_that_no_other_file_confirms_need_a_job() {
    let (_storage, mut log) = recorded();
    assert!(log.durable_index_job().is_none());
    append_some(&mut log, 1);
    assert!(log.durable_index_job().is_some());
    log.write_commit_marker().unwrap();
    assert!(log.durable_index_job().is_none());
}

#[test]
fn a_job_that_runs_after_a_truncation_confirms_nothing() {
    let (storage, mut log) = recorded();
    append_some(&mut log, 1);
    let late = log.durable_index_job().unwrap();
    log.truncate_suffix(LogIndex(3)).unwrap();
    append_some(&mut log, 1);
    assert!(log.needs_durable_index());
    late.run().unwrap();
    drop(log);
    storage.restart();
    assert_eq!(open(&storage).0.durable(), LogIndex(3));
}

#[test]
fn a_cut_is_no_loss() {
    let (storage, log) = recorded();
    drop(log);
    cut_at(&storage, place(3, 0)).unwrap();
    assert_eq!(open(&storage).0.durable(), LogIndex(2));
}

#[test]
fn a_file_that_is_left_from_a_later_state_of_the_directory_is_no_loss() {
    let (storage, log) = recorded();
    drop(log);
    // The new log has the same store ID, so its first segment gets the same UUID.
    for name in [files(&storage, "seg-"), files(&storage, "manifest")].concat() {
        storage.remove(&name).unwrap();
    }
    let (mut log, _) = open(&storage);
    append_some(&mut log, 1);
    drop(log);
    storage.restart();
    assert_eq!(open(&storage).0.durable(), LogIndex(1));
}

#[test]
fn a_corrupt_or_unreadable_file_confirms_nothing() {
    for at in 0..=32 {
        let (storage, log) = recorded();
        drop(log);
        match at {
            32 => storage.fail_reads("durable", 0..BLOCK).unwrap(),
            _ => storage.corrupt("durable", at, 1).unwrap(),
        }
        assert_eq!(verify(&storage).unwrap().severity(), Severity::None);
        assert_eq!(open(&storage).0.durable(), LogIndex(6));
    }
}
