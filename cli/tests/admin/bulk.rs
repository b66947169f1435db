//! Bulk actions take the same selections and rates, print the same fields, and lose nothing.

use serde_json::json;

use crate::admin::{assert_has, with_backlog};
use crate::common::run;

const SHOW: &str = "subscription show orders work";

#[test]
fn every_redrive_prints_the_same_fields() {
    let broker = with_backlog();
    broker.good("message dead-letter orders work --all");
    let redrive = |rest| {
        let job = broker.json(&format!("dead-letters redrive orders work --wait {rest}"));
        assert_has(
            &job,
            &json!({"total": 1, "done": 1, "changed": 1, "finished": true, "state": "finished"}),
        );
        assert_eq!(broker.json(&format!("bulk show {}", job["job"])), job);
        Vec::from_iter(job.as_object().unwrap().keys().cloned())
    };
    let fields = redrive("--limit 1 --rate 120/min");
    for rest in [
        "--all --limit 1 --rate 100/min",
        "--offset 2 --rate 10/min",
        "--offset 3,4 --search d",
        "--all --code 0 --reason rejected",
    ] {
        assert_eq!(redrive(rest), fields, "{rest}");
    }
}

#[test]
fn a_redrive_to_the_topic_keeps_what_every_filter_would_discard() {
    let broker = with_backlog();
    broker.good("send orders --header region=us f");
    broker.good("message dead-letter orders work --all");
    broker.good("subscription create orders us --from latest --filter region=us");
    broker.good("subscription delete orders work --yes");
    let redrive = "dead-letters redrive orders work --all --to-topic";
    let preview = broker.json(&format!("{redrive} --dry-run"));
    assert_has(&preview, &json!({"matched": 1, "skipped": 5}));
    broker.ends_with(5, &format!("{redrive} --wait"));
    let left = broker.json("dead-letters list orders work");
    assert_eq!(left.as_array().unwrap().len(), 5);
    assert_eq!(broker.good("receive orders us --limit 1").out, "f\n");
}

#[test]
fn a_due_time_in_the_past_gets_a_warning() {
    let broker = with_backlog();
    for rest in ["--all --dry-run", "--all", "--offset 0"] {
        let warning = broker
            .good(&format!("message reschedule orders work --at 2020-01-01T00:00:00Z {rest}"))
            .err;
        assert!(warning.contains("ago, so the messages are due at once"), "{warning}");
    }
    assert_eq!(broker.good("message reschedule orders work --all --in 1h").err, "");
}

#[test]
fn a_receive_whose_output_is_closed_uses_up_no_delivery() {
    let broker = with_backlog();
    broker.good("subscription update orders work --max-attempts 1 --max-deliveries 1");
    let mut command = broker.command("receive orders work");
    command.stdout(std::io::pipe().unwrap().1);
    assert_eq!(run(command).code, 0);
    assert_has(&broker.json(SHOW), &json!({"dead": 0, "ready": 5}));
}

#[test]
fn a_command_without_a_subscription_points_to_a_message_that_one_has_postponed() {
    let broker = with_backlog();
    assert_eq!(broker.good("message list orders").err, "");
    broker.good("message reschedule orders work --offset 0 --in 1h");
    for line in ["list orders", "cancel orders --all"] {
        let shown = broker.good(&format!("message {line}"));
        assert!(shown.err.contains("`millpond message list orders work`"), "{shown:?}");
    }
    let partly = broker.ends_with(5, "message run-now orders --offset 0,1");
    assert_eq!(partly.out.matches("due already").count(), 1, "{partly:?}");
    for line in ["reschedule orders --in 2h", "cancel orders"] {
        let refused = broker.ends_with(1, &format!("message {line} --offset 0,1"));
        assert!(!refused.out.contains("due already"), "{refused:?}");
        let advised = refused.err.split('`').nth(1).unwrap();
        broker.good(advised.strip_prefix("millpond ").unwrap());
    }
    assert_has(&broker.json(SHOW), &json!({"backlog": 4, "scheduled": 0}));
}

#[test]
fn a_seek_reports_the_redriven_messages_that_it_keeps() {
    let broker = with_backlog();
    broker.good("message dead-letter orders work --offset 0");
    broker.good("dead-letters redrive orders work --all --wait");
    for rest in ["now --dry-run", "3"] {
        let shown = broker.good(&format!("subscription seek orders work {rest}")).out;
        assert!(shown.contains("1 redriven or rerun message"), "{shown}");
    }
    let seek = |to| broker.json(&format!("subscription seek orders work {to}"));
    assert_has(&seek("now"), &json!({"skipped": 2, "returned_kept": 1}));
    assert_eq!(broker.json(SHOW)["backlog"], 1);
    assert_has(&seek("latest"), &json!({"skipped": 1, "returned_kept": 0}));
}
