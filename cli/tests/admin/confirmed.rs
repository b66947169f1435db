//! A confirmed action changes only the messages that its question has counted, and no condition is silently absent.

use serde_json::{Value, json};

use crate::admin::{backlog, post, with_backlog, with_queue};
use crate::common::terminal::{PROMPT, Terminal};
use crate::common::{Broker, run, text};
use crate::http;

const RUN: &str = "/v1/topics/tasks/subscriptions/run";

/// Runs a command on a terminal, and types each answer after `meanwhile` has run. Returns the exit code and the screen.
fn answer(broker: &Broker, line: &str, answers: &[&str], meanwhile: &[&str]) -> (i32, String) {
    let mut terminal = Terminal::start(&broker.command(line), 0);
    let mut answers = answers.iter();
    while let Some(screen) = terminal.read() {
        if screen.ends_with(PROMPT) {
            for line in meanwhile {
                broker.good(line);
            }
            terminal.press(answers.next().unwrap_or_else(|| panic!("it asks again: {screen}")));
        }
    }
    terminal.end()
}

fn payloads(broker: &Broker, line: &str) -> Vec<String> {
    let listed = broker.json(line);
    listed.as_array().unwrap().iter().map(|one| text(&one["payload"])).collect()
}

#[test]
fn a_purge_spares_later_dead_letters_even_if_a_counted_one_has_left() {
    let broker = with_backlog();
    broker.good("message dead-letter orders work --offset 0 --offset 1");
    let meanwhile = [
        "dead-letters redrive orders work --offset 0 --wait",
        "message dead-letter orders work --offset 3",
    ];
    let (code, screen) =
        answer(&broker, "dead-letters purge orders work --all", &["y\n"], &meanwhile);
    assert!(code == 0 && screen.contains("purged 1 dead letter"), "{screen}");
    assert_eq!(payloads(&broker, "dead-letters list orders work"), ["d"]);
}

#[test]
fn a_cancel_spares_new_messages_and_older_ones_that_have_come_to_match() {
    let broker = with_backlog();
    broker.good("message dead-letter orders work --offset 0");
    broker.good("message reschedule orders work --offset 1 --in 1h");
    let meanwhile = [
        "dead-letters redrive orders work --all --wait",
        "message run-now orders work --offset 1",
        "send orders f",
    ];
    let line = "message cancel orders work --all --state ready";
    let (code, screen) = answer(&broker, line, &["y\n"], &meanwhile);
    assert!(code == 0 && screen.contains("cancelled 3 messages"), "{screen}");
    assert_eq!(payloads(&broker, "message list orders work"), ["a", "b", "f"]);
}

#[test]
fn a_request_that_would_discard_later_messages_asks_again() {
    let broker = with_backlog();
    let mut left = 5;
    for line in [
        "topic purge orders",
        "topic delete orders",
        "subscription delete orders work",
        "subscription seek orders work latest",
    ] {
        let (code, screen) = answer(&broker, line, &["y\n", "n\n"], &["send orders more"]);
        assert!(code == 1 && screen.contains("Messages have arrived"), "{line}: {screen}");
        left += 2;
        assert_eq!(backlog(&broker), left);
    }
    let (code, screen) =
        answer(&broker, "topic purge orders", &["y\n", "y\n"], &["send orders more"]);
    assert_eq!((code, backlog(&broker)), (0, 0.into()), "{screen}");
}

#[test]
fn a_dead_letter_is_selected_by_its_id_and_named_before_it_goes() {
    let broker = with_backlog();
    broker.good("message dead-letter orders work --offset 1");
    broker.good("message dead-letter orders work --offset 4");
    let letters = broker.json("dead-letters list orders work");
    let [first, second] = [0, 1].map(|nth| text(&letters[nth]["id"]));
    let preview = broker.good("dead-letters purge orders work --offset 1 --dry-run");
    assert!(preview.err.contains(&second) && !preview.err.contains(&first), "{preview:?}");
    let line = format!("dead-letters purge orders work --id {first}");
    let (code, screen) = answer(&broker, &line, &["y\n"], &[]);
    assert!(code == 0 && screen.contains(&first) && !screen.contains(&second), "{screen}");
    assert_eq!(payloads(&broker, "dead-letters list orders work"), ["e"]);
    assert!(broker.run(&line).err.contains("has no dead letter with the ID"));
}

#[test]
fn over_http_a_bulk_action_keeps_to_its_preview() {
    let (broker, api) = with_queue();
    broker.good("subscription create tasks other");
    broker.good("send tasks a b c");
    let path = format!("{RUN}/messages/jobs");
    let preview =
        post(api, &format!("{path}?preview=true"), &json!({"action": "cancel", "limit": 2}));
    broker.good("message cancel tasks run --offset 0");
    broker.good("send tasks d");
    let body = json!({"action": "cancel", "counted": preview["counted"]});
    let started = post(api, &path, &body);
    broker.good(&format!("bulk wait {}", started["job"]));
    assert_eq!(payloads(&broker, "message list tasks run"), ["c", "d"]);

    let elsewhere = http::request("POST", api, &path.replace("/run/", "/other/"));
    let refused = http::send_blocking(elsewhere.body(body.to_string())).unwrap();
    assert_eq!(refused.status, 400, "{refused}");
}

#[test]
fn over_http_a_condition_without_a_value_is_refused() {
    let (broker, api) = with_queue();
    broker.good("send tasks a b c");
    broker.good("message dead-letter tasks run --offset 0");
    let of_all = ["filter", "search", "since", "until", "limit"];
    let of_letters = [&of_all[..], &["offsets", "reason", "code", "error_contains"]].concat();
    for (route, base, names) in [
        ("dead/purge", json!({}), &of_letters[..]),
        ("dead/redrive", json!({}), &of_letters[..]),
        ("dead/jobs", json!({"action": "purge"}), &of_letters[..]),
        ("messages/jobs", json!({"action": "cancel"}), &of_all[..]),
        ("messages/jobs", json!({"action": "cancel"}), &["state", "failing_for", "counted"][..]),
        ("finished/purge", json!({"outcomes": ["acked"]}), &["offset", "finished_before"][..]),
    ] {
        for name in names {
            for value in [Value::Null, json!(""), json!(" "), json!([]), json!([""]), json!({})] {
                // A space is text that can be searched for.
                if value == " " && ["search", "error_contains"].contains(name) {
                    continue;
                }
                let mut body = base.clone();
                body[*name] = value;
                let request = http::request("POST", api, &format!("{RUN}/{route}"));
                let response = http::send_blocking(request.body(body.to_string())).unwrap();
                assert_eq!(response.status, 400, "{route} {body}: {response}");
            }
        }
    }
    let shown = broker.json("subscription show tasks run");
    assert_eq!((&shown["dead"], &shown["backlog"]), (&json!(1), &json!(2)));
}

#[test]
fn a_null_condition_is_refused_whoever_sends_it() {
    let (broker, api) = with_queue();
    broker.good("send tasks a");
    broker.good("message dead-letter tasks run --offset 0");
    let body = json!({"offsets": null, "reason": null, "limit": null, "rate": null});
    let request = http::request("POST", api, &format!("{RUN}/dead/redrive"));
    let request = request.header("user-agent", "millpond-python/0.6.0");
    let response = http::send_blocking(request.body(body.to_string())).unwrap();
    assert_eq!(response.status, 400, "{response}");
    assert!(response.to_string().contains("is null; give it a value"), "{response}");
    assert_eq!(broker.json("subscription show tasks run")["dead"], 1);
}

#[test]
fn an_empty_variable_or_a_slip_in_a_command_selects_nothing() {
    let broker = with_backlog();
    broker.good("send orders f --header tenant=acme");
    for condition in [
        ["--filter", ""],
        ["--filter", "tenant!="],
        ["--filter", "tenant^="],
        ["--filter", "tenant!=acme|zeta"],
        ["--search", ""],
        ["--state", ""],
        ["--until", ""],
        ["--limit", ""],
    ] {
        let mut command = broker.command("message cancel orders work --all");
        command.args(condition);
        assert_ne!(run(command).code, 0, "{condition:?}");
        assert_eq!(backlog(&broker), 6, "{condition:?}");
    }
    broker.good(r#"message cancel orders work --all --filter tenant!=="acme|zeta""#);
    assert_eq!(backlog(&broker), 0);
}
