//! Replays logs of the levels that are no longer served.
//!
//! `level-N.zst` holds logs that begin at level N, one [`GoldenLog`] after another in postcard, compressed with zstd.
//! Admission and dispatch proposed their records when they still served that level, with the small limits of `cfg(test)`.
//! Each record comes with a digest of what it did then.
//!
//! Nothing can write such logs any more, so **these files never change**. If a digest differs, old data would be
//! recovered differently: fix the rule.

mod digests;

use millpond_protocol::{LogIndex, Timestamp};
use serde::Deserialize;

use super::{Logged, Rig};
use crate::{Level, Options, Record, RecordId, kind};

const FILES: [(Level, &[u8]); 6] = [
    (Level::First, include_bytes!("level-1.zst")),
    (Level::Accounting, include_bytes!("level-2.zst")),
    (Level::Causes, include_bytes!("level-3.zst")),
    (Level::Tasks, include_bytes!("level-4.zst")),
    (Level::Outages, include_bytes!("level-5.zst")),
    (Level::Failures, include_bytes!("level-6.zst")),
];

/// In this log, a rule of level 2 lets a subscription need an offset that its topic has removed.
const BREAKS_AN_INVARIANT: &str =
    "ledger::parked::at_level_2_a_message_that_is_parked_at_a_removed_offset_stops_the_trimming";

#[derive(Deserialize)]
struct GoldenLog<'a> {
    /// The test that wrote it, whose name says what it shows.
    name: &'a str,
    seed: u64,
    dedup_bytes_max: u64,
    /// Whether the state is so large that the invariants are checked only where there is a snapshot.
    is_large: bool,
    #[serde(borrow)]
    records: Vec<GoldenRecord<'a>>,
}

#[derive(Deserialize)]
struct GoldenRecord<'a> {
    /// The time since the previous record.
    after_us: u64,
    kind: u8,
    bytes: &'a [u8],
    /// The digest of its outcome and its effects.
    outcome: [u8; 4],
    /// The digest of the snapshot after it. The last record has one, and so do some others.
    snapshot: Option<[u8; 8]>,
}

#[test]
fn the_logs_of_old_levels_replay_to_the_same_outcomes_and_snapshots() {
    for (level, file) in FILES {
        let file = zstd::decode_all(file).unwrap();
        for log in logs(&file) {
            replay(level, &log);
        }
    }
}

#[test]
fn a_state_of_an_old_level_can_be_viewed_and_is_served_after_the_raise() {
    for (level, file) in FILES {
        let file = zstd::decode_all(file).unwrap();
        for log in logs(&file).iter().filter(|log| !log.is_large) {
            let mut rig = replay(level, log);
            let before = unfinished_and_dead(&rig);
            rig.apply(&Record::Level(Level::NEWEST.number()));
            assert_eq!(unfinished_and_dead(&rig), before, "`{}` at {level:?}", log.name);
            rig.apply(&Record::Start { recovery_epoch: 9 });
            // The rig checks the invariants after each record that dispatch proposes.
            rig.run_for(60_000);
        }
    }
}

impl Rig {
    /// Replays the first golden log of this name, up to the record that raises its level, if it has one.
    pub(super) fn before_raise(level: Level, name: &str) -> Self {
        let (_, file) = FILES.into_iter().find(|(first, _)| *first == level).unwrap();
        let file = zstd::decode_all(file).unwrap();
        let mut log = logs(&file).into_iter().find(|log| log.name == name).unwrap();
        if let Some(raise) = log.records.iter().position(|record| record.kind == kind::RuleLevel) {
            log.records.truncate(raise);
        }
        let mut rig = replay(level, &log);
        let producers = rig.queue.producers.iter();
        rig.producers = producers.map(|(key, it)| (it.topic, (key, it.last.0))).collect();
        rig
    }
}

/// Returns each subscription's counts, and calls the other views that a follower may need on the way.
fn unfinished_and_dead(rig: &Rig) -> Vec<(u64, u64)> {
    let queue = &rig.queue;
    for topic in queue.topics.keys().copied() {
        assert!(queue.topic_view(topic).is_some());
        assert!(queue.delayed_count(topic, rig.now) <= queue.topics[&topic].next);
    }
    let counts = |id| {
        assert!(queue.activity(id, rig.now).is_some());
        let view = rig.view(id);
        (view.backlog, view.dead)
    };
    queue.subscriptions.keys().copied().map(counts).collect()
}

fn logs(mut file: &[u8]) -> Vec<GoldenLog<'_>> {
    let mut logs = Vec::new();
    while !file.is_empty() {
        let (log, rest) = postcard::take_from_bytes(file).unwrap();
        logs.push(log);
        file = rest;
    }
    logs
}

/// Applies a log and compares its digests. Once it is dropped, the rig also replays the log from a snapshot.
fn replay(level: Level, log: &GoldenLog<'_>) -> Rig {
    let options =
        Options { seed: log.seed, dedup_bytes_max: log.dedup_bytes_max, ..Options::default() };
    let mut rig = Rig::starting(options, level);
    rig.is_large = log.is_large;
    rig.now = Timestamp(0);
    for (index, golden) in (1..).zip(&log.records) {
        let place = || format!("record {index} of `{}` at {level:?}", log.name);
        rig.now = Timestamp(rig.now.0 + golden.after_us);
        let record_id = RecordId { index: LogIndex(index), record: 0 };
        let record = Record::decode(golden.kind, golden.bytes).unwrap();
        let mut effects = Vec::new();
        let outcome = rig.queue.apply(record_id, rig.now, &record, &mut effects);
        let digest = digests::of_outcome(&outcome, &effects);
        assert_eq!(digest, golden.outcome, "{}: {outcome:?} with {effects:?}", place());
        if let Some(snapshot) = golden.snapshot {
            assert_eq!(
                digests::of_snapshot(&rig.queue),
                snapshot,
                "the snapshot after {}",
                place()
            );
        }
        if log.name != BREAKS_AN_INVARIANT && (!log.is_large || golden.snapshot.is_some()) {
            rig.queue.check_invariants();
        }
        let bytes = golden.bytes.to_vec();
        rig.log.push(Logged { record_id, timestamp: rig.now, kind: golden.kind, bytes });
    }
    rig
}
