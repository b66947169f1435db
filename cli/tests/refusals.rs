//! Input that would lose data or give a wrong result is refused, and Millpond's own exports are not.

use serde_json::{Value, json};

use crate::common::{Broker, Run};

/// Starts a broker whose queue `tasks` has three dead jobs.
fn with_dead_jobs() -> Broker {
    let broker = Broker::fresh();
    broker.good("topic create tasks --history 1d");
    broker.good("subscription create tasks run --max-attempts 1");
    broker.good("send tasks one two three -H millpond-task=mail");
    broker.good("receive tasks run --nack --limit 3");
    broker
}

/// Runs `line` with the path of a file that holds `text` as its last argument.
fn with_file(broker: &Broker, line: &str, text: &str) -> Run {
    let path = broker.data.with_file_name("input");
    std::fs::write(&path, text).unwrap();
    broker.run(&format!("{line} {}", path.display()))
}

#[test]
fn an_empty_payload_replaces_another_only_on_request() {
    let broker = with_dead_jobs();
    broker.good("schedule create report tasks monthly --every 1d");
    // Standard input is empty, as after a command that has failed.
    for line in ["dead-letters resend tasks run 0", "schedule update report"] {
        let refused = broker.ends_with(1, &format!("{line} --payload-file -"));
        assert!(refused.err.contains("--allow-empty"), "{refused:?}");
        broker.good(&format!("{line} --payload-file - --allow-empty"));
    }
    assert!(broker.ends_with(1, "send tasks --whole-file -").err.contains("input is empty"));
}

#[test]
fn a_time_to_live_of_zero_and_an_unknown_field_are_refused() {
    let broker = Broker::fresh();
    broker.good("topic create tasks");
    for (code, line, cause) in [
        (2, "send tasks a --ttl 0", "at least 1ms"),
        (2, "task send mail --queue tasks --new --ttl 0s", "at least 1ms"),
        (1, r#"send tasks --input jsonl {"payload":"a","ttl":0}"#, "at least 1ms"),
        (1, r#"send tasks --input jsonl {"payload":"a","dealy":"1h"}"#, "no field \"dealy\""),
    ] {
        let refused = broker.ends_with(code, line);
        assert!(refused.err.contains(cause), "{refused:?}");
    }
    assert_eq!(broker.messages("tasks"), []);
}

#[test]
fn every_listing_of_messages_can_be_sent() {
    let broker = with_dead_jobs();
    broker.good("topic create copy");
    broker.good("send tasks four five -H millpond-task=mail");
    let id = crate::common::text(&broker.json("dead-letters list tasks run")[0]["id"]);
    for listing in [
        "receive tasks run -n 1",
        "peek tasks",
        "dead-letters export tasks run",
        "dead-letters list tasks run",
        "dead-letters show tasks run 0",
        "message list tasks run",
        "message finished tasks run",
        "message find tasks --header millpond-task=mail",
        "task jobs mail --queue tasks --state dead",
        &format!("job show {id}"),
    ] {
        let export = broker.good(&format!("{listing} -o json")).out;
        let sent = with_file(&broker, "send copy --input jsonl -o json --file", &export);
        assert_eq!(sent.code, 0, "{listing}: {sent:?}");
        assert_ne!(sent.json()["appended"], 0, "{listing}");
    }
}

#[test]
fn an_exported_dead_letter_is_recognized_although_its_time_was_rounded() {
    let broker = with_dead_jobs();
    let letters = broker.good("dead-letters export tasks run").json_lines();
    let resend = |letter: &Value, changes: Value| {
        let mut letter = letter.clone();
        letter.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        with_file(&broker, "dead-letters resend tasks run -o json --export", &letter.to_string())
    };
    let rounded = json!({"dead_at": "2001-01-01", "offset": 0.0});
    assert_eq!(resend(&letters[0], rounded.clone()).json(), json!({"sent": 1, "gone": 0}));
    assert_eq!(resend(&letters[0], rounded).json(), json!({"sent": 0, "gone": 1}));

    let dead_at: jiff::Timestamp = letters[1]["dead_at"].as_str().unwrap().parse().unwrap();
    let without_id = json!({"id": null, "dead_at": dead_at.as_millisecond()});
    assert_eq!(resend(&letters[1], without_id).json()["sent"], 1);

    let other = resend(&letters[0], json!({"offset": 2}));
    assert!(other.code == 1 && other.err.contains("another message"), "{other:?}");
}

#[test]
fn peek_points_to_redriven_messages() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders work --max-attempts 1");
    broker.good("send orders a");
    broker.good("receive orders work --nack -n 1");
    broker.good("dead-letters redrive orders work --all --wait");
    let shown = broker.good("peek orders").out;
    assert!(shown.contains("orders/work has 1 redriven message"), "{shown}");
}
