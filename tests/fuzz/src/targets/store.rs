//! Fuzzes recovery with a corrupted store. The log must open or fail cleanly, and any record that it returns must be
//! the one that was written.

use std::ops::ControlFlow;

use crate::Input;
use crate::store::{Checksums, TOPIC, body, damaged, options, row};
use millpond_wal::{
    DumpItem, Log, LogIndex, Payload, ReplayEnd, Replayed, dump, salvage_accept_loss, verify,
};

pub fn check(input: &[u8]) {
    let mut input = Input(input);
    let checksums = match input.u8() % 2 {
        0 => Checksums::Broken,
        _ => Checksums::Repaired,
    };
    let storage = damaged(&mut input, checksums);
    run_offline_tools(&storage);
    let Ok(opened) = Log::open(storage.clone(), options()) else {
        return;
    };
    let mut log = opened.log;
    let end = log.replay(|step, rows| {
        let Replayed::Entry(entry) = step else {
            return Ok(());
        };
        for record in entry.records() {
            // With repaired checksums, a body may hold anything.
            assert!(checksums == Checksums::Repaired || record.body == body(record.place));
            rows.add(row(record.place));
        }
        Ok::<(), std::convert::Infallible>(())
    });
    let reader = log.reader();
    for row in reader.rows(TOPIC, 0, 64).unwrap_or_default() {
        if let Ok(record) = reader.record(row.place) {
            assert!(checksums == Checksums::Repaired || record.body == body(row.place));
        }
    }
    let _ = reader.offset_at_timestamp(TOPIC, 3_000);
    // With repaired checksums, an entry may claim the largest possible index.
    if let Ok(ReplayEnd::Healthy) = end
        && log.durable() < LogIndex(u64::MAX - 8)
    {
        let mut group = log.new_group();
        group.push(1 << 60, 1, &[b"one more"]);
        // With repaired checksums, the manifest may make the log a replica, which takes only a leader's entries.
        let appended = match log.replica() {
            Some(_) => log.append_payload(1, &Payload::from_group(group)),
            None => log.append_durable(group).map(|appended| appended.index),
        };
        appended.expect("a healthy log is writable");
        log.write_commit_marker().expect("a healthy log is writable");
    } else {
        drop(log);
        let _ = salvage_accept_loss(&storage, &options());
    }
    run_offline_tools(&storage);
}

/// The offline tools.
fn run_offline_tools(storage: &millpond_wal::sim::SimStorage) {
    let _ = verify(storage);
    let _ = dump(storage, LogIndex(1), |shown| {
        if let DumpItem::Entry { records, .. } = shown {
            assert!(records.map(|record| record.body.len()).sum::<usize>() < 1 << 20);
        }
        ControlFlow::Continue(())
    });
}
