//! Conflicting settings, `--if-not-exists` and `--if-exists`.

use serde_json::json;

use crate::admin::{assert_has, with_backlog};
use crate::common::Broker;

#[test]
fn more_attempts_raise_the_deliveries_unless_both_are_given() {
    let broker = with_backlog();
    let created = broker.good("subscription create orders many --max-attempts 300");
    assert!(created.out.contains("max deliveries from 100 to 400"), "{created:?}");
    let updated = broker.json("subscription update orders many --max-attempts 500");
    assert_has(&updated["config"], &json!({"max_attempts": 500, "max_deliveries": 600}));
    for (line, code, cause) in [
        ("create orders both --max-attempts 300 --max-deliveries 100", 0, "only 100 of the 300"),
        ("update orders work --max-attempts 9 --max-deliveries 5", 0, "only 5 of the 9"),
        ("update orders work --backoff-list 1s --backoff-max 1m", 2, "cannot be combined"),
        (
            "create orders new --backoff-initial 5m --backoff-max 1m",
            2,
            "longer than --backoff-max 1m",
        ),
        ("update orders work --backoff-max 500ms", 1, "longer than --backoff-max 500ms"),
    ] {
        let run = broker.run(&format!("subscription {line}"));
        assert_eq!(run.code, code, "{line}: {run:?}");
        assert!(run.err.contains(cause), "{line}: {run:?}");
    }
}

/// The commands run in order; an empty text means that there must be no warning.
#[test]
fn conflicting_settings_are_accepted_with_a_warning() {
    let broker = Broker::fresh();
    for (line, warning) in [
        ("topic create a --on-limit drop", "no effect until the topic has a limit"),
        ("topic update a --max-messages 9", ""),
        ("topic update a --retention 7d", "limit overrides --retention 7d"),
        ("topic update a --ttl 1h", "--ttl 1h is shorter than --retention 7d"),
        ("subscription create a plain", ""),
        ("subscription update a plain --max-age 1m", ""),
        ("subscription update a plain --max-attempts 16", "only about 7 of the 16 attempts"),
        ("subscription update a plain --max-age 2h", "before --max-age 2h"),
        (
            "subscription create a slow --backoff-list 1m,2h",
            "--ttl 1h leaves time for only about 2",
        ),
        ("subscription update a slow --max-attempts 2", "2 waits, but 2 attempts use only 1"),
        ("subscription update a slow --backoff-max 1m", "replaced by an exponential backoff"),
        ("subscription update a slow --backoff-initial 20m", "every wait is 20m"),
        ("subscription update a slow --max-deliveries 1", "only 1 of the 2 attempts"),
        ("subscription show a slow", "only 1 of the 2 attempts"),
        ("subscription create a once --max-attempts 1 --backoff-initial 5s", "never retried"),
        ("topic update a --ttl 1m", "subscription slow: the topic's --ttl 1m leaves time"),
        ("subscription create a log --mode stream", "ignores the topic's --ttl"),
        (
            "subscription update a log --max-attempts 3 --max-age 1h",
            "ignores --max-attempts, --max-age",
        ),
        (
            "topic update a --on-limit dead-letter",
            "subscription log: a stream subscription has no dead letters",
        ),
        ("topic update a.plain.dead --max-messages 9 --on-limit dead-letter", "drops its oldest"),
    ] {
        let run = broker.good(line);
        assert!(run.err.contains(warning), "{line}: {run:?}");
        assert_eq!(run.err.is_empty(), warning.is_empty(), "{line}: {run:?}");
    }
}

#[test]
fn if_not_exists_keeps_the_existing_settings_and_names_the_differences() {
    let broker = Broker::fresh();
    for (create, changed, setting) in [
        ("topic create orders --if-not-exists", "--max-messages 9", "max_messages"),
        (
            "subscription create orders work --if-not-exists --max-attempts 300",
            "--lease 9s",
            "lease_ms",
        ),
    ] {
        let created = broker.json(create);
        assert_eq!(created["created"], true);
        let same = broker.good(create);
        assert!(same.out.contains("already exists") && same.err.is_empty(), "{same:?}");
        let different = broker.good(&format!("{create} {changed} --output json"));
        assert!(different.err.contains(setting), "{different:?}");
        let expected =
            json!({"created": false, "differences": [setting], "config": created["config"]});
        assert_has(&different.json(), &expected);
    }
    assert_eq!(broker.run("subscription create nope work --if-not-exists").code, 1);
}

#[test]
fn if_exists_accepts_a_missing_object() {
    let broker = with_backlog();
    broker.good("token new ci");
    for delete in ["subscription delete orders work", "topic delete orders", "token revoke ci"] {
        assert_eq!(broker.json(&format!("{delete} --if-exists"))["existed"], true);
        assert_eq!(broker.json(&format!("{delete} --if-exists"))["existed"], false);
        assert_eq!(broker.run(delete).code, 1);
    }
    assert_eq!(broker.json("topic ls"), json!([]));
}

#[test]
fn a_description_is_set_shown_as_plain_text_compared_and_removed() {
    let broker = with_backlog();
    for object in ["topic {} audit", "subscription {} orders billing"] {
        let run = |verb: &str, options: &str| format!("{} {options}", object.replace("{}", verb));
        broker.good(&run("create", "--description first"));
        let again = broker.json(&run("create", "--if-not-exists --description other"));
        assert_eq!(again["differences"], json!(["description"]));
        broker.good(&run("update", "--description a\u{1b}[2Jb"));
        let shown = broker.good(run("show", "").trim());
        assert!(shown.out.contains("a [2Jb"), "{shown:?}");
        let description =
            || broker.json(run("show", "").trim())["rules"].get("description").cloned();
        assert_eq!(description(), Some(json!("a\u{1b}[2Jb")));
        broker.good(&run("update", "--description="));
        assert_eq!(description(), Some(json!(null)));
    }
}
