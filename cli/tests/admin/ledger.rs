//! The ledger in `subscription show`, and what the commands say about messages that no consumer gets.

use std::time::Duration;

use serde_json::json;

use crate::admin::{assert_has, dead_letter, with_backlog};
use crate::common::Broker;

const SHOW: &str = "subscription show orders work";

#[test]
fn the_ledger_is_shown_and_survives_a_kill() {
    let mut broker = with_backlog();
    broker.good("subscription update orders work --filter !test");
    broker.good("send orders --header test=1 f");
    broker.good("message cancel orders work --offset 4");
    broker.good("receive orders work --limit 2");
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
    assert!(text.contains("filtered") && !text.contains("acked"), "{text}");
    broker.good("topic update orders --retention 0");
    let text = broker.good(explain).out;
    assert!(text.contains("finished: acked or cancelled or filtered"), "{text}");
}

#[test]
fn a_filter_that_matches_none_of_many_messages_is_reported_until_it_matches() {
    let broker = with_backlog();
    broker.good("subscription update orders work --filter region=eu");
    broker.good(&format!("send orders{}", " x".repeat(20)));
    broker.wait_for(SHOW, |shown| shown["lanes"]["unmatched"] == 20);
    assert!(broker.good(SHOW).err.contains("matched none of 20 messages"));
    assert!(broker.good("status").out.contains("orders/work (20 discarded)"));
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

    let named = "dead-letters redrive orders work --dry-run --offset 0 --offset 1 --offset 3";
    assert_has(&broker.json(named), &json!({"matched": 2, "skipped": 1}));

    let warning = broker.good(redrive).err;
    assert!(warning.contains("room for only 2 dead letters"), "{warning}");
    broker.wait_for(SHOW, |shown| shown["backlog"] == 3);
    let error = broker.ends_with(5, &format!("{redrive} --wait")).err;
    assert!(error.contains("2 of 2 dead letters were not redriven"), "{error}");
    assert_has(&broker.json(SHOW), &json!({"backlog": 3, "dead": 2}));
}

#[test]
fn a_new_subscription_is_refused_if_its_backlog_would_evict_a_waiting_message() {
    let broker = Broker::fresh();
    broker.good("topic create orders --max-messages 3 --on-limit drop --retention 1h");
    broker.good("subscription create orders work");
    broker.good("send orders --delay 1h waiting");
    for _ in 0..3 {
        broker.good("send orders a b");
        broker.good("receive orders work --limit 2");
    }
    for create in [
        "subscription create orders audit",
        "subscription create orders audit --filter a=b",
        "subscription create orders audit --from 4",
        "receive orders audit --create --timeout 100ms",
    ] {
        let error = broker.ends_with(1, create).err;
        assert!(error.contains("evict"), "{create}: {error}");
    }
    broker.good("subscription create orders audit --from 5");
    broker.good("receive orders audit --limit 2");
    let counts = json!({"unfinished": 1, "dropped": 0});
    assert_has(&broker.json(SHOW)["ledger"], &counts);
}

#[test]
fn dead_letters_that_no_reader_has_seen_are_counted_by_the_command_that_loses_them() {
    let reader = "orders.work.dead reader";
    for (commands, lost) in [
        (vec!["topic purge orders.work.dead".to_owned()], 3),
        (vec!["topic update orders.work.dead --max-messages 1 --on-limit drop".to_owned()], 2),
        (
            vec![
                "topic update orders.work.dead --ttl 1s".to_owned(),
                format!("subscription delete {reader}"),
            ],
            3,
        ),
    ] {
        let broker = with_backlog();
        broker.good(&format!("subscription create {reader} --filter a=b"));
        dead_letter(&broker, 3);
        let show = format!("subscription show {reader}");
        broker.wait_for(&show, |shown| shown["ledger"]["filtered"] == 3);
        let (last, earlier) = commands.split_last().unwrap();
        for command in earlier {
            broker.good(command);
            // A TTL takes effect up to a second late.
            std::thread::sleep(Duration::from_millis(2_200));
        }
        assert_eq!(broker.json(last)["dropped"], lost, "{last}");
        broker.wait_for(SHOW, |shown| shown["dead"] == 3 - lost);
    }
}

#[test]
fn a_message_cannot_be_rescheduled_past_its_expiry() {
    let broker = with_backlog();
    broker.good("send orders --delay 10m --ttl 20m f");
    broker.good("subscription update orders work --max-age 1h");
    for edit in [
        "orders work --offset 0 --in 2h",
        "orders work --offset 0 --in 2h --dry-run",
        "orders work --offset 0,5 --in 30m",
        "orders work --all --in 2h",
        "orders --offset 5 --in 30m",
    ] {
        let error = broker.ends_with(1, &format!("message reschedule {edit}"));
        assert!(error.err.contains("would expire before"), "{error:?}");
    }
    assert_eq!(broker.json(SHOW)["scheduled"], 1);

    broker.good("message reschedule orders work --offset 0 --in 50m");
    let explain = || broker.good("message explain orders work 0").out;
    assert!(!explain().contains("expires"));
    broker.good("subscription update orders work --max-age 30m");
    assert!(explain().contains("but it expires before then"));
}

#[test]
fn a_job_reports_the_messages_that_it_leaves_because_they_would_expire() {
    let broker = with_backlog();
    broker.good("send orders --ttl 20m f");
    let reschedule = "message reschedule orders work --all --in 30m";
    let preview = broker.json(&format!("{reschedule} --dry-run"));
    assert_has(&preview, &json!({"matched": 5, "skipped": 1}));
    let text = broker.ends_with(5, reschedule).out;
    assert!(text.contains("skipping 1") && text.contains("expire"), "{text}");
    assert_eq!(broker.good("receive orders work --limit 1").out, "f\n");
}

#[test]
fn a_delay_is_not_moved_past_the_expiry_in_one_subscription_or_in_a_topic_without_any() {
    let broker = with_backlog();
    broker.good("subscription create orders quick --max-age 20m");
    broker.good("topic create idle --ttl 20m");
    for (topic, offset) in [("orders", 5), ("idle", 0)] {
        broker.good(&format!("send {topic} --delay 10m x"));
        let reschedule = format!("message reschedule {topic} --in 30m");
        let error = broker.ends_with(1, &format!("{reschedule} --offset {offset}")).err;
        assert!(error.contains("would expire before"), "{error}");
        broker.ends_with(5, &format!("{reschedule} --all"));
    }
}

#[test]
fn a_redrive_reports_the_handled_dead_letters_that_a_retention_keeps() {
    let broker = with_backlog();
    broker.good("topic update orders.work.dead --retention 1d");
    broker.good("subscription create orders.work.dead reader");
    broker.good("message dead-letter orders work --offset 0,1,2,3");
    broker.good("message cancel orders.work.dead reader --offset 0");
    let redrive = |rest| format!("dead-letters redrive orders work {rest}");
    for (rest, matched, skipped) in [
        ("--all --dry-run", 3, 1),
        ("--offset 0 --offset 1 --dry-run", 1, 1),
        ("--offset 1 --offset 2 --limit 1 --dry-run", 1, 0),
    ] {
        assert_has(&broker.json(&redrive(rest)), &json!({"matched": matched, "skipped": skipped}));
    }
    for nothing in ["--offset 0", "--offset 1 --reason expired"] {
        broker.ends_with(1, &format!("dead-letters redrive orders work {nothing} --dry-run"));
    }
    let purge = broker.good("dead-letters purge orders work --offset 0 --offset 9 --dry-run");
    assert_eq!(purge.out, "would purge 1 dead letter\n");
    assert_eq!(broker.json(SHOW)["dead"], 4);

    broker.ends_with(1, &redrive("--offset 0"));
    broker.ends_with(5, &redrive("--offset 0 --offset 1"));
    broker.wait_for(SHOW, |shown| shown["dead"] == 3);
    let error = broker.ends_with(5, &redrive("--all --wait")).err;
    assert!(error.contains("1 of 3 dead letters were not"), "{error}");
    let warning = broker.good(&redrive("--all")).err;
    assert!(warning.contains("skipping 1"), "{warning}");
}

#[test]
fn explain_gives_the_command_that_frees_a_blocked_key() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders work --order key --on-key-dead block");
    broker.good("send orders --key b other");
    broker.good("send orders --key a first second");
    broker.wait_for(SHOW, |shown| shown["lanes"]["unsorted"] == 0);
    broker.good("message dead-letter orders work --offset 1");
    let command = "dead-letters redrive orders work --offset 0";
    let explained = broker.good("message explain orders work 2").out;
    assert!(explained.contains(command), "{explained}");
    broker.good(&format!("{command} --wait"));
    let received = broker.good("receive orders work --limit 3").out;
    assert!(received.ends_with("second\n"), "{received}");
}

#[test]
fn a_resend_to_the_topic_is_refused_if_every_filter_would_discard_the_copy() {
    let broker = with_backlog();
    dead_letter(&broker, 1);
    broker.good("topic update orders --max-messages 100");
    broker.good("subscription update orders work --filter a=b");
    let resend = "dead-letters resend orders work 0 --to-topic --payload x";
    assert!(broker.ends_with(1, resend).err.contains("filter"));
    assert_eq!(broker.json(SHOW)["dead"], 1);
    broker.good("subscription create orders audit --from latest");
    broker.good(resend);
}

#[test]
fn a_breaker_that_is_open_for_one_key_is_reported_without_consumers() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders work --fair --breaker-code 1 --breaker-probe 50s");
    broker.good("send orders --key a 1 2 3");
    broker.run("receive orders work --limit 1 --exec false");
    broker.wait_for_consumers("orders", "work", 0);
    let shown = broker.good(SHOW).out;
    assert!(shown.contains("open for some keys"), "{shown}");
}
