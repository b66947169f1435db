//! Opens the checked-in store with the results, stack traces, declarations, coalesce keys and rates per key of format 9.
//! It has each twice: in a snapshot, and in the log after it.
//!
//! `MILLPOND_BLESS=1` regenerates its copy in the newest format.

use std::time::Duration;

use millpond_api::settings::{SubscriptionChange, TopicChange};
use millpond_broker::internal::command::{
    CreateTopic, Declare, Mutation, ShowSubscription, UpdateSubscription,
};
use millpond_broker::internal::direct::settle_with_report;
use millpond_broker::internal::{DeclaredName, DeclaredPart, observe_declared};
use millpond_broker::shard::io::{Done, Output, TakeOptions};
use millpond_protocol::call::{CreateSchedule, Explanation, MessageOutcome, ScheduleSettings};
use millpond_protocol::control::RejectKind;
use millpond_protocol::policy::SubscriptionPatch;
use millpond_protocol::rules::{SubscriptionRules, TopicRules};
use millpond_protocol::{Message, Offset, Timestamp};
use millpond_queue::{Declared, DeclaredSetting, LeaseKind, Level, Report, Settlement};

use crate::commands::{new_subscription, new_topic, set_rules, target};
use crate::disk::{Contents, Disk};
use crate::driver::{Driver, STREAM};
use crate::format_6::{start_take, take};
use crate::format_7::{append, keyed};
use crate::format_8::subscription;
use crate::released::{pin, read};

const NEWEST: &str = "14-jobs";
const NAMES: [&str; 2] = ["snapshotted", "logged"];
const MINUTE: Duration = Duration::from_secs(60);
const MINUTE_US: u64 = 60_000_000;
const HOUR_MS: u64 = 3_600_000;
const DECLARED_AT: Timestamp = Timestamp(1_767_225_600_000_000);

#[test]
fn format_9_opens_with_its_results_declarations_coalesce_keys_and_rates_per_key() {
    let made = make(Level::NEWEST);
    pin(NEWEST, &made);
    check(&read("9-jobs"));
    check(&read("10-jobs"));
    check(&read("11-jobs"));
    check(&read("12-jobs"));
    check(&read("13-jobs"));
    check(&made);
}

fn check(store: &Contents) {
    for name in NAMES {
        let open = || Driver::begin(&Disk::of(store), 10);
        check_reports(&mut open(), &format!("{name}-reports"));
        check_declarations(&mut open(), &format!("{name}-declared"));
        check_coalesce_keys(&mut open(), &format!("{name}-coalesced"));
        check_rates(&mut open(), &format!("{name}-rated"));
    }
}

pub fn make(level: Level) -> Contents {
    let disk = Disk::default();
    let mut driver = Driver::begin_at(level, &disk, 0);
    for name in NAMES {
        fill_with_reports(&mut driver, &format!("{name}-reports"));
        fill_with_declarations(&mut driver, &format!("{name}-declared"));
        fill_with_coalesce_keys(&mut driver, &format!("{name}-coalesced"));
        fill_with_rates(&mut driver, &format!("{name}-rated"));
        if name == NAMES[0] {
            driver.snapshot();
        }
    }
    driver.write_commit_marker();
    drop(driver);
    disk.contents()
}

/// Leaves five messages: two acked, one that waits for its retry, one dead and one leased. Each has had a report.
fn fill_with_reports(driver: &mut Driver, topic: &str) {
    let rules = TopicRules::new().history_ms(24 * HOUR_MS);
    let change = TopicChange::of_creation(Default::default(), rules);
    let name = topic.to_owned();
    driver.run(CreateTopic { name, change });
    subscribe(driver, topic, SubscriptionRules::new());
    append(driver, topic, &["a"; 5].map(keyed));
    let nack = Settlement::Nack { delay_ms: Some(HOUR_MS), code: 1, reason: "later".to_owned() };
    let reject =
        Settlement::Reject { kind: RejectKind::Rejected, code: 2, reason: "never".to_owned() };
    let extend = Settlement::Extend { lease_ms: None };
    for (settlement, report) in [
        (Settlement::Ack, Report::Result(r#"{"pages":3}"#.into())),
        (Settlement::Ack, Report::ResultError("too large".into())),
        (nack, Report::Stack("in fetch".into())),
        (reject, Report::Stack("in parse".into())),
        (extend, Report::Progress("50".into())),
    ] {
        let Done::Taken(Some(leased)) = take(driver, topic, LeaseKind::Native, HOUR_MS) else {
            panic!("a message was ready");
        };
        driver.advance(7_000);
        let item = (leased.subscription, leased.messages[0].0.lease, settlement);
        let outputs = driver.run_after(|shard, out| {
            settle_with_report(shard, STREAM, target(topic), item, report, out);
        });
        let is_settled = matches!(&outputs[..], [(_, Output::Done(result))]
            if matches!(&**result, Ok(Done::Settled(results)) if results == &[Ok(())]));
        assert!(is_settled, "{outputs:?}");
    }
    assert_eq!(explain(driver, topic, 4).progress.as_deref(), Some("50"));
}

fn check_reports(driver: &mut Driver, topic: &str) {
    let [acked, unkept, retrying, dead, leased] =
        [0, 1, 2, 3, 4].map(|offset| explain(driver, topic, offset));
    assert_eq!(acked.outcome, Some(MessageOutcome::Acked));
    assert_eq!(acked.result.as_deref(), Some(r#"{"pages":3}"#));
    // Timestamps never repeat, so that of the take was slightly ahead of the clock.
    assert_eq!(acked.duration_ms, Some(6));
    assert_eq!(unkept.result_error.as_deref(), Some("too large"));
    for (failed, text) in [(retrying, "in fetch"), (dead, "in parse")] {
        let stacks = failed.stacks.iter();
        let stacks = Vec::from_iter(stacks.map(|it| (it.text.as_str(), it.failed_at.len())));
        assert_eq!(stacks, [(text, 1)]);
    }
    assert!(leased.duration_ms.is_some(), "the lease remains");
    assert_eq!(leased.progress, None, "progress is kept only in memory");
}

fn explain(driver: &mut Driver, topic: &str, offset: u64) -> Explanation {
    let id = subscription(driver, topic);
    let offset = Offset(offset);
    let now = driver.shard.now();
    let queue = driver.shard.queue();
    let mut explanation = queue.explain(id, offset, now).expect("it is known");
    queue.explain_reports(id, offset, now, &mut explanation);
    explanation
}

/// Leaves declarations for a topic, a subscription and a schedule. That of the subscription has changed its lease.
fn fill_with_declarations(driver: &mut Driver, topic: &str) {
    driver.run(new_topic(topic));
    subscribe(driver, topic, SubscriptionRules::new());
    driver.run(CreateSchedule {
        name: topic.to_owned(),
        topic: topic.to_owned(),
        settings: ScheduleSettings::new().cron("0 3 * * *").payload("tick"),
    });
    for (name, declared) in declarations(topic) {
        let update = matches!(name, DeclaredName::Subscription { .. }).then(|| {
            let patch = SubscriptionPatch { lease_ms: Some(45_000), ..Default::default() };
            let rules = SubscriptionRules::new();
            let change = SubscriptionChange::of_update(&patch, rules);
            let at = target(topic);
            Mutation::UpdateSubscription(UpdateSubscription { at, change })
        });
        let now = driver.shard.now();
        let seen = observe_declared(driver.shard.queue(), &name, now).expect("it exists");
        let part = DeclaredPart { name, seen, declared, update, worker: None };
        let topic = topic.to_owned();
        let parts = vec![part];
        driver.run(Declare { topic, parts });
    }
}

fn check_declarations(driver: &mut Driver, topic: &str) {
    for (name, declared) in declarations(topic) {
        let now = driver.shard.now();
        let seen = observe_declared(driver.shard.queue(), &name, now).expect("it exists");
        assert_eq!(seen.declared, declared, "{name}");
        assert!(seen.ownerless.is_empty(), "{name}");
        // A value that is spelled differently today would be taken for an operator's change.
        let current = seen.current.values(|_| true);
        for (setting, stored) in &seen.declared.settings {
            assert_eq!(current[setting], stored.expected, "{name}");
        }
    }
    let shown = driver.run(ShowSubscription { at: target(topic) }).declared;
    let states = shown.iter().map(|it| [&it.name, &it.value, &it.state]);
    assert_eq!(Vec::from_iter(states), [["lease", "45s", "in_force"], ["rate", "5/s", "refused"]]);
}

/// Returns settings that are in force, one whose change was refused, and one that the code no longer states.
fn declarations(topic: &str) -> [(DeclaredName, Declared); 3] {
    let declared = |settings: &[(&str, Option<&str>, &str)]| {
        let settings = settings.iter().map(|(name, stated, expected)| {
            let setting = DeclaredSetting {
                stated: stated.map(str::to_owned),
                expected: (*expected).to_owned(),
                owners: vec![format!("{topic}/q")],
                since: DECLARED_AT,
            };
            ((*name).to_owned(), setting)
        });
        Declared { fingerprints: vec![7, u64::MAX], settings: settings.collect() }
    };
    let lease = r#"{"lease":"45s"}"#;
    let timing = r#"{"cron":"0 3 * * *","tz":"UTC"}"#;
    let of_topic = declared(&[("ttl", None, r#"{"ttl":"none"}"#)]);
    let of_subscription = declared(&[
        ("lease", Some(lease), lease),
        ("rate", Some(r#"{"rate":"5/s"}"#), r#"{"rate":"none"}"#),
    ]);
    let of_schedule = declared(&[("timing", Some(timing), timing)]);
    let subscription = DeclaredName::Subscription { topic: topic.to_owned(), name: "q".to_owned() };
    let schedule = DeclaredName::Schedule { topic: topic.to_owned(), name: topic.to_owned() };
    [
        (DeclaredName::Topic(topic.to_owned()), of_topic),
        (subscription, of_subscription),
        (schedule, of_schedule),
    ]
}

/// Leaves message 0 with a claim on its key, and message 1 replaced by 2.
fn fill_with_coalesce_keys(driver: &mut Driver, topic: &str) {
    driver.run(new_topic(topic));
    subscribe(driver, topic, SubscriptionRules::new());
    // Delayed sends merge only if they are due at the same time.
    append(driver, topic, &[coalesced(), coalesced()]);
    for message in [debounced(), debounced()] {
        append(driver, topic, &[message]);
    }
}

fn check_coalesce_keys(driver: &mut Driver, topic: &str) {
    let replacement = |driver: &Driver| {
        let queue = driver.shard.queue();
        queue.replacement_of(queue.topic_id(topic)?, Offset(1))
    };
    assert_eq!(replacement(driver), Some(Offset(2)));
    let stored = append(driver, topic, &[coalesced(), debounced()]);
    let stored = Vec::from_iter(stored.iter().map(|it| (it.offset.0, it.is_repeat)));
    // Message 0 is due too early for the first of these.
    assert_eq!(stored, [(3, false), (4, false)]);
    assert_eq!(replacement(driver), Some(Offset(4)));
    // The series' longest wait ends at minute 25, before the newest message's quiet time does.
    driver.advance(16 * MINUTE_US);
    assert_eq!(drain(driver, topic), [4]);
}

fn coalesced() -> Message {
    let message = Message::new("x").with_coalesce_key("index");
    message.delay(60 * MINUTE)
}

fn debounced() -> Message {
    let message = Message::new("x").with_coalesce_key("draft");
    message.with_debounce(20 * MINUTE).with_debounce_max(25 * MINUTE)
}

/// Leaves two keys without a token for an hour: `a`, which has messages, and `b`, which has none. The log also has the
/// end of an earlier rest, and a change of the rate.
fn fill_with_rates(driver: &mut Driver, topic: &str) {
    let per_hour = |rate| {
        let rules = SubscriptionRules::new().rate_per_key_per_hour(rate);
        rules.burst_per_key(1)
    };
    driver.run(new_topic(topic));
    subscribe(driver, topic, per_hour(3_600));
    append(driver, topic, &["a"; 4].map(keyed));
    assert_eq!(drain(driver, topic), [0]);
    // A key must have earned its token before the rate is lowered.
    driver.advance(1_000_000);
    driver.run(set_rules(topic, per_hour(1)));
    append(driver, topic, &[keyed("b")]);
    assert_eq!(drain(driver, topic), [1, 4]);
}

fn check_rates(driver: &mut Driver, topic: &str) {
    append(driver, topic, &[keyed("b"), keyed("c")]);
    assert_eq!(drain(driver, topic), [6]);
    driver.advance(51 * MINUTE_US);
    assert_eq!(drain(driver, topic), [2, 5]);
}

/// Leases messages until none comes within 5 ms, and returns their offsets in order.
fn drain(driver: &mut Driver, topic: &str) -> Vec<u64> {
    let options = TakeOptions {
        count: 1,
        bytes: 1_000,
        wait_ms: 5,
        lease_ms: Some(2 * HOUR_MS),
        kind: LeaseKind::Native,
    };
    let mut taken = Vec::new();
    loop {
        let mut outputs = start_take(driver, topic, options);
        (0..10).for_each(|_| outputs.extend(driver.advance(1_000)));
        let Some((_, Output::Done(result))) = outputs.pop() else {
            panic!("the take from {topic} did not end");
        };
        let Done::Taken(Some(leased)) = result.expect("the take succeeds") else {
            taken.sort_unstable();
            return taken;
        };
        taken.push(leased.messages[0].0.lease.offset.0);
    }
}

fn subscribe(driver: &mut Driver, topic: &str, rules: SubscriptionRules) {
    driver.run(new_subscription(target(topic), Default::default(), rules));
}
