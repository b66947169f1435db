//! The properties for clients that keep no session, and the cases that have broken them.

use std::collections::BTreeSet;

use millpond_protocol::Offset;
use millpond_protocol::policy::SubscriptionMode;
use millpond_queue::{Applied, LeaseKind, Record, RecordId};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{RngSeed, TestRunner};

use crate::coverage::Rule;
use crate::editing::editing;
use crate::ops::{Kind, Op};
use crate::throttling::{throttled_taking, throttling};
use crate::world::World;
use crate::{Profile, config, ops, run};

/// Takes of both kinds share a subscription with sessions.
const TAKING: Profile = &[
    (10, Kind::Append),
    (18, Kind::Take),
    (10, Kind::SettleTaken),
    (12, Kind::LateReceipt),
    (6, Kind::Overdue),
    (4, Kind::Turn),
    (3, Kind::Advance),
    (3, Kind::CancelTake),
    (3, Kind::GiveBack),
    (2, Kind::Dispatch),
    (2, Kind::ApplyPending),
    (2, Kind::Wake),
    (2, Kind::Restart),
    (2, Kind::Credit),
    (2, Kind::Settle),
    (1, Kind::Snapshot),
    (1, Kind::SessionOpen),
    (1, Kind::Close),
    (1, Kind::Detach),
    (1, Kind::Late),
    (1, Kind::Publish),
    (1, Kind::Seek),
    (1, Kind::Redrive),
    (1, Kind::Pause),
    (2, Kind::Resume),
    (1, Kind::Hold),
    (1, Kind::TopicUpdate),
    (1, Kind::TopicPurge),
    (1, Kind::Damaged),
];

/// SQS queues are linked, emptied into each other, deleted and created again.
const LINKING: Profile = &[
    (12, Kind::Append),
    (18, Kind::Take),
    (6, Kind::SettleTaken),
    (2, Kind::LateReceipt),
    (6, Kind::Overdue),
    (6, Kind::Turn),
    (3, Kind::Advance),
    (5, Kind::QueueCreate),
    (5, Kind::QueueUpdate),
    (2, Kind::QueueDelete),
    (7, Kind::StartMove),
    (1, Kind::CancelMove),
    (2, Kind::Dispatch),
    (2, Kind::Restart),
    (2, Kind::Snapshot),
    (2, Kind::Reclaim),
    (2, Kind::Redrive),
    (1, Kind::DeadPurge),
    (1, Kind::Seek),
    (1, Kind::SubCreate),
    (1, Kind::SubUpdate),
    (1, Kind::SubDelete),
    (1, Kind::SessionOpen),
    (1, Kind::Credit),
    (1, Kind::Settle),
    (1, Kind::TopicUpdate),
    (1, Kind::TopicPurge),
    (1, Kind::TopicDelete),
];

/// Closes the first consumer, which would otherwise get every message.
const CLOSE: Op = Op(Kind::Close, 0, 0, 0);

/// Links `orders` to `mails` and that to `spill`, each after one delivery.
const CHAIN: [Op; 5] = [
    CLOSE,
    Op(Kind::QueueCreate, 1, 0, 0),
    Op(Kind::QueueUpdate, 0, 5, 0),
    Op(Kind::QueueCreate, 3, 0, 0),
    Op(Kind::QueueUpdate, 1, 7, 0),
];

fn taking() -> impl Strategy<Value = Vec<Op>> {
    ops(TAKING, 70).prop_map(|ops| [&[CLOSE], &ops[..]].concat())
}

fn linking() -> impl Strategy<Value = Vec<Op>> {
    ops(LINKING, 60).prop_map(|ops| [&CHAIN[..], &ops].concat())
}

/// Returns cases that are the same in every run, or a fifth of `PROPTEST_CASES` new ones if that is set.
pub fn short_config() -> ProptestConfig {
    let mut config = config();
    match std::env::var_os("PROPTEST_CASES") {
        Some(_) => config.cases /= 5,
        None => config.rng_seed = RngSeed::Fixed(1),
    }
    config
}

proptest! {
    #![proptest_config(short_config())]

    #[test]
    fn taking_matches_the_model(shape: u8, ops in taking()) {
        run(SubscriptionMode::Queue, shape, &ops);
    }

    #[test]
    fn sqs_queues_match_the_model(shape: u8, ops in linking()) {
        run(SubscriptionMode::Queue, shape, &ops);
    }
}

/// Guards against vacuous passes: as many cases as the properties run must reach every rule.
#[test]
fn random_operations_reach_every_rule() {
    let mut runner = TestRunner::deterministic();
    let mut missing: BTreeSet<_> = Rule::ALL.iter().collect();
    let strategies = [
        taking().boxed(),
        linking().boxed(),
        throttling().boxed(),
        throttled_taking().boxed(),
        editing().boxed(),
    ];
    for strategy in strategies.iter().cycle().take(strategies.len() * crate::CASES as usize) {
        let tree = (any::<u8>(), strategy).new_tree(&mut runner).unwrap();
        let (shape, ops) = tree.current();
        let reached = run(SubscriptionMode::Queue, shape, &ops).model.reached;
        missing.retain(|rule| !reached.contains(rule));
        if missing.is_empty() {
            return;
        }
    }
    panic!("these rules were never reached: {missing:?}");
}

#[test]
fn a_take_does_not_wait_for_a_lease_that_ran_out_after_its_own_time() {
    let ops = [
        CLOSE,
        Op(Kind::Take, 0, 0, 171),
        Op(Kind::Take, 0, 0, 5),
        Op(Kind::Append, 8, 0, 56),
        Op(Kind::Overdue, 0, 0, 0),
        Op(Kind::Take, 0, 0, 195),
        Op(Kind::Take, 0, 0, 0),
    ];
    run(SubscriptionMode::Queue, 0, &ops);
}

#[test]
fn a_take_ends_if_deliveries_are_suspended_before_its_last_pass() {
    let mut world = World::new();
    world.set_up(SubscriptionMode::Queue, 0);
    world.run(&[Op(Kind::Turn, 0, 0, 0), Op(Kind::Take, 0, 0, 195)]);
    // The take's timer fires, but no budget is left for its subscription.
    world.core.dispatch(world.now, 0, &mut Vec::new());
    world.run(&[Op(Kind::Hold, 0, 0, 0), Op(Kind::Advance, 100, 0, 0), Op(Kind::Turn, 0, 0, 0)]);
    assert!(world.model.takers.is_empty());
}

#[test]
fn a_late_delete_finishes_a_message_that_a_native_take_has_had_since() {
    let ops = [
        CLOSE,
        Op(Kind::Append, 0, 0, 20),
        Op(Kind::Take, 0, 1, 1),
        Op(Kind::Take, 0, 0, 0),
        Op(Kind::SettleTaken, 0, 4, 0),
        Op(Kind::LateReceipt, 0, 0, 0),
    ];
    let reached = run(SubscriptionMode::Queue, 0, &ops).model.reached;
    assert!(reached.contains(&Rule::DeleteWaiting));
}

#[test]
fn a_move_includes_messages_that_were_redriven_into_its_queue() {
    let ops = [
        Op(Kind::Append, 0, 0, 20),
        Op(Kind::Take, 0, 1, 1),
        Op(Kind::StartMove, 1, 0, 0),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::StartMove, 0, 3, 0),
        Op(Kind::Turn, 0, 0, 0),
    ];
    let reached = run(SubscriptionMode::Queue, 0, &[&CHAIN[..], &ops].concat()).model.reached;
    assert!(reached.contains(&Rule::MovedBack) && reached.contains(&Rule::MovedToDestination));
}

#[test]
fn no_session_can_have_the_id_under_which_timed_leases_are_held() {
    let mut world = World::new();
    world.set_up(SubscriptionMode::Queue, 0);
    let open = Record::SessionOpen {
        subscription: world.sub(0),
        session: LeaseKind::Native.holder(),
        token: 1,
        consumer_name: "worker",
    };
    let place = RecordId::default();
    let now = world.now.next();
    let outcome = world.core.apply(place, now, &open, &mut Vec::new());
    assert!(matches!(outcome, Applied::Error(_)), "{outcome:?}");
}

#[test]
fn a_redriven_message_that_dies_without_a_dead_letter_topic_stays_in_its_own() {
    let ops = [
        Op(Kind::Close, 0, 0, 0),
        Op(Kind::QueueCreate, 1, 0, 0),
        Op(Kind::QueueUpdate, 0, 5, 0),
        Op(Kind::QueueCreate, 3, 0, 0),
        Op(Kind::QueueUpdate, 1, 7, 0),
        Op(Kind::SubDelete, 164, 0, 0),
        Op(Kind::Append, 21, 0, 5),
        Op(Kind::QueueCreate, 14, 12, 0),
        Op(Kind::Take, 255, 20, 0),
        Op(Kind::Overdue, 54, 0, 0),
        Op(Kind::QueueUpdate, 0, 0, 0),
        Op(Kind::Redrive, 0, 34, 1),
        Op(Kind::Take, 141, 0, 65),
        Op(Kind::QueueDelete, 91, 0, 0),
    ];
    let core = run(SubscriptionMode::Queue, 0, &ops).core;
    let orders = core.topic_id("orders").unwrap();
    let original = Offset(0);
    let copy = Offset(2);
    assert_eq!(core.body_of(orders, copy), (orders, original));
    assert!(core.is_live(orders, original));
}

#[test]
fn suspects_go_to_takes_before_new_messages() {
    run(
        SubscriptionMode::Queue,
        201,
        &[
            Op(Kind::Close, 0, 0, 0),
            Op(Kind::Append, 8, 216, 171),
            Op(Kind::CancelTake, 0, 56, 0),
            Op(Kind::Overdue, 0, 0, 0),
            Op(Kind::Take, 0, 0, 128),
            Op(Kind::Take, 0, 0, 128),
            Op(Kind::Take, 0, 0, 128),
            Op(Kind::Take, 0, 0, 128),
            Op(Kind::Append, 20, 84, 10),
            Op(Kind::Overdue, 0, 0, 0),
        ],
    );
}
