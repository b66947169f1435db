//! Random sequences of operations on a real broker, judged only by what a user is told.
//!
//! The reference model and the simulator repeat the queue's rules, so they agree with a rule that loses messages. This
//! test knows only the manual and the HTTP and SQS APIs, and must stay that way. It checks that:
//!
//! - every accepted message reaches a consumer, or is still listed, or has left for a cause of its own, and keeps its due
//!   time, its failures, its lease and its place in its key meanwhile (`book`);
//! - the preview, the response, the listings, the ledger and the real effect agree (`operations`, `counts`);
//! - the same holds if requests overlap or the broker is killed (`operations::overlap`), and for webhooks (`push`);
//! - the history of each finished message has the outcomes and errors that its consumers saw (`outcomes`);
//! - a key finds its message while that has a history, as its ID does (`lookups`);
//! - with healthy consumers the backlog drains, and a refusal that says "try later" succeeds later (`scenario`);
//! - the remedy that `explain` suggests works (`remedies`);
//! - a task's policy, pause and limits hold for each of its jobs, and its counts agree with the listings (`book::tasks`,
//!   `worker`, `task_views`);
//! - a feature keeps its own promise beside the others (`promises`, `task_promises`);
//! - a group survives an operator's repairs (`groups`);
//! - an idle subscription expires on time, and costs only its own messages (`expiry`).
//!
//! A run reports each kind of fault once, with a shrunk sequence, its requests and the command that replays it.
//! `docs/internals/testing.md` lists the environment variables.

#![cfg(test)]

/// Defines an enum with `ALL`, the list of its variants, so that a new variant cannot be left out.
macro_rules! named_enum {
    (pub enum $name:ident { $($variant:ident,)* }) => {
        #[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name {
            $($variant,)*
        }

        impl $name {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];
        }
    };
}

mod book;
mod broker;
mod consumer;
mod counts;
mod dice;
mod expiry;
mod features;
mod groups;
mod http;
mod jobs;
mod listing;
mod lookups;
mod operations;
mod outcomes;
mod promises;
mod publisher;
mod push;
mod reader;
mod receiver;
mod remedies;
mod reports;
mod runner;
mod sabotage;
mod scenario;
mod sequence;
mod settings;
mod sqs;
mod task_promises;
mod task_views;
mod user;
mod worker;
mod world;

use std::env::var;
use std::time::Duration;

use futures_util::{StreamExt, stream};

use self::broker::Variant;
use self::features::Feature;
use self::operations::Operation;
use self::runner::{Verdict, WORLD_SIZE};
use self::sequence::Sequence;

/// The real time after which the broker counts as hung.
const PATIENCE: Duration = Duration::from_secs(60);
/// The brokers that run at once, so that one can work while another syncs.
const WORLDS_AT_ONCE: usize = 3;
/// One seed in this many runs with the usual steps, so that its seeks and purges are atomic.
const USUAL_STEPS_EVERY: u64 = 3;

#[tokio::test]
async fn random_sequences_do_what_the_manual_says() {
    let mut waiting = chosen_sequences();
    // Fewer sequences, or those of one feature, do not reach every state.
    let must_reach_all =
        waiting.len() >= Feature::pairs().len() && var("MILLPOND_SEQUENCES_WITH").is_err();
    // Without a number, the run ends once it has tried every pair of features and reached every state.
    let mut batch = if must_reach_all && var("MILLPOND_SEQUENCES").is_err() {
        sequence::take_all_pairs(&mut waiting)
    } else {
        std::mem::take(&mut waiting)
    };
    let mut passed = Vec::new();
    loop {
        let (more, failed) = run(batch).await;
        passed.extend(more);
        let gaps = coverage_gaps(&passed);
        let report = runner::report(failed, number("MILLPOND_SEQUENCES_SHRINK", 3)).await;
        assert!(report.is_empty(), "{report}");
        if gaps.is_empty() || !must_reach_all {
            return;
        }
        assert!(!waiting.is_empty(), "{gaps:#?}");
        batch = waiting.split_off(waiting.len().saturating_sub(WORLD_SIZE));
    }
}

/// Runs sequences, and returns the verdicts of those that pass and of those that fail.
async fn run(sequences: Vec<Sequence>) -> (Vec<Verdict>, Vec<Verdict>) {
    let total = sequences.len();
    let (usual, small): (Vec<_>, Vec<_>) =
        sequences.into_iter().partition(|it| it.seed.is_multiple_of(USUAL_STEPS_EVERY));
    let worlds =
        [(&small, true), (&usual, false)].into_iter().flat_map(|(sequences, has_small_steps)| {
            let variant = Variant { has_small_steps };
            sequences.chunks(WORLD_SIZE).map(move |some| runner::run(some, variant))
        });
    let mut worlds = stream::iter(worlds).buffer_unordered(WORLDS_AT_ONCE);
    let mut passed = Vec::new();
    let mut failed = Vec::new();
    while let Some(verdicts) = worlds.next().await {
        for verdict in verdicts {
            match verdict.fault {
                None => passed.push(verdict),
                Some(_) => {
                    eprintln!("failed: {}", runner::save_transcript(&verdict));
                    failed.push(verdict);
                }
            }
        }
        eprintln!(
            "{} of {total} sequences have passed, and {} have failed",
            passed.len(),
            failed.len()
        );
    }
    (passed, failed)
}

fn chosen_sequences() -> Vec<Sequence> {
    if let Ok(names) = var("MILLPOND_SEQUENCE") {
        return names.split_whitespace().map(|name| Sequence::parse(name).unwrap()).collect();
    }
    let only = var("MILLPOND_SEQUENCES_WITH").ok().map(|name| Feature::named(&name).unwrap());
    let all = (number("MILLPOND_SEQUENCES_SEED", 0) as u64..).map(Sequence::new);
    let wanted = all.filter(|it| only.is_none_or(|only| it.features.contains(&only)));
    wanted.take(number("MILLPOND_SEQUENCES", Feature::pairs().len())).collect()
}

fn number(variable: &str, default: usize) -> usize {
    var(variable).map_or(default, |text| {
        text.parse().unwrap_or_else(|_| panic!("{variable} is not a number"))
    })
}

/// Prints how often the sequences have reached the states that the operations and remedies are about, and describes those
/// that they no longer reach.
fn coverage_gaps(verdicts: &[Verdict]) -> Vec<String> {
    let mut gaps = Vec::new();
    for operation in Operation::ALL {
        let runs = verdicts.iter().flat_map(|it| &it.coverage.operations);
        let effects = Vec::from_iter(runs.filter(|it| it.0 == *operation).map(|it| it.1));
        let effective = effects.iter().filter(|it| **it).count();
        eprintln!("{operation:?} had an effect {effective} of {} times", effects.len());
        let too_few = match operation {
            // How many requests a kill cuts off depends on the machine.
            Operation::Interrupt => 0,
            _ => effects.len() / 8,
        };
        if effective <= too_few {
            gaps.push(format!("{operation:?} rarely has an effect"));
        }
    }
    for reason in remedies::EXPECTED {
        let followed = verdicts.iter().flat_map(|it| &it.coverage.remedies);
        let times = followed.filter(|it| *it == reason).count();
        eprintln!("the remedy for `{reason}` was followed {times} times");
        if times == 0 {
            gaps.push(format!("the remedy for `{reason}` is never followed"));
        }
    }
    gaps
}
