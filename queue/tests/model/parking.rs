//! The property for messages that die without a dead-letter topic, which the other profiles rarely reach.

use millpond_protocol::policy::{OnLimit, SubscriptionMode, SubscriptionPatch, TopicPatch};
use millpond_protocol::rules::TopicRules;
use millpond_protocol::{SubscriptionConfig, TopicConfig};
use millpond_queue::{Applied, Record, Rules, StartPosition};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::ops::{Kind, Op};
use crate::taking::short_config;
use crate::world::World;
use crate::{Profile, ops};

const PARKING: Profile = &[
    (14, Kind::Edit),
    (8, Kind::Turn),
    (8, Kind::Settle),
    (6, Kind::Ack),
    (5, Kind::Append),
    (4, Kind::Credit),
    (1, Kind::Seek),
    (1, Kind::Restart),
    (1, Kind::Reclaim),
];

/// Runs `before` while the subscription parks its messages. Then gives it a dead-letter topic and its topic a limit that
/// evicts there, and runs `after`. Returns the number of parked messages that the limit evicted at once.
fn run(shape: u8, before: &[Op], after: &[Op]) -> u64 {
    let mut world = World::new();
    world.set_up(SubscriptionMode::Queue, shape);
    let topic = world.topic(0);
    let subscription = world.sub(0);
    let update = |patch| Record::TopicUpdate { topic, patch };
    let history = Rules::Topic(TopicRules::new().history_ms(30_000));
    world.commit(&update(TopicPatch::default()).with_rules(history).unwrap());

    // The readers of a dead-letter topic have none of their own.
    let name = "source";
    let config = TopicConfig::default();
    let Applied::TopicCreated(source) = world.commit(&Record::TopicCreate { name, config }) else {
        panic!("the topic is created");
    };
    world.commit(&Record::SubscriptionCreate {
        topic: source,
        name: "reader",
        config: SubscriptionConfig {
            dead_letter: Some(world.model.topics[&topic].name.clone()),
            ..SubscriptionConfig::default()
        },
        start: StartPosition::Earliest,
    });
    world.run(before);

    let patch =
        SubscriptionPatch { dead_letter: Some("spill".into()), ..SubscriptionPatch::default() };
    world.commit(&Record::SubscriptionUpdate { subscription, patch });
    world.commit(&update(TopicPatch {
        max_messages: Some(Some(1)),
        on_limit: Some(OnLimit::DeadLetter),
        ..TopicPatch::default()
    }));
    let parked = |world: &World| world.model.subs[&subscription].count(|item| item.is_parked);
    let parked_before = parked(&world);
    world.turn();
    let evicted = parked_before - parked(&world);
    world.run(after);
    world.drain();
    evicted
}

#[test]
fn a_limit_evicts_parked_messages_as_the_model_does() {
    let mut runner = TestRunner::new(short_config());
    let strategy = (any::<u8>(), ops(PARKING, 80), ops(PARKING, 20));
    let mut evicted = 0;
    for _ in 0..runner.config().cases / 8 {
        let (shape, before, after) = strategy.new_tree(&mut runner).unwrap().current();
        println!("{shape}, {before:?}, {after:?}");
        evicted += run(shape, &before, &after);
    }
    assert!(evicted > 0, "no parked message was evicted");
}
