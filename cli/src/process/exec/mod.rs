//! Runs one command for one message, with the payload on its standard input and the metadata in its environment.
//!
//! ```text
//! worker ── socket pair ── supervisor (one per attempt) ── sh -c COMMAND ── descendants
//! ```
//!
//! The [`supervisor`] makes sure that no process outlives its attempt, even if the worker is killed. The supervisor
//! and the shell each lead their own process group, so a Ctrl-C on the terminal reaches only the worker. If the
//! command has a pipe, [`pipeline`] takes the shell's place.

mod capture;
mod cause;
mod children;
mod link;
mod pipeline;
mod preflight;
mod stderr;
pub mod supervisor;
mod syntax;

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use bytes::Bytes;
use millpond_client::TraceContext;
use millpond_protocol::limits::HEADERS_BYTES_ASSURED;
use rustix::process::{Pid, Signal, kill_process_group};

use self::capture::Capture;
pub use self::capture::CaptureError;
pub use self::children::exit;
use self::link::{Report, WorkerEnd};
use crate::failure::{CommandExit, Failure};
use crate::output::{self, Format};

/// The message data that is passed to a command.
#[derive(Clone, Debug)]
pub struct CommandInput {
    pub topic: String,
    pub subscription: String,
    pub offset: u64,
    pub attempt: u32,
    pub key: Vec<u8>,
    pub headers: Vec<(String, Vec<u8>)>,
    pub payload: Bytes,
}

/// How an attempt ended. No process of it is running any more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutcome<Reason> {
    /// The command exited with code 0.
    Success,
    /// `reason` is the cause that the command's standard error names, or else describes `exit`.
    Failure { exit: CommandExit, reason: String },
    /// The caller stopped the command while it was still running.
    Stopped(Reason),
}

/// A shell command that is run once per attempt.
#[derive(Debug)]
pub struct Runner {
    command: String,
    /// The time between SIGTERM and SIGKILL.
    kill_after: Duration,
    format: Format,
}

impl Runner {
    /// Checks that `command` can be started, without running it. From then on this process reaps all its children.
    pub async fn new(command: &str, kill_after: Duration, format: Format) -> Result<Self, Failure> {
        preflight::check(command).await?;
        children::reap_in_background()
            .map_err(|error| Failure::System { what: "cannot listen for signals", error })?;
        Ok(Self { command: command.to_owned(), kill_after, format })
    }

    /// Runs the command and waits until all its processes have exited. If `stop` resolves first, they are terminated.
    /// Dropping the future terminates them too, but does not wait.
    ///
    /// # Errors
    /// Fails when the message is not at fault: the shell could not be started, or the command failed and the reader of
    /// its standard output is gone.
    pub async fn run<Reason>(
        &self,
        input: CommandInput,
        stop: impl Future<Output = Reason>,
    ) -> Result<CommandOutcome<Reason>, Failure> {
        self.run_with(input, None, stop).await
    }

    /// Like [`run`](Self::run), but collects up to `bytes_max` of the command's standard output instead of printing it.
    /// The output is returned if the command succeeds.
    pub async fn run_capturing<Reason>(
        &self,
        input: CommandInput,
        bytes_max: usize,
        stop: impl Future<Output = Reason>,
    ) -> Result<(CommandOutcome<Reason>, Option<Result<Vec<u8>, CaptureError>>), Failure> {
        let (capture, stdout) = Capture::start(bytes_max).map_err(cannot_supervise)?;
        Ok(match self.run_with(input, Some(stdout), stop).await? {
            CommandOutcome::Success => (CommandOutcome::Success, Some(capture.finish().await)),
            outcome => (outcome, None),
        })
    }

    async fn run_with<Reason>(
        &self,
        input: CommandInput,
        stdout: Option<OwnedFd>,
        stop: impl Future<Output = Reason>,
    ) -> Result<CommandOutcome<Reason>, Failure> {
        let (_registered, mut link) = self.start(&input, stdout).await.map_err(cannot_supervise)?;
        let mut shell = None;
        let mut why = None;
        let mut stop = std::pin::pin!(stop);
        let report = loop {
            tokio::select! {
                biased;
                report = link.report() => match report {
                    Some(Report::Started { pid }) => shell = Pid::from_raw(pid),
                    last => break last,
                },
                reason = &mut stop, if why.is_none() => {
                    why = Some(reason);
                    link.stop().await;
                }
            }
        };
        let outcome = self.outcome(report, shell, why, input.offset)?;
        if matches!(outcome, CommandOutcome::Failure { .. }) && output::is_closed() {
            return Err(Failure::Stdout(io::ErrorKind::BrokenPipe.into()));
        }
        Ok(outcome)
    }

    async fn start(
        &self,
        input: &CommandInput,
        stdout: Option<OwnedFd>,
    ) -> io::Result<(children::Registered, WorkerEnd)> {
        let (registered, socket) = children::spawn_supervisor(environment(input), stdout)?;
        let mut link = WorkerEnd::new(socket)?;
        link.start(&self.command, self.kill_after, &input.payload).await?;
        Ok((registered, link))
    }

    /// Interprets the supervisor's last report. `shell` is set if the command was started.
    fn outcome<Reason>(
        &self,
        report: Option<Report>,
        shell: Option<Pid>,
        why: Option<Reason>,
        offset: u64,
    ) -> Result<CommandOutcome<Reason>, Failure> {
        let (status, last_line) = match (report, shell) {
            (Some(Report::Finished(finished)), _) => {
                if finished.survivors > 0 {
                    let text = format!(
                        "{} processes of the command for offset {offset} are still running after SIGKILL; \
                         they may belong to another user or be blocked on I/O",
                        finished.survivors
                    );
                    output::warn(self.format, text);
                }
                (finished.status, finished.last_line)
            }
            (Some(Report::NotStarted { error }), _) => {
                return Err(cannot_run_shell(io::Error::other(error)));
            }
            (_, Some(shell)) => {
                // The supervisor was killed, so only the shell's process group can still be found.
                let _ = kill_process_group(shell, Signal::KILL);
                (None, Some("the command's supervisor was killed".to_owned()))
            }
            (_, None) => return Err(cannot_supervise(io::ErrorKind::UnexpectedEof.into())),
        };
        let exit = match (status.map(ExitStatus::from_raw), why) {
            (Some(status), _) if status.success() => return Ok(CommandOutcome::Success),
            (Some(status), _) => CommandExit::of(status),
            (None, Some(why)) => return Ok(CommandOutcome::Stopped(why)),
            (None, None) => CommandExit::Signal(Signal::KILL.as_raw().unsigned_abs()),
        };
        let reason = last_line.unwrap_or_else(|| exit.default_reason());
        Ok(CommandOutcome::Failure { exit, reason })
    }

    /// Returns the longest time that stopping a command can take.
    pub fn stop_time_max(&self) -> Duration {
        self.kill_after + supervisor::KILL_WAIT + supervisor::STDERR_WAIT
    }
}

const fn cannot_run_shell(error: io::Error) -> Failure {
    Failure::System { what: "cannot run sh", error }
}

const fn cannot_supervise(error: io::Error) -> Failure {
    Failure::System { what: "cannot start the process that supervises the command", error }
}

fn environment(input: &CommandInput) -> Vec<(String, OsString)> {
    let mut variables = Vec::with_capacity(input.headers.len() + 5);
    // Linux refuses to start a command that has a variable of 128 KiB.
    let fitting =
        input.headers.iter().filter(|it| it.0.len() + it.1.len() <= HEADERS_BYTES_ASSURED);
    for (name, value) in fitting {
        let name = format!("MILLPOND_HEADER_{}", variable(name));
        variables.push((name, os_string(value)));
    }
    let headers = input.headers.iter().map(|(name, value)| (&**name, &**value));
    if let Some(context) = TraceContext::from_headers(headers) {
        let headers = context.headers();
        variables.extend(headers.map(|(name, value)| (variable(&name), value.into())));
    }
    variables.extend([
        ("MILLPOND_TOPIC".to_owned(), input.topic.clone().into()),
        ("MILLPOND_SUBSCRIPTION".to_owned(), input.subscription.clone().into()),
        ("MILLPOND_OFFSET".to_owned(), input.offset.to_string().into()),
        ("MILLPOND_ATTEMPT".to_owned(), input.attempt.to_string().into()),
        ("MILLPOND_KEY".to_owned(), os_string(&input.key)),
    ]);
    variables
}

/// Converts a header name to a valid environment variable name.
fn variable(name: &str) -> String {
    let letter = |c: char| {
        if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' }
    };
    name.chars().map(letter).collect()
}

/// Converts bytes to an environment value, which cannot contain NUL bytes.
fn os_string(bytes: &[u8]) -> OsString {
    OsString::from_vec(bytes.iter().copied().filter(|&byte| byte != 0).collect())
}
