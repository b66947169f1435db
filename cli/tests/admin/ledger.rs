//! The ledger in `subscription show`, and what the commands say about messages that no consumer gets.

use serde_json::json;

use crate::admin::{assert_has, dead_letter, with_backlog};

const SHOW: &str = "subscription show orders work";

#[test]
fn the_ledger_is_shown_and_survives_a_kill() {
    let mut broker = with_backlog();
    broker.good("subscription update orders work --filter !test");
    broker.good("send orders --header test=1 f");
    broker.good("message cancel orders work --offset 4");
    broker.good("receive orders work --count 2");
    broker.wait_for(SHOW, |shown| shown["ledger"]["filtered"] == 1);
    broker.kill();
    broker.restart();
    let counts = json!({"entered": 6, "unfinished": 2, "acked": 2, "cancelled": 1, "filtered": 1, "dropped": 0});
    assert_has(&broker.json(SHOW)["ledger"], &counts);
    let shown = broker.good(SHOW).out;
    let equation = "6 entered = 2 unfinished + 2 acked + 1 cancelled + 1 filtered";
    assert!(shown.contains(equation), "{shown}");

    let explain = "message explain orders work 5";
    let causes = json!({"state": "acked", "finished_as": ["acked", "cancelled", "filtered"]});
    assert_has(&broker.json(explain), &causes);
    let text = broker.good(explain).out;
    assert!(
        text.contains("finished: acked or cancelled or filtered"),
        "{text}"
    );
}

#[test]
fn a_filter_that_matches_none_of_many_messages_is_reported_until_it_matches() {
    let broker = with_backlog();
    broker.good("subscription update orders work --filter region=eu");
    broker.good(&format!("send orders{}", " x".repeat(20)));
    broker.wait_for(SHOW, |shown| shown["lanes"]["unmatched"] == 20);
    assert!(
        broker
            .good(SHOW)
            .err
            .contains("matched none of 20 messages")
    );
    assert!(
        broker
            .good("status")
            .out
            .contains("orders/work (20 discarded)")
    );
    broker.good("send orders --header region=eu x");
    assert_eq!(broker.good(SHOW).err, "");
    assert!(!broker.good("status").out.contains("discarded"));
}

#[test]
fn a_redrive_reports_the_dead_letters_that_have_no_room() {
    let broker = with_backlog();
    dead_letter(&broker, 4);
    broker.good("topic update orders --max-messages 3 --on-limit drop");
    let redrive = "dead-letters redrive orders work --all";
    let preview = broker.json(&format!("{redrive} --dry-run"));
    assert_has(&preview, &json!({"matched": 2, "skipped": 2}));
    let within_room = broker.json("dead-letters redrive orders work --dry-run --limit 1");
    assert_has(&within_room, &json!({"matched": 1, "skipped": 0}));

    let warning = broker.good(redrive).err;
    assert!(
        warning.contains("room for only 2 dead letters"),
        "{warning}"
    );
    broker.wait_for(SHOW, |shown| shown["backlog"] == 3);
    let error = broker.ends_with(5, &format!("{redrive} --wait")).err;
    assert!(
        error.contains("2 of 2 dead letters were not redriven"),
        "{error}"
    );
    assert_has(&broker.json(SHOW), &json!({"backlog": 3, "dead": 2}));
}
