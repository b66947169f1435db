//! The options for order by key, fair sharing, priorities and filters, and `subscription keys`.

use serde_json::json;

use crate::admin::{assert_has, with_backlog};

#[test]
fn changeable_rules_are_set_shown_and_removed() {
    let broker = with_backlog();
    let rules = || broker.json("subscription show orders work")["rules"].take();
    broker.good("subscription update orders work --fair --priorities --max-in-flight-per-key 2 --filter !a --filter b!=1,2");
    let expected = json!({"fair": true, "priorities": true, "max_in_flight_per_key": 2, "filter": ["!a", "b!=1,2"]});
    assert_has(&rules(), &expected);
    let sorted =
        broker.wait_for("subscription show orders work", |shown| shown["lanes"]["unsorted"] == 0);
    assert_has(&sorted["lanes"], &json!({"keys": 1, "priorities": [0, 0, 0, 0, 5, 0, 0, 0, 0, 0]}));
    let shown = broker.good("subscription show orders work").out;
    assert!(shown.contains("5 at 4") && shown.contains("b!=1,2"), "{shown}");

    broker.good("subscription update orders work --no-filter");
    broker.good(
        "subscription update orders work --fair=false --priorities=false --max-in-flight-per-key 0",
    );
    assert_has(
        &rules(),
        &json!({"fair": null, "priorities": null, "max_in_flight_per_key": null, "filter": null}),
    );
}

#[test]
fn options_that_have_no_effect_are_reported() {
    let broker = with_backlog();
    let warned = |line| broker.good(line).err;
    let existing = warned("subscription create orders work --if-not-exists --fair");
    assert!(existing.contains("fair is not set"), "{existing}");
    for line in [
        "subscription create orders new --fair=false --max-in-flight-per-key 2",
        "subscription update orders new --fair=false",
    ] {
        assert!(warned(line).contains("fair sharing stays on"), "{line}");
    }
    assert_eq!(warned("subscription update orders work --fair=false"), "");
}

#[test]
fn contradictions_are_refused_with_their_cause() {
    let broker = with_backlog();
    for (line, code, cause) in [
        ("create orders new --order key --priorities", 2, "priorities would reorder"),
        ("create orders new --on-key-dead block", 2, "only in a subscription with order by key"),
        ("create orders new --filter a==b", 2, "--filter: the condition"),
        ("create orders new --fair --mode stream", 1, "need a queue subscription"),
        ("update orders work --order key", 1, "fixed at creation"),
        ("update orders work --filter a --no-filter", 2, "cannot be used with"),
        ("keys orders work", 1, "neither order by key nor fair sharing"),
    ] {
        let run = broker.ends_with(code, &format!("subscription {line}"));
        assert!(run.err.contains(cause), "{line}: {run:?}");
    }
    let path = broker.data.with_file_name("topics.toml");
    std::fs::write(&path, "[topics.orders.subscriptions.work]\norder = 'key'").unwrap();
    let run = broker.run(&format!("apply --dry-run -f {}", path.display()));
    assert!(run.err.contains(":2: subscription orders/work: order is fixed"), "{run:?}");
}

#[test]
fn blocked_keys_are_listed_with_their_holders() {
    let broker = with_backlog();
    broker.good("subscription create orders ledger --order key --from latest");
    assert_eq!(
        broker.good("subscription keys orders ledger --blocked").out.trim(),
        "no blocked keys"
    );
    broker.good("send orders --key late\u{1b}[2J --delay 1h a b");
    broker.good("send orders --key free c");
    assert_eq!(broker.json("subscription keys orders ledger").as_array().unwrap().len(), 2);
    let blocked = broker.json("subscription keys orders ledger --blocked");
    assert_eq!(blocked.as_array().unwrap().len(), 1);
    assert_has(
        &blocked[0],
        &json!({"key": "late\u{1b}[2J", "backlog": 2, "holder": 5, "blocked": true}),
    );
    let table = broker.good("subscription keys orders ledger --blocked").out;
    assert!(table.contains("late [2J") && table.contains("delay"), "{table}");
}
