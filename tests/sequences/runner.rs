//! Runs sequences side by side, shrinks those that fail, and reports each kind of fault once.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

use tokio::task::LocalSet;

use crate::broker::Variant;
use crate::dice::Dice;
use crate::scenario::{self, Coverage};
use crate::sequence::Sequence;
use crate::world::World;

/// The sequences that share a broker, and with it each sync and each restart.
pub const WORLD_SIZE: usize = 32;
const SHRINK_ROUNDS_MAX: u64 = 24;

pub struct Verdict {
    pub sequence: Sequence,
    pub variant: Variant,
    pub coverage: Coverage,
    pub fault: Option<Fault>,
}

pub struct Fault {
    /// The text of the error before its colon, without digits.
    pub kind: String,
    pub text: String,
    transcript: String,
}

/// Runs sequences on one broker. If that crashes or hangs, this searches for a sequence that makes it do so.
pub async fn run(sequences: &[Sequence], variant: Variant) -> Vec<Verdict> {
    let (mut verdicts, mut is_broken) = run_world(sequences, variant).await;
    let mut suspects = sequences;
    while is_broken && suspects.len() > 1 {
        for half in suspects.chunks(suspects.len().div_ceil(2)) {
            let of_half;
            (of_half, is_broken) = run_world(half, variant).await;
            if is_broken {
                verdicts = of_half;
                suspects = half;
                break;
            }
        }
    }
    verdicts
}

/// Returns the verdicts, and whether the broker has failed.
async fn run_world(sequences: &[Sequence], variant: Variant) -> (Vec<Verdict>, bool) {
    let mut world = World::start(variant).await.unwrap();
    let local = LocalSet::new();
    let mut tasks = Vec::new();
    for (nth, sequence) in sequences.iter().cloned().enumerate() {
        let api = world.join();
        let transcript = api.transcript.clone();
        let task = local.spawn_local(async move {
            let topic = format!("t{nth}");
            let mut coverage = Coverage::default();
            let result = Box::pin(scenario::run(api, &sequence, &topic, &mut coverage)).await;
            (result, coverage)
        });
        tasks.push((task, transcript));
    }
    let breakdown = local.run_until(Box::pin(world.run())).await.err();
    local.await;
    let mut verdicts = Vec::new();
    for (sequence, (task, transcript)) in sequences.iter().cloned().zip(tasks) {
        let (result, coverage) =
            task.await.unwrap_or_else(|panic| (Err(panic.into()), Coverage::default()));
        let fault = breakdown.as_ref().or(result.as_ref().err()).map(|error| {
            let cause = error.root_cause().to_string();
            Fault {
                kind: cause.split(':').next().unwrap().replace(|c: char| c.is_ascii_digit(), ""),
                text: format!("{error:#}"),
                transcript: transcript.lock().unwrap().join("\n"),
            }
        });
        verdicts.push(Verdict { sequence, variant, coverage, fault });
    }
    (verdicts, breakdown.is_some())
}

/// Removes operations and features for as long as the same kind of fault remains.
pub async fn shrink(mut best: Verdict) -> Verdict {
    for round in 0..SHRINK_ROUNDS_MAX {
        let candidates = smaller(&best, &mut Dice::new(round, "shrink"));
        let verdicts = run(&candidates, best.variant).await.into_iter();
        let same = verdicts.filter(|verdict| verdict.kind() == best.kind());
        match same.min_by_key(|verdict| verdict.sequence.size()) {
            Some(verdict) => best = verdict,
            None => break,
        }
    }
    best
}

/// Returns sequences that end at the failed step, and lack a random part of the others, one of them, or one feature.
fn smaller(failed: &Verdict, dice: &mut Dice) -> Vec<Sequence> {
    let mut base = failed.sequence.clone();
    base.steps.truncate(failed.coverage.operations.len() + 1);
    let mut candidates = Vec::new();
    for one_in in [2, 3, 4, 8].repeat(4) {
        let mut candidate = base.clone();
        candidate.steps.retain(|step| Some(step) == base.steps.last() || dice.below(one_in) > 0);
        candidates.push(candidate);
    }
    let mut parts = Vec::from_iter(0..base.size());
    dice.shuffle(&mut parts);
    for part in parts {
        let mut candidate = base.clone();
        match part.checked_sub(base.steps.len()) {
            Some(feature) => _ = candidate.features.remove(feature),
            None => _ = candidate.steps.remove(part),
        }
        candidates.push(candidate);
    }
    candidates.retain(|candidate| candidate.size() < failed.sequence.size());
    candidates.truncate(WORLD_SIZE);
    candidates
}

/// Describes each kind of fault by its shortest sequence, and shrinks up to `shrunk_max` of those.
pub async fn report(failed: Vec<Verdict>, shrunk_max: usize) -> String {
    let mut kinds: BTreeMap<_, Vec<Verdict>> = BTreeMap::new();
    for verdict in failed {
        kinds.entry(verdict.kind().map(str::to_owned)).or_default().push(verdict);
    }
    let mut report = String::new();
    for (nth, mut verdicts) in kinds.into_values().enumerate() {
        verdicts.sort_by_key(|verdict| verdict.coverage.operations.len());
        let count = verdicts.len();
        let seeds = Vec::from_iter(verdicts.iter().take(8).map(|it| it.sequence.seed));
        let mut verdict = verdicts.swap_remove(0);
        if nth < shrunk_max {
            verdict = shrink(verdict).await;
        }
        writeln!(
            report,
            "\n{:.600}\n    {count} times, as with the seeds {seeds:?}; the requests are in {}\n    \
             MILLPOND_SEQUENCE={} cargo test --test sequences random",
            verdict.fault.as_ref().unwrap().text,
            save_transcript(&verdict),
            verdict.sequence
        )
        .unwrap();
    }
    report
}

/// Writes the requests and responses of a failed sequence to a file, and returns its path.
pub fn save_transcript(verdict: &Verdict) -> String {
    let Fault { text, transcript, .. } = verdict.fault.as_ref().unwrap();
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("sequences");
    std::fs::create_dir_all(&directory).unwrap();
    let path = directory.join(format!("{}.txt", verdict.sequence.seed));
    std::fs::write(&path, format!("{transcript}\n== {text}\n").replace("########", "")).unwrap();
    path.display().to_string()
}

impl Verdict {
    pub fn kind(&self) -> Option<&str> {
        self.fault.as_ref().map(|fault| fault.kind.as_str())
    }
}
