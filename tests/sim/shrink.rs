//! Shrinks a failing world and formats the command that replays it.
//!
//! A world draws everything from one random stream, so leaving anything out changes all later events. A reduced world
//! counts as the same failure if it first violates the same invariant, or if both panic.

use std::fmt;

use crate::plan::{Plan, Topology};
use crate::rng::Rng;
use crate::world::{Options, Reduction};
use crate::{Failure, env_number, run};

/// Maximum number of runs spent on shrinking one failure.
const TRIES_MAX: u32 = 60;

/// Returns the strongest reduction found with which `seed` still fails in the same way.
pub fn shrink(topology: Topology, seed: u64, failure: &Failure) -> Reduction {
    let plan = Plan::draw(&mut Rng::new(seed), topology);
    let mut smallest = Reduction::default();
    let mut tries = 0;
    let mut still_fails = |reduction: &Reduction| {
        tries += 1;
        let options = Options { topology, reduction: reduction.clone(), ..Options::default() };
        let first = failure.invariants.first();
        tries <= TRIES_MAX
            && run(seed, options).is_err_and(|other| other.invariants.first() == first)
    };
    // Try to silence each client except the administrator, which creates the topics.
    for client in (0..plan.client_count()).skip(1) {
        let mut reduction = smallest.clone();
        reduction.silent.insert(client);
        if still_fails(&reduction) {
            smallest = reduction;
        }
    }
    // Then bisect the length of the fault phase, to within 100 ms.
    let mut passes = 0;
    let mut fails = plan.chaos_us;
    while fails - passes > 100_000 {
        let chaos_us = passes.midpoint(fails);
        let reduction = Reduction { chaos_us: Some(chaos_us), ..smallest.clone() };
        if still_fails(&reduction) {
            smallest = reduction;
            fails = chaos_us;
        } else {
            passes = chaos_us;
        }
    }
    smallest
}

/// Reads the reduction from the environment variables of a replay command.
pub fn reduction_from_environment() -> Reduction {
    let silent = std::env::var("MILLPOND_SIM_SILENT").unwrap_or_default();
    let silent = silent.split(',').filter(|number| !number.is_empty());
    Reduction {
        chaos_us: env_number("MILLPOND_SIM_CHAOS_US"),
        silent: silent.map(|n| n.parse().expect("MILLPOND_SIM_SILENT must list numbers")).collect(),
    }
}

/// Displays the command that replays a seed with a reduction.
pub struct Replay<'a>(pub Topology, pub u64, pub &'a Reduction);

impl fmt::Display for Replay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(topology, seed, reduction) = self;
        if *topology == Topology::Cluster {
            write!(f, "MILLPOND_SIM_CLUSTER=1 ")?;
        }
        write!(f, "MILLPOND_SIM_SEED={seed} ")?;
        if let Some(chaos_us) = reduction.chaos_us {
            write!(f, "MILLPOND_SIM_CHAOS_US={chaos_us} ")?;
        }
        if !reduction.silent.is_empty() {
            let silent: Vec<_> = reduction.silent.iter().map(ToString::to_string).collect();
            write!(f, "MILLPOND_SIM_SILENT={} ", silent.join(","))?;
        }
        write!(f, "cargo test --test sim replay -- --nocapture")
    }
}
