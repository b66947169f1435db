//! Seeks, purges, deletions and updates report the messages that they affect.

use serde_json::json;

use crate::admin::{assert_has, backlog, dead_letter, wait_for_backlog, with_backlog};

#[test]
fn an_offset_past_the_end_is_refused_and_changes_nothing() {
    let broker = with_backlog();
    let as_time = "2026-01-31T09:30:00Z";
    for (line, cause) in [
        ("subscription seek orders work 1769851800", "Unix time"),
        ("subscription seek orders work 1769851800000", "Unix time"),
        ("subscription seek orders work 6", "`latest`"),
        ("subscription create orders new --from 1769851800", "Unix time"),
        ("receive orders new --create --from 6 --timeout 1s", "`latest`"),
    ] {
        let run = broker.run(line);
        assert_eq!(run.code, 1, "{line}: {run:?}");
        for part in ["past the end", "next offset is 5", cause, as_time] {
            assert!(run.err.contains(part), "{line}: {run:?}");
        }
    }
    assert_eq!(backlog(&broker), 5);
    assert_eq!(broker.json("topic show orders")["subscriptions"], 1);
    let peeked = broker.good("peek orders --from 1769851800");
    assert!(peeked.err.contains("Unix time"), "{peeked:?}");
    broker.good("subscription seek orders work 5");
}

#[test]
fn a_seek_reports_from_to_skipped_and_replayed_in_both_modes() {
    let broker = with_backlog();
    broker.good("subscription create orders log --mode stream");
    for name in ["work", "log"] {
        let forward = broker.good(&format!("subscription seek orders {name} 4"));
        let expected = format!(
            "moved subscription orders/{name} from offset 0 to 4: 4 messages skipped, 0 replayed\n"
        );
        assert_eq!(forward.out, expected);
        let back = broker.json(&format!("subscription seek orders {name} 1"));
        assert_has(
            &back,
            &json!({"done": true, "from": 4, "to": 1, "skipped": 0, "replayed": 3, "exact": true}),
        );
    }
    let by_time = broker.json("subscription seek orders work 2001-01-01T00:00:00Z");
    assert_has(&by_time, &json!({"from": 1, "to": 0, "replayed": 1}));
    broker.good("topic purge orders");
    let too_early = broker.good("subscription seek orders work 2");
    assert!(too_early.err.contains("no longer has offset 2; using 5"), "{too_early:?}");
}

#[test]
fn purges_and_deletions_report_their_messages() {
    let broker = with_backlog();
    dead_letter(&broker, 2);
    assert_has(&broker.json("dead-letters purge orders work -n 1"), &json!({"purged": 1}));
    broker.good("subscription seek orders work 3");
    let purged = broker.good("topic purge orders");
    assert_eq!(purged.out, "purged topic orders: 3 messages removed, 2 of them unfinished\n");
    broker.good("send orders f g");
    let unsubscribed = broker.json("subscription rm orders work");
    assert_has(&unsubscribed, &json!({"done": true, "dropped": 2, "dead_letters_left": 1}));
    let deleted = broker.json("topic rm orders");
    assert_has(&deleted, &json!({"done": true, "removed": 2, "dropped": 2}));
}

#[test]
fn updates_report_the_messages_that_they_drop_or_dead_letter() {
    let broker = with_backlog();
    let refusing = broker.good("topic update orders --max-messages 4 --retention 0");
    assert!(refusing.out.contains("no messages affected"), "{refusing:?}");
    assert!(refusing.err.contains("history"), "{refusing:?}");
    assert!(refusing.err.contains("publishes are refused"), "{refusing:?}");
    let dropping = broker.json("topic update orders --on-limit drop");
    assert_has(&dropping, &json!({"name": "orders", "dropped": 1, "dead_lettered": 0}));
    wait_for_backlog(&broker, 4);
    broker.good("topic update orders --max-messages none");
    broker.good("send orders late --delay 2h");
    let ttl = broker.good("topic update orders --ttl 1h");
    assert_eq!(ttl.out, "updated topic orders: 1 scheduled message will expire before delivery\n");
    let max_age = broker.json("subscription update orders work --max-age 1ms");
    assert_has(&max_age, &json!({"name": "work", "dead_lettered": 5}));
    wait_for_backlog(&broker, 0);
}

#[test]
fn redrives_are_listed_with_their_progress_under_new_and_old_names() {
    let broker = with_backlog();
    broker.good("subscription create orders idle --from latest");
    assert_eq!(broker.good("dead-letters redrives").out, "no redrives\n");
    dead_letter(&broker, 2);
    broker.good("topic update orders --max-messages 5");
    broker.good("dead-letters redrive orders work -a -r 500 -w");
    let jobs = broker.json("dead-letters redrives orders work");
    let job = json!({"job": 1, "topic": "orders", "subscription": "work", "state": "finished", "done": 2, "total": 2, "rate_per_s": 500});
    assert_has(&jobs[0], &job);
    assert!(broker.good("dead-letters redrives").out.contains("orders/work"));
    assert_eq!(broker.json("dead-letters redrives orders idle"), json!([]));
    assert_eq!(broker.run("dead-letters redrives odrers").code, 1);
    let late = broker.good("bulk cancel 1").err;
    assert!(late.contains("bulk action 1 had already ended"), "{late}");
}

#[test]
fn a_replay_skips_nothing_and_a_seek_to_a_time_keeps_what_is_not_due() {
    let broker = with_backlog();
    broker.good("subscription seek orders work 2");
    broker.good("send orders renewal --delay 300d");
    let replayed = broker.good("subscription replay orders work 1").out;
    assert_eq!(replayed, "replayed 1 message of subscription orders/work from offset 1\n");
    let later = broker.json("subscription replay orders work 4");
    assert_has(&later, &json!({"done": true, "from": 4, "replayed": 0}));

    let planned = broker.good("subscription seek orders work now --dry-run").out;
    assert!(planned.contains("1 earlier message due after that time would be kept"), "{planned}");
    let sought = broker.json("subscription seek orders work now");
    assert_has(&sought, &json!({"skipped": 4, "scheduled_kept": 1, "returned_kept": 0}));
    assert_eq!(broker.json("subscription seek orders work latest")["skipped"], 1);
}
