//! Opens the checked-in store with the lanes, claims, ack-and-publish requests and schedules of format 7. It has each
//! twice: in a snapshot, and in the log after it.
//!
//! `MILLPOND_BLESS=1` regenerates its copy in the newest format.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use millpond_broker::internal::direct;
use millpond_broker::shard::io::{
    AckAndPublish, Done, Holder, Input, Operation, Output, Stored, TakeOptions,
};
use millpond_protocol::call::{CreateSchedule, ScheduleSettings};
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{Message, Sequence};
use millpond_queue::{LeaseKind, Level, Requester, Settlement};

use crate::commands::{new_subscription, new_topic, target};
use crate::disk::{Contents, Disk};
use crate::driver::{Driver, STREAM};
use crate::format_6::{operate, result_of, start_take, take};
use crate::released::{pin, read};

/// The same store as the newest format writes it.
const NEWEST: &str = "14-keys";
const HOUR_MS: u64 = 3_600_000;
const NAMES: [&str; 2] = ["snapshotted", "logged"];

#[test]
fn format_7_opens_with_its_lanes_claims_and_schedules() {
    let made = make(Level::NEWEST);
    pin(NEWEST, &made);
    check(&read("7-keys"));
    check(&read("8-keys"));
    check(&read("9-keys"));
    check(&read("10-keys"));
    check(&read("11-keys"));
    check(&read("12-keys"));
    check(&read("13-keys"));
    check(&made);
}

fn check(store: &Contents) {
    let mut driver = Driver::begin(&Disk::of(store), 10);
    for name in NAMES {
        // The repeat is not stored, and the new message joins the key that waits for its retry.
        let repeat = keyed("b").with_idempotency_key("once");
        append(&mut driver, name, &[repeat, keyed("a"), keyed("c")]);
        driver.advance(10_000);
        assert_eq!(take_all(&mut driver, name), [3, 5]);
    }
    driver.advance(HOUR_MS * 1_000);
    for name in NAMES {
        // The retry is due, and the schedule has fired once.
        let mut taken = take_all(&mut driver, name);
        taken.sort_unstable();
        assert_eq!(taken, [0, 6]);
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

/// Leaves a subscription in key order, in which message 1 waits behind the retry of 0, and 2 has been replaced by 3.
fn fill(driver: &mut Driver, name: &str) {
    let topic = name.to_owned();
    let rules = SubscriptionRules::new().order_by_key(true);
    driver.run(new_topic(name));
    driver.run(new_subscription(target(name), Default::default(), rules));
    append(driver, name, &[keyed("a"), keyed("a"), keyed("b").with_idempotency_key("once")]);

    let [first, second] = [(); 2].map(|()| match take(driver, name, LeaseKind::Native, HOUR_MS) {
        Done::Taken(Some(leased)) => (leased.subscription, leased.messages[0].0.lease),
        other => panic!("{other:?}"),
    });
    let nack = Settlement::Nack { delay_ms: Some(HOUR_MS), code: 1, reason: "down".to_owned() };
    operate(
        driver,
        Operation::Settle(Requester::default(), target(name), vec![(first.0, first.1, nack)]),
    );
    let request = AckAndPublish {
        target: target(name),
        holder: Holder::Take(second.0),
        lease: second.1,
        topics: vec![(topic.clone(), 1)],
        messages: encode(&[keyed("b")]),
        report: None,
        roles: Vec::new(),
    };
    result_of(driver.run_after(|shard, out| direct::ack_and_publish(shard, STREAM, request, out)));
    let settings = ScheduleSettings::new().every(Duration::from_millis(HOUR_MS)).payload("tick");
    driver.run(CreateSchedule { name: topic.clone(), topic, settings });
}

pub fn keyed(key: &'static str) -> Message {
    Message { key: key.into(), ..Message::new("x") }
}

pub fn encode(messages: &[Message]) -> Bytes {
    let mut bytes = BytesMut::new();
    for (sequence, message) in (1..).zip(messages) {
        message.encode(Sequence(sequence), &mut bytes);
    }
    bytes.freeze()
}

pub fn append(driver: &mut Driver, topic: &str, messages: &[Message]) -> Vec<Stored> {
    let mut outputs = driver.run_until_idle(vec![Input::Append {
        stream: STREAM,
        topic: topic.to_owned(),
        count: messages.len() as u32,
        messages: encode(messages),
        keep: (),
    }]);
    let Some((_, Output::Done(result))) = outputs.pop() else {
        panic!("the publish to {topic} did not end");
    };
    match *result {
        Ok(Done::Appended { messages, .. }) => messages,
        other => panic!("{other:?}"),
    }
}

/// Leases every message that can be delivered for two hours, and returns their offsets.
pub fn take_all(driver: &mut Driver, topic: &str) -> Vec<u64> {
    let options = TakeOptions {
        count: 10,
        bytes: 10_000,
        wait_ms: 0,
        lease_ms: Some(2 * HOUR_MS),
        kind: LeaseKind::Native,
    };
    let mut outputs = start_take(driver, topic, options);
    outputs.extend(driver.advance(10_000));
    let Some((_, Output::Done(result))) = outputs.pop() else {
        panic!("the take from {topic} did not end");
    };
    let Done::Taken(Some(leased)) = result.unwrap() else {
        panic!("{topic} delivered nothing");
    };
    let leases = leased.messages.iter().map(|message| message.0.lease);
    leases.map(|lease| lease.offset.0).collect()
}
