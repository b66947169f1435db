//! `receive --forward` moves messages to another topic or broker.

use std::io::{BufRead, BufReader};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::common::{Broker, Run, Running, run, signal};

/// Returns a broker with the subscription `orders/work`, and another with the topic `copy`.
fn brokers(subscription: &str, topic: &str) -> (Broker, Broker) {
    let old = Broker::fresh();
    old.good("topic create orders --retention 1h");
    old.good(format!("subscription create orders work {subscription}").trim_end());
    let new = Broker::fresh();
    new.good(format!("topic create copy {topic}").trim_end());
    (old, new)
}

fn forward_to(new: &Broker) -> String {
    let ca = new.data.join("tls/ca.pem");
    let url = format!("millpond://{}/copy", new.listen);
    format!("receive orders work --forward {url} --forward-ca {}", ca.display())
}

fn payloads(broker: &Broker) -> Vec<String> {
    broker.messages("copy").into_iter().map(|(_, payload)| payload).collect()
}

fn backlog(broker: &Broker) -> Value {
    broker.json("subscription show orders work")["backlog"].clone()
}

#[test]
fn a_message_that_is_delivered_again_is_stored_once() {
    for mode in ["--mode queue", "--mode stream"] {
        let (old, new) = brokers(mode, "");
        old.good("send orders a b a -k k -H color=red --priority 7 --idempotency-key own");
        let forward = forward_to(&new);
        assert_eq!(old.json(&format!("{forward} -n 2"))["appended"], 2);
        old.good("subscription seek orders work earliest --yes");
        let again = old.json(&format!("{forward} -n 3"));
        assert_eq!((&again["appended"], &again["duplicates"]), (&json!(1), &json!(2)));
        assert_eq!(payloads(&new), ["a", "b", "a"]);
        assert_eq!(backlog(&old), 0);
        let copy = new.json("peek copy -n 1");
        assert_eq!(copy["key"], "k");
        assert_eq!(copy["headers"]["color"], "red");
        assert_eq!(copy["headers"]["mp-priority"], "7");
    }
}

#[test]
fn messages_stay_while_the_other_broker_is_down() {
    let (old, mut new) = brokers("", "");
    old.good("send orders a");
    let forward = forward_to(&new);
    let running = Running::start(old.command(&format!("{forward} -n 2")));
    old.wait_for_empty("orders", "work");
    assert_eq!(new.terminate(), Some(0));
    old.good("send orders b");
    let refused = old.ends_with(3, &format!("{forward} --connect-timeout 200ms"));
    assert!(refused.err.contains("cannot forward to millpond://"), "{refused:?}");
    assert_eq!(backlog(&old), 1);
    new.restart();
    assert_eq!(running.end().0, 0);
    assert_eq!(payloads(&new), ["a", "b"]);
    assert_eq!(backlog(&old), 0);
}

#[test]
fn a_stop_does_not_wait_for_a_broker_that_is_down() {
    let (old, mut new) = brokers("", "");
    let mut forwarder = old.command(&forward_to(&new)).spawn().unwrap();
    old.wait_for_consumers("orders", "work", 1);
    new.kill();
    let started = Instant::now();
    old.good("send orders a");
    old.wait_for("subscription show orders work", |shown| shown["in_flight"] == 1);
    signal(forwarder.id(), "TERM");
    assert_eq!(forwarder.wait().unwrap().code(), Some(0));
    // The copy itself fails only after 30 s.
    assert!(started.elapsed() < Duration::from_secs(28));
    old.wait_for("subscription show orders work", |shown| shown["ready"] == 1);
}

#[test]
fn a_message_that_the_target_refuses_stays_in_its_subscription() {
    let (old, new) = brokers("", "--max-bytes 1KiB");
    old.good(&format!("send orders a {}", "x".repeat(2_000)));
    let refused = old.ends_with(1, &format!("{} -n 2", forward_to(&new)));
    assert!(refused.err.contains("cannot forward offset 1"), "{refused:?}");
    assert_eq!(payloads(&new), ["a"]);
    assert_eq!(backlog(&old), 1);
}

/// Forwards the output of `script` for one message.
fn forward_output(old: &Broker, new: &Broker, script: &str) -> Run {
    let mut worker = old.command(&format!("{} -n 1", forward_to(new)));
    worker.args(["-x", script]);
    run(worker)
}

/// Kills a worker while its output waits for the paused target, which then stores it. Returns once its lease has ended.
fn store_output_without_ack(old: &Broker, new: &Broker, script: &str) {
    old.good("subscription update orders work --lease 1s");
    let mut worker = old.command(&forward_to(new));
    worker.args(["-x", &format!("kill -STOP {}; {script}; echo PAUSED >&2", new.pid())]);
    let mut worker = worker.spawn().unwrap();
    let lines = BufReader::new(worker.stderr.as_mut().unwrap()).lines();
    assert!(lines.map(Result::unwrap).any(|line| line.ends_with("PAUSED")));
    std::thread::sleep(Duration::from_millis(200));
    worker.kill().unwrap();
    worker.wait().unwrap();
    signal(new.pid(), "CONT");
    old.wait_for("subscription show orders work", |view| view["in_flight"] == 0);
    // A busy machine must not cost the next worker its lease.
    old.good("subscription update orders work --lease 1m");
}

#[test]
fn the_output_of_a_command_is_stored_once_for_each_replay() {
    let (old, new) = brokers("--backoff-initial 1ms", "");
    old.good("send orders a");
    for version in ["faulty", "fixed"] {
        let script = format!("echo {version} $$");
        store_output_without_ack(&old, &new, &script);
        let again = forward_output(&old, &new, &script);
        assert_eq!(backlog(&old), 0, "{again:?}");
        old.good("subscription replay orders work earliest --yes");
    }
    let stored = payloads(&new);
    let versions: Vec<_> = stored.iter().flat_map(|it| it.split(' ').next()).collect();
    assert_eq!(versions, ["faulty", "fixed"]);
}

#[test]
fn a_replay_without_a_history_fails_if_its_output_is_dropped() {
    let (old, new) = brokers("", "");
    old.good("topic update orders --retention 0 --yes");
    old.good("subscription create orders keeps");
    old.good("send orders a");
    forward_output(&old, &new, "printf faulty");
    old.good("subscription replay orders work earliest --yes");
    let replayed = forward_output(&old, &new, "printf fixed");
    assert!(replayed.err.contains("0 succeeded, 1 failed"), "{replayed:?}");
    assert_eq!(backlog(&old), 1);
}

#[test]
fn a_copy_has_what_is_left_of_its_attempts_and_time_to_live() {
    let (old, new) = brokers("--backoff-initial 1ms", "");
    new.good("subscription create copy work");
    let input = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&input, r#"{"payload": "retried", "max_attempts": 3}"#).unwrap();
    old.good(&format!("send orders --input jsonl --file {}", input.path().display()));
    old.good("receive orders work --nack -n 1");
    old.good(&format!("{} -n 1", forward_to(&new)));
    assert_eq!(new.json("message explain copy work 0")["max_attempts"], 2);

    // Unlike a queue, a stream delivers a message however little time it has left.
    let (old, _) = brokers("--mode stream", "");
    old.good("send orders expired --ttl 1ms");
    old.good("send orders lasting --ttl 1h");
    old.good(&format!("{} -n 2", forward_to(&new)));
    new.wait_for("subscription show copy work", |view| view["dead"] == 1 && view["backlog"] == 2);
}

#[test]
fn the_copy_of_a_redriven_message_does_not_expire() {
    let (old, new) = brokers("", "");
    new.good("subscription create copy work");
    old.good("send orders a --ttl 1ms");
    old.wait_for("subscription show orders work", |view| view["dead"] == 1);
    old.good("dead-letters redrive orders work --all --wait");
    old.good(&format!("{} -n 1", forward_to(&new)));
    assert_eq!(new.good("receive copy work -n 1 -t 20s").out, "a\n");
}

#[test]
fn a_queue_of_tasks_is_not_moved() {
    let (old, new) = brokers("--task-order fair", "");
    old.good("send orders {} -H millpond-task=charge");
    let refused = old.ends_with(2, &format!("{} -n 1", forward_to(&new)));
    assert!(refused.err.contains("queue of tasks"), "{refused:?}");
    assert_eq!(backlog(&old), 1);
}

#[test]
fn a_topic_of_the_same_broker_is_a_target_unless_it_is_the_source() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("topic create copy");
    broker.good("send orders a");
    broker.ends_with(2, "receive orders work --create --forward orders");
    broker.ends_with(2, "receive orders work --forward millpond://127.0.0.1:1");
    broker.good("receive orders work --forward copy -n 1");
    assert_eq!(payloads(&broker), ["a"]);
}
