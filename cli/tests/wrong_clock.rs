//! Follows the manual's way back from a start with the clock 90 days ahead. A preloaded library shifts the clock of single
//! processes, and a missing anchor stands for the reboot.

use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use crate::common::{CONFIG, Run, Server, WAIT_MAX, millpond, run, text, wait};
use crate::kill::cluster::harness::{Cluster, Member, assert_says, invite, wait_for_three_voters};

const MANUAL: &str = include_str!("../../docs/operate/troubleshooting.md");
const DAY_SECONDS: i64 = 86_400;

#[test]
fn a_single_broker_goes_back_with_its_due_times_history_keys_and_later_jobs() {
    let ahead = Ahead::new();
    let mut broker = Member::new();
    broker.launch(broker.serve_alone()).unwrap();
    let server = broker.server();
    prepare(&server);
    server.good("schedule create monthly jobs slot --every 30d");
    let schedule = server.json("schedule show monthly");
    broker.terminate();
    assert_says(&undo(&broker, "--dry-run").err, &["no step"]);

    ahead.boot(&mut broker, Member::serve_alone);
    // A broker that really was off for that long does the same.
    let early = ahead.good(&server, "receive jobs work --limit 2").out;
    assert_says(&early, &["in-60-days", "slot"]);
    work_while_ahead(&ahead, &server);
    broker.wait_for_http("/metrics", "millpond_findings{code=\"clock_stepped\"} 1");
    assert_says(&ahead.good(&server, "status").out, &["stepped forward by"]);
    let doctor = run(ahead.shift(server.command("doctor")));
    assert_says(&doctor.out, &["stepped forward by", "--undo-clock-step"]);
    broker.terminate();
    assert_says(&broker.log(), &["stepped forward by"]);
    let still_wrong = run(ahead.shift(manual(&broker.data, "--dry-run", "")));
    assert_says(&still_wrong.err, &["correct it first"]);

    // A start with the corrected clock does not bring the time back, and does not close the way back either.
    broker.launch(broker.serve_alone()).unwrap();
    assert_says(&server.good("status").out, &["ahead of", "--undo"]);
    broker.terminate();

    let saved = go_back(&broker);
    broker.launch(broker.serve_alone()).unwrap();
    assert_eq!(server.json("schedule show monthly"), schedule);
    assert_recovered(&server, &broker.data, &saved);
}

#[test]
fn a_cluster_goes_back_on_one_member() {
    let ahead = Ahead::new();
    let mut cluster = Cluster::start();
    prepare(&cluster);
    cluster.wait_until_whole();
    cluster.members.iter_mut().for_each(Member::terminate);
    for member in &mut cluster.members {
        ahead.boot(member, Member::serve);
    }
    let early = ahead.good(&cluster, "receive jobs work --limit 1");
    assert_eq!(early.out, "in-60-days\n");
    work_while_ahead(&ahead, &cluster);
    for member in &cluster.members {
        member.wait_for_http("/metrics", "millpond_findings{code=\"clock_stepped\"} 1");
    }
    let leader = text(&ahead.good(&cluster, "cluster status -o json").json()["leader"]);
    cluster.members.sort_by_key(|it| it.address != leader);
    cluster.members.iter_mut().rev().for_each(Member::terminate);

    let [survivor, others @ ..] = &mut cluster.members;
    let saved = go_back(survivor);
    let recovered = run(manual(&survivor.data, "cluster recover", ""));
    assert_eq!(recovered.code, 0, "{recovered:?}");
    survivor.start();
    let server = survivor.server();
    for member in others {
        member.wipe();
        wait::until(WAIT_MAX, || member.join(&invite(&server)));
    }
    wait_for_three_voters(&cluster);
    assert_recovered(&cluster, &cluster.members[0].data, &saved);
}

/// Shifts the wall clock of a command by 90 days.
struct Ahead(TempDir);

impl Ahead {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let source = include_str!("machine/cluster/preload.c");
        std::fs::write(dir.path().join("preload.c"), source).unwrap();
        let mut cc = Command::new("cc");
        cc.args("-shared -fPIC -DSYNC_DELAY_MS=0 -o preload.so preload.c -ldl".split(' '));
        assert!(cc.current_dir(dir.path()).status().unwrap().success());
        Self(dir)
    }

    fn shift(&self, mut command: Command) -> Command {
        command.env("LD_PRELOAD", self.0.path().join("preload.so"));
        command.env("CLOCK_SHIFT_SECONDS", (90 * DAY_SECONDS).to_string());
        command
    }

    fn boot(&self, member: &mut Member, serve: fn(&Member) -> Command) {
        std::fs::remove_file(member.data.join("clock")).unwrap();
        member.launch(self.shift(serve(member))).unwrap();
    }

    /// Runs a client command that must succeed. Its clock is shifted too, in case the broker has renewed its certificate.
    fn good(&self, server: &Server, line: &str) -> Run {
        wait::until(WAIT_MAX, || match run(self.shift(server.command(line))) {
            ran if ran.code == 0 => Ok(ran),
            ran => Err(format!("{line}: {ran:?}")),
        })
    }
}

/// Leaves a finished job at offset 0, whose key is claimed, and one that is due in 60 days.
fn prepare(server: &Server) {
    server.good("topic create jobs --history 7d --if-not-exists");
    server.good("subscription create jobs work --if-not-exists");
    server.good("send jobs old --idempotency-key old");
    server.good("receive jobs work --limit 1");
    server.good("send jobs in-60-days --delay 60d --idempotency-key later");
}

/// Sends one job that finishes, one that waits and its repeat, and one that is delayed.
fn work_while_ahead(ahead: &Ahead, server: &Server) {
    for line in [
        "send jobs finished --idempotency-key finished",
        "receive jobs work --limit 1",
        "send jobs waiting --idempotency-key waiting",
        "send jobs repeat --idempotency-key waiting",
        "send jobs in-10-days --delay 10d --idempotency-key delayed",
    ] {
        ahead.good(server, line);
    }
    let old = ahead.good(server, "message explain jobs work 0 -o json");
    assert_eq!(old.json()["outcome"], Value::Null, "the history has ended");
}

/// Previews and makes the cut, and returns the name of the directory with the saved messages.
fn go_back(member: &Member) -> String {
    assert_says(&undo(member, "--dry-run").out, &["step of its clock"]);
    let done = undo(member, "step --accept-loss");
    assert_eq!(done.code, 0, "{done:?}");
    let entries = member.data.read_dir().unwrap();
    let mut names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.find(|name| name.starts_with("cut-")).unwrap()
}

fn assert_recovered(server: &Server, data: &Path, saved: &str) {
    let status = server.good("status").out;
    assert!(!status.contains("clock"), "{status}");
    let send = manual_line(data, "send", saved);
    for _ in 0..2 {
        server.good(&send);
    }
    let finished = std::fs::read_to_string(data.join(saved).join("finished/jobs.jsonl")).unwrap();
    assert_says(&finished, &["\"payload\":\"finished\""]);

    let explain = |offset: u64| server.json(&format!("message explain jobs work {offset}"));
    assert_eq!(explain(0)["outcome"], "acked");
    for key in ["old", "waiting"] {
        server.good(&format!("send jobs repeat --idempotency-key {key}"));
    }
    let (offsets, payloads): (Vec<_>, Vec<_>) = server.messages("jobs").into_iter().unzip();
    assert!(payloads.ends_with(&["in-60-days", "waiting", "in-10-days"].map(str::to_owned)));
    for (offset, days) in [(1, 60), (*offsets.last().unwrap(), 10)] {
        let due: jiff::Timestamp = text(&explain(offset)["due"]).parse().unwrap();
        let left = due.as_second() - jiff::Timestamp::now().as_second();
        assert!((left - days * DAY_SECONDS).abs() < 600, "{offset}: {due}");
    }
    assert_eq!(server.good("receive jobs work --limit 1").out, "waiting\n");
    let counts = server.wait_for("subscription show jobs work", |it| it["in_flight"] == 0);
    for (state, count) in [("ready", 0), ("scheduled", 2), ("dead", 0)] {
        assert_eq!(counts[state], count, "{counts}");
    }
}

fn undo(member: &Member, part: &str) -> Run {
    run(manual(&member.data, part, ""))
}

/// Returns the manual's offline command that contains `part`.
fn manual(data: &Path, part: &str, saved: &str) -> Command {
    let mut command = millpond();
    command.args(manual_line(data, part, saved).split(' '));
    // The manual's configuration file names the data directory.
    command.env("MILLPOND_DATA", data);
    command
}

fn manual_line(data: &Path, part: &str, saved: &str) -> String {
    let (_, section) = MANUAL.split_once("### Undo a step of the clock").unwrap();
    let lines = section.lines().take_while(|line| !line.starts_with("## "));
    let mut commands = lines.filter_map(|line| line.trim().strip_prefix("millpond "));
    let config = data.with_file_name(CONFIG);
    (commands.find(|command| command.contains(part)).unwrap())
        .replace("TOPIC", "jobs")
        .replace("cut-1041.0", saved)
        .replace("/etc/millpond.toml", config.to_str().unwrap())
        .replace("DIR", data.to_str().unwrap())
}
