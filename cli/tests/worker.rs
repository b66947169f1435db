//! `receive` as a worker (`--exec`) and as a viewer (`--release`).

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::common::{Broker, Run, Running, WAIT_MAX, run, signal, text, wait};
use serde_json::{Value, json};

/// Starts a broker with the subscription `orders/work` and sends `messages` to it.
fn queue(policy: &str, messages: &str) -> Broker {
    let broker = Broker::with("[disk]\nreserve_bytes = 33554432\n[log]\nsegment_bytes = 4194304\n");
    broker.good("topic create orders");
    broker.good(format!("subscription create orders work {policy}").trim_end());
    broker.good(&format!("send orders {messages}"));
    broker
}

fn worker(broker: &Broker, flags: &str, script: &str) -> Command {
    let mut command = broker.command(format!("receive orders work {flags}").trim_end());
    command.args(["-x", script]);
    command
}

fn backlog_and_dead(broker: &Broker) -> (Value, Value) {
    let view = broker.json("subscription show orders work");
    (view["backlog"].clone(), view["dead"].clone())
}

/// Returns the values of one key in the JSON lines on standard error.
fn events(run: &Run, key: &str) -> Vec<Value> {
    let lines = run.err.lines();
    let values = lines.filter_map(|line| serde_json::from_str::<Value>(line).ok());
    values.filter_map(|value| value.get(key).cloned()).collect()
}

fn is_running(pid: &str) -> bool {
    Path::new("/proc").join(pid).exists()
}

/// Starts a daemon in its own session that ignores SIGTERM, and prints its process ID.
const DAEMON: &str = r#"(trap '' TERM; setsid sleep 60 >/dev/null 2>&1 & echo $!)"#;

#[test]
fn an_exit_code_opens_the_circuit_breaker_and_is_reported_as_uncounted() {
    let broker = queue("--max-attempts 1 --breaker-code 69", "a");
    let failed = run(worker(&broker, "-n 1 -o json", "exit 69"));
    assert_eq!(events(&failed, "failed_attempt")[0]["outcome"], "uncounted");
    assert_eq!(backlog_and_dead(&broker), (json!(1), json!(0)));
    let explained = broker.good("message explain orders work 0").out;
    assert!(explained.contains("millpond subscription resume orders work"), "{explained}");
}

#[test]
fn release_uses_up_no_deliveries() {
    let broker = queue("--max-attempts 2 --max-deliveries 2", "a b c");
    for _ in 0..3 {
        assert_eq!(broker.good("receive orders work --release -n 2").out, "a\nb\n");
    }
    let all = broker.good("receive orders work --release -t 300ms");
    assert_eq!((all.out.as_str(), all.err.as_str()), ("a\nb\nc\n", ""));
    assert_eq!(backlog_and_dead(&broker), (json!(3), json!(0)));
    assert_eq!(run(worker(&broker, "-n 1 --reject-exit-code 1", "false")).code, 0);
    assert_eq!(broker.json("dead-letters list orders work")[0]["deliveries"], 1);
}

#[test]
fn release_shows_ready_and_redriven_messages_and_follows_new_ones() {
    let broker = queue("--backoff-initial 1h --backoff-max 1h", "dead");
    run(worker(&broker, "-n 1 --reject-exit-code 1", "false"));
    broker.good("send orders acked waiting acked");
    run(worker(&broker, "-n 3", "grep -q acked"));
    broker.good("send orders delayed --delay 1h");
    broker.good("send orders ready");
    broker.good("dead-letters redrive orders work --all --wait");
    let mut viewer = Running::start(broker.command("receive orders work --release -n 3"));
    assert_eq!(viewer.line().as_deref(), Some("dead"));
    assert_eq!(viewer.line().as_deref(), Some("ready"));
    broker.good("send orders new");
    assert_eq!(viewer.end(), (0, "new\n".to_owned()));
}

#[test]
fn a_release_that_reaches_the_delivery_limit_is_reported() {
    let broker = queue("--max-attempts 1 --max-deliveries 1", "a");
    let ended = run(worker(&broker, "-n 1", "exit 127"));
    assert!(ended.err.contains("limit of 1 deliveries"), "{ended:?}");
    assert_eq!(backlog_and_dead(&broker), (json!(0), json!(1)));

    // The command that the warning suggests brings the message back.
    let suggested = ended.err.split('`').nth(1).unwrap();
    let suggested = suggested.strip_prefix("millpond ").unwrap();
    broker.good(&format!("{suggested} --wait"));
    assert_eq!(backlog_and_dead(&broker), (json!(1), json!(0)));
}

#[test]
fn the_command_gets_the_message_and_need_not_read_it() {
    let broker = queue("--backoff-initial 1ms", "hello --key k --header content-type=text");
    let check = r#"test "$(cat)" = hello &&
        test "$MILLPOND_TOPIC/$MILLPOND_SUBSCRIPTION" = orders/work &&
        test "$MILLPOND_OFFSET.$MILLPOND_ATTEMPT.$MILLPOND_KEY" = 0.2.k &&
        test "$MILLPOND_HEADER_CONTENT_TYPE" = text"#;
    let worked = run(worker(&broker, "-n 2", check));
    assert!(worked.err.contains("1 succeeded, 1 failed"), "{worked:?}");
    let large = tempfile::NamedTempFile::new().unwrap();
    fs::write(&large, vec![b'x'; 1 << 20]).unwrap();
    broker.good(&format!("send orders --file {}", large.path().display()));
    let worked = run(worker(&broker, "-n 1", "true"));
    assert!(worked.err.starts_with("1 succeeded, 0 failed"), "{worked:?}");
}

#[test]
fn each_failed_attempt_is_printed_with_its_retry_time_or_death() {
    let broker = queue("--max-attempts 2 --backoff-initial 300ms", "a");
    let worked = run(worker(&broker, "-n 2", "printf oops >&2; exit 3"));
    let lines: Vec<_> = worked.err.lines().collect();
    assert_eq!((worked.code, lines.len()), (0, 5), "{worked:?}");
    let (id, retry) = lines[1].split_once(", ").unwrap();
    assert!(id.starts_with("ID "), "{worked:?}");
    assert!(retry.starts_with("offset 0, attempt 1 failed with exit code 3; retry in "));
    assert_eq!(
        lines[3],
        format!("{id}, offset 0, attempt 2 failed with exit code 3; dead (max_attempts)")
    );
    assert!(lines[4].starts_with("0 succeeded, 2 failed, 1 dead in "), "{worked:?}");
}

#[test]
fn json_reports_have_the_exit_code_or_signal_the_reason_and_the_outcome() {
    let policy = "--backoff-initial 10m --jitter none";
    let broker = queue(policy, "talk quiet signal reject fine");
    let script = r#"case $(cat) in
        talk) sleep 30 & printf 'one\ntwo\n\n' >&2; exit 3;;
        quiet) exit 3;; signal) kill -9 $$;; reject) exit 65;; esac"#;
    let worked = run(worker(&broker, "-n 5 --reject-exit-code 64,65 --output json", script));
    let fields = ["exit_code", "signal", "reason", "outcome", "retry_in_ms", "dead_reason"];
    let row = |failed: &Value| json!(fields.map(|field| &failed[field]));
    let rows: Vec<_> = events(&worked, "failed_attempt").iter().map(row).collect();
    let expected = [
        json!([3, null, "two", "retry", 600_000, null]),
        json!([3, null, "exit status 3", "retry", 600_000, null]),
        json!([null, 9, "killed by signal 9", "retry", 600_000, null]),
        json!([65, null, "exit status 65", "dead", null, "rejected"]),
    ];
    assert_eq!(rows, expected, "{worked:?}");
    let summary = &events(&worked, "summary")[0];
    let counts = ["succeeded", "failed", "dead"].map(|field| &summary[field]);
    assert_eq!(json!(counts), json!([1, 4, 1]));
    assert_eq!(text(&broker.json("dead-letters list orders work")[0]["payload"]), "reject");
}

#[test]
fn a_command_that_cannot_be_started_stops_the_worker_and_fails_no_message() {
    let broker = queue("--max-attempts 1 --max-deliveries 3", "a b c");
    // Plain typos are found before a message is taken, so restarts use up no deliveries.
    let typos = ["no-such-program", "no-such-program | cat", "sh no-such-script", "echo 'unclosed"];
    let at_run_time = ["true && no-such-program", "true; /dev/null"];
    for script in typos.into_iter().chain(at_run_time) {
        let worked = run(worker(&broker, "-j 2", script));
        assert_eq!(worked.code, 1, "{worked:?}");
        assert!(worked.err.contains("cannot be started"), "{worked:?}");
        assert_eq!(backlog_and_dead(&broker), (json!(3), json!(0)), "{script}");
    }
    let worked = run(worker(&broker, "-n 3 --reject-exit-code 127", "exit 127"));
    assert_eq!(worked.code, 0, "{worked:?}");
    assert_eq!(backlog_and_dead(&broker), (json!(0), json!(3)));
}

#[test]
fn a_command_that_times_out_gets_sigterm_and_then_sigkill() {
    let broker = queue("--processing-timeout 2s --max-attempts 1", "a");
    let script = "trap 'echo terminated' TERM; echo $$; while :; do sleep 1 & wait; done";
    let worked = run(worker(&broker, "-n 1 --kill-after 1s", script));
    let (pid, rest) = worked.out.split_once('\n').unwrap();
    assert_eq!(rest, "terminated\n", "{worked:?}");
    assert!(!is_running(pid));
    assert!(worked.err.contains("processing timeout; dead"), "{worked:?}");
}

#[test]
fn a_daemon_does_not_outlive_its_attempt() {
    let broker = queue("", "a");
    let worked = run(worker(&broker, "-n 1 --kill-after 50ms", DAEMON));
    assert!(!is_running(worked.out.trim()), "{worked:?}");
    assert_eq!(backlog_and_dead(&broker), (json!(0), json!(0)));
}

#[test]
fn no_process_outlives_a_worker_that_is_killed() {
    let broker = queue("", "a");
    let script = format!("trap 'echo terminated; exit' TERM; {DAEMON}; sleep 60 & echo $!; wait");
    let mut worker = Running::start(worker(&broker, "", &script));
    let pids = [worker.line().unwrap(), worker.line().unwrap()];
    signal(worker.child.id(), "KILL");
    assert_eq!(worker.line().as_deref(), Some("terminated"));
    wait::until(WAIT_MAX, || match pids.iter().find(|pid| is_running(pid)) {
        Some(pid) => Err(format!("process {pid} is still running")),
        None => Ok(()),
    });
}

/// The worker takes the place of a shell and inherits its child, as PID 1 inherits an orphan.
#[test]
fn a_worker_reaps_children_that_it_did_not_start() {
    let broker = queue("", "a");
    let inner = worker(&broker, "", "cat; echo");
    let mut command = Command::new("sh");
    command.args(["-c", r#"sleep 60 >/dev/null & echo $!; exec "$@""#, "sh"]);
    command.arg(inner.get_program()).args(inner.get_args());
    command.stdout(std::process::Stdio::piped());
    let mut worker = Running::start(command);
    let orphan = worker.line().unwrap();
    assert_eq!(worker.line().as_deref(), Some("a"));
    signal(orphan.parse().unwrap(), "KILL");
    wait::until(WAIT_MAX, || {
        if is_running(&orphan) {
            Err(format!("process {orphan} is still a zombie"))
        } else {
            Ok(())
        }
    });
}

#[test]
fn cancelling_a_running_message_kills_its_command() {
    let broker = queue("", "order-4711");
    let file = tempfile::NamedTempFile::new().unwrap();
    let script = format!("echo $$ > {}; exec sleep 600", file.path().display());
    let _working = Running::start(worker(&broker, "", &script));
    let pid = wait::until(WAIT_MAX, || {
        let line = fs::read_to_string(file.path()).unwrap();
        let pid = line.strip_suffix('\n').map(str::to_owned);
        pid.ok_or_else(|| "the command has not started".to_owned())
    });
    broker.wait_for("subscription show orders work", |view| view["in_flight"] == 1);
    let found = broker.good("message find --search 4711").out;
    assert!(found.contains("leased") && found.contains("order-4711"), "{found}");
    let left = broker.ends_with(1, "message cancel orders/work --offset 0").out;
    assert!(left.contains("--running"), "{left}");
    broker.good("message cancel orders/work --offset 0 --running");
    wait::until(WAIT_MAX, || {
        if is_running(&pid) { Err("the command is still running".to_owned()) } else { Ok(()) }
    });
    assert_eq!(backlog_and_dead(&broker), (json!(0), json!(0)));
}
