//! Opens the checked-in store of format 6. It has each addition of that format twice: in a snapshot, and in the log after it.
//!
//! `MILLPOND_BLESS=1` regenerates the newest store.

use bytes::BytesMut;
use millpond_broker::internal::command::{CreateQueue, DescribeQueue, StartMove, StoreToken};
use millpond_broker::internal::direct;
use millpond_broker::shard::io::{Done, Input, Operation, Output, StreamId, TakeOptions};
use millpond_protocol::call::TokenLimits;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{Message, Sequence};
use millpond_queue::{
    DeadLetterLink, LeaseKind, Level, MoveState, QueueChange, Requester, Settlement,
};

use crate::commands::{set_rules, target};
use crate::disk::{Contents, Disk};
use crate::driver::{Driver, STREAM};
use crate::released::{pin, read};

/// The same store as the newest format writes it.
const NEWEST: &str = "14-queues";
const HOUR_MS: u64 = 3_600_000;
const NAMES: [&str; 2] = ["snapshotted", "logged"];

#[test]
fn format_6_opens_with_its_leases_labels_tasks_breakers_and_tokens() {
    let made = make(Level::NEWEST);
    pin(NEWEST, &made);
    check(&read(6));
    check(&read("7-queues"));
    check(&read("8-queues"));
    check(&read("9-queues"));
    check(&read("10-queues"));
    check(&read("11-queues"));
    check(&read("12-queues"));
    check(&read("13-queues"));
    check(&made);
}

fn check(store: &Contents) {
    let mut driver = Driver::begin(&Disk::of(store), 30);
    for name in NAMES {
        let now = driver.shard.now();
        let queue = driver.shard.queue();
        let id = |topic: &str| queue.subscription_id(queue.topic_id(topic)?, "q");
        let [source, dead] =
            [name, &dead_name(name)].map(|topic| id(topic).expect("the queue exists"));
        let info = queue.queue_info(source, now).expect("the queue exists");
        assert_eq!((info.ready, info.not_visible, info.labels["owner"].as_str()), (2, 1, name));
        let task = &queue.moves(dead)[0];
        assert_eq!((task.moved, &task.state), (1, &MoveState::Completed));
        assert_eq!(queue.breaker_status(source).expect("it has a breaker").state, "open");
        assert!(queue.tokens().iter().any(|token| token.name == name));
    }
    // The leases end at their deadlines.
    driver.advance(31 * 60_000_000);
    for name in NAMES {
        let at = target(name);
        let audited_as = "queue.show";
        let (info, _) = driver.run(DescribeQueue { at, audited_as });
        assert_eq!(info.not_visible, 0);
    }
}

pub fn make(level: Level) -> Contents {
    let disk = Disk::default();
    let mut driver = Driver::begin_at(level, &disk, 0);
    fill(&mut driver, NAMES[0]);
    driver.snapshot();
    fill(&mut driver, NAMES[1]);
    driver.write_commit_marker();
    drop(driver);
    disk.contents()
}

/// Leaves a queue with one message leased for an hour, one moved back from its dead-letter queue, and one whose nack
/// has opened the breaker.
fn fill(driver: &mut Driver, name: &str) {
    let dead = dead_name(name);
    let create =
        |topic, change| CreateQueue { at: target(topic), change, rules: Default::default() };
    driver.run(create(&dead, QueueChange::default()));
    let link = DeadLetterLink { topic: dead.clone(), max_deliveries: 1 };
    let change = QueueChange {
        labels: vec![("owner".to_owned(), Some(name.to_owned()))],
        max_age_ms: Some(24 * HOUR_MS),
        dead_letter: Some(Some(link)),
        is_setting: true,
    };
    driver.run(create(name, change));
    let mut messages = BytesMut::new();
    (1..=3).for_each(|n| Message::new("x").encode(Sequence(n), &mut messages));
    let append = Input::Append {
        stream: STREAM,
        topic: name.to_owned(),
        count: 3,
        messages: messages.freeze(),
        keep: (),
    };
    driver.run_until_idle(vec![append]);

    take(driver, name, LeaseKind::Visibility, HOUR_MS);
    take(driver, name, LeaseKind::Visibility, 1);
    driver.advance(2_000);
    let Done::Taken(Some(leased)) = take(driver, name, LeaseKind::Native, HOUR_MS) else {
        panic!("a message was ready");
    };
    let rules = SubscriptionRules::new().breaker_codes([503]);
    driver.run(set_rules(name, rules.rate_per_second(10)));
    let nack = Settlement::Nack { delay_ms: None, code: 503, reason: "down".to_owned() };
    let item = (leased.subscription, leased.messages[0].0.lease, nack);
    operate(driver, Operation::Settle(Requester::default(), target(name), vec![item]));
    driver.run(StartMove { at: target(&dead), destination: None, rate_per_s: None });
    let mut limits = TokenLimits::default();
    limits.publish_rate_per_s = Some(5);
    driver.run(StoreToken { name: name.to_owned(), hash: [name.len() as u8; 32], limits });
}

pub fn take(driver: &mut Driver, topic: &str, kind: LeaseKind, lease_ms: u64) -> Done {
    let options =
        TakeOptions { count: 1, bytes: 1_000, wait_ms: 0, lease_ms: Some(lease_ms), kind };
    result_of(start_take(driver, topic, options))
}

/// Starts a take, and returns the outputs until the shard is idle.
pub fn start_take(
    driver: &mut Driver,
    topic: &str,
    options: TakeOptions,
) -> Vec<(StreamId, Output)> {
    driver.run_after(|shard, out| direct::take(shard, STREAM, target(topic), options, out))
}

pub fn operate(driver: &mut Driver, operation: Operation) -> Done {
    let stream = STREAM;
    let operation = Box::new(operation);
    result_of(driver.run_until_idle(vec![Input::Operation { stream, operation }]))
}

pub fn result_of(mut outputs: Vec<(StreamId, Output)>) -> Done {
    match outputs.pop() {
        Some((_, Output::Done(result))) => result.expect("the operation succeeds"),
        other => panic!("{other:?}"),
    }
}

fn dead_name(name: &str) -> String {
    format!("{name}-dead")
}
