//! Mutation tests of the simulator. Each bug that the `planted` feature can inject must be reported as a violation of
//! the expected invariant, and a control run without a bug must pass.
//!
//! Searching for a world that shows each bug takes minutes, so the one in `catching_seeds.txt` is tried first. A change to the
//! simulator can outdate those seeds, which costs only time. `MILLPOND_BLESS=1 .ci/simulate 2000` renews them.

use millpond_broker::planted as shard;
use millpond_queue::planted as core;
use millpond_wal::planted as log;

use crate::many_seeds::{Totals, run_many};
use crate::oracle::Invariant::{
    self, C1, C2, I1, I3, I4, I5, I6, I7, I9, I11, I12, I13, I14, I15, I16, I18, I19, I20, I21,
    I22, I23, I24,
};
use crate::plan::Topology;
use crate::{Options, run};

/// A bug must be caught within this many worlds.
const WORLDS_MAX: u64 = 4_000;
/// Number of worlds in the control run. The long runs of `.ci/simulate` have the same build and begin with the same seeds.
const CONTROL_WORLDS: u64 = 40;
const CLUSTER_CONTROL_WORLDS: u64 = 5;
const SEEDS_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sim/catching_seeds.txt");

#[derive(Copy, Clone, Debug)]
enum Bug {
    Core(core::Bug),
    Log(log::Bug),
    Shard(shard::Bug),
}

/// Each bug, with the invariants that may catch it. Which one it violates first can depend on the world.
const BUGS: &[(Bug, &[Invariant])] = &[
    (Bug::Log(log::Bug::AckBeforeSync), &[I1]),
    (Bug::Log(log::Bug::NoDirectorySync), &[I1]),
    (Bug::Log(log::Bug::RetryFailedSync), &[I9]),
    (Bug::Log(log::Bug::NoRecoveryEpoch), &[I6]),
    (Bug::Log(log::Bug::CutUnvouched), &[I1]),
    (Bug::Log(log::Bug::TrustPageCache), &[I1]),
    (Bug::Log(log::Bug::ManifestNotSynced), &[I1]),
    (Bug::Log(log::Bug::SnapshotWithoutDirectory), &[I1]),
    (Bug::Log(log::Bug::CleaningDropsLive), &[I1]),
    (Bug::Log(log::Bug::TrustDamagedDirectory), &[I1]),
    (Bug::Core(core::Bug::OffsetOffByOne), &[I3]),
    (Bug::Core(core::Bug::DuplicateAppended), &[I3]),
    (Bug::Core(core::Bug::SequenceGapAccepted), &[I3]),
    (Bug::Core(core::Bug::DedupNotInSnapshot), &[I3]),
    (Bug::Core(core::Bug::DoneNotInSnapshot), &[I7]),
    (Bug::Core(core::Bug::DueOneEarly), &[I5]),
    (Bug::Core(core::Bug::BackoffHalved), &[I5]),
    (Bug::Core(core::Bug::SnapshotMoves), &[I6]),
    (Bug::Core(core::Bug::RestartForgetsDue), &[I5]),
    (Bug::Core(core::Bug::RestartCharges), &[I6]),
    (Bug::Core(core::Bug::AttemptCountedTwice), &[I6]),
    (Bug::Core(core::Bug::OneAttemptMore), &[I6]),
    (Bug::Core(core::Bug::DeadLetterStays), &[I6]),
    (Bug::Core(core::Bug::DeadLetterLost), &[I6]),
    (Bug::Core(core::Bug::RedriveLosesLetter), &[I6]),
    (Bug::Core(core::Bug::StaleSettlementAccepted), &[I6]),
    (Bug::Core(core::Bug::AckTakesNeighbour), &[I6]),
    (Bug::Core(core::Bug::FloorMovesBack), &[I7]),
    (Bug::Core(core::Bug::ReleaseLost), &[I11]),
    (Bug::Core(core::Bug::SessionEndLosesLeases), &[I11]),
    (Bug::Core(core::Bug::StreamSkips), &[I4]),
    (Bug::Core(core::Bug::GoneForgotten), &[I1]),
    (Bug::Core(core::Bug::ExtendedLeaseTimesOut), &[I12]),
    (Bug::Core(core::Bug::DeadlineNotInSnapshot), &[I12]),
    (Bug::Shard(shard::Bug::TakeBeforeSync), &[I12]),
    (Bug::Core(core::Bug::OutageCharges), &[I13]),
    (Bug::Core(core::Bug::FlowNotInSnapshot), &[I13, I14]),
    (Bug::Core(core::Bug::RescheduleIgnored), &[I15]),
    (Bug::Core(core::Bug::RestartForgetsJobs), &[I15]),
    (Bug::Shard(shard::Bug::LeaseBehindEdit), &[I15]),
    (Bug::Core(core::Bug::ExplainIgnoresCredit), &[I16]),
    (Bug::Core(core::Bug::ClaimIgnored), &[I18]),
    (Bug::Core(core::Bug::ClaimInGroupIgnored), &[I18]),
    (Bug::Core(core::Bug::StepAfterFinish), &[I3, I19]),
    (Bug::Core(core::Bug::RestartForgetsSchedules), &[I11, I20]),
    (Bug::Core(core::Bug::MissedSlotsUncounted), &[I20]),
    (Bug::Core(core::Bug::SchedulePlannedFromStale), &[I20]),
    (Bug::Core(core::Bug::BacklogNotFiltered), &[I21]),
    (Bug::Core(core::Bug::RetryLosesItsPlace), &[I22]),
    (Bug::Core(core::Bug::DeadLetterBlocksNothing), &[I22]),
    (Bug::Core(core::Bug::DueRetryNotWoken), &[I23]),
    (Bug::Core(core::Bug::PriorityIgnored), &[I24]),
    (Bug::Core(core::Bug::FairnessIgnoresKeys), &[I24]),
    (Bug::Core(core::Bug::KeyLimitOffByOne), &[I24]),
];

/// The bugs that only a cluster can have.
const CLUSTER_BUGS: &[(Bug, &[Invariant])] = &[
    (Bug::Log(log::Bug::ReplayUncommitted), &[C1]),
    (Bug::Log(log::Bug::ReclaimUnpurged), &[I1]),
    (Bug::Shard(shard::Bug::LeaderClockNotAdvanced), &[I5]),
    (Bug::Shard(shard::Bug::LeaderClockIgnored), &[I5]),
    (Bug::Shard(shard::Bug::LocalEpochInSessionId), &[I6]),
    (Bug::Shard(shard::Bug::ResponsesNotHeld), &[C2]),
    (Bug::Shard(shard::Bug::EmptyTakeNotHeld), &[C2]),
    (Bug::Shard(shard::Bug::SnapshotAtDurable), &[C1]),
    (Bug::Shard(shard::Bug::StepDownKeepsGroup), &[I5]),
    (Bug::Core(core::Bug::ReservationsSurvive), &[C2]),
];

impl Bug {
    fn choose(self) {
        match self {
            Self::Core(bug) => core::choose(Some(bug)),
            Self::Log(bug) => log::choose(Some(bug)),
            Self::Shard(bug) => shard::choose(Some(bug)),
        }
    }

    fn choose_none() {
        core::choose(None);
        log::choose(None);
        shard::choose(None);
    }
}

/// Returns the lowest seed whose first violation is one of the invariants in `by`, and that invariant.
fn caught(totals: &Totals, by: &[Invariant]) -> Option<(u64, Invariant)> {
    let named = totals.failed.iter().filter_map(|(seed, failure)| {
        let first = failure.invariants.first().copied();
        first
            .filter(|first| by.contains(first))
            .map(|by| (*seed, by))
    });
    named.min()
}

/// Runs the bug's recorded world. Returns its seed and the invariant if it fails as expected, and passes without the bug.
fn caught_again(topology: Topology, bug: Bug, by: &[Invariant]) -> Option<(u64, Invariant)> {
    let (seeds, name) = (read_seeds(), format!("{bug:?} "));
    let seed = seeds
        .lines()
        .find_map(|line| line.strip_prefix(&name)?.parse().ok())?;
    let options = || Options {
        topology,
        ..Options::default()
    };
    run(seed, options()).ok()?;
    bug.choose();
    let result = run(seed, options());
    Bug::choose_none();
    let first = *result.err()?.invariants.first()?;
    by.contains(&first).then_some((seed, first))
}

fn read_seeds() -> String {
    std::fs::read_to_string(SEEDS_FILE).expect("the file is checked in")
}

fn record_seed(bug: Bug, seed: u64) {
    let (seeds, name) = (read_seeds(), format!("{bug:?} "));
    let new = format!("{name}{seed}");
    let others = seeds.lines().filter(|line| !line.starts_with(&name));
    let mut lines = Vec::from_iter(others.chain([new.as_str()]));
    lines.sort_unstable();
    std::fs::write(SEEDS_FILE, lines.join("\n") + "\n").expect("the file can be written");
}

/// Runs worlds with each bug until it is caught, and returns the bugs that were not.
#[expect(clippy::print_stdout, reason = "prints figures for people and scripts")]
fn missed_bugs(topology: Topology, control_worlds: u64, bugs: &[(Bug, &[Invariant])]) -> Vec<Bug> {
    Bug::choose_none();
    let control = run_many(topology, 0, |totals| totals.worlds() >= control_worlds);
    assert!(
        control.failed.is_empty(),
        "the control run failed: {:?}",
        control.failed
    );
    let mut missed = Vec::new();
    for (bug, by) in bugs {
        if let Some((seed, by)) = caught_again(topology, *bug, by) {
            println!("{bug:?}: {by:?} in world {seed}, as recorded");
            continue;
        }
        bug.choose();
        let totals = run_many(topology, 0, |totals| {
            caught(totals, by).is_some() || totals.worlds() >= WORLDS_MAX
        });
        Bug::choose_none();
        let worlds = totals.worlds();
        match caught(&totals, by) {
            Some((seed, by)) => {
                println!("{bug:?}: {by:?} in world {seed}, {worlds} run");
                if std::env::var_os("MILLPOND_BLESS").is_some() {
                    record_seed(*bug, seed);
                }
            }
            None => {
                println!("{bug:?}: not caught in {worlds} worlds");
                for (seed, failure) in totals.failed.iter().take(3) {
                    let first = failure.description.lines().next().unwrap_or_default();
                    println!("  seed {seed}: {first}");
                }
                missed.push(*bug);
            }
        }
    }
    missed
}

/// The active bug is global, so the two kinds of world take turns in one test. `MILLPOND_SIM_CLUSTER=1` skips the bugs
/// of a single broker.
#[test]
#[ignore = "takes minutes; .ci/simulate runs it"]
fn every_injected_bug_is_caught_by_the_expected_invariant() {
    let mut missed = missed_bugs(Topology::Cluster, CLUSTER_CONTROL_WORLDS, CLUSTER_BUGS);
    let mut bugs = CLUSTER_BUGS.len();
    if crate::topology_from_environment() == Topology::Single {
        missed.extend(missed_bugs(Topology::Single, CONTROL_WORLDS, BUGS));
        bugs += BUGS.len();
    }
    println!("durability: planted_bugs {bugs}");
    println!("durability: planted_bugs_caught {}", bugs - missed.len());
    assert!(
        missed.is_empty(),
        "not caught by the expected invariant: {missed:?}"
    );
}

/// Checks only the bugs whose names are in `MILLPOND_SIM_BUGS`, without a control run.
#[test]
#[ignore = "for work on one check; the test above covers every bug"]
fn the_named_bugs_are_caught() {
    let names = std::env::var("MILLPOND_SIM_BUGS").unwrap_or_default();
    let is_named = |(bug, _): &(Bug, _)| {
        let text = format!("{bug:?}");
        names
            .split(',')
            .any(|name| text.ends_with(&format!("({name})")))
    };
    let named: Vec<_> = BUGS
        .iter()
        .chain(CLUSTER_BUGS)
        .copied()
        .filter(is_named)
        .collect();
    assert!(
        !named.is_empty(),
        "set MILLPOND_SIM_BUGS to the names of bugs, with commas between them"
    );
    let missed = missed_bugs(crate::topology_from_environment(), 0, &named);
    assert!(
        missed.is_empty(),
        "not caught by the expected invariant: {missed:?}"
    );
}
