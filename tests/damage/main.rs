//! Corruption tests. They flip every bit of a small golden store, truncate each file at every length, and remove each
//! file, one mutation at a time. The real recovery code and shard open each result, and a checker compares it with the
//! product's guarantees.
//!
//! ```text
//! driver (real shard) ──▶ golden store ──▶ mutation ──▶ real startup ──▶ checker ◀── oracle
//! ```
//!
//! `cargo test --test damage` tries a sample at a fixed stride, and tests the checker itself. `.ci/damage` runs
//! `whole_catalogue`, which tries every mutation in an optimized build.

mod checker;
mod checker_tests;
mod commands;
mod cut;
mod disk;
mod driver;
mod format_10;
mod format_11;
mod format_6;
mod format_7;
mod format_8;
mod format_9;
mod format_9_jobs;
mod golden;
mod member;
mod mutation;
mod oracle;
mod released;
mod salvage;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use checker::{Depth, Verdict, check};
use mutation::{Mutation, MutationKind};
use oracle::Oracle;

/// A plain run tries every `STRIDE`th mutation. It is prime, so that the sample reaches every kind of byte.
const STRIDE: usize = 4_001;
/// The number of mutations that a thread takes at a time.
const BATCH: usize = 256;
/// One mutation in this many is also verified offline and started twice. It is odd, so that it reaches every bit
/// position.
const TWICE_EVERY: usize = 61;
/// Progress is shown after this many mutations.
const PROGRESS_EVERY: usize = 512 * BATCH;
/// The most groups of failures to print.
const SHOWN_MAX: usize = 20;

/// The results of many mutations.
#[derive(Default)]
struct Tally {
    verdicts: BTreeMap<Verdict, u64>,
    twice: u64,
    failed: Vec<String>,
}

/// All mutations of one kind. They are generated on demand, because there are millions.
struct Catalogue<'a> {
    files: Vec<(&'a str, usize)>,
    kind: fn(u64) -> MutationKind,
}

impl<'a> Catalogue<'a> {
    /// Creates a catalogue with `per_file(len)` mutations for each file of `len` bytes.
    fn of(oracle: &'a Oracle, per_file: fn(usize) -> usize, kind: fn(u64) -> MutationKind) -> Self {
        let files = oracle.contents.iter();
        Self {
            files: files.map(|(name, bytes)| (name.as_str(), per_file(bytes.len()))).collect(),
            kind,
        }
    }

    fn bits(oracle: &'a Oracle) -> Self {
        Self::of(oracle, |bytes| bytes * 8, MutationKind::FlippedBit)
    }

    fn lengths(oracle: &'a Oracle) -> Self {
        Self::of(oracle, |bytes| bytes, MutationKind::Truncated)
    }

    fn removals(oracle: &'a Oracle) -> Self {
        Self::of(oracle, |_| 1, |_| MutationKind::Removed)
    }

    fn count(&self) -> usize {
        self.files.iter().map(|(_, count)| count).sum()
    }

    fn nth(&self, mut nth: usize) -> Mutation {
        let file = self.files.iter().find(|(_, count)| match nth.checked_sub(*count) {
            Some(rest) => {
                nth = rest;
                false
            }
            None => true,
        });
        let (file, _) = file.expect("within the count");
        Mutation { file: (*file).to_owned(), kind: (self.kind)(nth as u64) }
    }
}

fn golden() -> Oracle {
    Oracle::of(&golden::make())
}

/// Checks every `stride`th mutation, using all cores.
fn run(
    oracle: &Oracle,
    catalogue: &Catalogue<'_>,
    stride: usize,
    depth: fn(usize) -> Depth,
) -> Tally {
    let next = AtomicUsize::new(0);
    let tally = Mutex::new(Tally::default());
    let work = || {
        loop {
            let from = next.fetch_add(BATCH, Ordering::Relaxed) * stride;
            if from >= catalogue.count() {
                return;
            }
            if from > 0 && (from / stride).is_multiple_of(PROGRESS_EVERY) {
                eprintln!("at mutation {from} of {}", catalogue.count());
            }
            let batch = (from..catalogue.count()).step_by(stride).take(BATCH);
            let result: Vec<_> = batch
                .map(|nth| {
                    let mutation = catalogue.nth(nth);
                    let depth = depth(nth);
                    let result = check(oracle, &mutation, depth);
                    (mutation, depth, result)
                })
                .collect();
            let mut tally = tally.lock().expect("the lock is not poisoned");
            result.into_iter().for_each(|(mutation, depth, result)| {
                tally.twice += u64::from(depth == Depth::Twice);
                match result {
                    Ok(verdict) => *tally.verdicts.entry(verdict).or_default() += 1,
                    Err(error) => tally.failed.push(format!("{mutation}: {error}")),
                }
            });
        }
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(work);
        }
    });
    tally.into_inner().expect("the lock is not poisoned")
}

impl Tally {
    fn print(&self, kind: &str) {
        println!("durability: damage_{kind} {}", self.count());
        for (verdict, count) in &self.verdicts {
            let name = format!("{verdict:?}").to_lowercase();
            println!("durability: damage_{kind}_{name} {count}");
        }
        println!("durability: damage_{kind}_started_twice {}", self.twice);
    }

    fn count(&self) -> u64 {
        self.verdicts.values().sum()
    }

    fn expect_good(&self) {
        // Group the failures that differ only in their numbers, and print one of each group.
        let mut groups: BTreeMap<String, (&str, u64)> = BTreeMap::new();
        for failure in &self.failed {
            let group =
                failure.replace(|c: char| c.is_ascii_digit(), "").chars().take(120).collect();
            groups.entry(group).or_insert((failure, 0)).1 += 1;
        }
        for (failure, count) in groups.values().take(SHOWN_MAX) {
            println!("{count} failures like: {failure}");
        }
        assert!(self.failed.is_empty(), "{} mutations were handled incorrectly", self.failed.len());
    }
}

#[test]
fn sampled_corruption_is_reported_and_intact_data_is_served() {
    let oracle = golden();
    for (catalogue, stride) in [
        (Catalogue::bits(&oracle), STRIDE),
        (Catalogue::lengths(&oracle), STRIDE),
        (Catalogue::removals(&oracle), 1),
    ] {
        run(&oracle, &catalogue, stride, |_| Depth::Twice).expect_good();
    }
}

/// `MILLPOND_DAMAGE_STRIDE=N` tries only every Nth bit and length.
#[test]
#[ignore = "takes minutes; .ci/damage runs it in a release build"]
fn whole_catalogue() {
    let stride = std::env::var("MILLPOND_DAMAGE_STRIDE");
    let stride: usize = stride.map_or(1, |text| text.parse().expect("the stride is a number"));
    let oracle = golden();
    println!("durability: damage_store_bytes {}", oracle.bytes());
    let depth =
        |nth: usize| if nth.is_multiple_of(TWICE_EVERY) { Depth::Twice } else { Depth::Once };
    let tally = run(&oracle, &Catalogue::bits(&oracle), stride, depth);
    tally.print("bits");
    tally.expect_good();
    assert_eq!(tally.count(), (oracle.bytes() * 8).div_ceil(stride) as u64);
    let tally = run(&oracle, &Catalogue::lengths(&oracle), stride, depth);
    tally.print("lengths");
    tally.expect_good();
    assert_eq!(tally.count(), oracle.bytes().div_ceil(stride) as u64);
    let tally = run(&oracle, &Catalogue::removals(&oracle), 1, |_| Depth::Twice);
    tally.print("removals");
    tally.expect_good();
}

/// The other tests prove little unless the golden store is varied.
#[test]
fn the_golden_store_has_every_kind_of_file_and_message() {
    let oracle = golden();
    let names =
        |prefix: &str| oracle.contents.keys().filter(|name| name.starts_with(prefix)).count();
    assert!(names("seg-") >= 4, "{:?}", oracle.contents.keys());
    assert_eq!(names("snapshot-"), 2);
    let files = oracle.contents.iter();
    let packed = files.filter(|(name, bytes)| name.starts_with("seg-") && oracle::is_packed(bytes));
    assert_eq!(packed.count(), 2, "{:?}", oracle.contents.keys());
    assert!(oracle.messages.values().any(|acked| acked.live));
    assert!(oracle.messages.values().any(|acked| !acked.live));
    for (name, bytes) in &oracle.contents {
        println!("{name} {}", bytes.len());
    }
    println!("{} bytes", oracle.bytes());
}

#[test]
fn the_golden_store_is_deterministic() {
    assert_eq!(golden::make().contents, golden::make().contents);
}
