//! `millpond chaos`, and `apply`, `export` and `bench` against a cluster.

use std::path::Path;
use std::process::Command;

use serde_json::json;

use super::dev::{Dev, PORTS, command, directory};
use super::harness::assert_says;
use crate::common::{Running, WAIT_MAX, millpond, port, run, signal, text, wait};

fn chaos(dir: &Path, flags: &str) -> Command {
    let mut command = millpond();
    command.arg("chaos").args(flags.split(' ')).env("TMPDIR", dir);
    command
}

/// Checks that no file is left in `dir`, and that no process uses it.
fn assert_nothing_left(dir: &Path) {
    assert_eq!(std::fs::read_dir(dir).unwrap().count(), 0);
    assert_eq!(brokers_in(dir), 0);
}

fn brokers_in(dir: &Path) -> usize {
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    let lines = processes.flat_map(|entry| std::fs::read_to_string(entry.path().join("cmdline")));
    lines.filter(|line| line.contains(dir.to_str().unwrap())).count()
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_cluster_passes_a_kill_a_pause_and_a_partition() {
    let dir = tempfile::tempdir().unwrap();
    let flags = "--seed 1 --faults kill-all,pause-leader,isolate-leader -o json";
    let passed = run(chaos(dir.path(), flags));
    assert_eq!(passed.code, 0, "{passed:?}");
    let report = passed.json();
    assert_eq!(report["verdict"], "passed");
    assert_eq!(report["rounds"].as_array().unwrap().len(), 3);
    let messages = &report["messages"];
    assert!(messages["acknowledged"].as_u64() > Some(100), "{report}");
    assert_eq!([&messages["lost"], &messages["duplicated"]], [0, 0]);
    // The founding, one for each fault, and two handovers for the final reading. Fewer means that a fault did nothing.
    assert!(report["leader_epochs"].as_u64() >= Some(6), "{report}");
    assert_nothing_left(dir.path());
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn lost_and_duplicated_messages_fail_the_verdict_and_keep_the_evidence() {
    let dir = tempfile::tempdir().unwrap();
    let failed = run(chaos(dir.path(), "--faults kill-follower --sabotage -o json"));
    assert_eq!(failed.code, 4, "{failed:?}");
    let report = failed.json();
    assert_eq!(report["verdict"], "failed");
    assert!(report["messages"]["lost"].as_u64() > Some(10), "{report}");
    assert_eq!(report["messages"]["duplicated"], 1);
    assert_says(&report["violations"].to_string(), &["I1: ", "I3: "]);
    for file in ["history.txt", "broker-1.log"] {
        assert!(Path::new(&text(&report["evidence"])).join(file).exists(), "{file}");
    }
    assert_eq!(brokers_in(dir.path()), 0);
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn an_interrupted_run_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let mut running = Running::start(chaos(dir.path(), "--seed 5 --duration 10m"));
    assert_says(&running.line().unwrap(), &["seed 5"]);
    wait::until(WAIT_MAX, || match brokers_in(dir.path()) {
        3 => Ok(()),
        count => Err(format!("{count} brokers run")),
    });
    signal(running.child.id(), "INT");
    assert_eq!(running.end().0, 130);
    assert_nothing_left(dir.path());
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn apply_export_and_bench_work_on_a_cluster() {
    let dir = directory();
    let dev = Dev::start(command(dir.path(), &format!("--port {}", port::stable_ports(PORTS))));
    let mut server = dev.server();
    // An election may also end an `apply` halfway.
    server.retry_on = &[3, 5, 6];
    let file = dir.path().join("topics.toml");
    std::fs::write(&file, include_str!("../../admin/everything.toml")).unwrap();
    let apply = format!("apply -f {} --prune", file.display());
    server.good(&apply);
    server.good("cluster transfer");
    let report = server.json("bench --duration 200ms --max-bytes 1MiB --rate 50");
    assert_eq!(report["results"].as_array().unwrap().len(), 3);
    assert_eq!(server.json(&apply)["changes"], json!([]));
    std::fs::write(&file, server.good("export").out).unwrap();
    assert_eq!(server.json(&apply)["changes"], json!([]));
}
