//! A test world: one data directory, the broker processes that run on it in turn, and their clients.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millpond_client::Client;
use millpond_drill::local::{Exit, Signal};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::common::binary;
use crate::machine::broker::{Launch, Process};
use crate::machine::load::{Load, Rng, WAIT_MAX};
use crate::machine::recorder::Recorder;
use crate::machine::verdict;

/// The pause between two bursts of a producer.
const BURST_PAUSE: Duration = Duration::from_millis(10);
/// How long an unresponsive broker may take to exit.
const END_WAIT: Duration = Duration::from_secs(5);

pub struct World {
    pub recorder: Arc<Recorder>,
    pub launch: Launch,
    pub rng: Rng,
    process: Option<Process>,
    load: Load,
    _scratch: TempDir,
}

impl World {
    /// Starts a broker on a new store in `data`, and starts all clients.
    pub fn new(data: PathBuf, seed: u64) -> Self {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let launch = Launch::single(data, crate::machine::port::stable_address(), scratch.path());
        let process = launch.start(&[]);
        let process =
            process.unwrap_or_else(|ended| panic!("the broker does not start: {ended:?}"));
        let url = format!("millpond://{}", launch.flags.address);
        let load = Load::start(url, launch.ca(), BURST_PAUSE, seed).expect("the load");
        Self {
            recorder: load.recorder.clone(),
            launch,
            rng: Rng(seed),
            process: Some(process),
            load,
            _scratch: scratch,
        }
    }

    /// Starts the broker, prefixed by the `wrapper` command line, and records its recovered state.
    pub fn start(&mut self, wrapper: &[String]) -> Result<(), Exit> {
        let mut process = self.launch.start(wrapper)?;
        let checked = self.load.check_recovered_state(gone(&mut process));
        self.process = Some(process);
        if let Err(error) = checked {
            // The broker may be about to exit.
            self.wait_for_end(END_WAIT);
            assert!(self.has_exited(), "cannot read the broker's state: {error}");
            return Err(self.ended());
        }
        Ok(())
    }

    /// Starts the broker without faults, and panics if that fails.
    pub fn start_without_faults(&mut self) {
        if let Err(ended) = self.start(&[]) {
            panic!("the broker does not start: {ended:?}");
        }
    }

    /// Waits until the persistent clients have made progress or the broker has exited, then sleeps for `more`.
    pub fn load(&mut self, more: Duration) {
        let process = &mut self.process;
        self.load
            .wait_for_progress(|| process.as_mut().is_none_or(Process::has_exited))
            .expect("progress");
        std::thread::sleep(more);
    }

    /// Runs the load for a random time.
    pub fn load_for_a_while(&mut self) {
        let more = Duration::from_millis(self.rng.below(90));
        self.load(more);
    }

    /// Stops the producers from sending new messages until `resume_publishing`.
    pub fn pause_publishing(&mut self) {
        self.load.pause_publishing();
    }

    pub fn resume_publishing(&mut self) {
        self.load.resume_publishing();
    }

    /// Kills the broker with SIGKILL.
    pub fn kill(&mut self) -> Exit {
        let process = self.process.take().expect("a running broker");
        let ended = process.kill();
        self.stopped();
        ended
    }

    /// Sends SIGTERM and waits for the broker to exit.
    pub fn terminate(&mut self) -> Exit {
        let process = self.process.take().expect("a running broker");
        let ended = process.terminate();
        self.stopped();
        ended
    }

    /// Waits for the broker to exit.
    pub fn ended(&mut self) -> Exit {
        let mut process = self.process.take().expect("a running broker");
        let ended = process.ended();
        self.stopped();
        ended
    }

    /// Kills the broker unless it has already exited.
    pub fn kill_if_running(&mut self) -> Exit {
        if self.has_exited() { self.ended() } else { self.kill() }
    }

    fn wait_for_end(&mut self, limit: Duration) {
        let deadline = Instant::now() + limit;
        while !self.has_exited() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub fn has_exited(&mut self) -> bool {
        self.process.as_mut().is_none_or(Process::has_exited)
    }

    /// Sends an HTTP GET, and returns the status and the body.
    pub fn get(&self, path: &str) -> (u16, String) {
        let process = self.process.as_ref().expect("a running broker");
        process.get(path).expect("a response")
    }

    /// Waits until `/ready` returns the `wanted` status, and returns the body.
    pub fn wait_for_ready(&self, wanted: u16) -> String {
        crate::common::wait::until(WAIT_MAX, || match self.get("/ready") {
            (status, body) if status == wanted => Ok(body),
            (status, body) => Err(format!("/ready stays {status}: {body}")),
        })
    }

    /// Runs a client command against this broker, and returns its exit code and standard error.
    pub fn command(&self, words: &[&str]) -> (Option<i32>, String) {
        let output = std::process::Command::new(binary())
            .args(words)
            .arg("--server")
            .arg(format!("millpond://{}", self.launch.flags.address))
            .arg("--data")
            .arg(&self.launch.flags.data)
            .output()
            .expect("the command");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        (output.status.code(), stderr)
    }

    /// Pauses the broker with SIGSTOP for `time`.
    pub fn pause(&self, time: Duration) {
        let process = self.process.as_ref().expect("a running broker");
        self.recorder.breaks();
        process.signal(Signal::STOP);
        std::thread::sleep(time);
        self.recorder.breaks();
        process.signal(Signal::CONT);
    }

    /// Drains the clients, shuts the broker down gracefully, and returns every violation.
    pub fn finish(mut self) -> Vec<String> {
        let end = self.load.drain().expect("the final state");
        let ended = self.terminate();
        let mut violations = verdict::violations(&self.recorder, Some(end));
        if ended.code != Some(0) {
            violations.push(format!("the graceful shutdown failed: {ended:?}"));
        }
        violations
    }

    /// Like `finish`, but panics on any violation.
    pub fn finish_and_check(self) {
        let violations = self.finish();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }

    /// Returns the violations so far, without the checks of the final state.
    pub fn violations(&self) -> Vec<String> {
        verdict::violations(&self.recorder, None)
    }

    /// Runs a test's own requests on a new connection.
    pub fn with_client<T>(&self, with_client: impl AsyncFnOnce(Client) -> T) -> T {
        self.load.with_client(with_client).expect("a connection")
    }

    fn stopped(&mut self) {
        self.process = None;
        self.load.kill_per_process_client();
        self.recorder.stopped();
    }
}

/// Waits for the process to exit.
async fn gone(process: &mut Process) {
    while !process.has_exited() {
        sleep(Duration::from_millis(1)).await;
    }
}
