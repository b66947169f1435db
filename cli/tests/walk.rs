//! End-to-end workflows: messages go from a file to a failing worker, to the dead letters, and back.

use std::fs;
use std::time::{Duration, Instant};

use crate::common::{Broker, Run, Running, WAIT_MAX, text, wait};
use serde_json::{Value, json};

#[test]
fn a_failing_message_is_retried_with_backoff_then_dead_lettered_then_redriven() {
    let broker = Broker::fresh();
    let dir = tempfile::tempdir().unwrap();
    let input = dir.path().join("input");
    let tries = dir.path().join("tries");
    fs::write(&input, "good\nbad\nfine\n").unwrap();
    broker.good("topic create orders");
    broker.good("subscription create orders work --max-attempts 4 --backoff-initial 100ms --backoff-multiplier 2 --jitter none");
    let sent = broker.json(&format!("send orders --key k --file {}", input.display()));
    assert_eq!(sent, json!({"appended": 3, "duplicates": 0, "first_offset": 0, "last_offset": 2}));

    let worker = format!(
        "read -r line; test $line != bad && exit 0; date +%s%N >> {}; echo no luck >&2; exit 9",
        tries.display()
    );
    let mut command = broker.command("receive orders work --timeout 3s --concurrency 2");
    let done = Run::of(&command.arg("--exec").arg(worker).output().unwrap());
    assert_eq!(done.code, 0, "{done:?}");
    let at: Vec<u64> =
        fs::read_to_string(&tries).unwrap().lines().map(|line| line.parse().unwrap()).collect();
    let waits_ms: Vec<u64> = at.windows(2).map(|two| (two[1] - two[0]) / 1_000_000).collect();
    assert_eq!(waits_ms.len(), 3, "four attempts");
    for (wait_ms, least_ms) in waits_ms.iter().zip([100, 200, 400]) {
        assert!(*wait_ms >= least_ms, "{waits_ms:?}");
    }

    let letters = broker.json("dead-letters list orders work");
    assert_eq!(letters.as_array().unwrap().len(), 1);
    let letter = &letters[0];
    assert_eq!(letter["source_offset"], 1);
    assert_eq!(letter["attempts"], 4);
    assert_eq!(letter["deliveries"], 4);
    assert_eq!(letter["reason"], "max_attempts");
    assert_eq!(letter["error"], "no luck");
    assert_eq!(letter["key"], "k");
    assert_eq!(letter["payload"], "bad");
    assert!(text(&letter["first_attempt_at"]) < text(&letter["dead_at"]));
    assert!(!letter["history"].as_array().unwrap().is_empty());

    let redrive = broker.json("dead-letters redrive orders work --all --wait");
    assert_eq!((&redrive["done"], &redrive["finished"]), (&json!(1), &json!(true)));
    let again = broker.good("receive orders work --limit 1 --output json");
    let again = again.json_lines();
    assert_eq!((&again[0]["offset"], &again[0]["attempt"]), (&json!(1), &json!(1)));
    assert_eq!(broker.json("subscription show orders work")["backlog"], 0);
    assert_eq!(broker.json("dead-letters list orders work"), json!([]));
}

#[test]
fn a_hung_command_fails_and_frees_its_slot_for_the_next_message() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders work --processing-timeout 2s --max-attempts 2");
    broker.good("send orders hang fine");
    let mut command = broker.command("receive orders work --timeout 3s");
    command.args(["--exec", r#"read -r l; test "$l" = fine || sleep 60; echo "$l""#]);
    let begun = Instant::now();
    let worked = Run::of(&command.output().unwrap());
    assert_eq!((worked.code, worked.out.as_str()), (0, "fine\n"));
    assert!(begun.elapsed() < WAIT_MAX, "{worked:?}");
    let left = broker.json("subscription show orders work");
    assert_eq!((&left["backlog"], &left["dead"]), (&json!(0), &json!(1)));
}

#[test]
fn dead_letters_stay_reachable_when_their_subscription_changes_or_is_deleted() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders work --max-attempts 1");
    broker.good("send orders a");
    broker.good("receive orders work --nack --limit 1");
    let moved = broker.run("subscription update orders work --dead-letter elsewhere");
    assert_eq!(moved.code, 1);
    assert!(moved.err.contains("redrive or purge them"), "{moved:?}");

    broker.good("subscription delete orders work");
    broker.good("subscription create orders work --from latest");
    for selection in ["--all", "--offset 0", "--all --rate 10/min"] {
        for mode in ["--wait", "--dry-run"] {
            let orphaned =
                broker.run(&format!("dead-letters redrive orders work {selection} {mode}"));
            assert_eq!(orphaned.code, 1, "{selection} {mode}");
            assert!(orphaned.err.contains("--to-topic"), "{orphaned:?}");
        }
    }
    broker.good("dead-letters redrive orders work --all --wait --to-topic");
    assert_eq!(broker.good("receive orders work --limit 1").out, "a\n");
}

#[test]
fn redriving_a_consumed_dead_letter_is_refused() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders work --max-attempts 1");
    broker.good("topic update orders.work.dead --retention 1h");
    broker.good("subscription create orders.work.dead handler");
    broker.good("send orders a");
    broker.good("receive orders work --nack --limit 1");
    broker.good("receive orders.work.dead handler --limit 1");
    let refused = broker.run("dead-letters redrive orders work --offset 0");
    assert_eq!(refused.code, 1, "{refused:?}");
    assert!(refused.err.contains("already consumed"), "{refused:?}");
    assert_eq!(refused.out, "");

    broker.good("send orders b");
    broker.good("receive orders work --nack --limit 1");
    let partial = broker.run("dead-letters redrive orders work --offset 0 --offset 1 --wait");
    assert_eq!(partial.code, 5, "{partial:?}");
    assert!(partial.err.contains("1 of 2"), "{partial:?}");
}

#[test]
fn a_cancelled_redrive_exits_as_partial() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders work --max-attempts 1");
    broker.good("send orders a b c d e f");
    broker.good("receive orders work --nack --limit 6");
    let mut redrive = broker.command("dead-letters redrive orders work --all --rate 1 --wait");
    let redrive = redrive.spawn().unwrap();
    let cancel = || match broker.run("dead-letters cancel 1 --output json") {
        run if run.code == 0 => Ok(run.json()),
        run => Err(format!("{run:?}")),
    };
    let cancelled = wait::until(WAIT_MAX, cancel);
    assert_eq!(cancelled["cancelled"], true);
    let waited = Run::of(&redrive.wait_with_output().unwrap());
    assert_eq!(waited.code, 5, "{waited:?}");
    let left = broker.json("dead-letters list orders work");
    let returned = cancelled["done"].as_u64().unwrap();
    assert_eq!(left.as_array().unwrap().len() as u64, 6 - returned);
}

#[test]
fn listings_skip_long_gaps_in_the_offsets() {
    let broker = Broker::fresh();
    let dir = tempfile::tempdir().unwrap();
    let input = dir.path().join("input");
    // More offsets than one page of dead letters scans.
    let total = 10_001;
    fs::write(&input, "x\n".repeat(total)).unwrap();
    broker.good("topic create orders");
    for name in ["work", "audit"] {
        let shared = "--max-attempts 1 --dead-letter dead";
        broker.good(&format!("subscription create orders {name} {shared}"));
    }
    broker.good(&format!("send orders --file {}", input.display()));
    broker.good(&format!("receive orders work --nack --limit {total}"));
    broker.good("receive orders audit --nack --limit 1");

    let letters = broker.json("dead-letters list orders audit");
    assert_eq!(letters.as_array().unwrap().len(), 1);
    assert_eq!(letters[0]["offset"], total);
    let table = broker.good("dead-letters list orders audit").out;
    assert!(table.starts_with("OFFSET"), "{table}");

    broker.good("dead-letters purge orders work --all");
    let table = broker.good("peek dead").out;
    assert!(table.starts_with("OFFSET"), "{table}");
    broker.good("dead-letters purge orders audit --all");
    assert_eq!(broker.good("peek dead").out, "no messages\n");
    let none = broker.good("dead-letters list orders audit").out;
    assert_eq!(none, "no dead letters\n");
    let none = broker.json("dead-letters list orders audit");
    assert_eq!(none, json!([]));
}

#[test]
fn sending_the_same_file_twice_adds_only_the_missing_lines() {
    let broker = Broker::fresh();
    let dir = tempfile::tempdir().unwrap();
    let input = dir.path().join("input");
    broker.good("topic create orders");
    let send =
        format!("send orders --producer-id loader --first-sequence 1 --file {}", input.display());
    fs::write(&input, "a\nb\nc\n").unwrap();
    assert_eq!(broker.json(&send)["appended"], 3);
    fs::write(&input, "a\nb\nc\nd\n").unwrap();
    let second = broker.json(&send);
    assert_eq!(
        second,
        json!({"appended": 1, "duplicates": 3, "first_offset": 3, "last_offset": 3})
    );
    let third = broker.json("send orders e --producer-id loader");
    assert_eq!((&third["appended"], &third["first_offset"]), (&json!(1), &json!(4)));
    let payloads: Vec<String> = broker.messages("orders").into_iter().map(|m| m.1).collect();
    assert_eq!(payloads, ["a", "b", "c", "d", "e"]);
}

#[test]
fn a_received_message_has_the_fields_that_scripts_rely_on() {
    let broker = Broker::fresh();
    let dir = tempfile::tempdir().unwrap();
    let input = dir.path().join("input");
    fs::write(&input, b"text\n\xff\xfe\n").unwrap();
    broker.good("topic create orders");
    broker.good(&format!("send orders --key k --header color=red --file {}", input.display()));
    let received = broker.good("receive orders work --create --limit 2 --output json").json_lines();
    assert_eq!(received[0]["offset"], 0);
    assert_eq!(received[0]["attempt"], 1);
    assert_eq!(received[0]["key"], "k");
    assert_eq!(received[0]["headers"]["color"], "red");
    assert_eq!(received[0]["payload"], "text");
    assert_eq!(received[1].get("payload"), None);
    assert_eq!(received[1]["payload_base64"], "//4=");
}

#[test]
fn a_nack_uses_up_an_attempt_and_a_release_does_not() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders work --backoff-initial 300ms --jitter none");
    broker.good("send orders a");
    let attempt = |how: &str| -> Value {
        let run = broker.good(&format!("receive orders work --limit 1 {how} --output json"));
        run.json_lines()[0]["attempt"].clone()
    };
    assert_eq!(attempt("--release"), 1);
    assert_eq!(attempt("--nack"), 1);
    assert_eq!(attempt("--ack"), 2);
    let left = broker.json("subscription show orders work");
    assert_eq!((&left["backlog"], &left["dead"]), (&json!(0), &json!(0)));
}

#[test]
fn release_uses_up_no_attempts_however_many_messages_and_however_long() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders work --processing-timeout 2s --max-attempts 1");
    let dir = tempfile::tempdir().unwrap();
    let input = dir.path().join("input");
    fs::write(&input, "m\n".repeat(1_500)).unwrap();
    broker.good(&format!("send orders --file {}", input.display()));
    let shown = broker.good("receive orders work --release --limit 1500 --timeout 10s");
    assert_eq!(shown.out.lines().count(), 1_500);
    let shown = broker.good("receive orders work --release --timeout 3s");
    assert_eq!(shown.out.lines().count(), 1_500);
    let left = broker.json("subscription show orders work");
    assert_eq!((&left["backlog"], &left["dead"]), (&json!(1_500), &json!(0)));
}

#[test]
fn a_slow_reader_uses_up_no_attempts() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders work --processing-timeout 2s --max-attempts 1");
    let dir = tempfile::tempdir().unwrap();
    let input = dir.path().join("input");
    // More than a pipe holds.
    fs::write(&input, format!("{}\n", "m".repeat(4 << 10)).repeat(300)).unwrap();
    broker.good(&format!("send orders --file {}", input.display()));
    let mut receiver = Running::start(broker.command("receive orders work --limit 300"));
    assert!(receiver.line().is_some());
    std::thread::sleep(Duration::from_secs(3));
    let (code, rest) = receiver.end();
    assert_eq!((code, rest.lines().count()), (0, 299));
    let left = broker.json("subscription show orders work");
    assert_eq!((&left["backlog"], &left["dead"]), (&json!(0), &json!(0)));
}

#[test]
fn release_stops_at_the_max_in_flight() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders work --max-in-flight 2");
    broker.good("send orders a b c");
    let shown = broker.good("receive orders work --release --limit 3");
    assert_eq!(shown.out, "a\nb\n");
    assert!(shown.err.contains("these 2 messages"), "{}", shown.err);
    let shown = broker.good("receive orders work --release --limit 3 --output json");
    let warned: Value = serde_json::from_str(&shown.err).unwrap();
    assert!(text(&warned["warning"]["message"]).contains("these 2 messages"));
}

#[test]
fn receive_with_a_count_prefetches_no_extra_message() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders work --max-attempts 1");
    broker.good("send orders a b c d e f");
    assert_eq!(broker.good("receive orders work --limit 2").out, "a\nb\n");
    broker.good("receive orders work --exec true --limit 1");
    // A message that had been prefetched and released would show two deliveries.
    broker.good("receive orders work --nack --limit 3");
    let letters = broker.json("dead-letters list orders work");
    let letters = letters.as_array().unwrap();
    assert_eq!(letters.len(), 3);
    assert!(letters.iter().all(|letter| letter["deliveries"] == 1), "{letters:?}");
}

#[test]
fn a_stream_is_read_in_order_and_resumes_at_its_commit() {
    let broker = Broker::fresh();
    broker.good("topic create events");
    broker.good("subscription create events audit --mode stream");
    broker.good("send events a b c d");
    assert_eq!(broker.good("receive events audit --limit 2").out, "a\nb\n");
    assert_eq!(broker.good("receive events audit --limit 2").out, "c\nd\n");
    assert_eq!(broker.json("subscription show events audit")["backlog"], 0);
}

#[test]
fn status_fits_a_terminal_and_has_the_fields_that_scripts_rely_on() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders work");
    broker.good("send orders a b");
    let status = broker.json("status");
    assert_eq!(status["ready"], true);
    assert_eq!(status["topics"][0]["name"], "orders");
    assert_eq!(status["subscriptions"][0]["backlog"], 2);
    assert!(status["log"]["durable"].as_u64().unwrap() > 0);
    let human = broker.good("status").out;
    assert!(human.contains("orders/work"), "{human}");
    assert!(human.lines().all(|line| line.chars().count() <= 100), "{human}");
}

#[test]
fn a_graceful_shutdown_leaves_a_log_that_verifies_and_dumps() {
    let mut broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("send orders hello");
    assert_eq!(broker.terminate(), Some(0));
    let verify = broker.json(&format!("log verify {}", broker.data.display()));
    assert_eq!((&verify["good"], &verify["findings"]), (&json!(true), &json!([])));
    let dump = broker.good(&format!("log dump {}", broker.data.display())).out;
    assert!(dump.contains("TopicCreate") && dump.contains("hello"), "{dump}");
}
