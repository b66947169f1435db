//! A follow-up and its parts, in the commands of `job`.

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::admin::{assert_has, post, with_queue};
use crate::common::{Broker, text};

const RUN: &str = "/v1/topics/tasks/subscriptions/run";

/// Starts a group whose follow-up is in the queue `albums`. Returns its ID, and the leases of its parts.
fn start_group(broker: &Broker, api: SocketAddr, parts: usize) -> (String, Vec<Value>) {
    broker.good("topic create albums --history 1d");
    broker.good("subscription create albums run");
    let part = json!({"topic": "tasks", "payload": "{}", "headers": {"millpond-task": "resize"}});
    let group = json!({"topic": "albums", "payload": "{}", "after": {"parts": vec![part; parts]}});
    let id = text(&post(api, "/v1/groups", &group)["id"]);
    let taken = post(api, &format!("{RUN}/take"), &json!({"count": parts, "lease": "1h"}));
    (id, taken["messages"].as_array().unwrap().clone())
}

fn settle(api: SocketAddr, part: &Value, mut settlement: Value) {
    settlement["receipt"] = part["receipt"].clone();
    assert_eq!(post(api, &format!("{RUN}/settle"), &json!([settlement]))["settled"], 1);
}

#[track_caller]
fn assert_says(output: &str, expected: &[&str]) {
    let words = Vec::from_iter(output.split_whitespace()).join(" ");
    for text in expected {
        assert!(words.contains(text), "{text} in {output}");
    }
}

#[test]
fn a_follow_up_shows_its_counts_and_lists_its_parts_and_cannot_be_started_early() {
    let (broker, api) = with_queue();
    let (id, parts) = start_group(&broker, api, 3);
    settle(api, &parts[0], json!({"outcome": "ack", "result": "a\u{9b}2J\u{202e}"}));
    settle(api, &parts[1], json!({"outcome": "reject", "reason": "bad\u{1b}[2Jphoto"}));
    let part = text(&parts[1]["id"]);

    for line in [format!("job show {id}"), "message explain albums run 0".to_owned()] {
        let counts = format!("parts 1 of 3, 1 dead; see `millpond job parts {id}` deadline 2");
        assert_says(&broker.good(&line).out, &[&counts]);
        assert_has(&broker.json(&line)["parts"], &json!({"total": 3, "failed": 1}));
    }
    let shown = broker.good(&format!("job show {part}")).out;
    assert_says(&shown, &[&format!("part of job {id} in albums/run")]);

    let listed = broker.good(&format!("job parts {id}")).out;
    assert_says(&listed, &[&format!("1 dead {part} tasks resize bad [2Jphoto"), "2 unfinished"]);
    assert!(!listed.contains(['\u{1b}', '\u{9b}', '\u{202e}']), "{listed:?}");
    let all = broker.json(&format!("job parts {id}"));
    assert_has(&all[0], &json!({"state": "succeeded", "result": "a\u{9b}2J\u{202e}"}));
    assert_eq!(broker.json(&format!("job parts {id} --state failed")), json!([all[1]]));
    assert_eq!(broker.json(&format!("job parts {id} -n 2")), json!([all[0], all[1]]));
    assert_says(
        &broker.good(&format!("job parts {id} --state removed")).out,
        &["no removed parts"],
    );
    assert_says(&broker.ends_with(1, &format!("job parts {part}")).err, &["has no parts"]);

    for verb in ["run-now", "run-now --dry-run", "reschedule --in 1s"] {
        let run = broker.run(&format!("job {verb} {id}"));
        assert_ne!(run.code, 0, "{run:?}");
        assert_says(
            &run.err,
            &["is delayed until its parts have ended (1 of 3, 1 dead)", "--state failed"],
        );
    }
    let run = broker.run("message run-now albums run --offset 0");
    assert_ne!(run.code, 0, "{run:?}");
    assert_says(&run.out, &["waits for its parts"]);

    let retry = format!("job retry {id}");
    assert_says(&broker.good(&retry).out, &["retried the dead parts of"]);
    broker.wait_for(&format!("job show {id}"), |job| job["parts"]["dead"] == 0);
    assert_says(&broker.run(&retry).err, &["until its parts have ended"]);
}

#[test]
fn a_retry_and_a_cancel_say_what_they_do_to_the_parts() {
    let (broker, api) = with_queue();
    let (id, parts) = start_group(&broker, api, 3);
    let show = format!("job show {id}");
    let wait_for = |state: &str, count: &str, expected: u64| {
        broker.wait_for(&show, |job| job["state"] == state && job["parts"][count] == expected);
    };
    settle(api, &parts[0], json!({"outcome": "ack"}));
    for part in &parts[1..] {
        settle(api, part, json!({"outcome": "reject"}));
    }
    wait_for("dead", "dead", 2);
    let retried = ["also retries its 2 dead parts", "it waits for its parts again"];
    assert_says(&broker.good(&format!("job retry {id} --dry-run")).out, &retried);
    assert_says(&broker.good(&format!("job retry {id}")).out, &retried);
    wait_for("delayed", "unfinished", 2);

    let cancelled = broker.good(&format!("job cancel {id}")).out;
    assert_says(&cancelled, &["also cancels its 2 unfinished parts"]);
    wait_for("cancelled", "removed", 2);
    let retried = broker.good(&format!("job retry {id}")).out;
    assert_says(&retried, &["cannot run with 2 removed parts, and becomes a dead letter instead"]);
    wait_for("dead", "removed", 2);

    for part in &parts[1..] {
        let retried = broker.good(&format!("job retry {}", text(&part["id"]))).out;
        assert_says(&retried, &[&format!("it is a part of job {id}")]);
    }
    assert!(!broker.good(&format!("job retry {id}")).out.contains("dead letter"));
    let taken = post(api, &format!("{RUN}/take"), &json!({"count": 2}));
    for part in taken["messages"].as_array().unwrap() {
        settle(api, part, json!({"outcome": "ack"}));
    }
    wait_for("ready", "succeeded", 3);
}
