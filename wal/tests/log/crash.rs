//! Randomized crash tests. The machine fails repeatedly at arbitrary writes, including during recovery.
//!
//! Acknowledged entries must survive byte for byte, an entry that was once recovered must stay, and an entry that was
//! once gone must never reappear. Verification must find nothing but torn writes.

use std::collections::BTreeMap;

use millpond_wal::sim::{Call, Failure, Fault, SimStorage};
use millpond_wal::storage::Storage;
use millpond_wal::{
    ChunkId, DurableIndexJob, FindingKind, Log, LogError, LogIndex, Pace, ReadError, RecordId,
    ReplayEnd, is_unused, verify,
};

use crate::support::{Replayed, cover, keep, reopen, row, stamp_of};

/// The simulated disk and its expected contents, across all runs of one seed.
struct World {
    storage: SimStorage,
    rng: Rng,
    /// Makes every body unique, so that a discarded entry differs from a later one at the same index.
    nonce: u64,
    /// The records that must be present.
    expected: BTreeMap<RecordId, Vec<u8>>,
    /// The records of an interrupted append, which may or may not be present.
    in_doubt: BTreeMap<RecordId, Vec<u8>>,
    /// The start of an interrupted truncation. The entries from there on may or may not be present.
    truncating: Option<LogIndex>,
    /// In this run, one call fails instead of the machine crashing.
    failing: bool,
    /// The highest acknowledged index.
    durable: LogIndex,
    /// A write of the durable index that has yet to run. Any step may come first, also a truncation.
    index_job: Option<DurableIndexJob<SimStorage>>,
}

/// The result of one random operation.
enum StepEnd {
    Crashed,
    Survived,
}

#[test]
fn acknowledged_entries_survive_any_crash() {
    for seed in 0..SEEDS {
        run_seed(seed, RUNS);
    }
}

fn run_seed(seed: u64, runs: usize) {
    let mut world = World {
        storage: SimStorage::new(seed),
        rng: Rng(seed),
        nonce: 0,
        expected: BTreeMap::new(),
        in_doubt: BTreeMap::new(),
        truncating: None,
        failing: false,
        durable: LogIndex::NONE,
        index_job: None,
    };
    for run in 0..runs {
        let calls = world.rng.below(if run % 3 == 2 { 12 } else { 90 });
        world.failing = world.rng.below(3) == 0;
        if world.failing {
            let failure = world.failure();
            world.storage.plan(failure);
        } else {
            world.storage.crash_after(calls);
        }
        world.run_once(seed, run);
        world.index_job = None;
        if world.rng.below(4) == 0 {
            world.storage.restart_process();
        } else {
            world.storage.restart();
        }
        world.expect_no_corruption(seed, run);
    }
    // Finish with one startup that does not crash.
    world.failing = false;
    let log =
        world.open(seed, runs).unwrap_or_else(|| panic!("seed {seed}: the last start failed"));
    world.expect_all(&log, seed, runs);
}

impl World {
    fn run_once(&mut self, seed: u64, run: usize) {
        let Some(mut log) = self.open(seed, run) else {
            return;
        };
        if self.storage.list().is_err() {
            // The power failed while startup was deleting leftovers, whose errors it ignores.
            return;
        }
        self.expect_all(&log, seed, run);
        for _ in 0..STEPS {
            if let StepEnd::Crashed = self.step(&mut log, seed) {
                assert!(self.error_expected(), "seed {seed}: an error without a crash");
                return;
            }
        }
        if self.rng.below(2) == 0 && log.close().is_err() {
            assert!(self.error_expected(), "seed {seed}: closing failed without a crash");
        }
    }

    /// Returns whether an injected fault can explain an error now.
    fn error_expected(&self) -> bool {
        self.failing || self.storage.list().is_err()
    }

    /// Picks a random modifying call and a fault for it. A failed sync also loses data.
    fn failure(&mut self) -> Failure {
        let calls = [
            Call::Create,
            Call::Rename,
            Call::SyncDir,
            Call::Write,
            Call::WriteDurable,
            Call::WriteDurable,
            Call::Sync,
            Call::Preallocate,
            Call::SetLen,
        ];
        let faults = [Fault::Io, Fault::NoSpace, Fault::Short];
        Failure {
            call: self.rng.choose(&calls).copied(),
            skip: self.rng.below(12),
            fault: faults[self.rng.below(3) as usize],
        }
    }

    /// Opens and replays the log. Returns `None` if an injected fault interrupted that.
    fn open(&mut self, seed: u64, run: usize) -> Option<Log<SimStorage>> {
        let (opened, replayed, end) = match reopen(&self.storage) {
            Ok(opened) => opened,
            Err(error) => {
                let error_expected = self.error_expected();
                assert!(error_expected, "seed {seed} run {run}: {error} {error:?}");
                return None;
            }
        };
        assert_eq!(end, ReplayEnd::Healthy, "seed {seed} run {run}: {:?}", opened.log.report());
        let from = opened.snapshot.map_or(LogIndex::NONE, |snapshot| snapshot.index());
        self.compare(&replayed, from, seed, run);
        assert!(opened.log.durable() >= self.durable, "seed {seed} run {run}: entries are missing");
        self.durable = opened.log.durable();
        Some(opened.log)
    }

    /// Checks that replay returned every expected record after the snapshot, and otherwise only records that were in
    /// doubt. Those that it returned are expected from now on.
    fn compare(&mut self, replayed: &Replayed, from: LogIndex, seed: u64, run: usize) {
        let truncated = self.truncating.take();
        if let Some(cut) = truncated {
            let kept = replayed.keys().any(|place| place.index >= cut);
            if !kept {
                self.expected.retain(|place, _| place.index < cut);
                self.durable = self.durable.min(cut.previous());
            }
        }
        for (place, body) in self.expected.range(RecordId { index: from.next(), record: 0 }..) {
            let found = replayed.get(place);
            assert!(found == Some(body), "seed {seed} run {run}: {place:?} is {found:?}");
        }
        for (place, body) in replayed {
            if self.expected.contains_key(place) {
                continue;
            }
            let doubted = self.in_doubt.get(place) == Some(body);
            assert!(doubted, "seed {seed} run {run}: {place:?} reappeared after it was gone");
            self.expected.insert(*place, body.clone());
        }
        self.in_doubt.clear();
    }

    fn expect_no_corruption(&self, seed: u64, run: usize) {
        if is_unused(&self.storage).unwrap() {
            return;
        }
        let mut findings = verify(&self.storage).unwrap().findings;
        findings.retain(|it| {
            !matches!(it.what, FindingKind::Torn { .. } | FindingKind::TornRecord { .. })
        });
        assert_eq!(findings, [], "seed {seed} run {run}");
    }

    fn expect_all(&self, log: &Log<SimStorage>, seed: u64, run: usize) {
        let reader = log.reader();
        for (place, body) in &self.expected {
            let read = reader.record(*place);
            let same = read.as_ref().is_ok_and(|record| record.body == body[..]);
            assert!(same, "seed {seed} run {run}: {place:?} reads {read:?}");
            let offset = stamp_of(place.index.0, place.record);
            let found =
                reader.find(crate::support::TOPIC, offset).expect("segment indexes are intact");
            let found = found.map(|row| row.place);
            assert_eq!(found, Some(*place), "seed {seed} run {run}");
        }
    }

    fn step(&mut self, log: &mut Log<SimStorage>, seed: u64) -> StepEnd {
        let done = match self.rng.below(27) {
            0..=11 => self.append(log),
            12 => log.write_commit_marker(),
            13 => log.roll(),
            14 => self.seal(log),
            15 => self.spare(log),
            16 => self.snapshot(log),
            17 => self.remove(log),
            18..=20 => self.pack(log),
            21 => self.truncate(log),
            _ => self.write_durable_index(log),
        };
        match done {
            Ok(()) => {
                self.in_doubt.clear();
                self.durable = log.durable();
                StepEnd::Survived
            }
            Err(LogError::Disk { .. } | LogError::Read(ReadError::Io { .. })) => StepEnd::Crashed,
            // Nothing was written, and the log is still usable.
            Err(LogError::DiskFull | LogError::SnapshotTooNew { .. }) if self.failing => {
                self.in_doubt.clear();
                StepEnd::Survived
            }
            Err(error) => panic!("seed {seed}: {error} {error:?}"),
        }
    }

    fn append(&mut self, log: &mut Log<SimStorage>) -> Result<(), LogError> {
        let index = log.durable().next();
        let mut group = log.new_group();
        for record in 0..1 + self.rng.below(3) as u32 {
            self.nonce += 1;
            let mut body = format!("{} at {index} {record}", self.nonce).into_bytes();
            let bytes = [0, 100, 3000, 9000][self.rng.below(4) as usize];
            body.resize(body.len() + bytes, self.nonce as u8);
            group.push(stamp_of(index.0, record), 1, &[&body]);
            self.in_doubt.insert(RecordId { index, record }, body);
        }
        let appended = log.append_durable(group)?;
        assert_eq!(appended.index, index);
        for (&place, body) in &self.in_doubt {
            let stamp = stamp_of(place.index.0, place.record);
            log.add_row(row(place, stamp, stamp));
            self.expected.insert(place, body.clone());
        }
        log.set_applied(index);
        Ok(())
    }

    /// Runs the job that the last call has created, and creates the next.
    fn write_durable_index(&mut self, log: &mut Log<SimStorage>) -> Result<(), LogError> {
        let job = std::mem::replace(&mut self.index_job, log.durable_index_job());
        job.map_or(Ok(()), |job| job.run().map_err(|error| disk(error.source)))
    }

    fn seal(&mut self, log: &mut Log<SimStorage>) -> Result<(), LogError> {
        match log.seal_job().map(|job| job.run()) {
            Some(Ok(done)) => log.install_sealed(done),
            Some(Err(error)) => Err(disk(error.source)),
            None => Ok(()),
        }
    }

    fn spare(&mut self, log: &mut Log<SimStorage>) -> Result<(), LogError> {
        match log.spare_job().map(|job| job.run()) {
            Some(Ok(done)) => log.install_spare(done),
            Some(Err(error)) => return Err(disk(error.source)),
            None => {}
        }
        Ok(())
    }

    fn snapshot(&mut self, log: &mut Log<SimStorage>) -> Result<(), LogError> {
        let chunk = (ChunkId(self.rng.below(5)), vec![self.nonce as u8; 5000].into());
        let job = log.snapshot_job(log.applied(), vec![chunk], vec![])?;
        match job.run() {
            Ok(done) => log.install_snapshot(done),
            Err(error) => Err(disk(std::io::Error::other(error))),
        }
    }

    fn remove(&mut self, log: &mut Log<SimStorage>) -> Result<(), LogError> {
        let covered: Vec<_> =
            log.segments().into_iter().filter(|segment| segment.covered).collect();
        let Some(segment) = self.rng.choose(&covered) else {
            return Ok(());
        };
        self.expected.retain(|place, _| place.index < segment.first || place.index > segment.last);
        log.remove_segments(&[segment.id])?;
        // Sometimes skip the deletion, so that the next startup has to find the file.
        if self.rng.below(2) == 0
            && let Some(job) = log.unlink_job(Pace::AtOnce)
        {
            let done = job.run();
            log.install_unlinked(done);
        }
        Ok(())
    }

    /// Packs up to four adjacent segments, and drops a quarter of their records.
    fn pack(&mut self, log: &mut Log<SimStorage>) -> Result<(), LogError> {
        let mut covered = log.segments();
        covered.retain(|segment| segment.covered);
        let from = self.rng.below(covered.len().max(1) as u64) as usize;
        let sources = &covered[from..covered.len().min(from + 1 + self.rng.below(4) as usize)];
        let Some((first, last)) = sources.first().zip(sources.last()) else {
            return Ok(());
        };
        self.expected.retain(|place, _| {
            !(first.first..=last.last).contains(&place.index) || self.rng.below(4) > 0
        });
        let kept = keep(self.expected.keys().copied());
        match log.pack_job(first.id, sources.len(), kept, u64::MAX)?.run() {
            Ok(done) => log.install_packed(done).map(drop),
            Err(error) => Err(disk(error.source)),
        }
    }

    fn truncate(&mut self, log: &mut Log<SimStorage>) -> Result<(), LogError> {
        let from = LogIndex(log.durable().0.saturating_sub(self.rng.below(3)).max(1));
        self.truncating = Some(from);
        match log.truncate_suffix(from) {
            Ok(()) => self.expected.retain(|place, _| place.index < from),
            Err(LogError::TruncateCovered { .. }) => {}
            Err(error) => return Err(error),
        }
        self.truncating = None;
        Ok(())
    }
}

fn disk(source: std::io::Error) -> LogError {
    LogError::Disk { what: "run a job on", file: String::new(), source }
}

/// A small seeded generator. Its statistical quality does not matter here.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (mixed ^ (mixed >> 31)) % bound
    }

    fn choose<'a, T>(&mut self, from: &'a [T]) -> Option<&'a T> {
        let bound = from.len() as u64;
        (bound > 0).then(|| &from[self.below(bound) as usize])
    }
}

#[test]
fn a_reader_outlives_the_removal_of_what_it_reads() {
    let storage = SimStorage::new(5);
    let (mut log, _) = crate::support::open(&storage);
    for _ in 0..30 {
        crate::support::append(&mut log, 1, 3000).unwrap();
    }
    cover(&mut log);
    let ids: Vec<_> = log.segments().iter().map(|segment| segment.id).collect();
    let reader = log.reader();
    let reading = std::thread::spawn(move || {
        let mut reads = 0;
        loop {
            match reader.record(crate::support::place(1, 0)) {
                Ok(_) => reads += 1,
                Err(ReadError::NotFound(_)) => return reads,
                Err(error) => panic!("after {reads} reads: {error}"),
            }
        }
    });
    log.remove_segments(&ids).unwrap();
    reading.join().unwrap();
    assert_eq!(log.segments(), []);
    crate::support::unlink(&mut log);
    assert_eq!(crate::support::files(&storage, "seg-").len(), 0);
}

const SEEDS: u64 = 300;
const RUNS: usize = 6;
const STEPS: usize = 60;
