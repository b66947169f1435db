//! `--from` and `--limit` in listings, names, lists of offsets, and `send --at`.

use std::io::Write;
use std::process::Stdio;

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::admin::{dead_letter, with_backlog};
use crate::common::{Broker, Running, text};

fn offsets(items: &[Value]) -> Vec<u64> {
    items.iter().map(|item| item["offset"].as_u64().unwrap()).collect()
}

fn time(value: &Value) -> Timestamp {
    text(value).parse().unwrap()
}

#[test]
fn every_listing_starts_at_a_time_an_offset_or_an_end() {
    let broker = with_backlog();
    broker.good("send orders f g");
    let peeked =
        |options: &str| broker.good(&format!("peek orders {options} -o json")).json_lines();
    let listed = |line: String| offsets(broker.json(&line).as_array().unwrap());
    let later = text(&peeked("--from 5 --limit 1")[0]["published_at"]);
    assert_eq!(offsets(&peeked(&format!("--from {later}"))), [5, 6]);
    assert_eq!(offsets(&peeked("--from 2 --limit 2")), [2, 3]);
    assert!(peeked("--from latest").is_empty());
    assert_eq!(listed(format!("message list orders/work --from {later}")), [5, 6]);
    let future = broker.ends_with(1, "peek orders --from 2999-01-01T00:00:00Z");
    assert!(future.err.contains("in the future"), "{future:?}");

    dead_letter(&broker, 2);
    dead_letter(&broker, 2);
    let later = text(&broker.json("dead-letters info orders/work 2")["dead_at"]);
    let dead = |from: &str| listed(format!("dead-letters ls orders/work --from {from}"));
    assert_eq!(dead(&later), [2, 3]);
    assert_eq!(dead("earliest"), [0, 1, 2, 3]);
    assert_eq!(dead("3"), [3]);
    assert!(dead("latest").is_empty());
}

#[test]
fn dead_letters_are_resent_by_a_list_of_offsets_and_purged_without_waiting() {
    let broker = with_backlog();
    dead_letter(&broker, 4);
    broker.good("topic update orders --max-messages none");
    let resent = broker.good("dead-letters resend orders/work --offset 0,2 --payload new -o json");
    assert_eq!(offsets(&resent.json_lines()), [5, 6]);
    assert!(broker.messages("orders").ends_with(&[(5, "new".into()), (6, "new".into())]));
    let job = broker.json("dead-letters purge orders/work --all --no-wait")["job"].take();
    assert_eq!(broker.json(&format!("bulk wait {job}"))["changed"], 2);
}

#[test]
fn a_limit_keeps_the_first_topics_and_the_newest_jobs() {
    let broker = with_backlog();
    broker.good("topic create zebras");
    let topics = broker.json("topic ls -n 1");
    assert_eq!(topics.as_array().unwrap().len(), 1);
    assert_eq!(topics[0]["name"], "orders");
    broker.good("message cancel orders/work --all -n 1");
    let newest = broker.json("message cancel orders/work --all -n 1")["job"].take();
    let jobs = broker.json("bulk ls --limit 1");
    assert_eq!(jobs.as_array().unwrap().len(), 1);
    assert_eq!(jobs[0]["job"], newest);
}

#[test]
fn a_subscription_in_place_of_a_topic_is_refused() {
    let broker = with_backlog();
    for line in [
        "topic rm orders/work --if-exists",
        "send orders/work hi",
        "peek orders/work",
        "export orders/work",
    ] {
        let refused = broker.ends_with(1, line);
        assert!(refused.err.contains("names a subscription"), "{refused:?}");
    }
}

/// Returns the time at which each message of `orders` is due.
fn due_times(broker: &Broker) -> Vec<Timestamp> {
    let listed = broker.json("message list orders/work --state delayed");
    listed.as_array().unwrap().iter().map(|message| time(&message["due"])).collect()
}

#[test]
fn send_at_counts_each_delay_from_when_the_message_is_sent() {
    let broker = with_backlog();
    let at = Timestamp::now() + SignedDuration::from_hours(2);
    let mut command = broker.command(&format!("send orders --input jsonl --at {at}"));
    command.stdin(Stdio::piped());
    let mut sender = Running::start(command);
    let mut input = sender.child.stdin.take().unwrap();
    writeln!(input, r#"{{"payload": "first"}}"#).unwrap();
    broker.wait_for_offset("orders", 5);
    let resumed = Timestamp::now();
    writeln!(input, r#"{{"payload": "second"}} {{"payload": "own", "delay": "1d"}}"#).unwrap();
    drop(input);
    assert_eq!(sender.end().0, 0);

    let due = due_times(&broker);
    // The broker's clock may differ from the wall clock by a rounding error.
    let margin = SignedDuration::from_millis(5);
    assert!(due[0] >= at - margin && due[1] >= at - margin, "{at}: {due:?}");
    // The second delay excludes the time spent on waiting for input, however long the sending itself took.
    let published = time(&broker.json("peek orders --from 6 --limit 1")["published_at"]);
    assert!(due[1].duration_since(published) <= at.duration_since(resumed) + margin);
    assert!(due[2] > at + SignedDuration::from_hours(21), "{due:?}");
}

#[test]
fn send_at_warns_of_a_past_time_and_refuses_a_distant_one() {
    let broker = with_backlog();
    let past = broker.good("send orders late --at 2020-01-01T00:00:00Z");
    assert!(past.err.contains("due at once"), "{past:?}");
    assert!(due_times(&broker).is_empty());
    let ahead = |hours| Timestamp::now() + SignedDuration::from_hours(hours);
    let distant = broker.ends_with(2, &format!("send orders m --at {}", ahead(367 * 24)));
    assert!(distant.err.contains("at most 366d"), "{distant:?}");
    broker.ends_with(2, &format!("send orders m --at {} --ttl 1h", ahead(2)));
    broker.ends_with(2, "send orders m --at 2030-01-01T09:00");
    assert_eq!(broker.messages("orders").len(), 6);
}
