//! `millpond demo`.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::sync::mpsc;

use serde_json::Value;

use crate::common::{Running, WAIT_MAX, millpond, run, signal, text, wait};
use crate::http;

/// A running demo with its own temporary directory.
struct Demo {
    running: Running,
    ready: Value,
    dir: tempfile::TempDir,
    /// The receiver of spans that the demo's environment names.
    collector: TcpListener,
}

impl Demo {
    fn start(flags: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut command = millpond();
        command.args(["demo", "-o", "json"]).args(flags).env("TMPDIR", dir.path());
        // The settings of another broker must not matter.
        command.env("MILLPOND_TOKEN", "stale").env("MILLPOND_DATA", dir.path().join("other"));
        let collector = TcpListener::bind("127.0.0.1:0").unwrap();
        collector.set_nonblocking(true).unwrap();
        let endpoint = format!("http://{}", collector.local_addr().unwrap());
        command
            .env("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", endpoint)
            .env("OTEL_TRACES_SAMPLER", "always_on")
            .env("OTEL_BSP_SCHEDULE_DELAY", "1");
        let mut running = Running::start(command);
        let ready = serde_json::from_str(&running.line().unwrap()).unwrap();
        Self { running, ready, dir, collector }
    }

    /// Repeats a command until its output satisfies the predicate.
    fn wait_for(&self, line: &str, is_expected: impl Fn(&str) -> bool) {
        wait::until(WAIT_MAX, || {
            let mut command = millpond();
            command.args(line.split(' ')).args(["-o", "json"]);
            for name in ["server", "ca", "token"] {
                command.arg(format!("--{name}={}", text(&self.ready[name])));
            }
            match run(command) {
                run if run.code == 0 && is_expected(&run.out) => Ok(()),
                run => Err(format!("{line}: {run:?}")),
            }
        });
    }

    fn wait_for_view(&self, names: &str, is_expected: impl Fn(Value) -> bool) {
        let line = format!("subscription show {names}");
        self.wait_for(&line, |out| is_expected(serde_json::from_str(out).unwrap()));
    }

    /// Returns the status of an HTTP request to the console's address.
    fn status(&self, method: &str, path: &str, token: &str) -> u16 {
        let console = text(&self.ready["console"]);
        let address = console.strip_prefix("http://").unwrap().trim_end_matches('/');
        let request = http::request(method, address, path).bearer_auth(token);
        http::send_blocking(request).unwrap().status.as_u16()
    }

    fn interrupt(self) {
        signal(self.running.child.id(), "INT");
        assert_eq!(self.running.end(), (0, String::new()));
        assert_eq!(std::fs::read_dir(self.dir.path()).unwrap().count(), 0);
        let export = self.collector.accept().expect_err("spans were exported");
        assert_eq!(export.kind(), ErrorKind::WouldBlock);
    }
}

#[test]
fn the_demo_narrates_an_outage_that_costs_no_attempt() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = millpond();
    command.args(["demo", "--outage", "2s"]).env("TMPDIR", dir.path());
    let mut running = Running::start(command);
    // A story that is stuck must fail the test, and not hang it.
    let pid = running.child.id();
    let (_alive, ended) = mpsc::channel::<()>();
    std::thread::spawn(move || {
        if ended.recv_timeout(WAIT_MAX * 6) == Err(mpsc::RecvTimeoutError::Timeout) {
            signal(pid, "INT");
        }
    });
    let lines = std::iter::from_fn(|| running.line());
    let mut story = lines.skip_while(|line| !line.contains("The bank will go down")).skip(1);
    for expected in [
        "The bank is down",
        "has noticed the outage",
        "the other tasks have finished",
        "the other tasks have finished",
        "the other tasks have finished",
        "The bank is back",
        "succeeded, with 0 attempts spent and 0 dead letters",
    ] {
        let line = story.next().unwrap();
        assert!(line.contains(expected), "{line}");
    }
    signal(pid, "INT");
    assert_eq!(running.end().0, 0);
}

#[test]
fn the_demo_of_topics_shows_each_kind_of_trouble_and_leaves_nothing_behind() {
    let demo = Demo::start(&["--topics"]);
    let viewer = text(&demo.ready["read_only_token"]);
    assert_eq!(demo.status("GET", "/", ""), 200);
    assert_eq!(demo.status("GET", "/v1/topics", &viewer), 200);
    assert_eq!(demo.status("DELETE", "/v1/topics/orders", &viewer), 403);
    assert_eq!(demo.status("GET", "/v1/topics", "wrong"), 401);

    demo.wait_for("dead-letters list orders billing", |out| {
        let errors = ["insufficient funds", "tax service", "undecodable"];
        errors.iter().all(|error| out.contains(error))
    });
    demo.wait_for("dead-letters groups orders billing --by shape", |out| {
        let is_merged = out.matches("tax service").count() == 2;
        is_merged && out.contains("returned 500 for order A-*") && out.contains("\"varies\":true")
    });
    demo.wait_for_view("orders warehouse", |view| {
        view["breaker"]["state"] == "open" && view["breaker"]["opened_by"]["code"] == 503
    });
    demo.wait_for("subscription keys webhooks delivery", |out| out.contains("partner-4"));
    demo.wait_for("schedule list", |out| out.contains("stock-check"));
    demo.wait_for("stats orders billing", |out| out.contains("\"running\":{"));
    demo.wait_for_view("orders analytics", |view| {
        view["consumers"] == 0 && view["ready"].as_u64() > Some(120)
    });
    demo.wait_for_view("webhooks delivery", |view| view["scheduled"] != 0);
    demo.wait_for("topic show emails", |out| !out.contains("\"delayed\":0,"));
    demo.interrupt();
}

#[test]
fn the_demo_runs_on_a_cluster() {
    let demo = Demo::start(&["--cluster"]);
    let viewer = text(&demo.ready["read_only_token"]);
    wait::until(WAIT_MAX, || match demo.status("GET", "/v1/cluster", &viewer) {
        200 => Ok(()),
        status => Err(format!("the status is {status}")),
    });
    demo.wait_for("dead-letters list tasks run", |out| out.contains("A-10003"));
    demo.wait_for("task retry sync_contact", |_| true);
    demo.wait_for("message find --key A-10003", |out| {
        out.contains(r#""redrives":1,"state":"acked""#)
    });
    let find = format!("message find --key {}", text(&demo.ready["key"]));
    demo.wait_for(&find, |out| out.contains("502 Bad Gateway"));
    demo.wait_for("task workers", |out| out.contains("render_invoice"));
    demo.interrupt();
}
