//! Runs the broker with a reader of its output that has stalled.

use std::io::{PipeReader, PipeWriter, Write};
use std::process::Command;

use millpond_drill::local::{Process, Signal};
use rustix::fs::{OFlags, fcntl_setfl};
use serde_json::Value;

use crate::common::{Server, WAIT_MAX, millpond, port, serve_command, wait};
use crate::http;

/// A broker whose standard output and standard error are one pipe, which is full from the start.
struct Stalled {
    child: Process,
    server: Server,
    http: String,
    reader: PipeReader,
    _directory: tempfile::TempDir,
}

impl Stalled {
    fn start(adjust: impl FnOnce(&mut Command)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let server = Server {
            listen: port::stable_address().to_string(),
            data: directory.path().join("data"),
            retry_on: &[],
        };
        let http = port::stable_address().to_string();
        let (reader, writer) = full_pipe();
        let mut command = millpond();
        command
            .args(["serve", "--log-format", "json", "--output", "json"])
            .args(["--listen", &server.listen, "--http", &http, "--data"])
            .arg(&server.data)
            .env("RUST_LOG", "info")
            .stdout(writer.try_clone().unwrap())
            .stderr(writer);
        adjust(&mut command);
        let stalled = Self {
            child: Process::spawn(&mut command).unwrap(),
            server,
            http,
            reader,
            _directory: directory,
        };
        wait::until(WAIT_MAX, || match stalled.get("/ready") {
            response if response.contains(" 200 ") => Ok(()),
            response => Err(format!("the broker is not ready: {response}")),
        });
        stalled
    }

    /// Returns the whole response, or why there is none.
    fn get(&self, path: &str) -> String {
        let response = http::send_blocking(http::get(&self.http, path).timeout(WAIT_MAX));
        response.map_or_else(|error| format!("{error:?}"), |it| it.to_string())
    }

    fn dropped_lines(&self) -> u64 {
        let metrics = self.get("/metrics");
        let mut lines = metrics.lines();
        let value = lines.find_map(|line| line.strip_prefix("millpond_log_lines_dropped_total "));
        value.unwrap().parse().unwrap()
    }
}

/// Returns a pipe that is full of line feeds.
fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    fcntl_setfl(&writer, OFlags::NONBLOCK).unwrap();
    while writer.write(&[b'\n'; 4_096]).is_ok() {}
    while writer.write(b"\n").is_ok() {}
    fcntl_setfl(&writer, OFlags::empty()).unwrap();
    (reader, writer)
}

#[test]
fn a_broker_serves_and_exits_although_its_output_is_never_read() {
    let mut broker = Stalled::start(|_| ());
    broker.server.good("topic create orders");
    broker.server.good("send orders a");
    assert_eq!(broker.child.end_with(Signal::TERM, WAIT_MAX).code, Some(0));
}

#[test]
fn a_reader_that_returns_gets_the_number_of_dropped_lines_and_the_last_lines() {
    let mut broker = Stalled::start(|command| {
        command.env("RUST_LOG", "trace");
    });
    let dropped = wait::until(WAIT_MAX, || {
        broker.server.good("status");
        let dropped = Some(broker.dropped_lines()).filter(|&count| count > 0);
        dropped.ok_or("no line is dropped".to_owned())
    });
    let mut reader = broker.reader.try_clone().unwrap();
    let reading = std::thread::spawn(move || std::io::read_to_string(&mut reader).unwrap());
    assert_eq!(broker.child.end_with(Signal::TERM, WAIT_MAX).code, Some(0));

    let text = reading.join().unwrap();
    let lines = text.lines().filter(|line| !line.is_empty());
    let lines: Vec<Value> = lines.map(|line| line.parse().unwrap()).collect();
    let reports = lines.iter().filter(|line| line["level"] == "WARN");
    let reported = reports.filter_map(|line| line["fields"]["dropped"].as_u64());
    assert!(reported.sum::<u64>() >= dropped);
    assert!(text.contains(r#""message":"shutting down""#));
}

#[test]
fn a_fatal_error_follows_the_log_and_a_stalled_reader_does_not_prevent_the_exit() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    std::fs::write(&data, "not a directory").unwrap();
    let start = || {
        let (reader, writer) = full_pipe();
        let mut command = serve_command(&data, "127.0.0.1:0");
        // This is logged as a warning before the data directory is opened.
        command.env("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc");
        command.env("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:1");
        (Process::spawn(command.stderr(writer)).unwrap(), reader)
    };
    let (mut unread, _stalled) = start();
    let (mut read, reader) = start();
    let text = std::io::read_to_string(reader).unwrap();
    let lines: Vec<_> = text.trim().lines().collect();
    assert!(lines[0].contains("is grpc"), "{lines:?}");
    assert!(lines[lines.len() - 1].starts_with(r#"{"error""#), "{lines:?}");
    let code = read.expect_exit(WAIT_MAX).code;
    assert!(matches!(code, Some(1..)), "{code:?}");
    assert_eq!(unread.expect_exit(WAIT_MAX).code, code);
}
