//! Property tests of the queue against a reference model.
//!
//! # How it works
//!
//! proptest generates a sequence of operations (`ops`). `world` runs each one on both the real `Queue`, called the
//! *core* here, and a deliberately naive `Model` (`state`). The suite checks:
//! - after every record, that the core's outcome, effects and counters are ones that the model allows (`rules`);
//! - after every dispatch, that each proposal is allowed (`checks::proposals`) and that none is missing (`checks::liveness`);
//! - after every operation, that all views agree with the model;
//! - at every restart, that a snapshot plus the later records gives the same state as replaying the whole log;
//! - at the end, that one well-behaved consumer per subscription finishes everything, and the space is reclaimed.
//!
//! This covers invariants I3 (one append per producer, epoch and sequence number, always at the original offset), I4
//! (gapless offsets in append order), I5 (no delivery before the due time), I6 (a message is dead-lettered exactly
//! once, and is either in the queue or a dead letter) and I7 (only a seek moves an ack floor or committed offset back).
//! `taking` adds the properties for clients without a session, which cover I12 (a timed lease holds until its
//! deadline). `throttling` adds those for the circuit breaker (I13), the rate limit (I14) and `max_retrying`, and
//! `editing` those for an operator's edits and bulk actions (I15). In every property, `checks::explain` checks the reasons why
//! messages wait (I16). `claims` has a model of its own, for idempotency keys (I18) and acks that publish (I19).
//! So have `schedules`, for the slots of schedules (I20), `expiring`, for subscriptions that expire, and `draining`, for full topics (I27).
//! `rules::causes` knows which messages may be removed (I25),
//! and `rules::history` for how long finished ones must be remembered.
//! `lanes` has a world and an oracle of its own, for filters, order by key, fair sharing and priorities (I21 to I24).
//! `old_levels` needs no model: it replays recorded logs.
//!
//! # Replaying a failure
//!
//! proptest shrinks a failing case and prints its `shape` and its `Op(..)` list. Paste both into a new test like those
//! at the end of this file, which call `run` directly. `PROPTEST_CASES` sets the number of cases:
//!
//! ```text
//! PROPTEST_CASES=20000 cargo test -p millpond-queue --test model
//! ```

#![expect(
    clippy::unwrap_used,
    reason = "test code: a missing entry in the model should fail the test"
)]

mod checks;
mod claims;
mod coverage;
mod draining;
mod editing;
mod expiring;
mod inputs;
mod lanes;
mod old_levels;
mod ops;
mod parking;
mod reset;
mod rules;
mod schedules;
mod sessionless;
mod state;
mod taking;
mod throttling;
mod world;

use millpond_protocol::policy::SubscriptionMode;
use ops::{Kind, Op};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use world::World;

/// Number of cases per property, unless `PROPTEST_CASES` overrides it. `.ci/soak` runs a hundred times as many.
const CASES: u32 = 200;

/// The kinds of operation to generate, with their relative weights.
type Profile = &'static [(u32, Kind)];

const CONSUMING: Profile = &[
    (12, Kind::Turn),
    (8, Kind::Advance),
    (8, Kind::Publish),
    (6, Kind::Ack),
    (10, Kind::Settle),
    (6, Kind::Credit),
    (2, Kind::SessionOpen),
    (3, Kind::Dispatch),
    (3, Kind::ApplyPending),
    (6, Kind::Late),
    (4, Kind::Wake),
    (2, Kind::Close),
    (4, Kind::Detach),
    (4, Kind::Attach),
    (2, Kind::Renew),
    (2, Kind::Extend),
    (1, Kind::Restart),
    (1, Kind::Snapshot),
    (1, Kind::SubUpdate),
    (1, Kind::Redrive),
];

/// Several consumers share a subscription, and some of them leave their messages unstarted.
const SHARING: Profile = &[
    (10, Kind::Turn),
    (8, Kind::Publish),
    (10, Kind::Credit),
    (8, Kind::Lag),
    (4, Kind::SessionOpen),
    (4, Kind::Ack),
    (4, Kind::Settle),
    (3, Kind::Late),
    (2, Kind::Extend),
    (2, Kind::Wake),
    (1, Kind::ApplyPending),
    (1, Kind::Close),
    (1, Kind::Detach),
    (1, Kind::Attach),
    (1, Kind::Seek),
    (1, Kind::Restart),
    (1, Kind::Snapshot),
    (1, Kind::Redrive),
];

const PUBLISHING: Profile = &[
    (20, Kind::Publish),
    (6, Kind::OpenProducer),
    (2, Kind::CloseProducer),
    (3, Kind::Turn),
    (3, Kind::Advance),
    (2, Kind::Ack),
    (1, Kind::TopicUpdate),
    (1, Kind::Restart),
    (1, Kind::Snapshot),
    (1, Kind::TopicPurge),
];

const STREAMING: Profile = &[
    (8, Kind::Turn),
    (6, Kind::Publish),
    (8, Kind::Commit),
    (6, Kind::Credit),
    (3, Kind::SessionOpen),
    (2, Kind::Close),
    (3, Kind::Detach),
    (3, Kind::Attach),
    (4, Kind::Advance),
    (1, Kind::Dispatch),
    (1, Kind::Wake),
    (1, Kind::Seek),
    (2, Kind::Reclaim),
    (1, Kind::Pause),
    (1, Kind::Resume),
    (1, Kind::Restart),
    (1, Kind::TopicPurge),
    (1, Kind::TopicUpdate),
];

const ADMINISTERING: Profile = &[
    (12, Kind::Turn),
    (10, Kind::Publish),
    (5, Kind::Advance),
    (4, Kind::Ack),
    (10, Kind::Settle),
    (6, Kind::Credit),
    (3, Kind::SessionOpen),
    (2, Kind::OpenProducer),
    (2, Kind::Dispatch),
    (2, Kind::ApplyPending),
    (2, Kind::Late),
    (2, Kind::Wake),
    (1, Kind::Close),
    (2, Kind::Restart),
    (2, Kind::Snapshot),
    (1, Kind::Pause),
    (2, Kind::Resume),
    (2, Kind::Seek),
    (2, Kind::SubUpdate),
    (3, Kind::SubCreate),
    (1, Kind::SubDelete),
    (2, Kind::TopicCreate),
    (1, Kind::TopicUpdate),
    (1, Kind::TopicPurge),
    (1, Kind::TopicDelete),
    (4, Kind::Redrive),
    (1, Kind::RedriveCancel),
    (1, Kind::DeadPurge),
    (1, Kind::Damaged),
    (3, Kind::Reclaim),
    (1, Kind::Token),
    (1, Kind::Hold),
];

fn ops(profile: Profile, max: usize) -> impl Strategy<Value = Vec<Op>> {
    let kinds = profile.iter().map(|(weight, kind)| (*weight, Just(*kind)));
    let kind = proptest::strategy::Union::new_weighted(kinds.collect());
    let op = (kind, any::<u8>(), any::<u8>(), any::<u8>());
    proptest::collection::vec(op.prop_map(|(kind, a, b, c)| Op(kind, a, b, c)), 1..max)
}

fn config() -> ProptestConfig {
    let config = ProptestConfig::default();
    let is_overridden = std::env::var_os("PROPTEST_CASES").is_some();
    ProptestConfig {
        cases: if is_overridden { config.cases } else { CASES },
        failure_persistence: None,
        ..config
    }
}

/// Runs `ops` and then drains the queue. `shape` selects the first subscription's configuration.
fn run(mode: SubscriptionMode, shape: u8, ops: &[Op]) -> World {
    let mut world = World::new();
    world.set_up(mode, shape);
    world.run(ops);
    world.drain();
    world
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn consuming_matches_the_model(shape: u8, ops in ops(CONSUMING, 80)) {
        run(SubscriptionMode::Queue, shape, &ops);
    }

    #[test]
    fn publishing_matches_the_model(shape: u8, ops in ops(PUBLISHING, 60)) {
        run(SubscriptionMode::Queue, shape, &ops);
    }

    #[test]
    fn reading_streams_matches_the_model(shape: u8, ops in ops(STREAMING, 60)) {
        run(SubscriptionMode::Stream, shape, &ops);
    }

    #[test]
    fn admin_operations_match_the_model(shape: u8, ops in ops(ADMINISTERING, 80)) {
        run(SubscriptionMode::Queue, shape, &ops);
    }
}

/// Guards against vacuous passes: the generated operations must raise every one of the model's counters.
#[test]
fn random_operations_raise_every_counter() {
    let mut runner = TestRunner::deterministic();
    let mut seen = [0; 12];
    for profile in [CONSUMING, PUBLISHING, ADMINISTERING] {
        let strategy = (any::<u8>(), ops(profile, 80));
        for _ in 0..60 {
            let tree = strategy.new_tree(&mut runner).unwrap();
            let (shape, ops) = tree.current();
            let counts = run(SubscriptionMode::Queue, shape, &ops).model.counts;
            let all = [
                counts.published,
                counts.dedup_hits,
                counts.delivered,
                counts.acked,
                counts.released,
                counts.failures,
                counts.dead,
                counts.redriven,
                counts.purged,
                counts.fenced,
                counts.gaps,
                counts.late,
            ];
            seen.iter_mut().zip(all).for_each(|(seen, count)| *seen += count);
        }
    }
    assert!(seen.iter().all(|seen| *seen > 0), "some counters stayed at zero: {seen:?}");
}

#[test]
fn lagging_consumers_lose_only_what_the_model_allows() {
    let mut runner = TestRunner::deterministic();
    let strategy = (any::<u8>(), ops(SHARING, 60));
    let mut recalls = 0;
    for _ in 0..taking::short_config().cases {
        let (shape, ops) = strategy.new_tree(&mut runner).unwrap().current();
        let world = run(SubscriptionMode::Queue, shape, &ops);
        let items = world.model.subs.values().flat_map(|sub| &sub.items);
        recalls += items.map(|item| item.recalls).sum::<u32>();
    }
    assert!(recalls > 0, "no message was recalled");
}

#[test]
fn a_redriven_dead_letter_is_reclaimed_while_another_shares_its_body() {
    let ops = [
        Op(Kind::SubCreate, 0, 100, 187),
        Op(Kind::Publish, 0, 120, 33),
        Op(Kind::SubCreate, 55, 0, 43),
        Op(Kind::SubUpdate, 87, 150, 0),
        Op(Kind::Publish, 0, 60, 17),
        Op(Kind::Wake, 0, 0, 0),
        Op(Kind::Settle, 0, 48, 64),
        Op(Kind::Settle, 0, 189, 145),
        Op(Kind::Redrive, 109, 20, 0),
        Op(Kind::Advance, 161, 0, 0),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Reclaim, 163, 0, 16),
    ];
    run(SubscriptionMode::Queue, 0, &ops);
}

#[test]
fn offsets_reclaimed_beyond_the_end_of_a_range_are_skipped() {
    let ops = [
        Op(Kind::Publish, 0, 12, 48),
        Op(Kind::Publish, 0, 108, 70),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Settle, 0, 3, 0),
        Op(Kind::Publish, 0, 36, 44),
        Op(Kind::Redrive, 0, 66, 129),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Ack, 0, 12, 0),
        Op(Kind::Reclaim, 62, 5, 229),
    ];
    run(SubscriptionMode::Queue, 0, &ops);
}

#[test]
fn a_commit_skips_the_reclaimed_offsets_after_it() {
    let ops = [
        Op(Kind::Publish, 0, 204, 71),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Ack, 0, 0, 0),
        Op(Kind::Reclaim, 50, 0, 48),
        Op(Kind::SubCreate, 254, 100, 12),
        Op(Kind::TopicCreate, 0, 0, 0),
    ];
    run(SubscriptionMode::Queue, 0, &ops);
}

#[test]
fn finished_messages_after_a_dropped_one_are_reclaimed_too() {
    let ops = [
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Publish, 0, 120, 12),
        Op(Kind::Advance, 161, 0, 0),
        Op(Kind::TopicUpdate, 12, 109, 17),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Redrive, 0, 42, 108),
        Op(Kind::Publish, 0, 216, 189),
    ];
    run(SubscriptionMode::Queue, 0, &ops);
}

#[test]
fn a_purge_of_dead_letters_that_a_stream_has_read_replays_to_the_same_state() {
    let ops = [
        Op(Kind::Publish, 0, 204, 71),
        Op(Kind::Damaged, 0, 0, 2),
        Op(Kind::SubCreate, 5, 0, 48),
        Op(Kind::SessionOpen, 1, 0, 0),
        Op(Kind::Credit, 187, 5, 0),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::DeadPurge, 31, 11, 0),
        Op(Kind::Restart, 0, 0, 0),
    ];
    run(SubscriptionMode::Queue, 0, &ops);
}

#[test]
fn a_message_that_a_closed_session_releases_goes_to_a_free_one() {
    let ops = [
        Op(Kind::Publish, 0, 0, 196),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Late, 0, 60, 141),
        Op(Kind::Attach, 0, 1, 0),
        Op(Kind::SessionOpen, 0, 0, 0),
        Op(Kind::Redrive, 0, 2, 42),
        Op(Kind::Publish, 0, 0, 7),
        Op(Kind::Wake, 0, 0, 0),
        Op(Kind::Credit, 92, 1, 0),
        Op(Kind::Credit, 49, 4, 0),
        Op(Kind::Dispatch, 0, 0, 0),
        Op(Kind::Close, 14, 0, 0),
        Op(Kind::ApplyPending, 190, 0, 0),
        Op(Kind::Dispatch, 0, 0, 0),
        Op(Kind::ApplyPending, 2, 0, 0),
        Op(Kind::Dispatch, 0, 0, 0),
    ];
    run(SubscriptionMode::Queue, 0, &ops);
}
