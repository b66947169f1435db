//! Cuts a log at each kind of position, and cuts the power at every step of that.

use std::convert::Infallible;

use millpond_wal::sim::SimStorage;
use millpond_wal::{
    Log, LogIndex, Options, RecordId, ReplayEnd, Replayed, Severity, cut_at, verify,
};

const ENTRIES: u64 = 6;
const RECORDS: u32 = 2;
/// Two entries fill a segment.
const BODY_BYTES: usize = 9_000;

#[test]
fn a_cut_that_is_interrupted_anywhere_keeps_exactly_the_earlier_records() {
    let all = (1..=ENTRIES).flat_map(|index| (0..RECORDS).map(move |record| id(index, record)));
    let all: Vec<RecordId> = all.collect();
    for (number, &at) in all.iter().enumerate() {
        let kept = &all[..number];
        for calls in 0.. {
            let storage = written(calls);
            storage.crash_after(calls);
            let is_done = cut_at(&storage, at).is_ok();
            storage.restart();
            if !is_done {
                cut_at(&storage, at).expect("a cut can be repeated");
            }
            let (mut log, replayed) = open(&storage);
            assert_eq!(replayed, kept, "at {at:?}, after {calls} calls");

            // The removed entries must not reappear after one that takes their place.
            let next = append(&mut log, 1);
            drop(log);
            storage.restart();
            assert_eq!(open(&storage).1, [kept, &[id(next, 0)]].concat());
            let report = verify(&storage).expect("the log can be read");
            assert_eq!(report.severity(), Severity::None, "{report:?}");
            if is_done {
                break;
            }
        }
    }
}

/// Returns a log whose last segment is unsealed, and whose others are sealed.
fn written(seed: u64) -> SimStorage {
    let storage = SimStorage::new(seed);
    let (mut log, _) = open(&storage);
    for _ in 0..ENTRIES {
        append(&mut log, RECORDS);
        while let Some(job) = log.seal_job() {
            let done = job.run().expect("the disk has space");
            log.install_sealed(done).expect("the log is writable");
        }
    }
    assert!(log.segments().len() > 1 && log.is_sealed_to(LogIndex(1)));
    storage
}

fn open(storage: &SimStorage) -> (Log<SimStorage>, Vec<RecordId>) {
    let options = Options {
        segment_bytes: 64 << 10,
        entry_bytes_max: 256 << 10,
        manifest_bytes: 64 << 10,
        ..Options::default()
    };
    let opened = Log::open(storage.clone(), options);
    let mut log = opened.expect("the log opens").log;
    let mut replayed = Vec::new();
    let end = log.replay(|step, _| {
        if let Replayed::Entry(entry) = step {
            replayed.extend(entry.records().map(|record| record.place));
        }
        Ok::<(), Infallible>(())
    });
    assert_eq!(end.expect("the log is replayed"), ReplayEnd::Healthy);
    (log, replayed)
}

fn append(log: &mut Log<SimStorage>, records: u32) -> u64 {
    let mut group = log.new_group();
    for record in 0..records {
        let stamp = log.durable().0 * 10 + u64::from(record);
        group.push(stamp, 1, &[&[7; BODY_BYTES]]);
    }
    let index = log.append_durable(group).expect("the disk has space").index;
    log.set_applied(index);
    index.0
}

fn id(index: u64, record: u32) -> RecordId {
    RecordId { index: LogIndex(index), record }
}
