//! Replays logs that were written below level 7. Nothing serves at those levels, but a recovery and a follower still apply them.
//!
//! Each file in `logs/` has the records of one run, and hashes of the snapshots that they must lead to. The files never
//! change. A name begins with the level at which its run served, and goes on with its origin:
//!
//! - `store`: a directory of `tests/damage/stores`;
//! - `sequences`, `groups` and `loss`: runs of `tests/sequences`, of which the last show three ways in which level 2 lost messages;
//! - `tasks`: a world of the simulator;
//! - `lanes`: a world of `lanes`.
//!
//! Every log raises the level to 7, either on the way or with its last record.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::path::Path;

use bytes::Bytes;
use millpond_protocol::{LogIndex, Timestamp};
use millpond_queue::{Level, Options, Queue, Record, RecordId};
use serde::Deserialize;
use siphasher::sip::SipHasher13;

/// A file in `logs/`, which is encoded with postcard.
#[derive(Deserialize)]
struct Log {
    store_id: [u8; 16],
    spans: Vec<Span>,
}

/// The records of a few whole entries, and the hash of the state after them.
#[derive(Deserialize)]
struct Span {
    records: Vec<Logged>,
    hash: u64,
}

#[derive(Deserialize)]
struct Logged {
    index: u64,
    number: u32,
    time: u64,
    kind: u8,
    body: Vec<u8>,
}

#[test]
fn old_logs_lead_to_the_states_that_they_always_did() {
    let mut levels = BTreeSet::new();
    for (name, log) in logs() {
        let mut queue = log.start(Queue::new(log.options()));
        for (nth, span) in log.spans.iter().enumerate() {
            span.apply(&mut queue);
            queue.check_invariants();
            assert_eq!(hash_of(&queue), span.hash, "{name} differs after span {nth}");
            levels.insert(queue.level());
        }
    }
    assert_eq!(levels, BTreeSet::from_iter(1..=Level::Holds.number()));
}

/// A follower takes snapshots at its cluster's level, and may restart from any of them.
#[test]
fn a_restart_from_a_snapshot_of_an_old_level_changes_nothing() {
    for (name, log) in logs() {
        let mut queue = log.start(Queue::new(log.options()));
        let mut chunks = BTreeMap::<u64, Bytes>::new();
        for (nth, span) in log.spans.iter().enumerate() {
            span.apply(&mut queue);
            queue.begin_snapshot();
            let delta = queue.continue_snapshot(usize::MAX).unwrap();
            chunks.extend(delta.dirty);
            chunks.retain(|id, _| !delta.removed.contains(id));
            queue = log.start(Queue::restore(log.options(), chunks.clone().into_iter()).unwrap());
            assert_eq!(hash_of(&queue), span.hash, "{name} differs after span {nth}");
        }
    }
}

fn logs() -> BTreeMap<String, Log> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/model/logs");
    let mut logs = BTreeMap::new();
    for file in std::fs::read_dir(directory).unwrap() {
        let file = file.unwrap();
        let log = postcard::from_bytes(&std::fs::read(file.path()).unwrap()).unwrap();
        logs.insert(file.file_name().into_string().unwrap(), log);
    }
    logs
}

impl Log {
    /// Returns the options that a broker derives from its store's ID.
    fn options(&self) -> Options {
        Options { seed: u128::from_le_bytes(self.store_id) as u64, ..Options::default() }
    }

    fn start(&self, mut queue: Queue) -> Queue {
        queue.set_store_id(&self.store_id);
        queue
    }
}

impl Span {
    fn apply(&self, queue: &mut Queue) {
        for logged in &self.records {
            let place = RecordId { index: LogIndex(logged.index), record: logged.number };
            let record = Record::decode(logged.kind, &logged.body).unwrap();
            queue.apply(place, Timestamp(logged.time), &record, &mut Vec::new());
        }
    }
}

fn hash_of(queue: &Queue) -> u64 {
    let mut hasher = SipHasher13::new();
    for (id, bytes) in queue.chunks() {
        hasher.write(&id.to_le_bytes());
        hasher.write(&bytes);
    }
    hasher.finish()
}
