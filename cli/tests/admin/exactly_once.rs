//! `send --idempotency-key` and `--priority`, the topic's windows, and `receive --forward`.

use serde_json::json;

use crate::admin::{assert_has, backlog, with_backlog};
use crate::common::{Broker, run};

#[test]
fn a_send_with_a_key_can_be_repeated() {
    let broker = Broker::fresh();
    broker.good("topic create orders --idempotency-window 5m");
    let first = broker.json("send orders a b --idempotency-key k --priority 7");
    assert_has(&first, &json!({"appended": 2, "duplicates": 0}));
    let again = broker.json("send orders a b c --idempotency-key k");
    assert_has(&again, &json!({"appended": 1, "duplicates": 2, "first_offset": 2}));
    let peeked = broker.good("peek orders -o json").json_lines();
    assert_eq!(peeked[1]["headers"], json!({"mp-priority": "7", "mp-idempotency-key": "k#2"}));

    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("input");
    let dead_letter = json!({"payload": "d", "headers": {"mp-idempotency-key": "k", "mp-dead-reason": "rejected"}});
    let unique = json!({"payload": "e", "idempotency_key": "u", "unique": true, "priority": 1});
    std::fs::write(&path, format!("{}\n{dead_letter}\n{unique}\n{unique}\n", peeked[0])).unwrap();
    let imported = broker.json(&format!("send orders --input jsonl --file {}", path.display()));
    // Exported messages lose their keys, so only the second copy of the unique job is a repeat.
    assert_has(&imported, &json!({"appended": 3, "duplicates": 1}));

    let too_long =
        broker.ends_with(1, &format!("send orders a --idempotency-key {}", "k".repeat(201)));
    assert!(too_long.err.contains("1 to 200 bytes"), "{}", too_long.err);
    assert!(broker.ends_with(1, "send orders a -H mp-priority=high").err.contains("one digit"));
    broker.good("topic update orders --idempotency-window 0 --unique-max 2d");
    let rules = json!({"idempotency_window_ms": null, "unique_max_ms": 172_800_000});
    assert_has(&broker.json("topic show orders")["rules"], &rules);
}

#[test]
fn forward_publishes_the_output_of_each_command_that_succeeds() {
    let broker = with_backlog();
    let forward = |script| {
        let mut command =
            broker.command("receive orders work -n 5 --reject-exit-code 9 --forward invoices");
        command.args(["-x", script]);
        run(command)
    };
    assert!(forward("true").err.contains("invoices"));
    assert_eq!(backlog(&broker), 5);

    broker.good("topic create invoices");
    let script = "case $(cat) in a) printf one;; b) echo lost; exit 9;; c) ;; d) head -c 17000000 /dev/zero;; e) printf two;; esac";
    let forwarded = forward(script);
    assert_eq!((forwarded.code, forwarded.out.as_str()), (0, ""));
    assert!(forwarded.err.contains("wrote more than"), "{}", forwarded.err);
    assert_eq!(broker.messages("invoices"), [(0, "one".to_owned()), (1, "two".to_owned())]);
    assert_eq!(backlog(&broker), 1);
}

#[test]
fn forward_fails_a_message_whose_output_would_overfill_its_own_topic() {
    let broker = Broker::fresh();
    broker.good("topic create orders --max-bytes 1000");
    broker.good("subscription create orders work --max-attempts 1");
    broker.good("send orders a b c");
    let mut command = broker.command("receive orders work -n 3 --forward orders");
    command.args(["-x", "head -c 900 /dev/zero"]);
    let forwarded = run(command);
    assert_eq!(forwarded.code, 0, "{}", forwarded.err);
    assert!(forwarded.err.contains("twice its limit"), "{}", forwarded.err);
    assert_eq!(backlog(&broker), 2);
}

#[test]
fn an_import_with_a_key_can_be_repeated_without_its_refused_line() {
    let broker = Broker::fresh();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("input");
    let rows = Vec::from_iter((0..20).map(|nth| format!("row-{nth}")));
    for (topic, flags) in [("plain", ""), ("named", " --producer-id import")] {
        broker.good(&format!("topic create {topic} --ttl 1h"));
        let file = path.display();
        let send = format!("send {topic} -i jsonl -f {file} --idempotency-key import{flags}");
        let mut lines = Vec::from_iter(rows.iter().map(|row| json!({"payload": row}).to_string()));
        lines.insert(4, json!({"payload": "late", "delay": "2h"}).to_string());
        std::fs::write(&path, lines.join("\n")).unwrap();
        let refused = broker.ends_with(5, &send);
        assert!(refused.err.contains("line 5"), "{refused:?}");

        lines.remove(4);
        std::fs::write(&path, lines.join("\n")).unwrap();
        broker.good(&send);
        let stored = broker.messages(topic).into_iter().map(|(_, row)| row);
        assert_eq!(Vec::from_iter(stored), rows);
    }
}
