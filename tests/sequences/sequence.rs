//! A sequence: three to five features, perhaps tasks, and 80 operations, all drawn from one seed.
//!
//! The operations come in rounds, between which ten seconds pass. Each has dice of its own, so it does much the same when
//! others are removed.

use std::collections::BTreeSet;
use std::fmt;

use anyhow::{Context, Result};

use crate::dice::Dice;
use crate::features::Feature;
use crate::operations::Operation;
use crate::sabotage::Sabotage;
use crate::world::Stop;

pub const STEPS: usize = 80;
pub const ROUND_STEPS: usize = 8;
pub const ROUND_S: u64 = 10;
/// One sequence in this many has tasks.
const TASKS_EVERY: usize = 4;

#[derive(Clone)]
pub struct Sequence {
    pub seed: u64,
    pub features: Vec<Feature>,
    /// The operations with their places, which have gaps once the sequence is shrunk.
    pub steps: Vec<(usize, Operation)>,
    /// It follows each operation. Only the tests of the checks have one.
    pub sabotage: Option<Sabotage>,
}

/// Returns how the broker is restarted at a step. These places are the same in all sequences, which share the broker.
pub fn stop_at(step: usize) -> Option<Stop> {
    match step {
        23 | 63 => Some(Stop::Kill),
        47 => Some(Stop::Graceful),
        _ => None,
    }
}

/// Removes and returns a few sequences that together have every pair of features that any of them has.
pub fn take_all_pairs(sequences: &mut Vec<Sequence>) -> Vec<Sequence> {
    let mut missing = BTreeSet::from_iter(sequences.iter().flat_map(Sequence::pairs));
    let mut taken = Vec::new();
    while !missing.is_empty() {
        sequences.sort_by_cached_key(|it| it.pairs().intersection(&missing).count());
        let best = sequences.pop().expect("a sequence has the missing pair");
        missing = &missing - &best.pairs();
        taken.push(best);
    }
    taken
}

impl Sequence {
    /// Draws a sequence. Consecutive seeds go through all pairs of features.
    pub fn new(seed: u64) -> Self {
        let mut dice = Dice::new(seed, "sequence");
        let pairs = Feature::pairs();
        let mut features = pairs[seed as usize % pairs.len()].to_vec();
        for _ in 0..dice.pick(1..=3) {
            let fits =
                |new: &Feature| features.iter().all(|it| it != new && it.combines_with(*new));
            // Seeks and histories need a retention, so it is drawn more often.
            let all = Feature::drawn().chain([Feature::Retention; 3]);
            features.push(dice.pick(all.filter(fits)));
        }
        if Dice::new(seed, "tasks").below(TASKS_EVERY) == 0 {
            features.push(Feature::Tasks);
        }
        features.sort();
        let weighted = Operation::ALL.iter().flat_map(|it| vec![*it; it.weight(&features)]);
        let weighted = Vec::from_iter(weighted);
        let draw = |step| match stop_at(step) {
            Some(Stop::Kill) => (step, Operation::Interrupt),
            _ if step < 2 => (step, Operation::Publish),
            _ => (step, weighted[dice.below(weighted.len())]),
        };
        let steps = (0..STEPS).map(draw).collect();
        Self { seed, features, steps, sabotage: None }
    }

    /// Parses `SEED`, or `SEED:FEATURE+FEATURE:STEP,STEP` for a part of that seed's sequence.
    pub fn parse(text: &str) -> Result<Self> {
        let mut parts = text.split(':');
        let mut sequence = Self::new(parts.next().context("no seed")?.parse()?);
        if let Some((features, steps)) = parts.next().zip(parts.next()) {
            sequence.features =
                features.split_terminator('+').map(Feature::named).collect::<Result<_>>()?;
            let kept: Vec<usize> =
                steps.split_terminator(',').map(str::parse).collect::<Result<_, _>>()?;
            sequence.steps.retain(|(step, _)| kept.contains(step));
        }
        Ok(sequence)
    }

    fn pairs(&self) -> BTreeSet<[Feature; 2]> {
        let features = || self.features.iter().copied();
        let all = features().flat_map(|a| features().map(move |b| [a, b]));
        all.filter(|[a, b]| a < b).collect()
    }

    pub fn size(&self) -> usize {
        self.features.len() + self.steps.len()
    }
}

impl fmt::Display for Sequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.size() == Self::new(self.seed).size() {
            return write!(f, "{}", self.seed);
        }
        let features = Vec::from_iter(self.features.iter().map(|it| format!("{it:?}")));
        let steps = Vec::from_iter(self.steps.iter().map(|(step, _)| step.to_string()));
        write!(f, "{}:{}:{}", self.seed, features.join("+"), steps.join(","))
    }
}
