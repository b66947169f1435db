//! Tests the matches and output of `message find`, and the advice of the commands that act on its results.

use crate::admin::with_backlog;
use crate::common::{Broker, Running, WAIT_MAX, text, wait};

#[test]
fn a_token_that_may_read_no_topic_is_refused() {
    let broker = with_backlog();
    let token = |scope: &str| {
        let name = scope.replace(':', "-");
        text(&broker.json(&format!("token new {name} --allow {scope}"))["token"])
    };
    let find = |scope| format!("message find --token {}", token(scope));
    let refused = broker.ends_with(1, &find("consume:orders")).err;
    assert!(refused.contains("permission denied"), "{refused}");
    assert_eq!(broker.json(&find("read:orders"))[0]["payload"], "e");
    assert_eq!(broker.json(&find("admin:orders"))[0]["payload"], "e");
}

#[test]
fn a_search_finds_text_that_json_has_escaped() {
    let broker = with_backlog();
    broker.good(r#"send orders {"name":"M\u00dcller","url":"a\/b\u0026c"}"#);
    for wanted in ["müller", "a/b&c", r"M\u00dc"] {
        for command in ["find", "list orders work"] {
            let found = broker.json(&format!("message {command} --search {wanted}"));
            assert_eq!(found[0]["offset"], 5, "{command} {wanted}");
        }
    }
}

#[test]
fn a_match_has_the_state_that_a_list_selects() {
    let broker = with_backlog();
    broker.good("subscription update orders work --backoff-fixed 1h");
    broker.good("send orders later --delay 1h");
    broker.good("receive orders work --limit 1 --nack");
    let shown = broker.good("message find").out;
    for (offset, state) in [("0", "retrying"), ("5", "delayed")] {
        let mut rows = shown.lines().map(|row| Vec::from_iter(row.split_whitespace()));
        assert!(rows.any(|row| row[1] == offset && row[3] == state), "{shown}");
    }
}

#[test]
fn the_retention_is_not_blamed_for_a_purge() {
    let broker = with_backlog();
    broker.good("topic purge orders");
    let refused = broker.ends_with(1, "message run-again orders work --offset 0");
    assert!(refused.out.contains("purged"), "{refused:?}");
}

#[test]
fn an_empty_history_does_not_deny_that_messages_were_finished() {
    let broker = with_backlog();
    broker.good("topic update orders --retention 0");
    broker.good("subscription create orders slow");
    broker.good("receive orders work --limit 1");
    broker.good("topic update orders --retention 1d");
    let listed = broker.good("message finished orders work");
    assert!(listed.out.contains("in the history"), "{listed:?}");
}

#[test]
fn a_last_failure_without_a_text_is_named_by_its_kind() {
    let broker = with_backlog();
    broker.good("subscription update orders work --processing-timeout 1s --backoff-fixed 1h");
    let mut worker = broker.command("receive orders work --limit 1");
    worker.args(["--exec", "sleep 600"]);
    let _worker = Running::start(worker);
    wait::until(WAIT_MAX, || {
        let shown = broker.good("message find").out;
        shown.contains("(processing_timeout)").then_some(()).ok_or(shown)
    });
    let explained = broker.good("message explain orders work 0").out;
    assert!(explained.contains("settle it in time"), "{explained}");
}

#[test]
fn a_limit_of_zero_is_refused_instead_of_finding_nothing() {
    let broker = with_backlog();
    for command in ["find", "finished orders work"] {
        let refused = broker.ends_with(2, &format!("message {command} -n 0"));
        assert!(refused.err.contains("--limit"), "{refused:?}");
    }
}

#[test]
fn a_cancel_for_the_whole_topic_says_that_running_needs_a_subscription() {
    let broker = with_backlog();
    broker.good("topic purge orders");
    broker.good("send orders later --delay 1h");
    broker.good("message run-now orders work --offset 5");
    let mut worker = broker.command("receive orders work");
    worker.args(["--exec", "echo started; sleep 600"]);
    let mut worker = Running::start(worker);
    assert_eq!(worker.line().unwrap(), "started");
    let refused = broker.ends_with(1, "message cancel orders --offset 5");
    assert!(refused.out.contains("name its subscription"), "{refused:?}");
}

#[test]
fn a_match_that_a_filter_excludes_is_told_from_an_acknowledged_one_without_a_history() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders all");
    broker.good("subscription create orders eu --filter region=eu");
    broker.good("send orders a --header region=us");
    broker.good("send orders b --header region=eu");
    broker.good("receive orders eu --limit 1");
    broker.wait_for_empty("orders", "eu");
    let shown = broker.good("message find orders").out;
    let rows = Vec::from_iter(shown.lines().filter(|row| row.contains(" eu ")));
    assert!(rows[0].contains("finished"), "{shown}");
    assert!(rows[1].contains("excluded by filter"), "{shown}");
}
