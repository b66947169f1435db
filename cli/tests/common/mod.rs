//! Test harness: a real broker process on free ports, and client commands that connect to it.

pub mod terminal;
pub mod wait;

use std::io::{BufRead, BufReader, Read, Write};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use millpond_drill::local::{self, BrokerFlags, Process, Ready, Signal};
pub use millpond_drill::port;
use serde_json::Value;
use tempfile::TempDir;

/// Returns the binary under test: `MILLPOND_BINARY` if it is set, otherwise the debug build.
pub fn binary() -> PathBuf {
    match std::env::var_os("MILLPOND_BINARY") {
        Some(path) => std::path::absolute(path).unwrap(),
        None => env!("CARGO_BIN_EXE_millpond").into(),
    }
}

/// The name of the broker's configuration file, which is next to its data directory.
pub const CONFIG: &str = "millpond.toml";
/// The timeout for anything that a test expects to happen.
pub const WAIT_MAX: Duration = Duration::from_secs(30);
/// The timeout for one command, and for a broker to start.
pub const COMMAND_MAX: Duration = Duration::from_secs(240);

/// Says that the test is skipped for lack of a namespace, or fails it if `MILLPOND_REQUIRE_NAMESPACES` is set.
pub fn report_skip(cause: &str) {
    let is_required = std::env::var_os("MILLPOND_REQUIRE_NAMESPACES").is_some();
    assert!(!is_required, "{cause}");
    // The output of `eprintln!` would be shown only if the test failed.
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    let note = format!("skipped {test}: {cause}\n");
    std::io::stderr().write_all(note.as_bytes()).unwrap();
}

/// Returns a `millpond` command that does not inherit the caller's settings.
pub fn millpond() -> Command {
    let mut command = local::millpond(binary());
    command
        .env("RUST_LOG", "warn,millpond::build=off")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// The exit code and output of a finished command.
#[derive(Debug)]
pub struct Run {
    pub code: i32,
    pub out: String,
    pub err: String,
}

impl Run {
    pub fn of(output: &Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Parses standard output as one JSON value.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|e| panic!("{e} in {self:?}"))
    }

    /// Parses standard output as one JSON value per line.
    pub fn json_lines(&self) -> Vec<Value> {
        let value = |line| serde_json::from_str(line).unwrap();
        self.out.lines().map(value).collect()
    }
}

/// Runs a command to its end. The test fails if that takes longer than `COMMAND_MAX`.
pub fn run(mut command: Command) -> Run {
    let line = format!("{command:?}");
    let (sender, ended) = mpsc::channel();
    std::thread::spawn(move || sender.send(command.output()));
    let Ok(output) = ended.recv_timeout(COMMAND_MAX) else {
        panic!("{line} did not end within {COMMAND_MAX:?}");
    };
    Run::of(&output.unwrap())
}

/// A broker or a cluster, as client commands reach it.
#[derive(Clone)]
pub struct Server {
    /// One address, or several separated by commas.
    pub listen: String,
    /// A data directory that holds the CA.
    pub data: PathBuf,
    /// The exit codes after which a command that must succeed is repeated.
    pub retry_on: &'static [i32],
}

impl Server {
    /// Returns a client command for this server. `line` is split at single spaces.
    pub fn command(&self, line: &str) -> Command {
        let mut command = millpond();
        command
            .args(line.split(' '))
            .arg("--server")
            .arg(format!("millpond://{}", self.listen))
            .arg("--data")
            .arg(&self.data);
        command
    }

    pub fn run(&self, line: &str) -> Run {
        run(self.command(line))
    }

    /// Runs a command that must succeed, and returns its JSON output.
    pub fn json(&self, line: &str) -> Value {
        let run = self.good(&format!("{line} --output json"));
        run.json()
    }

    /// Runs a command that must succeed.
    pub fn good(&self, line: &str) -> Run {
        self.ends_with(0, line)
    }

    /// Runs a command that must exit with `code`.
    pub fn ends_with(&self, code: i32, line: &str) -> Run {
        let run = wait::until(WAIT_MAX, || match self.run(line) {
            run if self.retry_on.contains(&run.code) => Err(format!("{line}: {run:?}")),
            run => Ok(run),
        });
        assert_eq!(run.code, code, "{line}: {run:?}");
        run
    }

    /// Waits until the topic has a message at this offset.
    pub fn wait_for_offset(&self, topic: &str, offset: u64) {
        let is_there = |view: &Value| view["next_offset"].as_u64() > Some(offset);
        self.wait_for(&format!("topic show {topic}"), is_there);
    }

    /// Waits until a subscription's backlog is empty, and returns its JSON.
    pub fn wait_for_empty(&self, topic: &str, name: &str) -> Value {
        let show = format!("subscription show {topic} {name}");
        self.wait_for(&show, |view| view["backlog"] == 0)
    }

    /// Waits until a subscription has `count` consumers.
    pub fn wait_for_consumers(&self, topic: &str, name: &str, count: u64) {
        let show = format!("subscription show {topic} {name}");
        self.wait_for(&show, |view| view["consumers"] == count);
    }

    /// Repeats the `show` command until its JSON output satisfies the predicate.
    pub fn wait_for(&self, show: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
        wait::until(WAIT_MAX, || match self.json(show) {
            view if is_expected(&view) => Ok(view),
            view => Err(format!("`{show}` stays {view}")),
        })
    }

    /// Returns the offset and payload of every stored message of a topic.
    pub fn messages(&self, topic: &str) -> Vec<(u64, String)> {
        let run = self.good(&format!("peek {topic} --limit 1000000 --output json"));
        let message = |value: &Value| (value["offset"].as_u64().unwrap(), text(&value["payload"]));
        run.json_lines().iter().map(message).collect()
    }
}

/// A broker in its own process; killed when dropped.
pub struct Broker {
    process: Process,
    server: Server,
    pub http: String,
    _dir: Option<TempDir>,
}

impl Broker {
    /// Starts a broker with an empty data directory, on free ports.
    pub fn fresh() -> Self {
        Self::with("")
    }

    /// Like `fresh`, with `config` as the contents of the configuration file.
    pub fn with(config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(CONFIG), config).unwrap();
        Self::of(dir)
    }

    /// Like `fresh`, with debug logs written to `stderr`.
    pub fn logging_to(stderr: impl Into<Stdio>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut command = serve_command(&dir.path().join("data"), "127.0.0.1:0");
        command.env("RUST_LOG", "debug").stderr(stderr);
        Self::started(dir, command)
    }

    /// Starts a broker on the `data` subdirectory of `dir`, with the configuration file in `dir` if there is one.
    pub fn of(dir: TempDir) -> Self {
        let listen = port::stable_address().to_string();
        let command = configured(&dir.path().join("data"), &listen);
        Self::started(dir, command)
    }

    fn started(dir: TempDir, command: Command) -> Self {
        let data = dir.path().join("data");
        let (process, ready) = serve(command);
        Self {
            process,
            server: Server { listen: ready.listen.to_string(), data, retry_on: &[] },
            http: ready.http.unwrap().to_string(),
            _dir: Some(dir),
        }
    }

    /// Kills the broker with SIGKILL.
    pub fn kill(&mut self) {
        self.process.kill_blocking();
    }

    /// Restarts the broker on the same data directory and address.
    pub fn restart(&mut self) {
        let (process, ready) = serve(configured(&self.data, &self.listen));
        self.process = process;
        self.http = ready.http.unwrap().to_string();
    }

    /// Sends SIGTERM, waits for the broker to exit, and returns its exit code.
    pub fn terminate(&mut self) -> Option<i32> {
        self.process.end_with(Signal::TERM, COMMAND_MAX).code
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }
}

impl Deref for Broker {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.server
    }
}

/// Returns a `serve` command for a data directory, with HTTP on a free port.
pub fn serve_command(data: &Path, listen: &str) -> Command {
    serve_with(&BrokerFlags {
        data: data.to_owned(),
        address: listen.to_owned(),
        http: "127.0.0.1:0".to_owned(),
        ..BrokerFlags::default()
    })
}

pub fn serve_with(flags: &BrokerFlags) -> Command {
    let mut command = millpond();
    // With this soft limit, a host with little free disk slows no producer and gets no warning.
    command
        .env("MILLPOND_BROKER_DISK_SOFT_BYTES", "2GiB")
        .args(flags.serve_arguments())
        .args(["--output", "json"]);
    command
}

/// Like `serve_command`, with the configuration file next to the data directory, and logs sent to the test's output.
fn configured(data: &Path, listen: &str) -> Command {
    let mut command = serve_command(data, listen);
    let config = data.with_file_name(CONFIG);
    if config.exists() {
        command.arg("--config").arg(config);
    }
    command.stderr(Stdio::inherit());
    command
}

fn serve(mut command: Command) -> (Process, Ready) {
    let mut process = Process::spawn(&mut command).unwrap();
    let line = process.expect_first_line(COMMAND_MAX).unwrap_or_default();
    let ready = Ready::parse(&line)
        .unwrap_or_else(|e| panic!("{e}: expected the broker's ready line, got {line:?}"));
    (process, ready)
}

/// Sends a signal. A process that gets STOP has stopped when this returns.
pub fn signal(pid: u32, name: &str) {
    let signal = match name {
        "CONT" => Signal::CONT,
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        _ => panic!("unknown signal {name}"),
    };
    local::signal(pid, signal).unwrap();
    if name == "STOP" {
        wait::until_stopped(pid);
    }
}

pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string")).to_owned()
}

/// A client command that runs in the background. It is killed on drop.
pub struct Running {
    pub child: Child,
    pub out: BufReader<ChildStdout>,
}

impl Running {
    pub fn start(mut command: Command) -> Self {
        let mut child = command.stderr(Stdio::inherit()).spawn().unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        Self { child, out }
    }

    /// Returns the next line of output, or `None` at the end.
    pub fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        let read = self.out.read_line(&mut line).unwrap();
        (read > 0).then(|| line.trim_end().to_owned())
    }

    /// Waits for the command to exit, and returns its exit code and remaining output.
    pub fn end(mut self) -> (i32, String) {
        drop(self.child.stdin.take());
        let mut rest = String::new();
        self.out.read_to_string(&mut rest).unwrap();
        (self.child.wait().unwrap().code().unwrap_or(-1), rest)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
