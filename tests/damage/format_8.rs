//! Opens the checked-in store with the state that format 8 adds. It has each part twice: in a snapshot, and in the log
//! after it.
//!
//! `MILLPOND_BLESS=1` regenerates its copy in the newest format.

use std::time::Duration;

use millpond_broker::shard::io::{Done, Operation};
use millpond_protocol::call::{CreateSchedule, RunSchedule, ScheduleName, ScheduleSettings};
use millpond_protocol::control::RejectKind;
use millpond_protocol::filter::Filter;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{Message, MessageView, SubscriptionConfig, SubscriptionId};
use millpond_queue::{LeaseKind, Level, Requester, Settlement};

use crate::commands::{new_subscription, new_topic, redrive, rewind, set_rules, target};
use crate::disk::{Contents, Disk};
use crate::driver::Driver;
use crate::format_6::{operate, take};
use crate::format_7::{append, encode, keyed};
use crate::released::{pin, read};

/// The same store as the newest format writes it.
const NEWEST: &str = "14-ledger";
const HOUR_MS: u64 = 3_600_000;
const NAMES: [&str; 2] = ["snapshotted", "logged"];

#[test]
fn format_8_opens_with_its_ledgers_filters_and_redriven_messages() {
    let made = make(Level::NEWEST);
    pin(NEWEST, &made);
    check(&read("8-ledger"));
    check(&read("9-ledger"));
    check(&read("10-ledger"));
    check(&read("11-ledger"));
    check(&read("12-ledger"));
    check(&read("13-ledger"));
    check(&made);
}

fn check(store: &Contents) {
    let mut driver = Driver::begin(&Disk::of(store), 10);
    sort(&mut driver, &keyed("a"));
    for name in NAMES {
        let queue = driver.shard.queue();
        let usage =
            |topic: &str| queue.topic_usage(queue.topic_id(topic).expect("the topic exists"));
        assert_eq!(usage(name).messages, 1, "the redriven message counts");
        assert_eq!(usage(&dead_name(name)).messages, 1, "the unseen one stays");
        assert_eq!(counts(&driver, name), [4, 1, 1, 2, 0]);
        let breaker = queue.breaker_status(subscription(&driver, &format!("{name}-fair")));
        assert_eq!(breaker.expect("it has a breaker").open_keys, Some(1));
        assert_eq!(counts(&driver, &format!("{name}-scheduled")), [2, 2, 0, 0, 0]);
        assert_eq!(counts(&driver, &format!("{name}-updated")), [3, 2, 0, 0, 1]);
        assert_eq!(counts(&driver, &format!("{name}-sought")), [3, 2, 0, 0, 1]);
    }
    driver.advance(HOUR_MS * 1_000);
    for name in NAMES {
        assert_eq!(counts(&driver, name), [4, 0, 1, 3, 0], "it has expired");
    }
}

pub fn make(level: Level) -> Contents {
    let disk = Disk::default();
    let mut driver = Driver::begin_at(level, &disk, 0);
    for name in NAMES {
        fill_with_dead_letters(&mut driver, name);
        fill_with_key_outage(&mut driver, &format!("{name}-fair"));
        fill_by_schedule(&mut driver, &format!("{name}-scheduled"));
        fill_behind_filter(&mut driver, &format!("{name}-updated"));
        let topic = format!("{name}-sought");
        fill_behind_filter(&mut driver, &topic);
        // The last message is sorted only after the seek, which therefore does not spare it.
        driver.run(rewind(&topic));
        if name == NAMES[0] {
            driver.snapshot();
        }
    }
    driver.write_commit_marker();
    drop(driver);
    disk.contents()
}

/// Leaves one message acked, one redriven below the ack floor, and one as a dead letter that a filter has excluded.
fn fill_with_dead_letters(driver: &mut Driver, name: &str) {
    driver.run(new_topic(name));
    subscribe(driver, name, SubscriptionRules::new());
    subscribe(driver, &dead_name(name), only_key_b());
    append(driver, name, &[keyed("a"), keyed("a"), keyed("a")]);
    let reject =
        || Settlement::Reject { kind: RejectKind::Rejected, code: 1, reason: "never".to_owned() };
    for settlement in [Settlement::Ack, reject(), reject()] {
        settle_next(driver, name, settlement);
    }
    sort(driver, &keyed("a"));
    driver.run(redrive(&target(name), Some(1)));
}

/// Leaves three unsorted messages that the filter does not match. The first two were published before it was set.
fn fill_behind_filter(driver: &mut Driver, topic: &str) {
    driver.run(new_topic(topic));
    subscribe(driver, topic, SubscriptionRules::new());
    append(driver, topic, &[keyed("a"), keyed("a")]);
    driver.run(set_rules(topic, only_key_b().priorities(true)));
    append(driver, topic, &[keyed("a")]);
}

/// Leaves a breaker that is open for the key `a`, and a message of another key leased.
fn fill_with_key_outage(driver: &mut Driver, topic: &str) {
    driver.run(new_topic(topic));
    let rules = SubscriptionRules::new().fair(true).breaker_after(5);
    subscribe(driver, topic, rules.breaker_codes([503]));
    append(driver, topic, &[keyed("b"), keyed("a")]);
    take(driver, topic, LeaseKind::Native, HOUR_MS);
    let nack = Settlement::Nack { delay_ms: None, code: 503, reason: "down".to_owned() };
    settle_next(driver, topic, nack);
}

/// Leaves a schedule with two unfinished messages.
fn fill_by_schedule(driver: &mut Driver, topic: &str) {
    driver.run(new_topic(topic));
    subscribe(driver, topic, SubscriptionRules::new());
    let every = Duration::from_millis(24 * HOUR_MS);
    let create = CreateSchedule {
        name: topic.to_owned(),
        topic: topic.to_owned(),
        settings: ScheduleSettings::new().every(every).payload("tick"),
    };
    driver.run(create);
    for _ in 0..2 {
        let name = topic.to_owned();
        let topic = None;
        let schedule = ScheduleName { name, topic };
        driver.run(RunSchedule { schedule });
    }
}

pub fn subscribe(driver: &mut Driver, topic: &str, rules: SubscriptionRules) {
    let config = SubscriptionConfig { max_age_ms: Some(HOUR_MS), ..SubscriptionConfig::default() };
    driver.run(new_subscription(target(topic), config, rules));
}

pub fn settle_next(driver: &mut Driver, topic: &str, settlement: Settlement) {
    let Done::Taken(Some(leased)) = take(driver, topic, LeaseKind::Native, HOUR_MS) else {
        panic!("a message was ready");
    };
    let item = (leased.subscription, leased.messages[0].0.lease, settlement);
    operate(driver, Operation::Settle(Requester::default(), target(topic), vec![item]));
}

/// Sorts every backlog. All of their messages are copies of `message`.
pub fn sort(driver: &mut Driver, message: &Message) {
    let bytes = encode(std::slice::from_ref(message));
    let (message, _) = MessageView::split(&bytes).expect("it was just encoded");
    while let Some(mut step) = driver.shard.sort_step() {
        while step.next_body().is_some() {
            step.push(Some(&message));
        }
        operate(driver, Operation::Sort(step));
    }
}

/// Returns the numbers of messages that have entered, and that are unfinished, acked, dead-lettered and filtered.
pub fn counts(driver: &Driver, topic: &str) -> [u64; 5] {
    let ledger = driver.shard.queue().ledger(subscription(driver, topic)).expect("it has a ledger");
    [ledger.entered, ledger.unfinished, ledger.acked, ledger.dead_lettered, ledger.filtered]
}

pub fn subscription(driver: &Driver, topic: &str) -> SubscriptionId {
    let queue = driver.shard.queue();
    let id = queue.topic_id(topic).and_then(|topic| queue.subscription_id(topic, "q"));
    id.expect("the subscription exists")
}

fn only_key_b() -> SubscriptionRules {
    SubscriptionRules::new().filter(Filter::new(["@key=b"]).expect("it is valid"))
}

fn dead_name(name: &str) -> String {
    format!("{name}.q.dead")
}
