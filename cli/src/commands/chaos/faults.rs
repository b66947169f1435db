//! The kinds of faults, and their seeded order.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use millpond_drill::load::Rng;

/// The shortest time that a fault lasts: long enough for the followers to begin an election.
const HOLD_MS_MIN: u64 = 1_100;
/// The most that the seed adds to it.
const HOLD_MS_SPREAD: u64 = 900;

#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// Kill the leader with SIGKILL, and restart it.
    KillLeader,
    /// Kill a follower, and restart it.
    KillFollower,
    /// Kill all three, and restart the old leader last.
    KillAll,
    /// Stop the leader with SIGSTOP, and let it continue.
    PauseLeader,
    /// Stop a follower, and let it continue.
    PauseFollower,
    /// Cut the leader off from both followers, but not from clients.
    IsolateLeader,
    /// Let the leader only send to its followers, or only receive.
    OneWay,
    /// Cut the link between the leader and one follower.
    Bridge,
}

/// One fault, with the choices that the seed has made for it.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Round {
    pub fault: Fault,
    /// How long the fault lasts at least.
    pub hold: Duration,
    /// Picks one of the two followers, or the direction of a one-way partition.
    pub coin: bool,
}

/// An endless sequence of rounds that goes through all kinds before it repeats one.
pub struct Schedule<'a> {
    rng: Rng,
    kinds: &'a [Fault],
    left: Vec<Fault>,
}

impl<'a> Schedule<'a> {
    /// `kinds` must not be empty.
    pub const fn new(seed: u64, kinds: &'a [Fault]) -> Self {
        Self { rng: Rng(seed), kinds, left: Vec::new() }
    }
}

impl Iterator for Schedule<'_> {
    type Item = Round;

    fn next(&mut self) -> Option<Round> {
        if self.left.is_empty() {
            self.left = self.kinds.to_vec();
        }
        Some(Round {
            fault: self.left.swap_remove(self.rng.below(self.left.len() as u64) as usize),
            hold: Duration::from_millis(HOLD_MS_MIN + self.rng.below(HOLD_MS_SPREAD)),
            coin: self.rng.below(2) == 0,
        })
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().expect("no kind is skipped");
        f.write_str(value.get_name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seed_decides_the_rounds_and_every_kind_has_its_turn() {
        let kinds = Fault::value_variants();
        let rounds = |seed| Schedule::new(seed, kinds).take(2 * kinds.len()).collect::<Vec<_>>();
        assert_eq!(rounds(7), rounds(7));
        assert_ne!(rounds(7), rounds(8));
        for cycle in rounds(7).chunks(kinds.len()) {
            assert!(kinds.iter().all(|kind| cycle.iter().any(|round| round.fault == *kind)));
        }
    }
}
